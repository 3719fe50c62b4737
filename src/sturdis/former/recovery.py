"""Backward-compatible (b8210ee) wrappers around `recover` for recovering lost jobs."""

from collections.abc import Generator, Mapping, Sequence
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import restore_file, rules
from sturdis.access.bullmq.export_format import JobLine, to_bytes, to_text
from sturdis.access.bullmq.reader import DEDUPLICATION, EXTRA_KEY_SUFFIXES, RawJob
from sturdis.access.bullmq.restore.conflicts import Conflict, JobKey
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.exports import retention, storage
from sturdis.data.archive.exports.records import (
    ExportListing,
    ExportQueueState,
    ExportRecord,
    RecordedLoss,
)
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss.deletions import DeletionEvent
from sturdis.data.restore import plan
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.queues import choice, events, export_parts, exports, missing, stream
from sturdis.data.restore.queues.outcomes import QueueRestoreOptions, QueueRestoreOutcome
from sturdis.data.restore.queues.replay import TempServerFactory
from sturdis.errors import ArchiveError
from sturdis.model.bullmq.queues import Queue, count_unfinished
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.queues.undo_file import UndoFile
from sturdis.text import units

EXAMPLES = 8
PAGE = 500

EVENTS_SCHEMA = ""


class Events(events.QueueEventLog):
    """A queue's events since an export. The database arguments are ignored."""

    def __init__(
        self,
        link: RedisConnection,
        queue: Queue,
        exported: ExportQueueState,
        database: object,  # noqa: ARG002
        number: int,  # noqa: ARG002
    ) -> None:
        super().__init__(link, queue, exported)


class Recovered(Struct, frozen=True):
    """The deleted jobs that were found in the backup."""

    events: Sequence[DeletionEvent]
    """Bulk deletions and removals after the restore point. If empty, no file was written."""
    start_ms: int
    end_ms: int
    gaps: Sequence[plan.ChainGap]
    queues: Sequence[Queue] = ()
    back: int = 0
    removed: Mapping[Queue, Sequence[str]] = {}
    removed_schedulers: Mapping[Queue, Sequence[str]] = {}
    reused: Mapping[Queue, Sequence[str]] = {}
    interrupted: Mapping[Queue, Sequence[str]] = {}
    unlinked: frozenset[JobKey] = frozenset()


def recover_from_stream(
    request: stream.UndoRequest,
    path: Path,
    tell: ProgressCallback = lambda _step: None,
    scratch: TempServerFactory | None = None,
) -> Recovered:
    """Write the jobs deleted after a restore point to a new export file."""
    with temporary_folder("undo") as folder:
        search = stream.LostJobSearch(request, folder, tell, scratch)
        queue_losses = search.find_losses()
        summary = search.found(queue_losses)
        if not summary.events:
            return Recovered((), summary.start_ms, summary.end_ms, summary.gaps)
        search.write(queue_losses, path)

    def get_example_ids(fate: str) -> dict[Queue, list[str]]:
        return {
            outcome.queue: outcome.examples[fate]
            for outcome in summary.outcomes
            if fate in outcome.examples
        }

    return Recovered(
        events=summary.events,
        start_ms=summary.start_ms,
        end_ms=summary.end_ms,
        gaps=summary.gaps,
        queues=[queue_loss.queue for queue_loss in queue_losses if not queue_loss.is_empty],
        back=sum(outcome.jobs["back"] for outcome in summary.outcomes),
        removed=get_example_ids("removed"),
        removed_schedulers={
            outcome.queue: outcome.removed_schedulers
            for outcome in summary.outcomes
            if outcome.removed_schedulers
        },
        reused=get_example_ids("reused"),
        interrupted=get_example_ids("interrupted"),
        unlinked=frozenset(
            (queue_loss.queue.db, queue_loss.queue.key(to_text(loss.job.id)))
            for queue_loss in queue_losses
            for loss in queue_loss.restored
            if loss.has_hash
        ),
    )


def recover_from_export(
    store: Store,
    record: ExportRecord,
    chosen: Sequence[ExportQueueState],
    link: RedisConnection,
    path: Path,
    *,
    options: QueueRestoreOptions,
) -> list[QueueRestoreOutcome]:
    """Write the exported jobs that are missing from the server and not known to have run."""
    return exports.export_lost_jobs(
        store,
        parts=[export_parts.ExportPart(record, chosen)],
        link=link,
        path=path,
        options=options,
    )


def choose(
    store: Store,
    link: RedisConnection,
    names: Sequence[Queue],
    wanted: plan.RequestedPoint,
    options: QueueRestoreOptions,  # noqa: ARG001
) -> ExportRecord:
    """Return the last export before the requested time or bulk deletion."""
    with temporary_folder("accidents") as folder:
        chooser = choice.ExportDeletionFinder(store, link, names, FolderStore(str(folder)))
        if isinstance(wanted, plan.AtTime) and (
            time_ms := chooser.find_last_export_before(wanted.time_ms)
        ):
            return storage.read_record(store, time_ms)
        times = chooser.listing.times
        if isinstance(wanted, plan.Latest) and len(times) == 1:
            return storage.read_record(store, times[0])
        records = [part.record for part in chooser.choose(wanted, only=True).parts]
    bases = [record.accident.base_ms if record.accident else record.time_ms for record in records]
    return storage.read_record(store, min(bases, default=times[-1]))


