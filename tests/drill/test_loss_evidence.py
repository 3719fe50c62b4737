"""Which losses evidence excuses: files that lack a job, bytes that a power cut took, ids reused."""

import pytest
from msgspec import structs

from sturdis.drill import ledger, verdict
from sturdis.drill.events import (
    AddAcknowledged,
    AddAttempted,
    DataDestroyed,
    Event,
    JobState,
    PlannedJobFailure,
    PowerCutEvent,
    ScannedJob,
    ServerKilled,
)
from sturdis.drill.ledger import MAX_REPLY_DELAY_MS, build_ledger
from sturdis.drill.verdict import DrillOutcome, DrillTiming
from sturdis.model.report import Verdict
from tests.support import drills

pytestmark = pytest.mark.pure

AT = 10_000
"""When the server is killed; it serves 100 ms later."""

SERVED = AT + 100


def judge(*parts: Event | ScannedJob) -> DrillOutcome:
    """Judge a drill in which one more job was done."""
    seen = make_drill(*parts)
    accounting = build_ledger(seen.events, seen.survey)
    return DrillOutcome(
        tuple(verdict.evaluate_ledger(accounting, seen.survey.at, DrillTiming(0, 0)))
    )


def make_drill(*parts: Event | ScannedJob) -> drills.Drill:
    return drills.make_drill(
        *drills.acknowledged("fine", 90, "fine"), drills.done("fine", 95, job_id="fine"), *parts
    )


def kill(
    *unwritten: str, read: bool = True, pending: bool | None = False, at: int = AT, number: int = 1
) -> tuple[Event, Event]:
    """A kill after which the files were read, and lacked these jobs."""
    killed, served = drills.killed(number, at, pending=pending)
    return structs.replace(killed, unwritten=unwritten, files_read=read), served


def cut(
    *jobs: str, longest: int = 5, lost: int = 100, at: int = AT, number: int = 1
) -> PowerCutEvent:
    return PowerCutEvent(
        at=at,
        round=number,
        synced_at=at - 500,
        longest_fsync=longest,
        lost=lost,
        unsynced=200,
        uuids=jobs,
        at_stake=len(jobs),
    )


def make_lost_job(at: int, job_id: str = "1") -> tuple[Event, ...]:
    return drills.acknowledged("lost", at, job_id)


@pytest.mark.parametrize("pending", [False, True, None])
def test_jobs_on_disk_at_the_kill_must_survive(pending):
    assert judge(*make_lost_job(9_999), *kill(pending=pending)).verdict is Verdict.FAIL
    assert judge(*make_lost_job(9_999), *kill("other", pending=pending)).verdict is Verdict.FAIL


@pytest.mark.parametrize("pending", [False, True, None])
def test_buffered_jobs_may_be_lost_within_the_window(pending):
    assert judge(*make_lost_job(8_000), *kill("lost", pending=pending)).verdict is Verdict.PASS
    assert judge(*make_lost_job(7_999), *kill("lost", pending=pending)).verdict is Verdict.FAIL


@pytest.mark.parametrize("unwritten", [("lost",), ()])
def test_stall_before_the_kill_widens_the_window(unwritten):
    """Its 2 s are those in which it runs; a busy machine or a write may stop it."""
    killed, served = kill(*unwritten, read=bool(unwritten), pending=True)
    for answered_at, expected in ((9_500, Verdict.UNKNOWN), (9_501, Verdict.FAIL)):
        seen = structs.replace(killed, answered_at=answered_at)
        assert judge(*make_lost_job(7_500), seen, served).verdict is expected


def test_earlier_delayed_fsync_is_not_evidence():
    killed, served = drills.killed(1, AT, delayed=1)
    assert judge(*make_lost_job(8_500), killed, served).verdict is Verdict.FAIL
    for rose, expected in ((1, Verdict.PASS), (0, Verdict.FAIL)):
        known = structs.replace(killed, late_fsyncs=rose)
        assert judge(*make_lost_job(8_500), known, served).verdict is expected


