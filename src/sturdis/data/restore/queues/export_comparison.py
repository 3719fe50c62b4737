"""Decides which jobs in one file of an export-mode backup must be restored to the live server."""

import sqlite3
from collections import Counter
from collections.abc import Collection, Iterator
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.bullmq import history, restore_file, rules
from sturdis.access.bullmq.export_file import TMPDIR_ADVICE, ExportFile
from sturdis.access.bullmq.export_format import (
    LIST_STATES,
    ExportSource,
    JobLine,
    QueueLine,
    QueueRecord,
    SchedulerLine,
    get_priority,
)
from sturdis.access.bullmq.restore import job_comparison, stuck
from sturdis.access.bullmq.restore.conflicts import Conflict, has_generated_id
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.ledger.verdicts import SERVER_WIDE_KINDS, may_leave_orphans
from sturdis.data.archive.exports.orphans import OrphanIndex
from sturdis.data.archive.exports.settled import get_settled_jobs
from sturdis.data.archive.losses import get_scheduler_prefix
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore.queues import bull_reruns, events, pauses
from sturdis.data.restore.queues.earlier_restores import EarlierRestore, EarlierRestores
from sturdis.data.restore.queues.events import QueueEventLog
from sturdis.data.restore.queues.export_parts import ExportPart, SeenJobs
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions, QueueRestoreOutcome
from sturdis.model.bullmq.identity import NextJobIndex
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import as_int

SCHEMA = "CREATE TABLE verdicts (at INTEGER PRIMARY KEY, verdict TEXT);"
"""Stores the status of jobs that need special handling, keyed by file offset."""


def get_destination_queue(conn: RedisConnection, queue: Queue) -> Queue:
    """Return the queue to restore to, in its original database unless the URL sets one."""
    return queue if conn.address.explicit_db is None else Queue(queue.prefix, queue.name)


