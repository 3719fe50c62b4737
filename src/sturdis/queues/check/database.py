"""Check the queues in one database on one master.

A suspect is a job id or key that looked wrong in the first pass, perhaps only because its job was
moving. It is reported only if two later inspections find the same problem.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import lists, reader
from sturdis.access.local import clock
from sturdis.access.redis.client import (
    RedisConnection,
    ReplyTooLargeError,
    execute_pipeline,
    scan_batches,
)
from sturdis.access.redis.interleaving import map_interleaved
from sturdis.access.redis.work_clock import get_work_time
from sturdis.model.bullmq import invariants, layout
from sturdis.model.bullmq.queues import (
    Queue,
    QueueSnapshot,
    count_unfinished,
    iter_candidate_queues,
)
from sturdis.model.replies import as_int
from sturdis.queues.check import job_references
from sturdis.queues.check import jobs as check_jobs
from sturdis.queues.check.index import CheckIndex, QueueFinding, SuspectKind
from sturdis.queues.check.keys import KeyClassifier
from sturdis.queues.check.states import BATCHES_IN_PROGRESS, CheckedQueue

LAST_ROUND = 1

MIN_QUEUES_READ = 10
"""Minimum number of queues to read, busiest first, even if the budget is exhausted."""

SCAN_PAGE_SIZE = 500
"""Keys that are classified together. Their commands delay other clients by about 1 ms."""

PAGES_PER_SCAN = 5
"""Pages of keys that one SCAN returns."""

SCAN_PAGES_IN_PROGRESS = 6 * PAGES_PER_SCAN
"""A page takes up to six round trips, and each of them can carry the next SCAN."""

FIRST_PAGE_IDS = 40_000
"""IDs per state in the first pages of all queues together. Fewer queues get larger pages."""

SUSPECT_COST = 4
"""Approximate cost of inspecting a suspect twice, relative to scanning one key."""

ProgressCallback = Callable[[str], None]


class CheckBudget(Struct, frozen=True):
    """Time and key count limits for a check.

    The first page of keys and of each state is always read.
    """

    seconds: float = math.inf
    keys: float = math.inf
    settle_seconds: float = 1.0
    """Delay before rechecking a suspect, since some clients make a change in two calls."""
    first_pages: bool = False
    """Whether to read only the first page of each state, regardless of the time left."""
    key_pattern: str = ""
    """A SCAN pattern that skips other applications' keys. Memory cannot be estimated with it."""
    samples_references: bool = True
    """Whether a time limit also means sampling the schedulers and each parent's children."""

    def split(self, parts: int) -> "CheckBudget":
        """Return an equal share of the budget for one of `parts` databases."""
        return replace(self, seconds=self.seconds / parts, keys=self.keys / parts)