@pytest.mark.parametrize(
    ("acknowledged_at", "found"), [(9_995, Verdict.FAIL), (9_996, Verdict.UNKNOWN)]
)
def test_fsync_may_start_after_the_last_sample(acknowledged_at, found):
    killed, served = drills.killed(1, AT)
    seen = structs.replace(killed, fsyncs_seen_at=9_996)
    assert judge(*make_lost_job(acknowledged_at), seen, served).verdict is found


@pytest.mark.parametrize("pending", [False, True])
@pytest.mark.parametrize("age", [1, 1_500])
def test_power_cut_does_not_excuse_jobs_still_on_disk(age, pending):
    """A guard that cuts whole units beside what is torn loses these."""
    parts = (*make_lost_job(AT - age), *kill(pending=pending))
    assert judge(*parts, cut()).verdict is Verdict.FAIL
    assert judge(*parts, cut("other")).verdict is Verdict.FAIL
    assert judge(*parts, cut("lost")).verdict is Verdict.PASS


def test_power_cut_without_lost_bytes_excuses_only_buffered_jobs():
    assert judge(*make_lost_job(9_600), *kill(), cut(lost=0)).verdict is Verdict.FAIL
    assert judge(*make_lost_job(9_600), *kill("lost"), cut(lost=0)).verdict is Verdict.PASS


def test_power_cut_does_not_excuse_jobs_older_than_the_window():
    assert judge(*make_lost_job(8_000), *kill(), cut("lost")).verdict is Verdict.PASS
    assert judge(*make_lost_job(7_999), *kill(), cut("lost")).verdict is Verdict.FAIL
    assert judge(*make_lost_job(5_000), *kill(), cut("lost", longest=4_000)).verdict is Verdict.PASS
    assert judge(*make_lost_job(4_999), *kill(), cut("lost", longest=4_000)).verdict is Verdict.FAIL


@pytest.mark.parametrize(("took", "expected"), [(("lost",), Verdict.PASS), ((), Verdict.FAIL)])
def test_job_with_destroyed_bytes_is_lost_even_if_a_worker_starts_it(took, expected):
    parts = (
        *make_lost_job(9_600),
        *kill(),
        cut(*took),
        drills.started("lost", 10_500, starts=2),
        *kill(at=20_000, number=2),
        cut(at=20_000, number=2),
    )
    seen = make_drill(*parts)
    (loss,) = ledger.find_lost_jobs(build_ledger(seen.events, seen.survey))
    assert (loss.kill is not None and loss.kill.round == 1) is bool(took)
    assert judge(*parts).verdict is expected


def test_unwritten_job_is_lost_to_the_kill_even_if_a_worker_continues():
    late = drills.started("lost", AT + 500, starts=2)
    assert judge(*make_lost_job(9_600), *kill("lost"), late).verdict is Verdict.PASS
    assert judge(*make_lost_job(9_600), *kill(), late).verdict is Verdict.FAIL


def test_job_that_survived_a_kill_is_not_treated_as_unwritten():
    """Whatever mended the files in between took it."""
    second_kill = kill("lost", at=AT + 1_000, number=2)
    assert judge(*make_lost_job(AT - 10), *kill(), *second_kill).verdict is Verdict.FAIL
    assert judge(*make_lost_job(AT + 200), *kill(), *second_kill).verdict is Verdict.PASS


def test_finishing_after_the_kill_does_not_prove_the_job_survived():
    began = drills.started("lost", SERVED - 9)
    ended = PlannedJobFailure(at=SERVED + 1, uuid="lost", job_id="1", worker="worker", starts=1)
    parts = (*make_lost_job(AT - 10), *kill("lost"), began, ended, *kill(at=AT + 5_000, number=2))
    (loss,) = ledger.find_lost_jobs(
        build_ledger(make_drill(*parts).events, make_drill(*parts).survey)
    )
    assert loss.kill is not None
    assert loss.kill.round == 1


def late_reply(at: int) -> tuple[Event, ...]:
    return AddAttempted(AT - 1_100, "lost", "queue", "plain"), AddAcknowledged(at, "lost", "1")