class PartComparison:
    """Compares a part of one export with the live server."""

    def __init__(
        self,
        masters: Masters,
        database: sqlite3.Connection,
        part: ExportPart,
        options: QueueRestoreOptions,
        *,
        newer: SeenJobs,
        outcomes: dict[Queue, QueueRestoreOutcome],
        orphans: OrphanIndex,
        earlier: EarlierRestores | None,
    ) -> None:
        self._masters = masters
        self._database = database
        self._part = part
        self._options = options
        self._newer = newer
        self._outcomes = outcomes
        self._orphans = orphans
        self._earlier = earlier
        self._exported_queues = {state.name: state for state in part.queues}
        self._restored = part.get_queues_to_restore(options.policy)
        for name in self._exported_queues:
            outcomes.setdefault(
                name, QueueRestoreOutcome(get_destination_queue(masters.entry, name))
            )
        self._events: dict[Queue, QueueEventLog] = {}
        self._schedulers: dict[tuple[Queue, str], SchedulerLine] = {}
        self._job_index = NextJobIndex()
        self._next_jobs: dict[tuple[Queue, str], bool] = {}
        """For each scheduler's next job, whether the scheduler needs it to fire again."""
        self._live_schedulers: set[tuple[Queue, bytes]] = set()
        """Job ID prefixes of the exported schedulers that still exist on the server."""
        self._last_omitted: dict[Queue, tuple[str | None, str]] = {}
        """For each queue, the last job omitted from its list and that job's predecessor.

        The next job in the list inherits that predecessor."""
        self._prioritized_queues: set[Queue] = set()
        """Queues whose waiting jobs have priorities, as in BullMQ 3."""
        self._custom_bull_jobs: dict[tuple[Queue, str], int] = {}
        """The earliest time at which each Bull job with a custom ID can have been added again."""
        self._bull_reruns: set[tuple[Queue, str]] = set()
        self._requeued: dict[Queue, Collection[tuple[str, str]]] = {}
        self._settled = {
            name: get_settled_jobs(part.settled, name) for name in self._exported_queues
        }
        self._job_counts: Counter[Queue] = Counter()
        self._held_back: list[JobLine] = []
        self._has_verdicts = False
        self._file = ""

    def write(self, store: Store, source: Path, path: Path) -> None:
        # Compare first: a job that is already missing cannot run after the events are read.
        self._compare(source)
        self._read_events()
        self._find_bull_reruns(store)
        self._compare_schedulers()
        with ExportFile(path, ExportSource(), self._file, TMPDIR_ADVICE) as file:
            file.write(
                filter(None, (self._line_to_restore(*pair) for pair in self._iter_lines(source)))
            )
            file.write(self._held_back)
            file.finish()

    def _compare(self, source: Path) -> None:
        """Record which jobs exist on the server and which were previously restored."""
        targets = {}
        for name in self._exported_queues:
            queue = self._outcomes[name].queue
            targets[name] = DestinationQueue(
                self._masters.get_connection(queue), queue, 0, again=False
            )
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
                    self._track_bull_job(line)
                if line.state in LIST_STATES and get_priority(line):
                    self._prioritized_queues.add(get_line_queue(line))

    def _track_bull_job(self, job: JobLine) -> None:
        deletion = self._part.record.accident
        name = get_line_queue(job)
        if not deletion or name not in self._restored or job.state in FINISHED_STATES:
            return
        if not (has_generated_id(job) or get_scheduler_prefix(to_bytes(job.id), job.fields)):
            added_ms = as_int(to_bytes(job.fields["timestamp"]))
            self._custom_bull_jobs[name, job.id] = max(deletion.noticed_ms, added_ms)

    def _find_bull_reruns(self, store: Store) -> None:
        if jobs := self._custom_bull_jobs:
            journal = segments.read(store, segments.list_since(store, min(jobs.values())))
            counters = {name: self._events[name].last_id for name, _job in jobs}
            self._bull_reruns = bull_reruns.find_reruns(journal, jobs, counters)

    def _read_events(self) -> None:
        for name, exported in self._exported_queues.items():
            outcome = self._outcomes[name]
            with keyspace.using_database(
                conn := self._masters.get_connection(outcome.queue), outcome.queue.db
            ):
                queue_events = QueueEventLog(conn, outcome.queue, exported)
            self._events[name] = queue_events
            if name not in self._restored:
                continue
            outcome.was_deleted = queue_events.was_deleted
            outcome.has_all_events = queue_events.evidence.is_complete
            if deletion := self._part.record.accident:
                outcome.was_deleted = deletion.kind in ("flush", "restart", "obliterate")
                outcome.has_all_events = deletion.kind in ("drain", "clean", "remove") and bool(
                    exported.progress.last_event
                )
                names = [state.name for state in self._part.record.queues]
                run_counts = dict(zip(names, deletion.ran, strict=False))
                outcome.jobs |= Counter(ran=run_counts.get(name, 0))

    def _compare_schedulers(self) -> None:
        """Select the schedulers to restore, and the next jobs that they need."""
        for (name, scheduler), line in [*self._schedulers.items()]:
            outcome = self._outcomes[name]
            member = to_bytes(scheduler)
            due_ms = line.due_ms
            with keyspace.using_database(
                conn := self._masters.get_connection(outcome.queue), outcome.queue.db
            ):
                (score,) = stuck.read_due_times(conn, outcome.queue, [line])
            if score is not None:
                # The scheduler still exists, and only needs the saved job if it has not advanced.
                is_needed = score == due_ms
            elif self._newer.has(line) or name not in self._restored or self._was_restored(name):
                # This scheduler is not restored from this part.
                is_needed = False
            elif outcome.has_all_events and not self._options.policy.removed:
                # The queue was not deleted, so the application has removed the scheduler.
                is_needed = False
                outcome.removed_schedulers.append(scheduler)
            else:
                is_needed = True
            if score is not None or not is_needed:
                del self._schedulers[name, scheduler]
            for job in self._job_index.get_ids(member, due_ms):
                self._next_jobs[name, to_text(job)] = is_needed
                if score is not None:
                    self._live_schedulers.add((name, get_scheduler_prefix(job)))

    def _line_to_restore(self, offset: int, line: QueueRecord) -> QueueRecord | None:
        name = get_line_queue(line)
        if isinstance(line, JobLine):
            return self._process_job(name, offset, line)
        if name not in self._restored:
            return None
        if isinstance(line, SchedulerLine):
            return self._schedulers.get((name, line.id))
        if isinstance(line, QueueLine):  # it follows the queue's jobs
            outcome = self._outcomes[name]
            has_priorities = name in self._prioritized_queues
            outcome.major = line.major
            deletion = self._part.record.accident
            if deletion and deletion.kind in SERVER_WIDE_KINDS and line.is_paused:
                # Only after a rollback does the queue have events from before the loss.
                lost_ms = deletion.noticed_ms if deletion.kind == "rollback" else 0
                conn = self._masters.get_connection(outcome.queue)
                line = pauses.enforce_lost_pause(conn, outcome.queue, line, lost_ms)
                outcome.files.add(line.file)
            # `queues resume --restored` must not resume a queue that was paused before the loss.
            if self._options.pause or not line.must_pause:
                pauses.plan_pause(
                    self._masters, outcome, self._options, has_priorities=has_priorities
                )
            return replace(line, major=outcome.pause_as or line.major)
        return None if self._was_restored(name) else line

    def _was_restored(self, name: Queue) -> bool:
        """Return whether a queue was already restored, so missing items were removed later."""
        return name in self._part.undone and not self._options.again

    def _was_job_restored(self, name: Queue, job: JobLine, number: int) -> bool:
        if number in self._settled[name]:
            return not self._options.again
        if name in self._part.reopened and self._orphans.was_orphaned(job) is not False:
            return False
        return self._was_restored(name)

    def _find_earlier_restore(self, name: Queue, job: JobLine) -> EarlierRestore:
        """Return whether a job may have run after a restore that the backup has not seen."""
        if self._earlier is None:
            return "none"
        deletion = self._part.record.accident
        noticed_ms = deletion.noticed_ms if deletion else self._events[name].evidence.now_ms
        blind_spot = self._earlier.find_blind_spot(noticed_ms, self._part.known_flushes)
        queue = self._outcomes[name].queue
        return self._earlier.find(queue, job, self._part.base_ms, blind_spot)

    def _process_job(self, name: Queue, offset: int, saved: JobLine) -> JobLine | None:
        """Decide and record a job's outcome, and return its export line if it is restored."""
        query = "SELECT verdict FROM verdicts WHERE at = ?"
        row = self._has_verdicts and self._database.execute(query, (offset,)).fetchone()
        (verdict,) = row or ("back",)
        number = self._job_counts[name]
        self._job_counts[name] += 1

        # A newer part has already handled this job.
        is_in_newer = self._newer.has(saved)
        if is_in_newer and not self._part.following:
            return None

        job_facts, job = self._collect_job_facts(name, saved, verdict)
        if is_in_newer and not job_facts.explained:
            # The job is in the next export, so it was removed by a later deletion.
            job_facts = rules.MissingJobFacts("later")
        elif self._was_job_restored(name, saved, number) and (
            verdict == "back" or (verdict == "conflict" and has_generated_id(saved))
        ):
            # A later deletion removed the markers from the earlier restore.
            job_facts = rules.MissingJobFacts("restored_before")
        elif saved.was_restored and saved.doubt == "may_have_run" and verdict != "before":
            job_facts = replace(job_facts, was_restored=not self._options.again)
        elif (restore := self._find_earlier_restore(name, job)) != "none":
            was_restored = restore == "here" and not self._options.again
            job_facts = replace(job_facts, may_have_run=True, was_restored=was_restored)

        fate = rules.classify_missing_job(job_facts, self._options.policy)
        outcome = self._outcomes[name]
        outcome.record_job(job.id, fate, was_restored=job_facts.was_restored)
        deletion = self._part.record.accident
        if saved.was_restored and deletion and deletion.kind == "obliterate":
            outcome.obliterated_files.add(saved.file)
        if fate == "reused":
            outcome.added_again.append((job.id, job.fields["timestamp"], job.file))
        now_ms = self._events[name].evidence.now_ms
        if fate == "interrupted" and (held_job := rules.extract_deferred_job(job, now_ms)):
            self._add_held_job(name, held_job, may_have_run=job_facts.may_have_run)
        if fate in rules.RESTORABLE_DECISIONS:
            job = rules.prepare_for_restore(job, fate, now_ms)
            outcome.files.add(job.file)
            if verdict == "before":
                outcome.has_repeats = True
            if job.state not in FINISHED_STATES:
                outcome.deduplicated += "deid" in job.fields
                outcome.record_loss_time(self._part.base_ms)
        if saved.state in LIST_STATES:
            job = self._keep_order(name, job, saved.place, fate)
        return job if fate in rules.RESTORABLE_DECISIONS else None

    def _add_held_job(self, name: Queue, job: JobLine, *, may_have_run: bool) -> None:
        outcome = self._outcomes[name]
        if not self._options.again and self._find_earlier_restore(name, job) == "here":
            outcome.record_job(job.id, "restored_before", was_restored=True)
            return
        outcome.record_held_job(job.id, may_have_run=may_have_run)
        outcome.record_loss_time(self._part.base_ms)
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

    def _collect_job_facts(
        self, name: Queue, job: JobLine, verdict: str
    ) -> tuple[rules.MissingJobFacts, JobLine]:
        """Return the facts about a job from the live server, and its last known state."""
        queue_events = self._events[name]
        last_event = queue_events.get_last_event(job.id)
        if verdict == "present":
            return rules.MissingJobFacts("present"), job

        if verdict != "before" and (name, job.id) in self._bull_reruns:
            last_event = replace(last_event, is_reused=True)

        # None means this is not a scheduler's next job.
        is_needed_by_scheduler = self._next_jobs.get((name, job.id))
        # The application has registered the scheduler again, and the backup has that newer state.
        is_unstarted = (
            job.state not in ("active", *FINISHED_STATES) and "processedOn" not in job.fields
        )
        is_scheduled = (
            name,
            get_scheduler_prefix(to_bytes(job.id), job.fields),
        ) in self._live_schedulers
        if is_needed_by_scheduler is None and is_unstarted and is_scheduled:
            return rules.MissingJobFacts("back"), job
        # The job's scheduler has advanced or is not being restored.
        if is_needed_by_scheduler is False:
            return rules.MissingJobFacts("removed" if last_event.kind == "removed" else "ran"), job

        if self._part.record.accident:
            job_facts, latest_job = self._evaluate_deleted_job(job, last_event, verdict)
            is_gone = verdict in ("back", "conflict")
            if is_gone and self._was_requeued(name, job):
                job_facts = replace(job_facts, explained="ran")
            elif is_gone and (was_orphaned := self._orphans.was_orphaned(job)) is not False:
                job_facts = events.explain_missing_orphan(
                    job_facts, last_event, queue_events.evidence, is_certain=bool(was_orphaned)
                )
        else:
            job = rules.apply_completions(job, self._iter_child_results(name, job))
            evidence = queue_events.evidence
            # Retention leaves no hash behind, so it cannot explain this job.
            if verdict == "unplaced":
                evidence = replace(evidence, was_cleaned=True)
            job_facts, latest_job = events.explain_missing_job(job, last_event, evidence)

        # Restore the job in its saved state, regardless of later events.
        if is_needed_by_scheduler:
            job_facts = replace(job_facts, drives_scheduler=True, is_added_again=False)
            latest_job = replace(job, doubt="")
        if verdict == "duplicate":
            job_facts = replace(job_facts, is_added_again=True)
        if verdict == "before":
            job_facts = self._evaluate_restored_job(queue_events, job, job_facts)
        return job_facts, latest_job

    def _was_requeued(self, name: Queue, job: JobLine) -> bool:
        """Return whether a repair has put a job back into its queue since the loss."""
        deletion = self._part.record.accident
        if not (deletion and may_leave_orphans(deletion.kind)):
            return False
        if name not in self._requeued:
            queue = self._outcomes[name].queue
            conn = self._masters.get_connection(queue)
            self._requeued[name] = history.read_requeued_jobs(conn, queue, deletion.noticed_ms)
        return (job.id, job.fields["timestamp"]) in self._requeued[name]

    def _evaluate_deleted_job(
        self, job: JobLine, last_event: events.LastEvent, verdict: str
    ) -> tuple[rules.MissingJobFacts, JobLine]:
        """Return the facts and last known state for a job saved from a bulk deletion."""
        doubt = job.doubt
        job = replace(job, doubt="")
        if verdict != "before":  # never restored, so events with this ID belong to another job
            # Cancelling an outdated job from a snapshot also cancels its lost successor.
            deletion = self._part.record.accident
            is_rollback = deletion is not None and deletion.kind == "rollback"
            is_cancelled = is_rollback and last_event.kind == "removed"
            last_event = events.LastEvent(is_reused=last_event.is_reused or is_cancelled)
        is_certain = doubt not in ("may_have_run", "vanished")
        noticed_ms = self._part.record.accident.noticed_ms if self._part.record.accident else 0
        evidence = events.EventCoverage(is_complete=is_certain, was_cleaned=True, now_ms=noticed_ms)
        job_facts, job = events.explain_missing_job(job, last_event, evidence)
        if doubt == "reused":
            job_facts = replace(job_facts, is_added_again=True)
        elif doubt == "removed" or (doubt == "vanished" and not self._part.is_named):
            job_facts = replace(job_facts, explained=job_facts.explained or doubt)
        return job_facts, job

    def _evaluate_restored_job(
        self, queue_events: QueueEventLog, job: JobLine, job_facts: rules.MissingJobFacts
    ) -> rules.MissingJobFacts:
        """Return the facts for a job that was restored earlier and is missing again."""
        if queue_events.get_last_event(Conflict.from_job(job).new_id).kind in FINISHED_STATES:
            return rules.MissingJobFacts("ran")
        # If the ID was reused, its events belong to another job, and this job may exist as
        # `new_id`.
        has_all_events = queue_events.covers_restores and not job.was_restored
        if has_all_events and not queue_events.get_last_event(job.id).is_reused:
            return job_facts
        if self._options.again:
            return replace(job_facts, may_have_run=True)
        return rules.MissingJobFacts(job_facts.explained or "restored_before")

    def _iter_child_results(self, name: Queue, parent: JobLine) -> Iterator[rules.ChildCompletion]:
        """Yield pending children that completed after the export, with their return values."""
        if not parent.dependencies:
            return
        for queue, queue_events in self._events.items():
            if queue.db != name.db:
                continue
            base = queue.key("")
            for child in parent.dependencies:
                if child.startswith(base):
                    last_event = queue_events.get_last_event(child.removeprefix(base))
                    if last_event.kind == "completed":
                        yield rules.ChildCompletion(child, last_event.detail, last_event.time_ms)

    def _iter_lines(self, source: Path) -> Iterator[tuple[int, QueueRecord]]:
        return (
            pair
            for pair in restore_file.iter_queue_lines(source)
            if get_line_queue(pair[1]) in self._exported_queues
        )
