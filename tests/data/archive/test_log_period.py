"""`archive log --since --until` prints exactly that part of the whole log."""

import json
import random
from contextlib import ExitStack

import pytest

from sturdis.data.archive.stream import log
from tests.support.backup_sites import StreamEnv
from tests.support.running import sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]


def test_log_reads_only_requested_time_range(tmp_path):
    with ExitStack() as stack:
        env = StreamEnv(tmp_path, stack)
        for _chain in range(2):
            with env.backed_up():
                for _segment in range(6):
                    env.plant("mails", 1)
                    env.catch_up()
                env.server.call("FLUSHALL")
            env.server.call("DEBUG", "CHANGE-REPL-ID")
    entries = [*log.summarize_log(env.address, bool)]
    rng = random.Random(106)  # noqa: S311  a seed
    for _ in range(40):
        since_ms, until_ms = sorted(entry.time_ms for entry in rng.sample(entries, 2))
        expected = [entry for entry in entries if since_ms <= entry.time_ms <= until_ms]
        assert [*log.summarize_log(env.address, bool, log.LogScope(since_ms, until_ms))] == expected

    last_ms = max(event.time_ms for event in log.iter_bulk_deletions(env.address))
    progress = []
    scope = log.LogScope(last_ms, on_progress=lambda done, total: progress.append(total - done))
    assert [*log.log(env.address, bool, scope)]
    assert progress[-1] == 0
    assert len(progress) < 12
    result = sturdis("archive", "log", env.address, "--losses", "--json", "--since", str(last_ms))
    assert json.loads(result.stdout)["time_ms"] == last_ms


@pytest.mark.parametrize("options", [("--since", "soon"), ("--since", "now", "--until", "1h ago")])
def test_rejects_an_invalid_period(tmp_path, options):
    result = sturdis("archive", "log", str(tmp_path), *options)
    assert result.returncode == 2
    assert "--since" in result.stderr
