"""Generated histories of one queue, entered into the ledger without a server."""

import random
from itertools import count

import pytest

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import JobLine, SchedulerLine
from sturdis.access.bullmq.spill import temporary_database
from sturdis.data.archive.exports.review.evictions import count_missing_keys
from sturdis.data.ledger import events, lines, reused_ids, table
from sturdis.data.ledger.losses import Circumstances, group_missing_jobs
from sturdis.data.ledger.restores import Restore, RestoredJob, enter_restore
from sturdis.data.ledger.schedulers import match_schedulers_with_jobs
from sturdis.model.bullmq.changes import JobChange, merge_events
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.queues import Queue

pytestmark = pytest.mark.pure


class Simulation:
    """A stand-in for a queue. It reports to the ledger, and knows what has really happened."""

    def __init__(self, database, major=5):
        self.ledger = table.Ledger(database, "file")
        self.queue = self.ledger.get_queue(Queue("bull", "mails"))
        self.queue.major = major
        self.clock = count(1_700_000_000_000)
        self.counter = 0
        self.waiting = {}
        """The timestamp of the job with each ID."""
        self.lost = {}
        self.ran_unseen = set()

    def report(self, job, state, **details):
        event = f"{next(self.clock)}-0"
        change = JobChange(job, event, state, event if "fields" in details else "", **details)
        events.apply_change(self.ledger, self.queue, change, is_early=True)

    def add(self):
        self.counter += 1
        job, timestamp = str(self.counter), str(next(self.clock))
        self.waiting[job] = timestamp
        self.report(job, "waiting", fields={"timestamp": timestamp}, place="")

    def run(self):
        for job in [*self.waiting][:1]:
            del self.waiting[job]
            self.report(job, "completed")

    def drain(self):
        self.lost |= {timestamp: job.partition("-")[0] for job, timestamp in self.waiting.items()}
        self.waiting = {}

    def flush(self, *, unseen_runs=None):
        for job in [*self.waiting][: unseen_runs or 0]:
            self.ran_unseen.add(self.waiting[job])
        self.drain()
        self.counter = 0
        is_blind = unseen_runs is not None
        self.ledger.add_hole(
            self.queue, next(self.clock), is_blind=is_blind, wipe="reset", reason="reset"
        )

    def restore(self, limit):
        jobs = []
        for timestamp, job in [*self.lost.items()][:limit]:
            del self.lost[timestamp]
            new_id = f"{job}-{timestamp}" if job in self.waiting else job
            self.waiting[new_id] = timestamp
            self.counter = max(self.counter, int(job))
            jobs.append(RestoredJob(new_id.encode(), timestamp.encode(), "wait"))
        restore = Restore(time_ms=next(self.clock), jobs=jobs, is_of_new_loss=True, knows_ids=True)
        enter_restore(self.ledger, self.queue, restore)

    def conclude(self):
        """Take a census, and return the doubt of each missing job by its timestamp."""
        for job, timestamp in self.waiting.items():
            self.ledger.mark_present(self.queue, job.encode(), timestamp.encode(), "waiting")
        reused_ids.undo_changes_of_other_jobs(self.ledger, self.queue)
        groups = group_missing_jobs(self.ledger, self.queue, Circumstances("flush"))
        members = [pair for group in groups.values() for pair in group.members.items()]
        missing = {serial: member.doubt for serial, member in members if not member.is_back}
        assert missing.keys().isdisjoint(serial for serial, member in members if member.is_back)
        return {
            lines.get_job(self.ledger, self.queue, serial).fields["timestamp"]: doubt
            for serial, doubt in missing.items()
        }


@pytest.fixture
def database():
    with temporary_database(table.SCHEMA) as database:
        yield database


