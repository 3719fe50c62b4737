"""Plans the restore of one recorded deletion in export mode.

The ledger has given each job its verdict. This adds what only the live server can tell: whether the
job is there, whether a newer job does its work, and whether its scheduler still needs it.
"""

import sqlite3
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.bullmq import restore_file, rules
from sturdis.access.bullmq.export_file import TMPDIR_ADVICE, ExportFile
from sturdis.access.bullmq.export_format import (
    LIST_STATES,
    ORPHANED,
    ExportSource,
    JobLine,
    QueueLine,
    QueueRecord,
    SchedulerLine,
    get_priority,
)
from sturdis.access.bullmq.restore import job_comparison, stuck
from sturdis.access.bullmq.restore.conflicts import has_generated_id
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.rules import MissingJobFacts
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import live
from sturdis.data.archive.exports.records import QueueCounters
from sturdis.data.archive.exports.settled import get_settled_jobs
from sturdis.data.archive.stores.store import Store
from sturdis.data.ledger.causes import DATA_LOSS_KINDS, SERVER_WIDE_KINDS, may_leave_orphans
from sturdis.data.restore.queues import pauses
from sturdis.data.restore.queues.earlier_restores import (
    EarlierRestore,
    EarlierRestores,
    could_have_started,
)
from sturdis.data.restore.queues.export_parts import ExportPart, SeenJobs
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions, QueueRestoreOutcome
from sturdis.data.restore.queues.successors import LaterEvents
from sturdis.model.bullmq.events import STARTED_STATES
from sturdis.model.bullmq.identity import NextJobIndex, get_scheduler_prefix
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes, to_text

SCHEMA = "CREATE TABLE verdicts (at INTEGER PRIMARY KEY, verdict TEXT);"
"""The `job_comparison.Verdict` of each job that is not simply missing, by file offset."""


def get_destination_queue(conn: RedisConnection, queue: Queue) -> Queue:
    """Return the queue to restore to, in its original database unless the URL sets one."""
    return queue if conn.address.explicit_db is None else Queue(queue.prefix, queue.name)


