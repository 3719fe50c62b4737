"""Polls for changes that emit no event: a new queue, a drain, an eviction, a restore.

Polling only triggers an early export, which then determines what changed. While there are no events
and the key count is constant, a poll costs one command per master.
"""

import re
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from sturdis.access.bullmq import queues
from sturdis.access.bullmq.search import MAX_SCAN_COUNT
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline, info
from sturdis.access.redis.eviction import may_evict_jobs
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports.live import extract_replication_ids, read_master_info
from sturdis.data.archive.records.losses import RESTORE_MARKERS_SUFFIX
from sturdis.model.bullmq import queues as bullmq
from sturdis.model.bullmq.changes import JobChange
from sturdis.model.bullmq.events import TERMINAL_EVENTS
from sturdis.model.bullmq.keys import STATES
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue, QueueSnapshot
from sturdis.model.facts import Unavailable
from sturdis.model.replies import as_byte_strings, as_int, get_int_field, parse_subfields

COUNT_INTERVAL_SECONDS = 20.0
"""Interval between job counts for each queue while the server is busy."""

TRANSIENT_KEYS_PER_QUEUE = 3
"""Number of state keys, such as `wait` and `active`, that Redis may drop as they empty."""

MAX_NON_QUEUE_NAMES = 50_000
"""Maximum number of cached non-queue names, such as `cart:42` from the key `cart:42:id`."""

_UNFINISHED_STATES = tuple(state for state in STATES if state.name not in FINISHED_STATES)


@dataclass
class JobCountTracker:
    """Tracks a lower bound on a queue's unfinished jobs, using counts and later events."""

    at_least: int = 0
    counted: int | None = None
    """The latest job count. Checked after the next read, since jobs may have just finished."""
    has_events: bool = False
    is_stale: bool = True
    """Whether anything on the server has changed since the count."""
    ended_since_count: int = 0
    growth: int | None = None
    """Jobs added minus jobs finished since the last poll, or None if there were no events."""
    counted_at: float = float("-inf")
    sizes: Mapping[str, int] | None = None
    """The size of each state's key at the last count."""

    @property
    def was_counted_empty(self) -> bool:
        """Whether the latest count covered every state, and found no unfinished job."""
        return self.counted == 0 and len(self.sizes or ()) == len(_UNFINISHED_STATES)

    def note(self, changes: Collection[JobChange], *, has_new_ids: bool) -> None:
        """Update the bound from changes. Bull does not flag new jobs, so its bound is weaker."""
        ended = sum(change.state in TERMINAL_EVENTS for change in changes)
        added = sum(bool(change.added) for change in changes)
        if not has_new_ids:
            added = sum(_is_newly_added(change) for change in changes)
        self.has_events, self.growth = True, (self.growth or 0) + added - ended
        self.ended_since_count += ended
        # Jobs added in the first read after a count may already be part of that count.
        self.at_least += (added if self.counted is None else 0) - ended

    def request_count(self) -> None:
        """Have the next poll count the jobs in every state."""
        self.counted_at, self.sizes, self.is_stale = float("-inf"), None, True

    def reconcile(self) -> bool:
        """Reset the lower bound to the latest count, and return whether jobs were missing.

        Call this only after all events up to that count were passed to `note`.
        """
        if self.counted is None:
            return False
        is_short = self.counted < self.at_least
        self.at_least = self.counted - self.ended_since_count
        self.counted = None
        return is_short


def _is_newly_added(change: JobChange) -> bool:
    """Return whether a Bull job is new, rather than promoted or retried."""
    fields = change.fields or {}
    is_untouched = bool(fields) and "attemptsMade" not in fields
    return is_untouched and (change.state == "delayed") == (fields.get("delay", "0") != "0")


