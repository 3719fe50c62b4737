"""Both backup modes give the same verdicts for the same sequence."""

import json
import random
from contextlib import ExitStack, nullcontext

import pytest

from tests.support.backup_sites import JournalEnv, StreamEnv, build_add_script, build_finish_script
from tests.support.running import sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

LOSSES = {
    "flush": lambda env: env.server.call("FLUSHALL"),
    "obliterate": lambda env: env.app("await queue('mails').obliterate({ force: true });"),
    "drain": lambda env: env.app("await queue('mails').drain(true);"),
    "restart": lambda env: env.restart(),
}


def run_sequence(env, seed):
    """Return the verdicts on the jobs of two losses, and the queue after each restore."""
    rng = random.Random(seed)  # noqa: S311  a seed
    results = []
    for _loss in range(2):
        kind = rng.choice([*LOSSES])
        is_unobserved = kind == "restart" or rng.random() < 0.5
        env.app(build_add_script("mails", rng.randint(12, 15)))
        env.app(build_add_script("mails", rng.randint(1, 3), "{ delay: 36e5 }"))
        with env.backed_up():
            pass
        with nullcontext() if is_unobserved else env.backed_up():
            env.app(build_finish_script("mails", rng.randint(0, 2)))
            if not is_unobserved:
                env.catch_up()
            LOSSES[kind](env)
        if is_unobserved:  # otherwise, a replica would still get the writes that it has missed
            env.server.call("DEBUG", "CHANGE-REPL-ID")
        with env.backed_up():
            verdicts = list_verdicts(env)
            env.restore("--loss", "all")
        env.restart(env.save())
        # Export mode can see the pause with which an obliterate begins, and then takes it over.
        is_paused = kind != "obliterate" and env.server.call("HEXISTS", "bull:mails:meta", "paused")
        results.append((kind, is_unobserved, verdicts, is_paused, env.unfinished("mails")))
        env.app("await queue('mails').resume();")
    return results


def list_verdicts(env):
    output = sturdis("archive", "missing", env.url, env.address, "--json").stdout
    groups = json.loads(output)
    return {job: (group["ran"], group["certain"]) for group in groups for job in group["ids"]}


@pytest.mark.parametrize("seed", [1, 3])
def test_modes_agree_on_the_verdicts_and_the_restored_queue(tmp_path, seed):
    results = []
    for mode in (StreamEnv, JournalEnv):
        (folder := tmp_path / mode.__name__).mkdir()
        with ExitStack() as stack:
            results.append(run_sequence(mode(folder, stack), seed))
    assert all(verdicts for _kind, _is_unobserved, verdicts, *_queue in results[0])
    assert results[0] == results[1]
