"""Determine whether a server has lost jobs, and whether they have been restored.

A job is identified by its creation `timestamp`. A restore preserves the timestamp even if the ID
changes, while a new job that reuses the ID has a different timestamp. See
docs/decisions/archive.md#lost-jobs.

A chain is a snapshot and the unbroken replication stream after it. A gap lies between two chains.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal

from msgspec import Struct, field

from sturdis.data.archive import layout
from sturdis.data.ledger.rollbacks import SnapshotCutoff
from sturdis.errors import UsageError
from sturdis.model import address, commands
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq.changes import JobEnd, collect_job_ends, find_finished_jobs
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.identity import get_original_id, get_scheduler_prefix, list_job_ids
from sturdis.model.bullmq.queues import Queue, parse_queue_name
from sturdis.model.bullmq.text import to_text
from sturdis.model.closed_losses import ClosedLoss
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.running_command import suggest_archive
from sturdis.text import units
from sturdis.text.logs import Logger

logger = Logger(__name__)

RESTORE_MARKERS_SUFFIX = b"sturdis:removed"
"""Key suffix of the hash that holds a marker for each restored job."""

EventId = tuple[int, ...]
"""A stream entry ID as a sortable tuple, or an empty tuple for no entry."""

LossCause = Literal["restart", "flushall", "flushdb", "obliterate", "drain", "del"]

SINGLE_QUEUE_CAUSES: tuple[LossCause, ...] = ("obliterate", "drain", "del")
"""The causes of loss that affect only one queue, unlike a flush or a restart."""

Verdict = Literal["lost", "intact", "unknown"]

RestartDataState = Literal["empty", "older", ""]
"""The state of a server's data after a restart or failover: empty or out of date.

An empty string means that neither is certain, for example because a queue may have been deleted in
the meantime."""


MAX_CUSTOM_IDS = 10_000
"""How many of a queue's lost jobs with custom IDs are listed. Any others are only counted."""


class RestoreMarkers(Struct, omit_defaults=True):
    """Tracks restore markers, which go from `staged` to `merging TOKEN` or `restored`.

    A staged job has its hash, but is in no list yet. A field named TOKEN marks all jobs of that
    merge as restored.
    """

    staged: set[tuple[bytes, int]] = set()
    merging: dict[bytes, set[tuple[bytes, int]]] = {}

    def read(self, fields: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, int]]:
        """Process marker fields and yield the ID and timestamp of each restored job."""
        tokens = []
        for mark, value in fields:
            if (job := parse_restore_marker(mark)) is None:
                tokens.append(mark)
            # Replaced by a job with the same deduplication ID.
            elif value in (b"restored", b"replaced"):
                self.staged.discard(job)
                yield job
            elif value == b"staged" or value.startswith(b"merging "):
                self.staged.add(job)
                if token := value.partition(b" ")[2]:
                    self.merging.setdefault(token, set()).add(job)
        for token in tokens:
            jobs = self.merging.pop(token, set())
            self.staged -= jobs
            yield from jobs


