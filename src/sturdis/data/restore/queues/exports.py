"""Finds lost jobs in a backup in export mode, and writes them to a file for restoring.

Jobs are read from the file saved for a bulk deletion, or from a full export if an older version of
Sturdis detected the loss. Jobs that are already back on the server are skipped. See
docs/backup-reference.md#exports.
"""

import shutil
import sqlite3
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import history, restore_file, rules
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
    to_bytes,
    to_text,
)
from sturdis.access.bullmq.restore import job_comparison, stuck
from sturdis.access.bullmq.restore.conflicts import Conflict, has_generated_id
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.spill import temporary_database
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import storage
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.ledger.verdicts import SERVER_WIDE_KINDS, may_leave_orphans
from sturdis.data.archive.exports.orphans import OrphanIndex
from sturdis.data.archive.exports.records import ExportQueueState, ExportRecord
from sturdis.data.archive.exports.settled import SettledJobs, get_settled_jobs
from sturdis.data.archive.losses import get_scheduler_prefix
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore.queues import bull_reruns, events, pauses
from sturdis.data.restore.queues.earlier_restores import EarlierRestore, EarlierRestores
from sturdis.data.restore.queues.events import QueueEventLog
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions, QueueRestoreOutcome
from sturdis.errors import ArchiveError, OutputError
from sturdis.model.bullmq.identity import NextJobIndex
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.replies import as_int
from sturdis.text.logs import Logger

logger = Logger(__name__)

SCHEMA = "CREATE TABLE verdicts (at INTEGER PRIMARY KEY, verdict TEXT);"
"""Stores the status of jobs that need special handling, keyed by file offset."""


class ExportPart(Struct, frozen=True):
    """A saved deletion or export, and the queues to restore from it."""

    record: ExportRecord
    queues: Sequence[ExportQueueState]
    following: ExportRecord | None = None
    """The next export, or None for a saved deletion. Jobs that appear in it were not lost."""
    store: Store | None = None
    """Temporary storage for the file, if the backup has not recorded the deletion yet."""
    is_named: bool = False
    """Whether the user selected this part, which also restores jobs missing for no known reason."""
    undone: frozenset[Queue] = frozenset()
    """Queues that these jobs were previously restored to."""
    reopened: Collection[Queue] = ()
    """The queues in `undone` whose orphans were not restored."""
    settled: Sequence[SettledJobs] = ()
    """The jobs that were previously restored, in queues that still lack others."""

    @property
    def base_ms(self) -> int:
        """The time of the last export before the jobs were lost."""
        return self.record.accident.base_ms if self.record.accident else self.record.time_ms

    @property
    def known_flushes(self) -> int:
        """A lower bound for the server's flush count when the loss was noticed."""
        deletion = self.record.accident
        if deletion is None:
            return (self.record.flushes or 0) + 1
        return self.record.flushes or int(deletion.kind == "flush")  # 0.6.0 stored no count

    def get_queues_to_restore(self, policy: rules.RestorePolicy) -> set[Queue]:
        """Return the queues to restore from this part. Other queues' jobs are only counted."""
        deletion = self.record.accident
        if deletion and not policy.removed:
            # The application removed these jobs one by one.
            if deletion.kind == "remove":
                return set()
            # There is no evidence that these jobs were deleted, and the user did not select them.
            if not deletion.kind and not self.is_named:
                return set()
        return {state.name for state in self.queues}


class SeenJobs:
    """A disk-backed set of the jobs seen in newer exports."""

    SCHEMA = "CREATE TABLE seen (job BLOB PRIMARY KEY) WITHOUT ROWID;"

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database
        self._is_empty = True

    def add(self, line: JobLine | SchedulerLine) -> bool:
        """Record a job or scheduler, and return whether it is new."""
        self._is_empty = False
        query = "INSERT OR IGNORE INTO seen VALUES (?)"
        return bool(self._database.execute(query, (self._make_key(line),)).rowcount)

    def has(self, line: JobLine | SchedulerLine) -> bool:
        """Return whether a job or scheduler is recorded."""
        if self._is_empty:
            return False
        query = "SELECT 1 FROM seen WHERE job = ?"
        return self._database.execute(query, (self._make_key(line),)).fetchone() is not None

    @staticmethod
    def _make_key(line: JobLine | SchedulerLine) -> bytes:
        timestamp = line.fields["timestamp"] if isinstance(line, JobLine) else ""
        return to_bytes(f"{line.db}:{line.prefix}:{line.queue}:{line.id}@{timestamp}")


def get_destination_queue(link: RedisConnection, queue: Queue) -> Queue:
    """Return the queue to restore to, in its original database unless the URL sets one."""
    return queue if link.address.explicit_db is None else Queue(queue.prefix, queue.name)


