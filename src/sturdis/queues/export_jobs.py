"""Export each job in a live database exactly once. See docs/export.md#guarantees.

A job's state can change at any time, but its key never does. Jobs are therefore found with SCAN,
which returns every key that exists for the whole scan. The lists only determine the order.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import compress, product
from typing import Any

from msgspec import Struct, field

from sturdis.access.bullmq.export_file import LineSink
from sturdis.access.bullmq.export_format import (
    FULL_EXPORT_FORMAT,
    FULL_EXPORT_REASON,
    ORPHANED,
    JobLine,
    find_unreadable_fields,
)
from sturdis.access.bullmq.lists import PAGE_SIZE, ListScanner, strip_markers
from sturdis.access.bullmq.queues import snapshot_queues
from sturdis.access.bullmq.reader import (
    BATCH_SIZE,
    DecodedJob,
    read_jobs,
    read_locks,
    read_skipping_oversized,
)
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.redis import budget
from sturdis.access.redis.client import (
    DEFAULT_SCAN_COUNT,
    RedisConnection,
    execute_pipeline,
    scan_batches,
)
from sturdis.model.bullmq import identity, invariants, layout
from sturdis.model.bullmq.events import STARTED_STATES
from sturdis.model.bullmq.keys import (
    BULLMQ_ONLY_SUFFIXES,
    RESERVED_SUFFIXES,
    KeyRole,
    common_prefix,
)
from sturdis.model.bullmq.queues import Queue, iter_candidate_queues
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Command, as_byte_strings, as_int
from sturdis.queues.export_index import ExportJobIndex, ListPosition, RankedIds

LIST_KEY_SUFFIXES = {"waiting": "wait", "paused": "paused", "active": "active"}
"""Maps list states to key suffixes, in the order jobs move through them so that none are missed."""

ORPHAN_CHECKS = 3
"""How many list scans must miss an unchanged job before it is considered orphaned."""

MAX_SEARCHED_ENTRIES = 100_000
"""How many of a list's newest entries are searched for one job, since LPOS blocks Redis."""

MAX_PARENT_VISITS = 2 * BATCH_SIZE
"""Maximum number of reads per parent. Guards against cycles and endless new children."""


class QueueExportStats(Struct):
    """Running totals for an export."""

    jobs: Counter[tuple[Queue, str]] = field(default_factory=Counter)
    """Job counts by queue and state."""
    schedulers: int = 0
    idle_schedulers: int = 0
    """Number of schedulers with no next job. These are also inactive on the source."""
    unknown_keys: Counter[Queue] = field(default_factory=Counter)
    """Number of non-BullMQ keys skipped, per queue."""
    outside: set[str] = field(default_factory=set)
    """Queues outside the export that contain pending children of exported parents."""
    unwritable: dict[Queue, set[bytes]] = field(default_factory=dict)
    """IDs of Bull jobs that were skipped because they collide with reserved BullMQ key names."""
    unread: set[bytes] | None = None
    """Keys of jobs that were too large for the server to send. If None, such a job aborts the
    export."""
    displaced: set[Queue] = field(default_factory=set)
    """Queues with jobs that were skipped, because their hashes are under another prefix."""