@pytest.mark.parametrize("has_outages", [False, True])
@pytest.mark.parametrize("seed", range(100))
def test_exactly_the_deleted_jobs_are_missing_after_any_losses_and_restores(
    database, seed, has_outages
):
    generator = random.Random(seed)  # noqa: S311  no secret
    queue = Simulation(database)
    for _step in range(40):
        action = generator.choice(["add", "add", "add", "run", "drain", "flush", "restore"])
        if action == "flush":
            queue.flush(unseen_runs=generator.choice([None, 0, 2]) if has_outages else None)
        elif action == "restore":
            queue.restore(limit=generator.choice([1, 3, 99]))
        else:
            getattr(queue, action)()

    doubts = queue.conclude()
    assert doubts.keys() == queue.lost.keys()
    assert {doubts[job] for job in queue.ran_unseen & doubts.keys()} <= {"may_have_run"}
    assert {*doubts.values()} <= ({"", "may_have_run"} if has_outages else {""})


@pytest.mark.parametrize(("is_empty", "doubts"), [(True, {"1": ""}), (False, {})])
def test_end_after_an_empty_restart_is_not_that_of_an_older_bull_job(database, is_empty, doubts):
    queue = Simulation(database, major=2)
    fields = queue.ledger.build_line_fields(queue.queue)
    job = JobLine(id="1", state="waiting", place="", fields={"timestamp": "1"}, major=2, **fields)
    queue.ledger.add_initial_jobs(queue.queue, [(job, export_format.encode(job))])
    hole = queue.ledger.add_hole(queue.queue, 2, is_blind=False, wipe="", reason="unsubscribed")
    queue.report("1", "completed")
    if is_empty:
        hole.wipe, hole.may_reuse_ids, hole.has_reused_ids = "reset", True, True

    assert queue.conclude() == doubts


def test_jobs_of_every_restore_batch_may_have_run_before_an_unseen_deletion(database):
    queue = Simulation(database)
    for _job in range(4):
        queue.add()
    queue.flush()
    queue.restore(limit=2)
    queue.restore(limit=2)
    queue.ledger.add_hole(queue.queue, next(queue.clock), is_blind=True, wipe="", reason="trimmed")
    queue.waiting = {}
    for batch in queue.queue.restores:
        queue.ledger.prove_wipe(queue.queue, "reset", batch.step, next(queue.clock))
    assert [*queue.conclude().values()] == ["may_have_run"] * 4


def test_restored_job_that_fails_and_is_deleted_again_is_missing(database):
    queue = Simulation(database)
    queue.add()
    queue.flush()
    queue.restore(limit=1)
    queue.report("1", "failed")
    queue.flush()
    assert queue.conclude().keys() == queue.lost.keys()


def test_end_of_a_job_that_spans_a_restore_is_not_that_of_the_restored_job(database):
    queue = Simulation(database)
    queue.add()
    queue.flush()
    added, restored, ended = (f"{next(queue.clock)}-0" for _event in range(3))
    jobs = [RestoredJob(b"1", timestamp.encode()) for timestamp in queue.lost]
    receipt = Restore(time_ms=next(queue.clock), jobs=jobs, event=restored, is_of_new_loss=True)
    enter_restore(queue.ledger, queue.queue, receipt)
    change = JobChange("1", ended, "completed", added)
    events.apply_change(queue.ledger, queue.queue, change, is_early=True)
    queue.flush()
    assert queue.conclude().keys() == queue.lost.keys()


@pytest.mark.parametrize(("restored_ms", "is_lost"), [(0, False), (1, True)])
def test_new_id_that_a_lost_job_has_left_in_its_list_is_no_sighting(database, restored_ms, is_lost):
    queue = Simulation(database)
    fields = queue.ledger.build_line_fields(queue.queue) | {"restored_ms": restored_ms}
    job = JobLine(id="1", state="waiting", place="", fields={"timestamp": "7"}, major=5, **fields)
    queue.ledger.add_lost_job(queue.queue, table.LostLine(1, 0, job), has_hash=False)
    queue.report("1-7", "completed")
    assert queue.ledger.has(queue.queue, "is_lost") == is_lost