class LostQueue(Struct, omit_defaults=True):
    """The lost jobs of one queue that have not been restored yet."""

    queue: Queue
    last_event: EventId = ()
    """The queue's last event ID before the loss."""
    by_timestamp: dict[int, int] = {}
    """The number of missing jobs per timestamp. Jobs added in bulk share a timestamp."""
    counted: set[tuple[bytes, int]] = set()
    """(ID, timestamp) pairs for existing jobs that share a timestamp with missing jobs."""
    schedulers: set[bytes] = set()
    """The schedulers of lost jobs. A scheduler counts as recovered once it adds a new job."""
    marks: RestoreMarkers = field(default_factory=RestoreMarkers)
    by_id: dict[bytes, int] = {}
    """Lost jobs' timestamps by id. Replaces `by_timestamp` if the queue kept other jobs."""
    has_older_marks: bool = False
    """Whether the restore marker hash survived the loss and may contain stale markers."""
    orphans: set[bytes] = set()
    """The lost jobs that kept their hash, and lost their list or sorted set."""
    childless: set[bytes] = set()
    """The lost parents that kept their hash, and lost their set of children."""
    has_only_orphans: bool = False
    """Whether nothing else is known to have happened to the queue in a gap."""
    last_id: int = 0
    """The queue's ID counter before the loss, which a restore brings back. 0 if unknown."""
    event_before_deletion: EventId = ()
    """Replaces `last_event` if the loss can have left the queue's events intact."""

    @property
    def jobs(self) -> int:
        """The number of jobs that are still missing."""
        return sum(self.by_timestamp.values()) + len(self.by_id) + len(self.schedulers)

    @property
    def stuck_ids(self) -> set[bytes]:
        """The lost jobs that kept their hash."""
        return self.orphans | self.childless

    def is_stuck(self, job: bytes) -> bool:
        """Return whether a job is in `stuck_ids`, without building that set."""
        return job in self.orphans or job in self.childless

    def is_missing(self, job: bytes, timestamp: int) -> bool:
        """Return whether a job may be one of those that are still missing."""
        if self.by_id.get(job) == timestamp or get_scheduler_prefix(job) in self.schedulers:
            return True
        return timestamp in self.by_timestamp and (job, timestamp) not in self.counted

    def add(self, job: bytes, timestamp: int, *, is_ordinary: bool = False) -> None:
        """Count a job as lost. `is_ordinary` means that no scheduler has created it."""
        # An application that sets `timestamp` itself can give a new job the same one.
        has_room = len(self.by_id) < MAX_CUSTOM_IDS
        if get_scheduler_prefix(job) or (has_room and not job.isdigit()):
            self.add_by_id(job, timestamp, is_ordinary=is_ordinary)
        else:
            self.by_timestamp[timestamp] = self.by_timestamp.get(timestamp, 0) + 1

    def add_by_id(self, job: bytes, timestamp: int, *, is_ordinary: bool = False) -> None:
        """Count a job as lost by its id, independently of others with the same timestamp."""
        if not is_ordinary and (scheduler := get_scheduler_prefix(job)):
            self.schedulers.add(scheduler)
        else:
            self.by_id[job] = timestamp

    def mark_present(self, job: bytes, timestamp: int) -> None:
        """Record that the server has a job, so that it is no longer missing."""
        if scheduler := get_scheduler_prefix(job):
            self.schedulers.discard(scheduler)
        saved = (get_original_id(job, timestamp), timestamp)
        if saved in self.marks.staged:
            return
        for lost_id in list_job_ids(*saved):
            if self.by_id.get(lost_id) == timestamp:
                del self.by_id[lost_id]
                if timestamp in self.by_timestamp:
                    self.counted.add(saved)
        if scheduler or timestamp not in self.by_timestamp or saved in self.counted:
            return
        self.counted.add(saved)
        self.by_timestamp[timestamp] -= 1
        if not self.by_timestamp[timestamp]:
            del self.by_timestamp[timestamp]

    def mark_unstuck(self, job: bytes, *, has_started: bool) -> None:
        """Record that a job has started, or was requeued. Requeuing does not link children."""
        if (job in self.childless and has_started) or (
            job in self.orphans and job not in self.childless
        ):
            self.mark_present(job, self.by_id.get(job, 0))

    def merge(self, other: "LostQueue") -> None:
        """Add the jobs that a later step of the same deletion took."""
        self.by_id |= other.by_id
        self.schedulers |= other.schedulers
        self.orphans |= other.orphans
        self.childless |= other.childless

    def apply_restore_markers(self, fields: Iterable[tuple[bytes, bytes]]) -> None:
        """Process restore markers. Call this before `mark_present` for the same jobs."""
        for job in self.marks.read(fields):
            self.mark_present(*job)

    def clear(self) -> None:
        """Mark all lost jobs as restored."""
        self.by_timestamp = {}
        self.by_id = {}
        self.schedulers = set()


def parse_restore_marker(mark: bytes) -> tuple[bytes, int] | None:
    """Parse `ID@TIMESTAMP[@FILE]` into (ID, timestamp). The ID may itself contain `@`."""
    prefix, _at, last = mark.rpartition(b"@")
    job, at, timestamp = prefix.rpartition(b"@")
    is_file = not last.isdigit() or (len(last) != len(timestamp) == len(b"1700000000000"))
    if at and timestamp.isdigit() and is_file:
        return job, int(timestamp)
    return (prefix, int(last)) if prefix and last.isdigit() else None