class JobExporter:
    """Exports jobs from queues on the same master and database."""

    def __init__(
        self,
        conn: RedisConnection,
        majors: Mapping[Queue, int],
        index: ExportJobIndex,
        file: LineSink,
        tally: QueueExportStats,
        *,
        progress: Callable[[], None],
        checks_json: bool = False,
    ) -> None:
        self.conn = conn
        self.index = index
        self.file = file
        self.tally = tally
        self.majors = majors
        self._progress = progress
        self._checks_json = checks_json
        """Whether to record `JobLine.unreadable`, for a file that a user may edit."""
        budget.get_budget(conn).purpose = "save"
        self._owners = layout.KeyOwnerIndex(majors)
        self._last_positions: dict[Queue, tuple[str, int]] = {}
        """The ID and rank of the last list job processed for each queue."""

    def common_fields(self, queue: Queue) -> dict[str, Any]:
        """Return the fields shared by all of a queue's export lines."""
        db = self.conn.db if queue.db is None else queue.db
        names = {"prefix": queue.prefix, "queue": queue.name, "db": db}
        return {
            "format": FULL_EXPORT_FORMAT,
            **names,
            "file": self.file.name,
            "reason": FULL_EXPORT_REASON,
        }

    def scan(self, queues: Collection[Queue] = (), at_once: int = DEFAULT_SCAN_COUNT) -> None:
        """Index the jobs and deduplication keys of these queues (default: all) in one SCAN."""
        selected_queues = set(queues or self.majors)
        prefix = common_prefix([queue.key("") for queue in selected_queues])
        pattern = re.sub(r"([*?\[\]\\])", r"\\\1", prefix) + "*"
        for keys in scan_batches(self.conn, "MATCH", pattern, at_once=at_once):
            suffixes: dict[Queue, list[bytes]] = defaultdict(list)
            for queue, suffix in filter(None, map(self._owners.locate, keys)):
                if queue not in selected_queues:
                    continue
                if suffix and suffix not in RESERVED_SUFFIXES:
                    suffixes[queue].append(suffix)
                elif not suffix:
                    self.tally.unknown_keys[queue] += 1
                elif self._is_job_with_reserved_id(queue, suffix):
                    self.tally.unwritable.setdefault(queue, set()).add(suffix)
            for queue, names in suffixes.items():
                self.record_jobs(queue, [suffix for suffix in names if b":" not in suffix])
                self.record_ambiguous(queue, [suffix for suffix in names if b":" in suffix])
            self._progress()

    def _is_job_with_reserved_id(self, queue: Queue, suffix: bytes) -> bool:
        """Return whether a Bull job's ID is a reserved BullMQ key name, and cannot be restored."""
        if self.majors[queue] != LEGACY_BULL_VERSION or suffix not in BULLMQ_ONLY_SUFFIXES:
            return False
        return execute_pipeline(self.conn, [("HEXISTS", queue.key(suffix), "timestamp")])[0] == 1

    def record_jobs(self, queue: Queue, ids: Sequence[bytes]) -> None:
        """Record jobs whose keys exist."""
        self.index.add(queue, ids)

    def record_ambiguous(self, queue: Queue, suffixes: Sequence[bytes]) -> None:
        """Record keys with a colon in their suffix, checking their fields to identify jobs."""
        replies = execute_pipeline(
            self.conn, [("HEXISTS", queue.key(suffix), "timestamp") for suffix in suffixes]
        )
        for suffix, is_job in zip(suffixes, replies, strict=True):
            role = layout.classify(suffix).role
            if is_job == 1:
                self.index.add(queue, [suffix])
            elif role is KeyRole.DEDUPLICATION and suffix.startswith(b"de:"):
                self.index.add_names(queue, role.value, [suffix])
            elif role is KeyRole.UNKNOWN:
                self.tally.unknown_keys[queue] += 1

    def rank_lists(self, queue: Queue) -> None:
        """Record the order of the jobs in a queue's lists."""
        self.walk_lists(queue, partial(self.index.record_ranks, queue))

    def read_jobs(self, queue: Queue, ids: Sequence[bytes]) -> Iterator[list[DecodedJob]]:
        """Yield the jobs that exist, in the order of `ids`."""
        read = partial(read_jobs, self.conn, queue)
        unread = self.tally.unread
        if unread is None:
            return read(ids)
        return read_skipping_oversized(read, ids, lambda job: unread.add(queue.key(job)))

    def write_queue(self, queue: Queue) -> None:
        """Write a queue's jobs, except for parents that wait for children."""
        self.rank_lists(queue)
        for lists in self.index.iter_batches(queue):
            for jobs in self._read(queue, [*lists]):
                placed = []
                for job in jobs:
                    if job.state or lists[job.id] or job.has_moved:
                        placed.append((job, lists[job.id]))
                    else:
                        self.index.add_unplaced(queue, job.id, _hash_fields(job))
                self._write_or_postpone(queue, placed)
        self._write_unplaced(queue)

    def _write_unplaced(self, queue: Queue) -> None:
        """Rescan the lists and write the jobs that had no known state.

        A job may have entered a list after the first scan. It is only marked as orphaned if
        repeated scans miss it and its hash is unchanged. Uncertain cases are written as waiting.
        """
        was_complete = False
        for checks_left in reversed(range(ORPHAN_CHECKS)):
            if not self.index.has_unplaced(queue):
                return
            was_complete |= self.walk_lists(queue, partial(self.index.rank_unplaced, queue))
            for unplaced in self.index.take_unplaced(queue):
                for jobs in self._read(queue, [*unplaced]):
                    placed = []
                    for job in jobs:
                        digest, list_state = unplaced[job.id]
                        if job.state or list_state or job.has_moved or digest != _hash_fields(job):
                            placed.append((job, list_state))
                        elif checks_left:
                            self.index.add_unplaced(queue, job.id, digest)
                        else:
                            is_orphan = was_complete or "finishedOn" in job.fields
                            placed.append((job, ORPHANED if is_orphan else None))
                    self._write_or_postpone(queue, placed)

    def walk_lists(self, queue: Queue, record: Callable[[str, RankedIds], None]) -> bool:
        """Call `record` with the list positions, and return whether the scan was complete."""
        rank = 0

        def record_page(state: str, page: Sequence[bytes]) -> None:
            nonlocal rank
            jobs = strip_markers(self.conn, queue, page)
            ids = [job for job in jobs if job and job not in RESERVED_SUFFIXES]
            record(state, zip(ids, range(rank, rank - len(ids), -1), strict=True))
            rank -= len(ids)

        paused = ("EXISTS", queue.key("paused"))  # before BullMQ 6, pausing renames `wait`
        keys = {state: queue.key(part) for state, part in LIST_KEY_SUFFIXES.items()}
        size = budget.clamp_page_size(self.conn, PAGE_SIZE, len(keys) * budget.ENTRY_BYTES)
        before, *replies, after = execute_pipeline(
            self.conn, [paused, *(("LRANGE", key, 0, size - 1) for key in keys.values()), paused]
        )
        first_pages = [*map(as_byte_strings, replies)]
        if all(len(page) < size for page in first_pages):
            for state, first_page in zip(keys, first_pages, strict=True):
                record_page(state, first_page)
            return before == after
        is_complete = True
        for state, key in keys.items():
            walk = ListScanner(self.conn, key)
            for page in walk:
                record_page(state, page)
            is_complete &= walk.is_complete
        return is_complete and [after] == execute_pipeline(self.conn, [paused])

    def _read(self, queue: Queue, ids: Sequence[bytes]) -> Iterator[list[DecodedJob]]:
        missing = set(ids)
        for jobs in self.read_jobs(queue, ids):
            missing.difference_update([job.id for job in jobs])
            yield jobs
        self.index.forget(queue, missing)
        if missing and self._has_displaced_job(queue, missing):
            self.tally.displaced.add(queue)

    def _has_displaced_job(self, queue: Queue, missing: Collection[bytes]) -> bool:
        """Return whether ioredis's `keyPrefix` has stored these jobs under another prefix."""
        # Jobs also go missing by finishing, so skip the default prefix and other real queues.
        names = () if queue.prefix == "bull" else invariants.iter_unprefixed_queues(queue)
        reads: list[Command] = []
        for other in names:
            reads.append(("EXISTS", other.key("id")))
            reads.append(("EXISTS", *(other.key(job) for job in missing)))
        replies = self.conn.call_all(reads) if reads else ()
        return any(
            has_counter == 0 and as_int(hashes)
            for has_counter, hashes in zip(replies[::2], replies[1::2], strict=True)
        )

    def _write_or_postpone(
        self, queue: Queue, jobs: Sequence[tuple[DecodedJob, str | None]]
    ) -> None:
        unlisted = [job.id for job, state in jobs if not job.state and state in (None, ORPHANED)]
        foreign = self._find_jobs_of_nested_queues(queue, unlisted)
        jobs = [(job, state) for job, state in jobs if job.id not in foreign]
        ready = []
        for job, list_state in self._correct_inherited_states(queue, jobs):
            position = self._assign_list_position(queue, job, ListPosition(list_state))
            if job.parts.get("dependencies") and list_state != ORPHANED:
                self.index.postpone(queue, job.id, *position)
            else:
                ready.append((job, position))
        self._write(queue, ready)

    def _find_jobs_of_nested_queues(self, queue: Queue, ids: Sequence[bytes]) -> set[bytes]:
        """Return the IDs that belong to another queue, as `bulk:1` in `email` to `email:bulk`."""
        owners: dict[Queue, list[bytes]] = defaultdict(list)
        for job in ids:
            for other in iter_candidate_queues(queue.key(job), queue.db):
                if len(other.base_bytes) > len(queue.base_bytes):
                    owners[other].append(job)
        if not owners:
            return set()
        counts = self.conn.call_all(
            [("EXISTS", other.key("id"), other.key("meta")) for other in owners]
        )
        candidates = [*compress(owners, map(as_int, counts))]
        return {
            job for nested in snapshot_queues(self.conn, candidates) for job in owners[nested.queue]
        }

    def _correct_inherited_states(
        self, queue: Queue, jobs: Sequence[tuple[DecodedJob, str | None]]
    ) -> Iterator[tuple[DecodedJob, str | None]]:
        """Treat a waiting job as such, even if the job that it overwrote is active or finished."""
        suspects = [
            job.id
            for job, list_state in jobs
            if list_state in LIST_KEY_SUFFIXES
            and (job.state or list_state) in STARTED_STATES
            and identity.has_inherited(job.fields, "processedOn")
        ]
        places = [*product(suspects, ("waiting", "paused"))]
        searches = [
            ("LPOS", queue.key(LIST_KEY_SUFFIXES[state]), job, "MAXLEN", MAX_SEARCHED_ENTRIES)
            for job, state in places
        ]
        indexes = execute_pipeline(self.conn, searches) if searches else ()
        pending = dict(compress(places, (isinstance(index, int) for index in indexes)))
        for job, list_state in jobs:
            if job.id in pending:
                job.state = job.score = ""
            yield job, pending.get(job.id, list_state)

    def _assign_list_position(
        self, queue: Queue, job: DecodedJob, position: ListPosition
    ) -> ListPosition:
        """Assign the next list position to a job that has none and is not in a sorted set."""
        if job.state or position.rank or position.state == ORPHANED:
            return position
        previous_id, rank = self._last_positions.get(queue, ("", 0))
        self._last_positions[queue] = (to_text(job.id), rank + 1)
        return ListPosition(position.state, previous_id, rank + 1)

    def write_after_children(self, queue: Queue, ids: Sequence[bytes]) -> None:
        """Write the jobs that are not in the file yet, reading each parent after its children.

        In that order, a child that its parent still awaits was unfinished when it was written, so a
        restored flow cannot hang. Children that were added during the export are written too.
        """
        stack = [(queue, ids)]
        missing: set[tuple[Queue, bytes]] = set()
        visits: Counter[tuple[Queue, bytes]] = Counter()
        while stack:
            queue, ids = stack.pop()
            unwritten_ids = {job for job in ids if not self.index.is_written(queue, job)}
            blocked: list[bytes] = []
            pending_children: dict[Queue, dict[bytes, None]] = defaultdict(dict)
            for jobs in self.read_jobs(
                queue, [job for job in dict.fromkeys(ids) if job in unwritten_ids]
            ):
                ready = []
                for job in jobs:
                    unwritten_ids.remove(job.id)
                    visits[queue, job.id] += 1
                    children = [
                        child
                        for child in self._iter_unwritten_children(job)
                        if child not in missing
                    ]
                    if children and visits[queue, job.id] < MAX_PARENT_VISITS:
                        blocked.append(job.id)
                        for child_queue, child in children:
                            pending_children[child_queue][child] = None
                    else:
                        position = self.index.get_list_position(queue, job.id)
                        self.index.mark_written(queue, job.id)
                        ready.append((job, self._assign_list_position(queue, job, position)))
                self._write(queue, ready)
            for name in unwritten_ids:
                self.index.mark_written(queue, name)
                missing.add((queue, name))
            self.index.forget(queue, unwritten_ids)
            if blocked:
                stack.append((queue, blocked))
            for child_queue, names in pending_children.items():
                child_ids = [*names]
                stack += [
                    (child_queue, child_ids[start : start + BATCH_SIZE])
                    for start in range(0, len(child_ids), BATCH_SIZE)
                ]

    def _iter_unwritten_children(self, job: DecodedJob) -> Iterator[tuple[Queue, bytes]]:
        for key in job.parts.get("dependencies", ()):
            child = self._owners.locate(to_bytes(key))
            if child is None:
                self.tally.outside.add(key.rpartition(":")[0])
            elif not self.index.is_written(*child):
                yield child

    def _write(self, queue: Queue, jobs: Sequence[tuple[DecodedJob, ListPosition]]) -> None:
        """Write jobs, each paired with its list.

        A job with no known state is written as waiting.
        """
        common = self.common_fields(queue) | {"major": self.majors[queue]}
        lines = []
        for job, position in jobs:
            state = job.state or position.state or "waiting"
            line = JobLine(
                state=state,
                id=to_text(job.id),
                fields=job.fields,
                place=job.score,
                unreadable=find_unreadable_fields(job.fields) if self._checks_json else None,
                **common,
                **job.parts,
            )
            if state in LIST_KEY_SUFFIXES:
                line.place, line.rank = position.ahead, position.rank
            lines.append(line)
        active = {line.id: line for line in lines if line.state == "active"}
        for _queue, name, token in read_locks(self.conn, {queue: active}):
            active[name].lock = token
        self.file.write(lines)
        for state, number in Counter([line.state for line in lines]).items():
            self.tally.jobs[queue, state] += number
        self._progress()


def _hash_fields(job: DecodedJob) -> int:
    return hash(frozenset(job.fields.items()))