def loss_since(record: ExportRecord, queues: Sequence[ExportQueueState]) -> RecordedLoss | None:
    """Return a loss for the non-empty exported queues that have since been deleted, if any."""
    current_progress = {state.name: state.progress for state in queues}
    deleted = [
        state
        for state in record.queues
        if state.jobs
        and (
            state.name not in current_progress
            or retention.was_deleted(state.progress, current_progress[state.name])
        )
    ]
    if not deleted:
        return None
    counts = tuple(state.jobs for state in deleted)
    is_major = any(count_unfinished(state.counts) for state in deleted)
    names = tuple(state.name for state in deleted)
    return RecordedLoss(record.time_ms, names, sum(counts), is_major, counts=counts)


def losses(
    record: ExportRecord, queues: Sequence[ExportQueueState], listing: ExportListing
) -> tuple[RecordedLoss, ...]:
    """Return the unacknowledged job losses, including any since the export.

    `record` describes the export, and `queues` is the server's later state.
    """
    latest = loss_since(record, queues)
    return retention.list_recorded_losses(record, listing, [latest] if latest else [])


def require_queues(store: Store, record: ExportRecord, names: Sequence[Queue]) -> None:
    """Raise `archive.moment` if any of the queues is missing from the export."""
    bases = {state.name.base for state in record.queues}
    for name in (queue for queue in names if queue.base not in bases):
        exported = [state.name.short_name for state in record.queues]
        raise ArchiveError(
            "archive.moment",
            f"the export of {format_time_ms(record.time_ms)} has no queue {name}",
            why=f"it contains {units.format_list(exported, 8) or 'no queues'}",
            do=f"pass a time with --to. To list the exports, run "
            f"`{DEFAULT_COMMANDS.sturdis('archive', 'list', str(store))}`",
        )


def decide(
    job: JobLine, last: events.LastEvent, seen: events.EventCoverage, policy: rules.RestorePolicy
) -> tuple[rules.RestoreDecision, JobLine]:
    """Decide what to do with an exported job, and return the decision and its restore line."""
    evidence, job = events.explain_missing_job(job, last, seen)
    decision = rules.classify_missing_job(evidence, policy)
    return decision, rules.prepare_for_restore(job, decision, seen.now_ms)


class Missing(Struct, frozen=True):
    """Jobs from one queue and state that are missing after a gap in the backup."""

    gap: missing.LossInterval
    queue: Queue
    state: str
    ran: str
    jobs: Sequence[RawJob]
    release: int

    def save(self, export: UndoFile) -> int:
        """Write the jobs to `export` and return the count, or 0 if they may have already run."""
        if self.ran == "unknown":
            return 0
        if self.state == "active":
            jobs = [replace(job, place=b"") for job in self.jobs]
            export.save(self.queue, "waiting", jobs, self.release)
        else:
            export.save(self.queue, self.state, self.jobs, self.release)
        return len(self.jobs)


def find_missing(
    request: missing.MissingRequest, live: RedisConnection | None, tell: ProgressCallback
) -> Generator[Missing, None, None]:
    """Yield backed-up jobs that were missing from the server after a gap, oldest first."""
    with temporary_folder("missing") as folder:
        path = folder / "missing.jsonl"
        policy = rules.RestorePolicy(removed=True, rerun_active=True)
        groups = missing.search(request, live, None, tell).ids
        if (
            not groups
            or missing.search(replace(request, policy=policy), live, path, tell).saved is None
        ):
            return
        lines = {
            (restore_file.get_line_queue(line), name): line
            for _offset, line in restore_file.iter_queue_lines(path)
            if isinstance(line, JobLine)
            for name in (line.id, Conflict.from_job(line).new_id)
        }
    for group, ids in groups.items():
        group_lines = {
            name: lines[group.queue, name] for name in ids if (group.queue, name) in lines
        }
        if group_lines:
            jobs = [_build_job(name, line) for name, line in group_lines.items()]
            major_version = next(iter(group_lines.values())).major or 0
            yield Missing(
                gap=group.gap,
                queue=group.queue,
                state=group.state,
                ran=group.ran,
                jobs=jobs,
                release=major_version,
            )


def _build_job(name: str, line: JobLine) -> RawJob:
    fields = {to_bytes(field): to_bytes(value) for field, value in line.fields.items()}
    parts = ((part, getattr(line, part)) for part in (*EXTRA_KEY_SUFFIXES, DEDUPLICATION))
    extra_parts = {part: tuple(map(to_bytes, values)) for part, values in parts if values}
    return RawJob(id=to_bytes(name), fields=fields, more=extra_parts, place=to_bytes(line.place))


def matching(
    record: ExportRecord, link: RedisConnection, names: Sequence[Queue]
) -> list[ExportQueueState]:
    """Return the exported queues matching `names`, or all queues if `names` is empty.

    If the target's address selects a database, queues of that database are preferred.
    """
    groups: list[Sequence[ExportQueueState]] = [
        [state for state in record.queues if state.name.base == name.base] for name in names
    ]
    matches: list[ExportQueueState] = []
    for group in groups or [record.queues]:
        in_target_db = [state for state in group if state.db == link.db]
        matches += in_target_db if in_target_db and (link.has_explicit_db or link.db) else group
    return matches