def test_lost_job_that_a_snapshot_brings_back_can_finish(database):
    queue = Simulation(database)
    fields = {"timestamp": str(next(queue.clock))}
    line = queue.ledger.build_line_fields(queue.queue)
    job = JobLine(id="1", state="waiting", place="", fields=fields, major=5, **line)
    queue.ledger.add_lost_job(queue.queue, table.LostLine(1, 0, job), has_hash=False)
    queue.report("1", "waiting", fields=fields, place="")
    queue.report("1", "completed")
    assert queue.ledger.select(queue.queue, "state, is_lost", "1").fetchall() == [("completed", 0)]


def test_end_of_an_older_job_from_a_snapshot_is_not_that_of_its_successor(database):
    queue = Simulation(database)
    older = str(next(queue.clock))
    queue.add()
    lost = queue.waiting["1"]
    queue.ledger.add_hole(
        queue.queue, next(queue.clock), is_blind=False, wipe="rollback", reason="rollback"
    )
    queue.waiting["1"] = older
    queue.report("1", "completed")
    assert queue.conclude() == {lost: ""}


@pytest.mark.parametrize(("has_started", "doubts"), [(False, {"1": "vanished"}), (True, {})])
def test_bull_job_that_completes_between_its_attempts_is_listed(database, has_started, doubts):
    queue = Simulation(database, major=2)
    queue.report("1", "waiting", fields={"timestamp": "1", "failedReason": "x"}, place="")
    queue.report("1", "completed", ended_without_start=not has_started)
    queue.report("1", "completed")  # a worker runs the ID that is left in the list

    assert queue.conclude() == doubts


@pytest.mark.parametrize("state", ["waiting", "active"])
def test_new_bull_job_does_not_finish_the_job_of_an_erased_restore(database, state):
    queue = Simulation(database, major=2)
    queue.add()
    queue.flush()
    ((timestamp, _job),) = queue.lost.items()
    jobs = [RestoredJob(b"1", timestamp.encode())]
    restore = Restore(time_ms=next(queue.clock), jobs=jobs, is_of_new_loss=True, is_erased=True)
    enter_restore(queue.ledger, queue.queue, restore)
    if state == "active":
        queue.report("1", "active")
    event = f"{next(queue.clock)}-0"
    change = JobChange("1", event, "completed", event)
    events.apply_change(queue.ledger, queue.queue, change, is_early=True)

    assert queue.ledger.count(queue.queue, "state = ? AND is_displaced", state) == 1


@pytest.mark.parametrize("is_exact", [True, False])
def test_receipt_shows_that_a_completed_job_had_run_without_its_data(database, is_exact):
    queue = Simulation(database)
    queue.add()
    (timestamp,) = queue.waiting.values()
    queue.run()
    receipt = Restore(
        time_ms=next(queue.clock),
        may_include=lambda *_job: True,
        shows_empty_runs=is_exact,
        is_of_new_loss=True,
        is_erased=True,
    )
    enter_restore(queue.ledger, queue.queue, receipt)
    queue.flush()

    assert queue.conclude() == ({timestamp: "may_have_run"} if is_exact else {})


def test_scheduler_whose_next_job_was_never_read_continues_from_its_finished_job(database):
    queue = Simulation(database)
    fields = queue.ledger.build_line_fields(queue.queue)
    scheduler = SchedulerLine(kind="scheduler", id="tick", next="2000", fields={}, **fields)
    queue.ledger.add_metadata(queue.queue, scheduler)
    stored = {"timestamp": "1", "rjk": "tick", "opts": '{"repeat":{"every":1000}}'}
    queue.report("repeat:tick:1000", "delayed", fields=stored, place="4096000")
    queue.report("repeat:tick:1000", "completed")
    queue.flush()
    match_schedulers_with_jobs(queue.ledger, queue.queue)

    assert queue.conclude() == {"1": "may_have_run"}
    assert [line.next for line in lines.list_schedulers(queue.ledger, queue.queue)] == ["1000"]


def test_running_bull_job_is_lost_if_its_id_is_reused_within_the_read_of_a_flush(database):
    queue = Simulation(database, major=2)
    queue.add()
    queue.drain()
    until_ms = next(queue.clock) + 10
    queue.ledger.add_hole(queue.queue, until_ms, is_blind=False, wipe="reset", reason="reset")
    kinds = ("active", "waiting", "active", "completed")
    messages = [Event(f"{next(queue.clock)}-0", kind, b"1", {}) for kind in kinds]
    for change in merge_events(messages, is_bull=True):
        events.apply_change(queue.ledger, queue.queue, change, is_early=True)

    assert queue.conclude().keys() == queue.lost.keys()