class StreamLoss(Struct):
    """A point in the replication stream at which the server lost jobs."""

    cause: LossCause
    chain: str
    """The chain that contains the lost jobs."""
    position: str
    """The last position at which the jobs existed, in `restore --to` format."""
    time_ms: int
    next_chain: str
    """The chain that continues without the jobs. Same as `chain` after a deletion."""
    keys_before: int = 0
    keys_after: int = 0
    most_keys: int = 0
    """The highest key count since the loss."""
    queues: list[LostQueue] = []
    unknown: str = ""
    """The reason the loss is uncertain, or an empty string if it is confirmed."""
    is_partly_accepted: bool = False
    came_back: RestartDataState = ""
    total_jobs: int = 0
    """The number of lost jobs, including those that have been restored since."""
    has_kept_running: bool = False
    """Whether the server is known not to have restarted. The cause of any gap is `restart`."""

    @property
    def kind(self) -> str:
        """The cause to show, or an empty string if it is unknown."""
        return "" if self.has_kept_running else self.cause

    @property
    def offset(self) -> int:
        """The replication offset of `position`."""
        return int(self.position.rpartition(":")[2])


class QuietLoss(Struct, frozen=True):
    """A bulk removal of uncompleted jobs that does not trigger an alert."""

    cause: str
    position: str
    time_ms: int
    file: str
    """The file ID written to the restore markers when these jobs are restored."""
    queues: list[Queue]
    jobs: int
    with_orphans: list[Queue] = []
    """The queues whose failed jobs have lost their sorted set, but kept their hashes."""


class StoppedScheduler(Struct, frozen=True):
    """A scheduler that had no runnable job after a gap."""

    queue: Queue
    id: bytes
    due_ms: int
    has_limit: bool


def compute_file_id(history: str, offset: int) -> str:
    """Return the restore file ID for a bulk deletion, given the last position before it."""
    return hashlib.sha256(layout.format_position(history, offset).encode()).hexdigest()[:12]


class EventStreamSummary(Struct, frozen=True):
    """A summary of a queue's event stream after a reference entry."""

    has_entry: bool = False
    is_complete: bool = True
    """Whether all events after the reference entry are still in the stream."""
    ran: frozenset[bytes] = frozenset()
    """Jobs added before the reference entry and processed after it."""
    was_cleaned: bool = False
    """Whether `clean` has removed jobs since the reference entry. Its event lists no job IDs."""
    ends: Mapping[bytes, Sequence[JobEnd]] = {}
    """The ends of jobs after the reference entry, even if the events are incomplete."""


def summarize_events_since(
    since: EventId, entries: Iterable[tuple[EventId, Mapping[bytes, bytes]]], *, is_untrimmed: bool
) -> EventStreamSummary:
    """Summarize the stream entries after the id `since`.

    `entries` must begin at or before `since`, or else with the stream's oldest entry.
    """
    has_entry = was_cleaned = False
    is_complete = is_untrimmed
    later_events = []
    for entry, fields in entries:
        has_entry |= entry == since
        is_complete |= entry <= since
        if entry > since:
            kind = to_text(fields.get(b"event", b""))
            later_events.append(Event("-".join(map(str, entry)), kind, fields.get(b"jobId"), {}))
            was_cleaned |= kind == "cleaned" and fields.get(b"count") != b"0"
    return EventStreamSummary(
        has_entry=has_entry,
        is_complete=is_complete,
        ran=find_finished_jobs(later_events if is_complete else ()),
        was_cleaned=was_cleaned,
        ends=collect_job_ends(later_events),
    )