def export_lost_jobs(
    store: Store,
    parts: Sequence[ExportPart],
    link: RedisConnection,
    path: Path,
    options: QueueRestoreOptions,
    *,
    earlier: EarlierRestores | None = None,
) -> list[QueueRestoreOutcome]:
    """Write missing jobs that have not run to a new file, without modifying the server.

    Parts are ordered newest first, and the newest takes precedence if a job is in several.

    Raises:
        ArchiveError: `archive.damaged` or `archive.store`.
        OutputError: `output.file`.
        UsageError: `usage` if the BullMQ version is required but unknown.
        RefusedError: The user lacks permission to read the queues.
    """
    outcomes: dict[Queue, QueueRestoreOutcome] = {}
    if earlier and parts:
        earlier.load(min(part.base_ms for part in parts))
    with (
        temporary_folder("undo") as folder,
        Masters(link) as masters,
        temporary_database(SeenJobs.SCHEMA) as db,
    ):
        newer = SeenJobs(db)
        output_paths = list[Path]()
        for number, part in enumerate(parts):
            output = folder / f"{number}.jsonl"
            is_needed = bool(part.get_queues_to_restore(options.policy))
            if part.following:
                _mark_seen(newer, _fetch(store, part.following, folder))
            try:
                source = _fetch(part.store or store, part.record, folder)
            except ArchiveError as error:
                if is_needed or error.code != "archive.damaged":
                    raise
                continue  # `verify` reports the damage, and other exports can still be restored
            with temporary_database(SCHEMA) as database:
                comparison = _Comparison(
                    masters,
                    database,
                    part,
                    options,
                    newer=newer,
                    outcomes=outcomes,
                    orphans=OrphanIndex(store, part.record),
                    earlier=earlier,
                )
                comparison.write(store, source, output)
            if is_needed:
                output_paths.append(output)
            if part is not parts[-1] and is_needed:
                _mark_seen(newer, source, {state.name for state in part.queues})
        # Keep each file's ID, since restore markers on the server refer to it. Older jobs go first.
        storage.write_file(
            path, (chunk for file in reversed(output_paths) for chunk in _read_chunks(file))
        )
    for name, outcome in outcomes.items():
        logger.debug("%s: jobs by fate: %s", name, dict(outcome.jobs))
    return [*outcomes.values()]


def save(source: Path, path: Path) -> None:
    """Copy the output of `export_lost_jobs` to a new file that only its owner can read.

    Raises:
        OutputError: `output.file`.
    """
    try:
        path.touch(0o600, exist_ok=False)
        shutil.copyfile(source, path)
    except OSError as error:
        what = f"cannot write {path}"
        why = error.strerror or str(error)
        advice = "pass another file with --export FILE"
        raise OutputError("output.file", what, why=why, do=advice) from error


def _fetch(store: Store, record: ExportRecord, folder: Path) -> Path:
    path = folder / "stored.jsonl"
    path.unlink(missing_ok=True)
    storage.write_file(path, storage.read(store, record))
    return path


def _mark_seen(seen: SeenJobs, path: Path, names: set[Queue] | None = None) -> None:
    for _offset, line in restore_file.iter_queue_lines(path):
        if isinstance(line, JobLine) and (
            line.state == ORPHANED or stuck.has_unknown_children(line)
        ):
            continue  # damaged by a deletion, so only an older file has its state or children
        if isinstance(line, JobLine | SchedulerLine) and (
            names is None or get_line_queue(line) in names
        ):
            seen.add(line)


def _read_chunks(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(restore_file.CHUNK_BYTES):
            yield chunk


class _Comparison:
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
                link := self._masters.get_connection(outcome.queue), outcome.queue.db
            ):
                queue_events = QueueEventLog(link, outcome.queue, exported)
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
                link := self._masters.get_connection(outcome.queue), outcome.queue.db
            ):
                (score,) = stuck.read_due_times(link, outcome.queue, [line])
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
                link = self._masters.get_connection(outcome.queue)
                line = pauses.enforce_lost_pause(link, outcome.queue, line, lost_ms)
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
        may_lack_receipt = self._earlier.may_lack_receipt(noticed_ms, self._part.known_flushes)
        queue = self._outcomes[name].queue
        return self._earlier.find(queue, job, self._part.base_ms, may_lack_receipt=may_lack_receipt)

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
        elif (restore := self._find_earlier_restore(name, job)) != "none":
            was_restored = restore == "here" and not self._options.again
            job_facts = replace(job_facts, may_have_run=True, was_restored=was_restored)

        fate = rules.classify_missing_job(job_facts, self._options.policy)
        outcome = self._outcomes[name]
        outcome.record_job(job.id, fate)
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
            outcome.record_job(job.id, "restored_before")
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
            link = self._masters.get_connection(queue)
            self._requeued[name] = history.read_requeued_jobs(link, queue, deletion.noticed_ms)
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