class ChangePoller:
    """Polls the key counts and queue sizes of one server, and scans it for new queues."""

    def __init__(self) -> None:
        self.tallies: dict[Queue, JobCountTracker] = {}
        self._key_counts: dict[tuple[str, int], int] | None = None
        self._cursors: dict[tuple[str, int], bytes] = {}
        """SCAN cursors for in-progress queue searches, keyed by master and database."""
        self._pending_rescans: set[tuple[str, int]] = set()
        self._non_queues: set[Queue] = set()
        self._restore_mark_counts: dict[Queue, int] = {}
        self._writes: list[str] = []
        self._evictions: int | None = None
        self._has_info = False
        self.has_shrunk = self.has_writes = self.has_evicted = False
        """Results of the last poll: unexplained key loss, writes, and possible job evictions."""
        self._replication_ids: dict[str, tuple[str, ...]] = {}
        self.has_new_replication_id = False
        """Whether a running master changed its ID, as it does when its first replica connects."""

    def has_changed(self, masters: Masters, *, had_events: bool) -> bool:
        """Return whether the number of keys without a TTL has changed since the last call."""
        before = self._key_counts
        keys = {}
        infos = []
        for name, conn in masters.conns.items():
            keys[name, conn.db] = 0
            if isinstance(fields := info(conn), Unavailable):
                before = None
                continue
            infos.append(fields)
            budget.record_info(conn, dict(fields))
            for db, line in fields.items():
                if re.fullmatch(r"db\d+", db) and (
                    int(db[2:]) == conn.db or not conn.has_explicit_db
                ):
                    sizes = parse_subfields(line)
                    keys[name, int(db[2:])] = get_int_field(sizes, "keys") - get_int_field(
                        sizes, "expires"
                    )
        self._key_counts = keys
        self.has_shrunk = before is not None and sum(keys.values()) < self._estimate_min_keys(
            before
        )
        self._update_counters(infos)
        self._update_replication_ids(infos)
        self.has_writes |= had_events or keys != before
        if had_events or keys != before:
            self._pending_rescans.update(keys)
            for tracker in self.tallies.values():
                tracker.is_stale = True
        return keys != before

    def _update_replication_ids(self, infos: Sequence[Mapping[str, str]]) -> None:
        by_process = {
            fields.get("run_id", ""): extract_replication_ids([fields]) for fields in infos
        }
        self.has_new_replication_id = any(
            self._replication_ids.get(run_id, ids) != ids for run_id, ids in by_process.items()
        )
        self._replication_ids = by_process

    def _update_counters(self, infos: Sequence[Mapping[str, str]]) -> None:
        writes = [fields.get("rdb_changes_since_last_save", "") for fields in infos]
        self.has_writes, self._writes = writes != self._writes, writes
        self._has_info = bool(infos)
        self._compare_evictions(infos)

    @property
    def needs_eviction_count(self) -> bool:
        """Whether the server reports evictions, and none was found since the last poll."""
        return self._has_info and not self.has_evicted

    def count_evictions(self, masters: Masters) -> None:
        """Update `has_evicted` between two polls."""
        stats = read_master_info(masters, "stats")
        if all(stats):
            polled = map(budget.get_info, masters.conns.values())
            self._compare_evictions(
                [{**old, **new} for old, new in zip(polled, stats, strict=True)]
            )

    def _compare_evictions(self, infos: Sequence[Mapping[str, str]]) -> None:
        evictions = sum(get_int_field(fields, "evicted_keys") for fields in infos)
        has_grown = self._evictions is not None and evictions > self._evictions
        self.has_evicted = has_grown and any(map(may_evict_jobs, infos))
        self._evictions = evictions

    def _estimate_min_keys(self, before: Mapping[tuple[str, int], int]) -> int:
        """Estimate the minimum expected key count from the last poll and later events."""
        total = sum(before.values())
        for tracker in self.tallies.values():
            if tracker.growth is not None:
                total += tracker.growth - TRANSIENT_KEYS_PER_QUEUE
            tracker.growth = None
        return total

    def scan_new_queues(
        self, masters: Masters, known: Collection[Queue]
    ) -> Iterator[QueueSnapshot]:
        """Run one SCAN step on each database, and yield the new queues that it finds."""
        for location in self._pending_rescans - self._cursors.keys():
            self._pending_rescans.discard(location)
            self._cursors[location] = b"0"
        for (name, db), cursor in [*self._cursors.items()]:
            del self._cursors[name, db]
            if (conn := masters.conns.get(name)) is None:
                continue
            own_db = None if db == conn.db else db
            with keyspace.using_database(conn, own_db):
                scan = ("SCAN", cursor, "MATCH", bullmq.QUEUE_SCAN_PATTERN, "COUNT", MAX_SCAN_COUNT)
                match execute_pipeline(conn, [scan]):
                    case [(bytes(next_cursor), keys)]:
                        if next_cursor != b"0":
                            self._cursors[name, db] = next_cursor
                        names = (
                            bullmq.queue_from_key(key, own_db, any_bytes=True)
                            for key in as_byte_strings(keys)
                        )
                        unknown = {*filter(None, names)}.difference(known, self._non_queues)
                        on_master = [queue for queue in unknown if masters.owns_queue(name, queue)]
                        snapshots = self._inspect_in_batches(conn, on_master)
                    case _:
                        snapshots = []
            yield from snapshots

    def _inspect_in_batches(self, conn: RedisConnection, names: list[Queue]) -> list[QueueSnapshot]:
        snapshots = []
        for start in range(0, len(names), queues.SNAPSHOT_BATCH_SIZE):
            batch = names[start : start + queues.SNAPSHOT_BATCH_SIZE]
            snapshots += self._inspect_queues(conn, batch)
            if len(self._non_queues) >= MAX_NON_QUEUE_NAMES:  # every scan would repeat the rest
                break
        return snapshots

    def _inspect_queues(self, conn: RedisConnection, names: list[Queue]) -> list[QueueSnapshot]:
        try:
            snapshots = queues.snapshot_queues(conn, names)
        except RefusedError as error:
            if error.is_temporary:
                self._pending_rescans.update(self._key_counts or ())
                return []
            snapshots = []  # another application's keys; leave them to the next export
        if len(self._non_queues) < MAX_NON_QUEUE_NAMES:
            self._non_queues |= {*names} - {snapshot.queue for snapshot in snapshots}
        return snapshots

    def count(self, masters: Masters) -> None:
        """Count the unfinished jobs in each queue that may have lost jobs."""
        now = time.monotonic()
        due = {}
        for queue, tracker in self.tallies.items():
            is_due = tracker.is_stale and now - tracker.counted_at >= COUNT_INTERVAL_SECONDS
            if tracker.counted is not None or not (is_due or self.has_shrunk):
                continue
            states = list(_UNFINISHED_STATES)
            if tracker.sizes is not None and not tracker.has_events:
                states = [state for state in states if tracker.sizes.get(state.part)]
            if states:
                due[queue] = {state.part: (state.count, queue.key(state.part)) for state in states}
        commands = {queue: [*counts.values()] for queue, counts in due.items()}
        for queue, sizes in masters.execute_per_queue(commands).items():
            tracker = self.tallies[queue]
            tracker.sizes = dict(zip(due[queue], map(as_int, sizes), strict=True))
            tracker.counted = sum(tracker.sizes.values())
            tracker.counted_at = now
            tracker.has_events = tracker.is_stale = False
            tracker.ended_since_count = 0

    def reset_restore_marks(self) -> None:
        """Reset the cached restore marker counts, since a restart may have erased the markers."""
        self._restore_mark_counts = {}

    def was_restored(self, masters: Masters, names: Collection[Queue]) -> bool:
        """Return whether a restore has written to one of these queues since the last call."""
        replies = masters.execute_per_queue(
            {queue: [("HLEN", queue.key(RESTORE_MARKERS_SUFFIX))] for queue in names}
        )
        before = self._restore_mark_counts
        self._restore_mark_counts = before | {
            queue: as_int(size) for queue, (size,) in replies.items()
        }
        restored = {
            queue for queue in names if self._restore_mark_counts[queue] > before.get(queue, 0)
        }
        for queue in restored & self.tallies.keys():  # no event announces the restored jobs
            self.tallies[queue].request_count()
        return bool(restored)

    def clear_non_queue_cache(self) -> None:
        """Clear the cache of names that were not queues, so that they are checked again."""
        self._non_queues.clear()
