"""An automatic restore acts only if a restart or a failover is the one explanation of a loss."""

import random

import pytest
from msgspec.structs import replace

from sturdis.data.restore.auto import decision
from sturdis.data.restore.auto.decision import Follower, Outage, ServerFacts
from sturdis.health.watch.judge import auto_restores
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.commands import PLAIN

pytestmark = pytest.mark.pure

NOW = 10_000_000
EMPTY = ServerFacts(run_id="new", started_ms=NOW - 3_000, loaded_keys=0)
OUTAGE = Outage(current_ms=NOW - 9_000, seen_ms=NOW - 9_000)
SURE = {"came_back": "empty", "server": EMPTY, "outage": OUTAGE, "restarts_ms": [NOW]}

DOUBTS = {
    "a client may have deleted": ("came_back", lambda _value: ""),
    "another server answers": ("server", lambda server: replace(server, started_ms=1)),
    "FLUSHALL": ("server", lambda server: replace(server, flushes=1)),
    "evicted": ("server", lambda server: replace(server, evicted_keys=1)),
    "started with data": ("server", lambda server: replace(server, loaded_keys=5)),
    "started with data.": ("server", lambda server: replace(server, aof_bytes=5_000)),
    "behind": ("outage", lambda outage: replace(outage, behind_ms=60_000)),
    "not running": ("outage", lambda outage: replace(outage, is_observed=False)),
    "last current": ("outage", lambda outage: replace(outage, current_ms=1)),
    "restarted 3 times": ("restarts_ms", lambda _times: [NOW - 60_000, NOW - 30_000, NOW]),
}


def obstacle(*doubts):
    situation = dict(SURE)
    for name, change in map(DOUBTS.get, doubts):
        situation[name] = change(situation[name])
    return decision.obstacle(**situation, now_ms=NOW)


def test_acts_after_an_empty_restart_a_rollback_and_a_failover():
    assert obstacle() == ""
    older = replace(EMPTY, loaded_keys=500)
    assert decision.obstacle("older", older, OUTAGE, [NOW], NOW) == ""
    promoted = replace(older, started_ms=1, was_replica=True)
    assert decision.obstacle("older", promoted, OUTAGE, [NOW], NOW) == ""
    assert decision.cause_of(promoted, OUTAGE) == "failover"


@pytest.mark.parametrize("doubt", DOUBTS)
def test_each_doubt_is_named(doubt):
    assert doubt in obstacle(doubt)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100))
def test_no_doubt_cancels_another(seed):
    chance = random.Random(seed)  # noqa: S311  a seed
    assert obstacle(*chance.sample([*DOUBTS], chance.randint(2, 5)))


def test_jobs_must_fit_and_be_older_than_the_restart():
    full = replace(EMPTY, used_memory=800, maxmemory=1000)
    assert decision.lack_of_memory(full, 100)
    assert not decision.lack_of_memory(full, 10)
    assert not decision.lack_of_memory(EMPTY, 10**12)
    assert decision.later_deletion(EMPTY, EMPTY.started_ms + 60_000)
    assert not decision.later_deletion(EMPTY, EMPTY.started_ms - 1)


@pytest.mark.parametrize("seed", range(100))
def test_counts_only_the_time_in_which_the_server_may_have_worked_unseen(seed):
    chance = random.Random(seed)  # noqa: S311  a seed
    old = ServerFacts(run_id="old", started_ms=1)
    follower, now = Follower(stored_ms=0), NOW
    follower.see(now, old, is_current=True)
    lagging, down = chance.randint(0, 20), chance.randint(1, 200)
    suspended = chance.choice([0, 60_000])
    for server in [old] * lagging + [None] * down:
        now += 1_000
        follower.see(now, server, is_current=False)
    now += 1_000 + suspended
    follower.note_suspension(suspended)
    follower.see(now, ServerFacts(run_id="new", started_ms=now), is_current=False)
    (outage,) = follower.outages
    assert outage.behind_ms == 1_000 * lagging + suspended
    assert outage.is_observed
    assert follower.outage_before(now) is outage
    assert follower.outage_before(NOW - 1) is None


@pytest.mark.parametrize(("started_ms", "observed"), [(NOW - 70_000, []), (NOW, [False])])
def test_a_new_backup_process_knows_only_of_a_restart_since_the_last_write(started_ms, observed):
    follower = Follower(stored_ms=NOW - 60_000)
    follower.see(NOW, ServerFacts(run_id="one", started_ms=started_ms), is_current=False)
    assert [outage.is_observed for outage in follower.outages] == observed


def test_watch_sends_each_result_once():
    done = AutoRestore(
        run_id="a", time_ms=NOW, state="restored", cause="restart", losses=("1",), jobs=7
    )
    records = [done, replace(done, time_ms=NOW + 1, state="skipped", reason="it was flushed")]
    records += [replace(done, time_ms=NOW + 2, state="started"), replace(done, time_ms=1)]
    sent = [*auto_restores.unsent(records, [], NOW / 1000, PLAIN)]
    assert [notice.finding.id for notice in sent] == ["jobs.restored", "jobs.not_restored"]
    assert "7 jobs" in sent[0].finding.seen
    assert "it was flushed" in sent[1].finding.seen
    assert not [*auto_restores.unsent(records, sent, NOW / 1000 + 30, PLAIN)]
