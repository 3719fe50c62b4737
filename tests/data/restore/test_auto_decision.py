"""An automatic restore acts only if a restart or a failover is the one explanation of a loss."""

import random

import pytest
from msgspec.structs import replace

from sturdis.data.archive.records.restores import Outage, ServerContact, Timeline
from sturdis.data.archive.status.interface import OpenLoss
from sturdis.data.restore.auto import decision, timeline
from sturdis.data.restore.auto.decision import DecisionContext, KeySampleSummary, ServerProcessInfo
from sturdis.health.watch.alerting import auto_restores
from sturdis.model import formats
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import DEFAULT_COMMANDS

pytestmark = pytest.mark.pure

NOW = 10_000_000
FRESH = KeySampleSummary(has_older_data=False, has_other_keys=False, queues=1)
EMPTY = ServerProcessInfo(run_id="new", started_ms=NOW - 3_000, loaded_keys=0, contents=FRESH)
CONTACT = ServerContact(
    run_id="old", current_ms=NOW - 9_000, answered_ms=NOW - 9_000, replication_id="a", offset=500
)
LOSS = OpenLoss(
    time_ms=NOW,
    point="p",
    kind="restart",
    queues=(Queue("bull", "mails"),),
    jobs=7,
    is_certain=True,
    is_of_all_queues=True,
    description="",
    advice="",
)
EARLIER = AutoRestore(
    run_id="old", time_ms=NOW - 30_000, state="restored", cause="restart", losses=()
)

DOUBTS = {
    "a client may have deleted": {"came_back": ""},
    "a client may have deleted them": {"inherited_id": "a", "inherited_offset": 500},
    "another server answers": {"started_ms": 1},
    "another server answers at": {"started_ms": NOW - 60_000, "contents": KeySampleSummary()},
    "another server answers at this": {"started_ms": None, "contents": KeySampleSummary()},
    "FLUSHALL": {"flushes": 1},
    "evicted": {"evicted_keys": 1},
    "started with data": {"loaded_keys": 50},
    "started with data.": {"aof_bytes": 5_000},
    "last current": {"contact": replace(CONTACT, current_ms=1)},
    "already empty": {"contact": replace(CONTACT, answered_ms=NOW - 7_000, keys=0)},
    "restarted 3 times": {"records": [EARLIER, replace(EARLIER, run_id="older")]},
}


def decide(came_back="empty", contact=CONTACT, records=(), limit_ms=5_000, **server):
    outage = Outage(last_contact=contact, run_id="new", answered_ms=NOW)
    situation = DecisionContext(
        server=replace(EMPTY, **server),
        outages=[outage],
        losses={replace(LOSS, came_back=came_back): outage},
        records=records,
        now_ms=NOW,
    )
    return decision.decide(situation, limit_ms)


ORDINARY = {
    "empty": ({}, "restart"),
    "own snapshot": (
        {"came_back": "older", "loaded_keys": 500, "contents": KeySampleSummary()},
        "restart",
    ),
    "snapshot of an idle queue of Bull": ({"loaded_keys": 2}, "restart"),
    "snapshot with our replication ID": (
        {"came_back": "", "loaded_keys": 500, "inherited_id": "a", "inherited_offset": 100},
        "restart",
    ),
    "replacement": ({"started_ms": NOW - 60_000}, "restart"),
    "implausible uptime": ({"started_ms": None, "loaded_keys": None}, "restart"),
    "failover": ({"came_back": "older", "started_ms": 1, "inherited_id": "b"}, "failover"),
}


@pytest.mark.parametrize("name", ORDINARY)
def test_restores_after_every_ordinary_restart(name):
    facts, cause = ORDINARY[name]
    record = decide(**facts)
    assert record.state == "started", record
    assert record.cause == cause, record
    assert record.doubtful_until_ms == 0, record


@pytest.mark.parametrize("doubt", DOUBTS)
def test_reports_each_reason_for_not_restoring(doubt):
    assert doubt in decide(**DOUBTS[doubt]).reason


def test_reasons_for_not_restoring_are_independent():
    rng = random.Random(1)  # noqa: S311  a seed
    for _ in range(500):
        facts = {}
        for doubt in rng.sample([*DOUBTS], rng.randint(2, 5)):
            facts |= DOUBTS[doubt]
        assert decide(**facts, limit_ms=10**9).state == "skipped", facts


def test_long_unobserved_period_withholds_jobs_but_does_not_cancel():
    contact = replace(CONTACT, unobserved_ms=5_001)
    record = decide(contact=contact)
    assert record.state == "started"
    assert record.doubtful_until_ms == NOW
    assert decide(contact=contact, limit_ms=300_000).doubtful_until_ms == 0