class QueueGapComparison(Struct, kw_only=True):
    """A comparison of one queue before and after a gap in the archive."""

    exists: bool
    counter_fell: bool
    events: EventStreamSummary | None
    """The queue's events since the gap began, or None if it has no stream (as in Bull)."""
    survivors: int = 0
    """The number of jobs present both before and after the gap."""
    gone: int = 0
    has_reused_id: bool = False
    """Whether the id counter has reassigned a missing job's id to a new job."""
    lacks_job_not_due: bool = False
    """Whether a job that was not due until after the gap is missing."""
    had_only_finished: bool = False
    """Whether the queue had only completed or failed jobs before the gap."""
    was_drained: bool = False
    """Whether a job is missing with no final event, although the event history is complete."""
    cutoff: SnapshotCutoff | None = None
    """For a queue without events, the bounds on which jobs could have survived the restart."""
    lacks_newer_job: bool = False
    """Whether an unfinished job newer than all surviving jobs is missing (needs `cutoff`)."""
    loaded_ids: frozenset[bytes] = frozenset()
    """For a queue without events, the jobs that the server is known to have started with."""
    has_older_snapshot: bool = False
    """Whether the server is known to have started from data that lacked the newer jobs."""

    @property
    def is_continuous(self) -> bool:
        """Whether the queue's event stream is continuous across the gap."""
        return self.events is not None and self.events.has_entry

    @property
    def was_rolled_back(self) -> bool:
        """Whether the queue was definitely deleted or rolled back."""
        lacks_event = self.events is not None and self.events.is_complete
        signs = (
            not self.exists,
            self.counter_fell,
            self.has_reused_id,
            self.has_older_snapshot,
            lacks_event,
        )
        return not self.is_continuous and any(signs)


def evaluate_queues(
    queues: Mapping[Queue, QueueGapComparison], *, is_same_history: bool
) -> dict[Queue, Verdict]:
    """Determine for each queue whether its missing jobs were lost or removed normally.

    Args:
        queues: All queues that the server had before the gap.
        is_same_history: Whether the server has kept its replication ID, and so has not restarted.
    """
    has_old_data = is_same_history or any(
        comparison.survivors or comparison.is_continuous for comparison in queues.values()
    )
    # If the server kept its data, treat these as temporary queues that were obliterated after use.
    handled = {
        queue
        for queue, comparison in queues.items()
        if comparison.had_only_finished and has_old_data
    }
    was_rolled_back = any(
        comparison.was_rolled_back for queue, comparison in queues.items() if queue not in handled
    )
    verdicts: dict[Queue, Verdict] = {}
    for queue, comparison in queues.items():
        verdicts[queue], reason = _evaluate_queue(
            comparison,
            is_done=queue in handled,
            has_old_data=has_old_data,
            any_rolled_back=was_rolled_back,
        )
        logger.debug("%s after a gap in the backup: %s, because %s", queue, verdicts[queue], reason)
    return verdicts


def _evaluate_queue(
    queue: QueueGapComparison, *, is_done: bool, has_old_data: bool, any_rolled_back: bool
) -> tuple[Verdict, str]:
    """Return the verdict on one queue, and the reason for the debug log."""
    if queue.was_drained:
        return "lost", "its events are complete, but jobs are gone without one"
    if queue.is_continuous:
        return "intact", "its events continue from before the gap"
    if not queue.gone:
        return "intact", "no job is gone"
    if is_done:
        return "intact", "it had only finished jobs"
    if queue.was_rolled_back:
        return "lost", "it was deleted or rolled back"

    # The queue alone is inconclusive, so use evidence from the rest of the server.
    if has_old_data:
        if any_rolled_back:
            return "unknown", "the server kept some data, but another queue went back"
        if queue.lacks_newer_job:
            return "unknown", "it keeps no events, and its newest jobs are gone"
        return "intact", "the server kept its data"
    if any_rolled_back:
        return "lost", "no older data is left, and another queue went back"
    if queue.lacks_job_not_due:
        return "lost", "no older data is left, and a job is gone that was not due yet"
    return "unknown", "no older data is left, but all jobs may have run"


def classify_restart_data(
    queues: Iterable[QueueGapComparison], *, is_same_history: bool, has_older_events: bool = False
) -> RestartDataState:
    """Return whether the server was empty or had older data after a gap in the backup.

    `has_older_events` means that a queue has some of its backed-up events, but not the latest.
    """
    comparisons = [*queues]
    if is_same_history or any(queue.was_drained for queue in comparisons):
        return ""
    # Surviving jobs rule out both a deleted queue and a different server.
    if has_older_events or any(queue.was_rolled_back and queue.survivors for queue in comparisons):
        return "older"
    return "" if any(queue.survivors or queue.is_continuous for queue in comparisons) else "empty"