def test_late_reply_belongs_to_the_power_cut_that_lost_the_job():
    assert judge(*late_reply(SERVED + 155), *kill(), cut("lost")).verdict is Verdict.PASS
    assert judge(*late_reply(SERVED + 155), *kill(), cut("other")).verdict is Verdict.FAIL
    much_later = late_reply(SERVED + MAX_REPLY_DELAY_MS)
    assert judge(*much_later, *kill(), cut("lost")).verdict is Verdict.FAIL


@pytest.mark.parametrize("pending", [False, None])
def test_late_reply_without_evidence_is_unknown(pending):
    unread = kill(read=False, pending=pending)
    assert judge(*late_reply(SERVED + 155), *unread).verdict is Verdict.UNKNOWN
    assert judge(*late_reply(SERVED + MAX_REPLY_DELAY_MS), *unread).verdict is Verdict.FAIL
    asked_later = drills.acknowledged("lost", SERVED + 155)
    assert judge(*asked_later, *unread).verdict is Verdict.FAIL


def test_unwritten_add_may_have_been_resent_before_its_late_reply():
    assert judge(*late_reply(SERVED + 155), *kill("lost")).verdict is Verdict.UNKNOWN
    assert judge(*late_reply(SERVED + 155), *kill()).verdict is Verdict.FAIL


def make_reused_id_events(
    *, went_on_at: int | None, add_at: int = SERVED + 100
) -> tuple[Event, ...]:
    """A job with the id of one of before the kill, at which a worker was seen, or was not."""
    went_on = () if went_on_at is None else (drills.done("old", went_on_at, job_id="7"),)
    return (
        *drills.acknowledged("old", 9_600, "7"),
        *kill("old"),
        *make_lost_job(add_at, "7"),
        *went_on,
    )


def test_reports_loss_caused_by_id_reuse():
    assert judge(*make_reused_id_events(went_on_at=SERVED + 120)).found == (
        (Verdict.PASS, f"1 acknowledged job was lost {verdict.ID_REUSE_REASON}"),
    )
    completed = ScannedJob("lost", "7", JobState.COMPLETED)
    (reason,) = judge(*make_reused_id_events(went_on_at=SERVED + 120), completed).reasons
    assert reason.endswith(verdict.ID_REUSE_REASON)


@pytest.mark.parametrize("went_on_at", [None, 9_700])
def test_id_reuse_explains_loss_only_with_surviving_worker(went_on_at):
    assert judge(*make_reused_id_events(went_on_at=went_on_at)).verdict is Verdict.FAIL


def test_loss_is_still_attributed_to_id_reuse_after_another_kill():
    parts = (*make_reused_id_events(went_on_at=SERVED + 120), *kill(at=50_000, number=2))
    assert judge(*parts).verdict is Verdict.PASS


def test_id_reuse_after_volume_loss_does_not_explain_loss():
    before = [
        event
        for number in range(1, 21)
        for event in (
            *drills.acknowledged(f"old{number}", 9_000 + number, str(number)),
            drills.done(f"old{number}", 9_500 + number, job_id=str(number)),
        )
    ]
    after = [
        event
        for number in range(1, 21)
        for event in drills.acknowledged(f"new{number}", 11_000 + number, str(number))
    ]
    empty = DataDestroyed(AT, 1, 1000, everything=True)
    assert judge(*before, *kill(read=False), empty, *after).verdict is Verdict.FAIL


def test_files_unread_at_a_kill_are_not_evidence():
    assert not ServerKilled(1, 1, 7, 0, fsync_pending=False).files_read


def test_failover_may_lose_jobs_within_the_replica_lag():
    def succeeded(*lacking: str) -> tuple[Event, ...]:
        killed, served = kill(*lacking)
        return structs.replace(killed, most_lag=5000), served

    assert judge(*make_lost_job(5_000), *succeeded("lost")).verdict is Verdict.PASS
    assert judge(*make_lost_job(4_999), *succeeded("lost")).verdict is Verdict.FAIL
    assert judge(*make_lost_job(9_999), *succeeded()).verdict is Verdict.FAIL, (
        "its successor had it"
    )