class DatabaseCheck:
    """Finds and confirms queue problems in the selected database.

    Args:
        conn: The connection to the master.
        db: The database number, or None to use the connection's database.
        index: Storage for suspects and findings.
        snapshots: Snapshots of all queues in the database.
        possible: Names with an `id` or `meta` key that were not recognized as queues.
        names: The queues to check. If empty, all queues are checked.
        measure: Whether to measure memory usage.
    """

    def __init__(
        self,
        conn: RedisConnection,
        db: int | None,
        index: CheckIndex,
        snapshots: Sequence[QueueSnapshot],
        possible: Collection[Queue],
        *,
        names: Sequence[Queue],
        measure: bool,
    ) -> None:
        self.conn = conn
        self.db = db
        self.index = index
        self.measure = measure
        self.is_whole = not names
        busiest = sorted(snapshots, key=lambda snapshot: -count_unfinished(snapshot.counts))
        self.queues = {snapshot.queue: CheckedQueue(conn, index, snapshot) for snapshot in busiest}
        bases = {name.base for name in names}
        self.chosen = {
            queue: checked_queue
            for queue, checked_queue in self.queues.items()
            if not names or queue.base in bases
        }
        self.census = KeyClassifier(
            conn=conn,
            db=db,
            queues=self.queues,
            chosen=self.chosen,
            possible=possible,
            measure=measure,
        )
        self.total = self.scanned = 0
        self._owners = layout.KeyOwnerIndex(self.queues)
        by_hash_location: dict[Queue, list[CheckedQueue]] = defaultdict(list)
        for queue, checked_queue in self.queues.items():
            for name in (queue, *invariants.iter_unprefixed_queues(queue)):
                checked_queue.rivals[name] = by_hash_location[name]
                by_hash_location[name].append(checked_queue)
        for queue, checked_queue in self.queues.items():
            checked_queue.rivals = {
                name: [other for other in sharers if other is not checked_queue]
                for name, sharers in checked_queue.rivals.items()
                if len(sharers) > 1
            }
            checked_queue.hosts += [(other, b"") for other in checked_queue.rivals.get(queue, ())]
            for outer in filter(
                None, map(self.queues.get, iter_candidate_queues(queue.base_bytes, db))
            ):
                checked_queue.hosts.append(
                    (outer, queue.key(b"").removeprefix(outer.queue.key(b"")))
                )

    def run(self, budget: CheckBudget, on_progress: ProgressCallback) -> None:
        """Walk the states, scan the keys, and inspect each suspect twice.

        Raises:
            RefusedError: The user lacks permission to read a queue.
        """
        deadline = get_work_time(self.conn) + budget.seconds / 4
        paging_deadline = 0 if budget.first_pages else deadline
        for checked_queue in self.chosen.values():
            checked_queue.samples_children = budget.samples_references
        self._walk(deadline, paging_deadline, on_progress)
        self._flag_shared_ids(paging_deadline)
        self._scan(budget, on_progress)
        for round_ in range(LAST_ROUND + 1):
            if round_:
                clock.sleep(budget.settle_seconds)
            if not self._inspect(round_, budget, on_progress):
                break

    def iter_nonempty_queues(self) -> Iterator[Queue]:
        """Yield the checked queues that have at least one key."""
        shared = {queue for queue, _kind in self.census.shares}
        for queue, checked_queue in self.chosen.items():
            if (
                checked_queue.snapshot.counts
                or queue in shared
                or self.index.get_suspect_kinds(queue, None)
            ):
                yield queue

    def _walk(self, deadline: float, paging_deadline: float, progress: ProgressCallback) -> None:
        entries = 0

        def step(batch_size: int) -> None:
            nonlocal entries
            entries += batch_size
            progress(f"reading job IDs: {entries:,}")

        def walk_queue(entry: tuple[int, CheckedQueue, object]) -> None:
            number, checked_queue, has_schedulers = entry
            queue = checked_queue.queue
            if number >= MIN_QUEUES_READ and get_work_time(self.conn) > deadline:
                checked_queue.is_skipped = True
                checked_queue.is_covered = False
                return
            if paging_deadline:
                share = FIRST_PAGE_IDS // len(self.chosen)
                checked_queue.page_size = min(lists.PAGE_SIZE, max(reader.PAGE_SIZE, share))
            # Sampling could miss a scheduler's next job if it is deep in a list.
            checked_queue.samples_long_lists = not (paging_deadline or has_schedulers)
            checked_queue.walk(paging_deadline, step)
            if has_schedulers == 1 or next(self.index.iter_scheduled_jobs(queue, 0), None):
                self.index.add_suspects(queue, SuspectKind.SCHEDULERS, [(b"", 0)])
            if checked_queue.snapshot.counts.get("paused") and not checked_queue.snapshot.is_paused:
                self.index.add_suspects(queue, SuspectKind.OWN_KEY, [(b"paused", 0)])

        key_count, *exists = execute_pipeline(
            self.conn, [("DBSIZE",), *(("EXISTS", queue.key("repeat")) for queue in self.chosen)]
        )
        self.total = as_int(key_count)
        used_queues: list[tuple[int, CheckedQueue, object]] = []
        for checked_queue, has_schedulers in zip(self.chosen.values(), exists, strict=True):
            if has_schedulers or any(checked_queue.snapshot.counts.values()):
                used_queues.append((len(used_queues), checked_queue, has_schedulers))
            else:
                checked_queue.is_walked = True
        map_interleaved(self.conn, walk_queue, used_queues)

    def _flag_shared_ids(self, deadline: float) -> None:
        """Flag IDs whose hashes may belong to another queue that uses `keyPrefix`."""
        walked = {*self.chosen}
        for queue, checked_queue in self.chosen.items():
            for other in checked_queue.rivals.get(queue, ()):
                if other.queue not in walked:
                    walked.add(other.queue)
                    other.walk(deadline, lambda _entries: None)
                for ids in self.index.iter_suspect_batches(other.queue, SuspectKind.JOB, None):
                    checked_queue.is_shared = True
                    self.index.add_suspects(queue, SuspectKind.JOB, [(job, 0) for job in ids])

    def _scan(self, budget: CheckBudget, progress: ProgressCallback) -> None:
        started_at = get_work_time(self.conn)
        is_complete = False

        def is_out_of_time() -> bool:
            inspection_cost = SUSPECT_COST * self.census.suspects / max(1, self.scanned)
            seconds = (get_work_time(self.conn) - started_at) * (1 + inspection_cost)
            return seconds > budget.seconds / 2

        def iter_pages() -> Iterator[Sequence[bytes]]:
            nonlocal is_complete
            key_count = 0
            count_option = int(min(PAGES_PER_SCAN * SCAN_PAGE_SIZE, max(1, budget.keys)))
            match = ("MATCH", budget.key_pattern) if budget.key_pattern else ()
            for keys in scan_batches(self.conn, *match, at_once=count_option):
                if (key_count or match) and (key_count >= budget.keys or is_out_of_time()):
                    return
                key_count += len(keys)
                for start in range(0, len(keys), SCAN_PAGE_SIZE):
                    yield keys[start : start + SCAN_PAGE_SIZE]
            is_complete = True

        def classify_page(keys: Sequence[bytes]) -> None:
            self.census.add(keys, measure_outside=self.measure and self.is_whole)
            self.scanned += len(keys)
            progress(f"checking keys: {self.scanned:,} of {max(self.total, self.scanned):,}")

        map_interleaved(self.conn, classify_page, iter_pages(), SCAN_PAGES_IN_PROGRESS)
        self.total = self.scanned if is_complete else max(self.total, self.scanned + 1)

    def _inspect(self, round_: int, budget: CheckBudget, progress: ProgressCallback) -> int:
        """Run one inspection round and return the number of findings.

        Round 0 inspects all suspects. Later rounds recheck the previous round's findings.
        """
        previous_round = round_ - 1 if round_ else None
        deadline = 0 if budget.first_pages else get_work_time(self.conn) + budget.seconds / 8
        is_sample = budget.samples_references and budget.seconds < math.inf
        finding_count = 0
        inspected = 0
        end = get_work_time(self.conn) + budget.seconds / 2

        def inspect_batch(
            checked_queue: CheckedQueue, topic: SuspectKind, names: Sequence[bytes]
        ) -> None:
            nonlocal finding_count, inspected
            try:
                findings = [*self._inspect_topic(checked_queue, topic, names, is_sample=is_sample)]
            except ReplyTooLargeError:
                findings = []
                checked_queue.is_covered = False
            finding_count += self.index.record(round_, checked_queue.queue, topic, findings)
            inspected += len(names)
            progress(f"{'confirming' if round_ else 'inspecting'} possible problems: {inspected:,}")

        def inspect_queue(entry: tuple[int, CheckedQueue]) -> None:
            number, checked_queue = entry
            for topic in self.index.get_suspect_kinds(checked_queue.queue, previous_round):
                if not round_ and number >= MIN_QUEUES_READ and get_work_time(self.conn) > end:
                    checked_queue.is_covered = False
                    checked_queue.is_skipped = True
                    break
                if topic is SuspectKind.JOB:
                    for neighbour in (checked_queue, *checked_queue.neighbours):
                        neighbour.refresh(deadline)
                elif checked_queue.is_displaced:
                    checked_queue.is_skipped = True
                    break  # half of its keys are elsewhere, so no reference can be followed
                batches = self.index.iter_suspect_batches(
                    checked_queue.queue, topic, previous_round
                )
                inspect = partial(inspect_batch, checked_queue, topic)
                map_interleaved(self.conn, inspect, batches, BATCHES_IN_PROGRESS)

        entries = [*enumerate(self.chosen.values())]
        map_interleaved(
            self.conn, inspect_queue, (entry for entry in entries if not entry[1].neighbours)
        )
        # These queues rebuild the indexes of other queues, which no task may be using meanwhile.
        for entry in entries:
            if entry[1].neighbours:
                inspect_queue(entry)
        return finding_count

    def _inspect_topic(
        self,
        checked_queue: CheckedQueue,
        topic: SuspectKind,
        names: Sequence[bytes],
        *,
        is_sample: bool,
    ) -> Iterable[QueueFinding]:
        now_ms = clock.now_ms()
        match topic:
            case SuspectKind.JOB:
                return check_jobs.inspect_jobs(checked_queue, names, now_ms)
            case SuspectKind.HIGH_ID:
                return check_jobs.inspect_high_ids(checked_queue, names)
            case SuspectKind.PARENT:
                return job_references.inspect_parents(
                    checked_queue, names, self._owners, is_sample=is_sample
                )
            case SuspectKind.DEDUPLICATION:
                return job_references.inspect_deduplication(checked_queue, names)
            case SuspectKind.OWN_KEY:
                return job_references.inspect_queue_keys(checked_queue, names)
            case SuspectKind.SCHEDULERS:
                return job_references.inspect_schedulers(checked_queue, now_ms, is_sample=is_sample)