def test_accepts_a_snapshot_of_other_keys_only_if_no_client_can_have_deleted_the_jobs():
    contents = KeySampleSummary(has_older_job=False, other_keys=50, deletions=9)
    contact = replace(CONTACT, keys=60)
    facts = {"contact": contact, "loaded_keys": 50, "contents": contents}
    assert decide(**facts).state == "started"
    for doubt in (
        {"loaded_keys": 60, "contents": replace(contents, other_keys=70)},
        {"contents": replace(contents, other_keys=40)},
        {"contents": replace(contents, has_older_job=True)},
        {"contact": replace(contact, unobserved_ms=6_000)},
        {"started_ms": NOW - 60_000},
        {"inherited_id": "b"},
    ):
        assert decide(**facts | doubt).state == "skipped", doubt


def test_resumed_restore_keeps_its_restore_points_and_warnings():
    interrupted = replace(EARLIER, state="started", points=("q",), doubtful_until_ms=5)
    record = decide(records=[interrupted])
    assert record.points == ("p", "q")
    assert record.doubtful_until_ms == 5
    assert record.is_resumed is True


def test_restores_only_jobs_that_fit_and_predate_restart():
    full = replace(EMPTY, used_memory=800, maxmemory=1000)
    assert decision.check_free_memory(full, 100)
    assert not decision.check_free_memory(full, 10)
    assert not decision.check_free_memory(EMPTY, 10**12)
    assert decision.check_later_deletion(Outage(answered_ms=NOW), NOW + 60_000)
    assert not decision.check_later_deletion(Outage(answered_ms=NOW), NOW - 1)


@pytest.mark.parametrize("seed", range(30))
def test_counts_the_unobserved_time_however_often_the_backup_process_is_replaced(seed):
    rng = random.Random(seed)  # noqa: S311  a seed
    old = ServerProcessInfo(run_id="old", started_ms=1)
    now = NOW
    state = timeline.record_poll(timeline.resume(None, 0, now), now, old, is_current=True)
    expected_ms = 0
    for server in [old] * rng.randint(0, 20) + [None] * rng.randint(1, 50):
        if rng.random() < 0.2:
            absence_ms = rng.choice([0, 60_000])
            now += absence_ms
            expected_ms += absence_ms
            state = timeline.resume(formats.decode(formats.encode(state), Timeline), NOW, now)
        now += 1_000
        expected_ms += 1_000 if server else 0
        state = timeline.record_poll(state, now, server, is_current=False)
    state = timeline.record_poll(state, now + 1_000, EMPTY, is_current=False)

    (outage,) = state.outages
    assert outage.last_contact.unobserved_ms == expected_ms
    assert timeline.find_outage(state, now) is outage
    assert timeline.find_outage(state, NOW - 1) is None


@pytest.mark.parametrize(
    ("started_ms", "periods"), [(NOW - 70_000, []), (None, []), (NOW, [60_000])]
)
def test_without_a_timeline_only_the_uptime_shows_a_restart(started_ms, periods):
    state = timeline.resume(None, NOW - 60_000, NOW)
    server = ServerProcessInfo(run_id="one", started_ms=started_ms)
    state = timeline.record_poll(state, NOW, server, is_current=False)
    assert [outage.last_contact.unobserved_ms for outage in state.outages] == periods


def test_watch_alerts_on_jobs_that_were_withheld():
    partial = decision.finalize_record(replace(decide(), state="restored", may_have_run=3))
    (notice,) = auto_restores.iter_unsent_notices([partial], [], NOW / 1000, DEFAULT_COMMANDS)
    assert notice.finding.id == "jobs.not_restored"
    assert "3 other jobs" in notice.finding.seen


def test_watch_sends_each_result_once():
    record = AutoRestore(
        run_id="a", time_ms=NOW, state="restored", cause="restart", losses=("1",), jobs=7
    )
    records = [record, replace(record, time_ms=NOW + 1, state="skipped", reason="it was flushed")]
    records += [replace(record, time_ms=NOW + 2, state="started"), replace(record, time_ms=1)]
    sent = [*auto_restores.iter_unsent_notices(records, [], NOW / 1000, DEFAULT_COMMANDS)]
    assert [notice.finding.id for notice in sent] == ["jobs.restored", "jobs.not_restored"]
    assert "7 jobs" in sent[0].finding.seen
    assert "it was flushed" in sent[1].finding.seen
    assert not [
        *auto_restores.iter_unsent_notices(records, sent, NOW / 1000 + 30, DEFAULT_COMMANDS)
    ]


@pytest.mark.parametrize("unobserved_ms", [0, 3_000, 60_000])
def test_reports_that_an_unobserved_flush_cannot_be_ruled_out(unobserved_ms):
    record = decide(contact=replace(CONTACT, unobserved_ms=unobserved_ms))
    details = " ".join(replace(record, state="restored").details)
    assert ("flushed" in details) == bool(unobserved_ms)


def test_unreachable_time_is_unobserved_if_the_same_server_answers_afterwards():
    old = ServerProcessInfo(run_id="old", started_ms=1)
    state = timeline.record_poll(timeline.resume(None, 0, NOW), NOW, old, is_current=True)
    for second, server in enumerate([*[None] * 59, old, EMPTY], start=1):
        state = timeline.record_poll(state, NOW + 1_000 * second, server, is_current=False)
    assert state.outages[-1].last_contact.unobserved_ms == 60_000
