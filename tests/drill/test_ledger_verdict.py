"""Ledger verdicts: allowed losses, timing requirements and unknown outcomes."""

import pytest
from hypothesis import given

from sturdis.drill import ledger, verdict
from sturdis.drill.events import (
    AddAttempted,
    DataDestroyed,
    Event,
    JobState,
    ScannedJob,
    ServerKilled,
)
from sturdis.drill.ledger import STALLED_REASON, JobLedger, JobOutcome
from sturdis.drill.report import format_ledger
from sturdis.drill.verdict import DrillOutcome, DrillTiming
from sturdis.model.report import Verdict
from tests.support.drills import (
    SURVEYED_AT,
    acknowledged,
    done,
    drills,
    killed,
    make_drill,
    started,
)

pytestmark = pytest.mark.pure

SHORT = DrillTiming(lock_duration=2000, stalled_interval=1000)


def judge(
    *parts: Event | ScannedJob, timing: DrillTiming = SHORT, at: int = SURVEYED_AT
) -> DrillOutcome:
    left = make_drill(*acknowledged("fine", 5), done("fine"), *parts)
    return evaluate_account(ledger.build_ledger(left.events, left.survey), at, timing)


def evaluate_account(
    accounting: JobLedger, at: int = SURVEYED_AT, timing: DrillTiming = SHORT
) -> DrillOutcome:
    return DrillOutcome(tuple(verdict.evaluate_ledger(accounting, at, timing)))


def make_lost_job(at: int):
    return acknowledged("lost", at, "2")


def test_passes_with_a_count_when_all_jobs_are_processed():
    judgement = judge(*killed(1, 100))
    assert judgement.found == ((Verdict.PASS, "the 1 acknowledged job was processed"),)


@pytest.mark.parametrize(
    ("age", "delayed", "pending", "longest_fsync", "expected"),
    [
        # nothing was late: nothing may be lost, however young
        (1, 0, False, None, Verdict.FAIL),
        (1, 0, False, 9000, Verdict.FAIL),
        # an fsync was late or under way: within the window
        (2000, 1, True, None, Verdict.PASS),
        (2000, 0, True, None, Verdict.PASS),
        # one that was late before is none that is late now
        (2000, 1, False, None, Verdict.FAIL),
        (1, 9, False, 9000, Verdict.FAIL),
        (2000, 1, None, None, Verdict.UNKNOWN),
        (2000, None, True, None, Verdict.PASS),
        (2001, 0, True, None, Verdict.FAIL),
        # the window follows the longest fsync, where it was measured
        (2001, 1, True, None, Verdict.UNKNOWN),
        (2001, 1, True, 500, Verdict.FAIL),
        (4000, 1, True, 3000, Verdict.PASS),
        (4001, 1, True, 3000, Verdict.FAIL),
        # nothing was seen of the fsyncs
        (2000, None, None, None, Verdict.UNKNOWN),
        (2000, 0, None, None, Verdict.UNKNOWN),
        (2001, None, None, None, Verdict.FAIL),
    ],
)
def test_loss_verdict_depends_on_job_age_and_fsyncs(age, delayed, pending, longest_fsync, expected):
    kill = killed(1, 10_000, delayed=delayed, pending=pending)
    timing = DrillTiming(2000, 1000, longest_fsync)
    judgement = judge(*make_lost_job(10_000 - age), *kill, timing=timing)
    assert judgement.verdict is expected
    assert "1 acknowledged job was lost" in judgement.reasons[0]


def test_loss_is_attributed_to_next_kill():
    fine = killed(1, 10_000)
    slow = killed(2, 12_000, pending=True)
    assert judge(*make_lost_job(9_900), *fine, *slow).verdict is Verdict.FAIL
    assert judge(*make_lost_job(11_900), *fine, *slow).verdict is Verdict.PASS


def test_loss_is_attributed_to_first_kill_after_job_was_last_seen():
    slow = killed(1, 10_000, pending=True)
    fine = killed(2, 12_000)
    assert judge(*make_lost_job(9_900), *slow, *fine).verdict is Verdict.PASS
    begun_late = started("lost", 10_300)  # which a worker had fetched before the first kill
    assert judge(*make_lost_job(9_900), begun_late, *slow, *fine).verdict is Verdict.PASS
    assert (
        judge(*make_lost_job(9_900), started("lost", 11_000), *slow, *fine).verdict is Verdict.FAIL
    )


def test_reply_during_downtime_is_attributed_to_previous_kill():
    slow = killed(1, 10_000, pending=True)
    fine = killed(2, 90_000)
    assert judge(*make_lost_job(10_050), *slow, *fine).verdict is Verdict.PASS
    assert judge(*make_lost_job(10_150), *slow, *fine).verdict is Verdict.FAIL


def test_loss_without_a_kill_after_it_is_never_excused():
    assert judge(*killed(1, 1000, delayed=9), *make_lost_job(5000)).verdict is Verdict.FAIL
    assert judge(*make_lost_job(5000)).verdict is Verdict.FAIL