@pytest.mark.parametrize(("census_end_ms", "doubt"), [(0, ""), (1 << 50, "may_have_run")])
def test_unread_bull_add_during_an_export_may_be_that_of_the_exported_job(
    database, census_end_ms, doubt
):
    queue = Simulation(database, major=2)
    queue.ledger.census_end_ms = census_end_ms
    fields = queue.ledger.build_line_fields(queue.queue)
    job = JobLine(id="1", state="waiting", place="", fields={"timestamp": "1"}, major=2, **fields)
    queue.ledger.add_initial_jobs(queue.queue, [(job, export_format.encode(job))])
    queue.flush()
    change = JobChange("1", "5-0", "completed", "4-0")
    events.apply_change(queue.ledger, queue.queue, change, is_early=True)

    assert queue.conclude() == {"1": doubt}


def test_renamed_job_is_not_replaced_by_a_new_job_with_its_former_id(database):
    queue = Simulation(database, major=2)
    queue.add()
    (timestamp,) = queue.waiting.values()
    queue.report(f"1-{timestamp}", "waiting", fields={"timestamp": timestamp}, place="")
    queue.flush()
    queue.add()

    assert queue.conclude()[timestamp] == ""


def test_new_bull_job_that_overwrites_a_lost_orphan_does_not_settle_it(database):
    queue = Simulation(database, major=2)
    fields = queue.ledger.build_line_fields(queue.queue)
    job = JobLine(id="1", state="waiting", place="", fields={"timestamp": "1"}, major=2, **fields)
    queue.ledger.add_lost_job(queue.queue, table.LostLine(1, 0, job), has_hash=True)
    change = JobChange("1", "5-0", "completed", "4-0")
    events.apply_change(queue.ledger, queue.queue, change, is_early=True)

    assert queue.ledger.count(queue.queue, "is_lost") == 1


@pytest.mark.parametrize(("job_id", "is_lost"), [("order", False), ("1", True)])
def test_unread_job_from_a_snapshot_is_recognized_only_by_a_custom_id(database, job_id, is_lost):
    queue = Simulation(database)
    queue.ledger.start_ms = 100
    fields = queue.ledger.build_line_fields(queue.queue)
    job = JobLine(
        id=job_id, state="waiting", place="", fields={"timestamp": "4"}, major=5, **fields
    )
    queue.ledger.add_lost_job(queue.queue, table.LostLine(1, 0, job), has_hash=False)
    change = JobChange(job_id, "200-0", "completed", "4-0")
    events.apply_change(queue.ledger, queue.queue, change, is_early=True)

    assert queue.ledger.has(queue.queue, "is_lost") == is_lost


def test_restored_held_job_takes_its_id_from_a_completed_job(database):
    queue = Simulation(database)
    held = ["sync", "-1", "jid", "2", "name", "job"]
    fields = queue.ledger.build_line_fields(queue.queue) | {"deduplication": held}
    owner = JobLine(id="1", state="active", place="", fields={"timestamp": "4"}, major=5, **fields)
    queue.ledger.add_lost_job(queue.queue, table.LostLine(1, 0, owner), has_hash=False)
    queue.report("2", "waiting", fields={"timestamp": "9"}, place="")
    queue.report("2", "completed")
    restore = Restore(time_ms=10, jobs=[RestoredJob(b"1", b"4", "failed")], losses=[1])
    enter_restore(queue.ledger, queue.queue, restore)
    queue.report("2", "active")

    states = queue.ledger.select(queue.queue, "timestamp, state", "id = ?", b"2")
    assert dict(states) == {b"9": "completed", b"4": "active"}


