"""`archive status` leaves present jobs out of the ledger, and still finds every loss."""

import random
from contextlib import ExitStack

import pytest

from sturdis.access.connect.server import at_address
from sturdis.data.archive.exports import inventory
from sturdis.data.archive.exports.review import screening
from sturdis.data.ledger.table import Ledger
from tests.support.backup_sites import ExportsEnv, build_add_script, build_finish_script
from tests.support.journals import node_application

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

ORDINARY_USE = (
    build_add_script("mails", 3),
    build_add_script("mails", 3, "{ delay: 36e5 }"),
    build_finish_script("mails", 2),
    build_finish_script("mails", 9),
    "await (await queue('mails').getWaiting(7, 7))[0]?.remove();",
    "await (await queue('mails').getCompleted(0, 0))[0]?.remove();",
    "await (await queue('mails').getDelayed(0, 0))[0]?.promote();",
)
DELETIONS = (
    "",
    "await queue('mails').drain();",
    "await queue('mails').clean(0, 20, 'delayed');",
    *(("DEL", f"bull:mails:{key}") for key in ("wait", "delayed", "55")),
)


@pytest.fixture
def env(tmp_path, monkeypatch):
    monkeypatch.setattr(screening, "PAGE_SIZE", 5)
    monkeypatch.setattr(screening, "WINDOW_BYTES", 1000)
    with ExitStack() as stack:
        env = ExportsEnv(tmp_path, stack)
        env.run = stack.enter_context(node_application(env.server.port))
        env.run(build_add_script("mails", 30, "{}") + build_add_script("mails", 40))
        env.run(build_add_script("mails", 20, "{ delay: 36e5 }") + build_finish_script("mails", 12))
        env.export()
        yield env


def read_losses(env):
    status = inventory.check_status(env.store, at_address(env.url))
    lags = [(lag.queue, lag.cause) for lag in status.coverage.lags]
    return [(loss.kind, loss.counts) for loss in (*status.held, *status.quiet)], lags


@pytest.mark.parametrize("seed", range(2 * len(DELETIONS)))
def test_result_is_the_same_as_with_all_jobs(env, monkeypatch, seed):
    generator = random.Random(seed)  # noqa: S311  no secret
    deletion = DELETIONS[seed % len(DELETIONS)]
    for step in (*generator.choices(ORDINARY_USE, k=3), deletion, ORDINARY_USE[0]):
        env.run(step) if isinstance(step, str) else env.server.call(*step)

    screened = read_losses(env)
    monkeypatch.setattr(screening, "omit_present_jobs", lambda export, *_others: export)
    assert screened == read_losses(env)
    assert deletion or not screened[0]


def test_ordinary_use_loads_only_a_few_jobs(env, monkeypatch):
    env.run("".join(ORDINARY_USE))
    loaded = []
    add_jobs = Ledger.add_initial_jobs

    def count_jobs(ledger, queue, jobs):
        jobs = [*jobs]
        loaded.extend(jobs)
        add_jobs(ledger, queue, jobs)

    monkeypatch.setattr(Ledger, "add_initial_jobs", count_jobs)
    assert read_losses(env)[0] == []
    assert 0 < len(loaded) < 30


def test_omitted_jobs_that_new_ones_overwrite_are_lost(env, monkeypatch):
    monkeypatch.setattr(screening, "PAGE_SIZE", 1)
    env.server.call("DEL", "bull:mails:id")
    env.run(build_add_script("mails", 100))
    screened = read_losses(env)
    monkeypatch.setattr(screening, "omit_present_jobs", lambda export, *_others: export)
    assert screened[0]
    assert screened == read_losses(env)