def test_excuses_loss_of_jobs_in_the_destroyed_bytes():
    kill = killed(1, 10_000)
    named = DataDestroyed(10_010, 1, 99, ("lost",))
    others = DataDestroyed(10_010, 1, 99, ("other",))
    assert judge(*make_lost_job(5000), *kill, named).found == (
        (
            Verdict.PASS,
            "1 acknowledged job was lost when part of the file was destroyed in round 1",
        ),
    )
    assert judge(*make_lost_job(5000), *kill, others).verdict is Verdict.FAIL
    # a client may read its reply when the bytes are gone already
    assert judge(*make_lost_job(10_500), *kill, named).verdict is Verdict.PASS


def test_total_data_loss_excuses_jobs_before_the_next_start():
    kill = killed(1, 10_000)
    all_of_it = DataDestroyed(10_010, 1, 99, everything=True)
    assert judge(*make_lost_job(10_050), *kill, all_of_it).verdict is Verdict.PASS
    assert judge(*make_lost_job(10_150), *kill, all_of_it).verdict is Verdict.FAIL
    # a worker that had it before may fail it later
    assert (
        judge(*make_lost_job(9_000), started("lost", 10_200), *kill, all_of_it).verdict
        is Verdict.PASS
    )


def test_verdict_waits_for_stalled_jobs():
    kill = killed(1, 10_000)  # serves at 10 100; 2000 of the lock, 2 times 1000 of the checks
    assert judge(*kill, at=14_099).verdict is Verdict.UNKNOWN
    assert judge(*kill, at=14_100).verdict is Verdict.PASS
    assert judge(*kill, at=14_100, timing=DrillTiming()).verdict is Verdict.UNKNOWN
    assert judge(*kill, at=100_100, timing=DrillTiming()).verdict is Verdict.PASS


def test_verdict_waits_for_delayed_jobs():
    late = AddAttempted(at=10_000, uuid="in-doubt", queue="queue", kind="delayed", delay=5000)
    assert judge(late, at=14_999).verdict is Verdict.UNKNOWN
    assert judge(late, at=15_000).verdict is Verdict.PASS


def test_verdict_is_unknown_if_the_server_never_recovers():
    assert judge(ServerKilled(10, 1, 7, 0, fsync_pending=False)).verdict is Verdict.UNKNOWN


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (ScannedJob("a", "1", JobState.WAIT), Verdict.UNKNOWN),
        (ScannedJob("a", "1", JobState.COMPLETED), Verdict.UNKNOWN),
        (ScannedJob("a", "1", JobState.FAILED, STALLED_REASON), Verdict.PASS),
        (ScannedJob("a", "1", JobState.FAILED, "Missing lock"), Verdict.FAIL),
        (ScannedJob("a", "1", JobState.ORPHAN), Verdict.FAIL),
        (ScannedJob("ghost", "1", JobState.WAIT), Verdict.UNKNOWN),
    ],
)
def test_final_redis_state_is_reported_and_judged(found, expected):
    judgement = judge(*acknowledged("a"), found, done("a")) if found.uuid == "ghost" else None
    judgement = judgement or judge(*acknowledged("a"), found)
    assert judgement.verdict is expected
    assert judgement.reasons[0].startswith("1 ")


def test_out_of_order_jobs_fail_the_drill():
    parent = AddAttempted(9, "child", "queue", "child", parent="fine")
    assert judge(parent, started("fine", 20)).verdict is Verdict.FAIL
    early = AddAttempted(at=10, uuid="early", queue="queue", kind="delayed", delay=500)
    assert judge(early, started("early", 20)).verdict is Verdict.FAIL


def test_drill_without_acknowledged_jobs_is_inconclusive():
    left = make_drill(*killed(1, 10))
    accounting = ledger.build_ledger(left.events, left.survey)
    assert evaluate_account(accounting).verdict is Verdict.UNKNOWN


@pytest.mark.slow
@given(drills)
def test_pass_requires_every_loss_to_be_excused(left):
    accounting = ledger.build_ledger(left.events, left.survey)
    judgement = evaluate_account(accounting, 2**50)
    if any(not entry.taken_for for entry in accounting.filter_by_outcome(JobOutcome.LOST)):
        assert judgement.verdict is not Verdict.PASS  # no kill of these met a slow fsync
    if judgement.verdict is Verdict.PASS:
        others = [entry.fate for entry in accounting.entries if not entry.taken_for]
        assert set(others) <= {JobOutcome.PROCESSED, JobOutcome.STALLED, JobOutcome.HELD}


def test_record_counts_lost_jobs_and_notes_shortened_timing():
    parts = [part for number in range(12) for part in acknowledged(f"uuid-{number}", 500 + number)]
    left = make_drill(*parts, *killed(1, 1000))
    accounting = ledger.build_ledger(left.events, left.survey)
    lines = format_ledger(accounting, SHORT)
    assert "Acknowledged  0 processed, 12 lost" in lines
    assert any(
        "lock duration 2000ms, stalled interval 1000ms (shortened)" in line for line in lines
    )
    (reason, *_more) = evaluate_account(accounting).reasons
    assert reason.startswith("12 acknowledged jobs were lost before kill 1")