def select_queues(lost: Iterable[Queue], names: Sequence[str]) -> set[Queue]:
    """Return the lost queues matching `names`. A name without a prefix matches any prefix.

    If nothing is lost, any name is allowed: a script may run `archive accept` after every drain.

    Raises:
        UsageError: `usage` if a given queue has no lost jobs.
    """
    queues = list(dict.fromkeys(lost))
    selected = set[Queue]()
    for name in names if queues else ():
        base = parse_queue_name(name).base
        matches = [queue for queue in queues if queue.base == base]
        matches = matches or [queue for queue in queues if queue.name == name]
        if not matches:
            queue_names = units.format_list([queue.short_name for queue in queues], 8)
            raise UsageError(
                "usage",
                f"the backup has recorded no lost jobs for {name}, so nothing was acknowledged",
                why=f"it only has lost jobs for {queue_names}",
                do=f"pass one of the queues that `{suggest_archive('status', with_server=True)}` "
                "lists",
            )
        selected.update(matches)
    return selected


def require_point(point: str | None, points: Sequence[str]) -> None:
    """Check that the `--to` value is one of `points`. None selects all losses.

    Raises:
        UsageError: `usage`.
    """
    if point is not None and point not in points:
        raise UsageError(
            "usage",
            f"the backup has recorded no lost jobs at {point}, so nothing was acknowledged",
            why=f"it only has lost jobs at {units.format_list(points, 5)}"
            if points
            else "no loss was detected",
            do=f"pass --loss with an ID that `{suggest_archive('status', with_server=True)}` lists",
        )


def build_target_address(target: str, lost: Iterable[Queue]) -> str:
    """Return a target address that covers the databases of the lost queues."""
    return address.widen_url_to_databases(target, {queue.db or 0 for queue in lost})


def digest(*words: object) -> str:
    """Return a hash of the arguments as 16 hex digits, for use in an object name."""
    return hashlib.sha256(repr(words).encode()).hexdigest()[:16]


def short_id(point: str) -> str:
    """Return the ID of the loss that follows a restore point."""
    return digest(point)[:8]


def format_advice(store: str, point: str, target: str, options: Sequence[str] = ()) -> str:
    """Return the commands that restore a loss, or acknowledge it.

    `options` are the connection options for `target`.
    """
    restore = loss_command(store, point, (target, *options))
    return format_alternatives(restore, accept_command(store, point, target, options))


def accept_command(store: str, point: str, target: str, options: Sequence[str] = ()) -> str:
    """Return the command that acknowledges one loss.

    Without a `target`, `options` select a Kubernetes deployment, and with it the backup location.
    """
    location = (store,) if target else options
    return DEFAULT_COMMANDS.sturdis("archive", "accept", *location, "--loss", short_id(point))


def loss_command(store: str, point: str, into: Sequence[str], more: Sequence[str] = ()) -> str:
    """Return the command that restores one loss. `into` is the target with its options."""
    return commands.build_restore_command(store, (), into, ("--loss", short_id(point), *more))


def restore_command(
    store: str, queues: Sequence[Queue], into: Sequence[str], to: Sequence[str]
) -> str:
    """Build a restore command. `into` and `to` are the arguments for `--into` and `--to`."""
    queue_args = _queue_options(queues) or ["--all-queues"]
    return commands.build_restore_command(store, queue_args, into, ("--to", *to))


def _queue_options(queues: Sequence[Queue]) -> list[str]:
    bases = dict.fromkeys(queue.base for queue in queues)
    return [arg for base in bases for arg in ("--queue", base)]


def format_alternatives(restore: str, accept: str) -> str:
    """Format two alternative commands so that pasting both lines runs only the first."""
    return f"{restore}\nor, if the loss is intended: {accept}"


def exclude_auto_restored(
    losses: Sequence[ClosedLoss], records: Sequence[AutoRestore]
) -> list[ClosedLoss]:
    """Return the losses that were not closed by an automatic restore alone."""
    ids = {name for record in records if not record.needs_manual_action for name in record.losses}
    return [loss for loss in losses if short_id(loss.point) not in ids]