@pytest.mark.parametrize("held_id", ["2", "2-4"], ids=["same-id", "renamed"])
@pytest.mark.parametrize("is_held_first", [True, False])
def test_held_job_that_runs_between_two_batches_of_a_restore_is_not_lost(
    database, is_held_first, held_id
):
    queue = Simulation(database)
    held = ["sync", "-1", "jid", "2", "name", "job"]
    fields = queue.ledger.build_line_fields(queue.queue) | {"deduplication": held}
    saved = {"timestamp": "4", "deid": "sync"}
    owner = JobLine(id="1", state="active", place="", fields=saved, major=5, **fields)
    queue.ledger.add_lost_job(queue.queue, table.LostLine(1, 0, owner), has_hash=False)
    jobs = [RestoredJob(b"1", b"4", "failed"), RestoredJob(held_id.encode(), b"4", "wait")]
    for time_ms, job in enumerate(reversed(jobs) if is_held_first else jobs, start=10):
        restore = Restore(time_ms=time_ms, jobs=[job], losses=[1], knows_ids=True)
        enter_restore(queue.ledger, queue.queue, restore)
        if job.state == "wait":
            queue.report(held_id, "active")
    queue.report(held_id, "completed")

    states = queue.ledger.select(queue.queue, "id, state", "1 ORDER BY id")
    assert states.fetchall() == [(b"1", "failed"), (b"2", "completed")]


def test_renamed_held_job_leaves_its_former_id_to_the_job_that_has_it(database):
    queue = Simulation(database)
    held = ["sync", "-1", "jid", "2", "name", "job"]
    fields = queue.ledger.build_line_fields(queue.queue) | {"deduplication": held}
    owner = JobLine(id="1", state="active", place="", fields={"timestamp": "4"}, major=5, **fields)
    queue.ledger.add_lost_job(queue.queue, table.LostLine(1, 0, owner), has_hash=False)
    queue.report("2", "waiting", fields={"timestamp": "9"}, place="")
    jobs = [RestoredJob(b"1", b"4", "failed"), RestoredJob(b"2-4", b"4", "wait")]
    restore = Restore(time_ms=10, jobs=jobs, losses=[1], knows_ids=True)
    enter_restore(queue.ledger, queue.queue, restore)

    holders = queue.ledger.select(queue.queue, "timestamp", "id = ? AND holds_id", b"2")
    assert holders.fetchall() == [(b"9",)]


def test_event_after_the_census_does_not_reopen_a_completed_job(database):
    queue = Simulation(database)
    queue.add()
    queue.run()
    retry = JobChange("1", f"{next(queue.clock)}-0", "waiting", fields={"timestamp": "1"})
    events.apply_change(queue.ledger, queue.queue, retry, is_early=False)

    assert queue.conclude() == {}


@pytest.mark.parametrize(("is_read", "doubt"), [(True, None), (False, "may_have_run")])
def test_message_from_before_a_flush_does_not_hide_the_end_of_an_exported_job(
    database, is_read, doubt
):
    queue = Simulation(database, major=2)
    queue.ledger.census_end_ms = next(queue.clock) + 1_000
    fields = queue.ledger.build_line_fields(queue.queue)
    job = JobLine(id="1", state="waiting", place="", fields={"timestamp": "2"}, major=2, **fields)
    queue.ledger.add_initial_jobs(queue.queue, [(job, export_format.encode(job))])
    queue.report("1", "waiting", fields={"timestamp": "1"}, place="")
    queue.flush()
    queue.report("1", "waiting", fields=job.fields if is_read else None, place="")
    queue.report("1", "completed")

    doubts = queue.conclude()
    assert (doubts["1"], doubts.get("2")) == ("", doubt)


def test_job_that_may_have_run_does_not_account_for_an_evicted_key(database):
    queue = Simulation(database, major=2)
    queue.add()
    hole = queue.ledger.add_hole(queue.queue, 2, is_blind=True, wipe="rollback", reason="reset")
    hole.may_reuse_ids = True
    queue.run()
    queue.add()
    queue.drain()

    assert sorted(queue.conclude().values()) == ["", "vanished"]
    assert count_missing_keys(queue.ledger, queue.queue) == 1