class PartComparison:
    """Compares the jobs of one deletion with the live server."""

    def __init__(
        self,
        masters: Masters,
        database: sqlite3.Connection,
        part: ExportPart,
        options: QueueRestoreOptions,
        *,
        newer: SeenJobs,
        outcomes: dict[Queue, QueueRestoreOutcome],
        earlier: EarlierRestores | None,
    ) -> None:
        self._masters = masters
        self._database = database
        self._part = part
        self._deletion = part.deletion
        self._options = options
        self._newer = newer
        self._outcomes = outcomes
        self._earlier = earlier
        self._now_ms = clock.now_ms()
        self._events = {state.name: LaterEvents(state, self._deletion) for state in part.queues}
        self._restored = part.get_queues_to_restore(options.policy)
        for name in self._events:
            queue = get_destination_queue(masters.entry, name)
            outcomes.setdefault(name, QueueRestoreOutcome(queue))

        self._schedulers: dict[tuple[Queue, str], SchedulerLine] = {}
        self._job_index = NextJobIndex()
        self._next_jobs: dict[tuple[Queue, str], bool] = {}
        """For each scheduler's next job, whether the scheduler needs it to fire again."""
        self._live_schedulers: set[tuple[Queue, bytes]] = set()
        """Job ID prefixes of the saved schedulers that still exist on the server."""
        self._last_omitted: dict[Queue, tuple[str | None, str]] = {}
        """For each queue, the last job omitted from its list and that job's predecessor."""
        self._prioritized_queues: set[Queue] = set()
        """Queues whose waiting jobs have priorities, as in BullMQ 3."""
        self._settled = {name: get_settled_jobs(part.settled, name) for name in self._events}
        self._replaced = {name: get_settled_jobs(part.replaced, name) for name in self._events}
        self._job_counts: Counter[Queue] = Counter()
        self._held_back: list[JobLine] = []
        self._has_verdicts = False
        self._file = ""

    def write(self, store: Store, source: Path, path: Path) -> None:
        """Write the lines of `source` that are to be restored to `path`."""
        # Compare first: a job that is already missing cannot run after the events are read.
        self._compare(source)
        self._read_events(store)
        self._compare_schedulers()
        with ExportFile(path, ExportSource(), self._file, TMPDIR_ADVICE) as file:
            file.write(filter(None, (self._plan_line(*pair) for pair in self._iter_lines(source))))
            file.write(self._held_back)
            file.finish()

    def _get_connection(self, name: Queue) -> tuple[RedisConnection, Queue]:
        queue = self._outcomes[name].queue
        return self._masters.get_connection(queue), queue

    def _compare(self, source: Path) -> None:
        targets = {
            name: DestinationQueue(*self._get_connection(name), 0, again=False)
            for name in self._events
        }
        rows = job_comparison.iter_verdicts(source, targets, self._index_lines(source))
        inserted = self._database.executemany("INSERT INTO verdicts VALUES (?, ?)", rows)
        self._has_verdicts = inserted.rowcount > 0

    def _index_lines(self, source: Path) -> job_comparison.OffsetLines:
        """Yield the lines, and collect what the later steps need to know about them."""
        for offset, line in self._iter_lines(source):
            yield offset, line
            self._file = line.file
            if isinstance(line, SchedulerLine):
                self._schedulers[get_line_queue(line), line.id] = line
            elif isinstance(line, JobLine):
                self._job_index.add(line.id, line.fields)
                if line.major == LEGACY_BULL_VERSION:
                    self._events[get_line_queue(line)].watch_bull_job(line)
                if line.state in LIST_STATES and get_priority(line):
                    self._prioritized_queues.add(get_line_queue(line))

    def _read_events(self, store: Store) -> None:
        kind, record = self._deletion.kind, self._part.record
        runs = dict(zip((state.name for state in record.queues), self._deletion.ran, strict=False))
        progress = dict[Queue, QueueCounters]()
        names = {self._outcomes[name].queue: name for name in self._events}
        for conn, db, group in self._masters.group_by_location(names):
            with keyspace.using_database(conn, db):
                progress |= live.read_all_progress(conn, [*group])
        for state in self._part.queues:
            conn, queue = self._get_connection(state.name)
            self._events[state.name].read(store, conn, queue, progress[queue])
            if state.name in self._restored:
                outcome = self._outcomes[state.name]
                outcome.was_deleted = kind in ("flush", "restart", "obliterate")
                has_events = (
                    bool(state.progress.last_event) and not self._events[state.name].was_deleted
                )
                outcome.has_all_events = has_events and kind in ("drain", "clean", "remove")
                outcome.jobs |= Counter(ran=runs.get(state.name, 0))

    def _compare_schedulers(self) -> None:
        """Select the schedulers to restore, and the next jobs that they need."""
        for (name, scheduler), line in [*self._schedulers.items()]:
            outcome = self._outcomes[name]
            conn, queue = self._get_connection(name)
            with keyspace.using_database(conn, queue.db):
                (live_due_ms,) = stuck.read_due_times(conn, queue, [line])
            if live_due_ms is not None:  # it only needs the saved job if it has not advanced
                is_needed = live_due_ms == line.due_ms
            elif self._newer.has(line) or name not in self._restored or self._is_closed(name):
                is_needed = False
            elif outcome.has_all_events and not self._options.policy.removed:
                # The queue was not deleted, so the application has removed the scheduler.
                is_needed = False
                outcome.removed_schedulers.append(scheduler)
            else:
                is_needed = True
            if live_due_ms is not None or not is_needed:
                del self._schedulers[name, scheduler]
            for job in self._job_index.get_ids(to_bytes(scheduler), line.due_ms):
                self._next_jobs[name, to_text(job)] = is_needed
                if live_due_ms is not None:
                    self._live_schedulers.add((name, get_scheduler_prefix(job)))
            for job in self._job_index.get_ids(to_bytes(scheduler), live_due_ms or 0):
                self._next_jobs[name, to_text(job)] = True

    def _is_closed(self, name: Queue) -> bool:
        """Return whether a queue was already restored, so that anything missing went later."""
        return name in self._part.undone and not (self._options.again and self._part.is_undone)

    def _plan_line(self, offset: int, line: QueueRecord) -> QueueRecord | None:
        name = get_line_queue(line)
        if isinstance(line, JobLine):
            return self._plan_job(name, offset, line)
        if name not in self._restored:
            return None
        if isinstance(line, SchedulerLine):
            if (name, line.id) in self._schedulers:  # it may be all that this restore writes
                self._outcomes[name].files.add(line.file)
            return self._schedulers.get((name, line.id))
        if isinstance(line, QueueLine):  # it follows the queue's jobs
            return self._plan_pause(name, line)
        return None if self._is_closed(name) else line

    def _plan_pause(self, name: Queue, line: QueueLine) -> QueueLine:
        outcome = self._outcomes[name]
        outcome.major = line.major
        if self._part.store and self._deletion.kind in DATA_LOSS_KINDS:
            outcome.unrecorded_files.add((line.file, self._deletion.kind))
        outcome.publishes_event = line.major != LEGACY_BULL_VERSION
        if line.is_obliterate_pause and not self._is_closed(name):
            line = pauses.take_over_pause(outcome, line)
        elif self._deletion.kind in SERVER_WIDE_KINDS and line.is_paused:
            # Only after a rollback does the queue have events from before the loss.
            lost_ms = self._deletion.noticed_ms if self._deletion.kind == "rollback" else 0
            line = pauses.enforce_lost_pause(*self._get_connection(name), line, lost_ms)
            outcome.files.add(line.file)
        # `queues resume --restored` must not resume a queue that was paused before the loss.
        if self._options.pause or not line.must_pause:
            has_priorities = name in self._prioritized_queues
            pauses.plan_pause(self._masters, outcome, self._options, has_priorities=has_priorities)
        return replace(line, major=outcome.pause_as or line.major)

    def _plan_job(self, name: Queue, offset: int, saved: JobLine) -> JobLine | None:
        """Decide and record a job's outcome, and return its export line if it is restored."""
        query = "SELECT verdict FROM verdicts WHERE at = ?"
        row = self._has_verdicts and self._database.execute(query, (offset,)).fetchone()
        (on_server,) = row or ("back",)
        is_settled = self._job_counts[name] in self._settled[name]
        is_replaced = self._job_counts[name] in self._replaced[name]
        self._job_counts[name] += 1
        if self._newer.has(saved):
            return None

        may_be_replaced = rules.is_deduplicated(saved) and self._part.may_have_successors(name)
        if may_be_replaced and rules.is_debounced(saved):
            saved = replace(saved, may_be_cancelled=True)
        facts = self._describe_job(name, saved, on_server, is_settled=is_settled)
        if is_replaced and on_server not in ("present", "before"):
            facts = MissingJobFacts(is_added_again=True, was_running=saved.state == "active")
        fate = rules.classify_missing_job(facts, self._options.policy)
        outcome = self._outcomes[name]
        outcome.may_have_cancellations |= saved.may_be_cancelled and fate == "unknown"
        outcome.record_job(saved.id, fate, was_restored=facts.was_restored)
        outcome.account_for(saved.id, fate, saved.state)
        if fate == "reused":
            outcome.added_again.append((saved.id, saved.fields["timestamp"], saved.file))
        job = replace(saved, doubt="")
        if fate == "interrupted" and (held_job := rules.extract_deferred_job(job, self._now_ms)):
            self._add_held_job(name, held_job, may_have_run=facts.may_have_run)

        if fate in rules.RESTORABLE_DECISIONS:
            job = rules.prepare_for_restore(job, fate, self._now_ms)
            outcome.files.add(job.file)
            outcome.has_repeats |= on_server == "before"
            if saved.state not in FINISHED_STATES:
                outcome.deduplicated += may_be_replaced and fate == "lost"
                outcome.record_loss_time(self._deletion.base_ms)
        if saved.state in LIST_STATES:
            job = self._keep_order(name, job, saved.place, fate)
        return job if fate in rules.RESTORABLE_DECISIONS else None

    def _describe_job(
        self, name: Queue, job: JobLine, on_server: str, *, is_settled: bool
    ) -> MissingJobFacts:
        """Combine a job's verdict with what has happened on the server since."""
        if on_server == "present":
            return MissingJobFacts("present")
        events, again = self._events[name], self._options.again
        is_needed = self._next_jobs.get((name, job.id))
        is_unstarted = job.state not in STARTED_STATES and "processedOn" not in job.fields
        prefix = get_scheduler_prefix(to_bytes(job.id), job.fields)
        # The application has registered the scheduler again, and the backup has that newer state.
        if is_needed is None and is_unstarted and (name, prefix) in self._live_schedulers:
            return MissingJobFacts("back")
        if is_needed is False:  # its scheduler has advanced, or is not being restored
            return MissingJobFacts("removed" if events.get_end(job) == "removed" else "ran")

        # A marker that the ledger does not account for is from a restore at this very moment.
        is_settled |= name in self._part.undone
        # Once a loss is acknowledged, only the marker shows that its job was restored again.
        is_lost_again = job.was_restored or (job.restored_ms and self._part.in_doubt is not None)
        is_marked = on_server == "before" and not (is_settled or is_lost_again)
        is_gone = on_server in ("back", "before") or (
            on_server == "conflict" and has_generated_id(job)
        )
        was_seen = is_gone and (is_settled or is_marked)
        if was_seen and not is_needed:
            if end := events.get_end(job):
                return MissingJobFacts("removed" if end == "removed" else "ran")
            if not (is_marked or self._part.is_undone):
                return MissingJobFacts("back")
        if was_seen and not again:
            return MissingJobFacts("restored_before")

        is_unfinished = job.state not in (*FINISHED_STATES, ORPHANED)
        # Only an orphan's hash has shown that it has not run.
        has_lost_proof = is_gone and self._may_have_been_orphan(job)
        is_unsure = job.doubt in ("may_have_run", "vanished") or was_seen or has_lost_proof
        is_unsure |= job.id in events.doubtful_ids
        restore = self._find_earlier_restore(name, job)
        explained: rules.RestoreDecision | None = None
        if job.doubt == "removed" or (job.doubt == "vanished" and not self._part.is_named):
            explained = job.doubt
        is_added_again = job.doubt == "reused" or events.has_successor(job)
        return MissingJobFacts(
            explained=explained,
            is_added_again=on_server == "duplicate" or (is_added_again and not is_needed),
            was_running=job.state == "active",
            may_have_run=restore != "none"
            or job.may_be_cancelled
            or (is_unsure and is_unfinished and could_have_started(job, self._now_ms)),
            drives_scheduler=bool(is_needed),
            was_restored=not again and (restore == "here" or job.was_restored),
        )

    def _may_have_been_orphan(self, job: JobLine) -> bool:
        if self._deletion.flags_orphans:
            return job.was_orphaned
        # Only Bull's `empty` leaves hashes behind.
        is_drain = self._deletion.kind == "drain" and job.major != LEGACY_BULL_VERSION
        return may_leave_orphans(self._deletion.kind) and not is_drain

    def _find_earlier_restore(self, name: Queue, job: JobLine) -> EarlierRestore:
        """Return whether a job may have run after a restore that the ledger cannot know of."""
        if self._earlier is None:
            return "none"
        part, deletion = self._part, self._deletion
        was_wiped = name in (part.in_doubt or ())
        if part.in_doubt is None:  # the ledger has not followed this loss
            was_wiped = self._earlier.may_be_wiped(deletion.noticed_ms, part.known_flushes)
        blind_spot = self._earlier.find_blind_spot(was_wiped=was_wiped)
        return self._earlier.find(self._outcomes[name].queue, job, deletion.base_ms, blind_spot)

    def _add_held_job(self, name: Queue, job: JobLine, *, may_have_run: bool) -> None:
        outcome = self._outcomes[name]
        if not self._options.again and self._find_earlier_restore(name, job) == "here":
            outcome.record_job(job.id, "restored_before", was_restored=True)
            return
        outcome.record_held_job(job.id, may_have_run=may_have_run)
        outcome.record_loss_time(self._deletion.base_ms)
        self._held_back.append(job)

    def _keep_order(
        self, name: Queue, job: JobLine, ahead: str, fate: rules.RestoreDecision
    ) -> JobLine:
        """Preserve list order by linking a job to its nearest remaining predecessor."""
        left_out, ahead_of_left_out = self._last_omitted.get(name, (None, ""))
        if ahead == left_out:
            ahead = ahead_of_left_out
        if job.state in LIST_STATES and fate in (*rules.RESTORABLE_DECISIONS, "present"):
            return replace(job, place=ahead)
        self._last_omitted[name] = (job.id, ahead)
        return job

    def _iter_lines(self, source: Path) -> Iterator[tuple[int, QueueRecord]]:
        pairs = restore_file.iter_queue_lines(source)
        return (pair for pair in pairs if get_line_queue(pair[1]) in self._events)
