"""Reads job events and schedulers from one master, and updates each queue's statistics."""

import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import groupby, islice
from typing import TYPE_CHECKING

from sturdis.access.bullmq import events
from sturdis.access.bullmq.follow import EventFollower, ExecutionsByQueue, find_shared_channels
from sturdis.access.bullmq.queues import snapshot_queues
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.access.redis.interleaving import map_interleaved
from sturdis.access.redis.masters import Masters
from sturdis.errors import AccessError, TargetError
from sturdis.health.watch.stats.event_counts import QueueEventCounter
from sturdis.model.bullmq import layout, n8n
from sturdis.model.bullmq.applications import N8N, FailedResults
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.expectations import Expectations
from sturdis.model.bullmq.queues import Queue, QueueSnapshot, count_unfinished
from sturdis.model.bullmq.schedulers import Scheduler
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.facts import Unavailable
from sturdis.model.replies import Reply, as_array, as_byte_strings
from sturdis.text.units import format_list

if TYPE_CHECKING:
    from sturdis.model.address import Address

MAX_READS = 50
"""Maximum number of consecutive event reads. Remaining events are read in the next poll."""

MAX_NAMES_READ = 100
"""Maximum number of HGET calls per batch to fetch job names that are missing from events."""

MAX_SCHEDULERS = 100
"""Maximum number of schedulers tracked per queue, in order of next run time."""

MAX_TRACKED_JOBS = 10_000
"""Maximum number of unfinished jobs tracked in memory per master (about 2 MB)."""

# Limits on past events read for new queues: per-queue maximum and minimum, and total.
MAX_PAST_EVENTS = 1_000
MIN_PAST_EVENTS = 10
MAX_TOTAL_PAST_EVENTS = 10_000

SHARED_CHANNELS_REASON = (
    "another database has a queue with the same name, and Bull publishes the events of both on "
    "the same channels. To separate them, use different prefixes"
)


class EventFeed:
    """Follows the job events on one master, reusing the check's connection during a check.

    Args:
        is_node: Whether the master is part of a Redis Cluster.
        expectations: The per-queue rules, for the results that mean failure.
    """

    def __init__(self, *, is_node: bool, expectations: Expectations | None = None) -> None:
        self._expectations = expectations or Expectations()
        self.tallies: dict[Queue, QueueEventCounter] = {}
        self.clock_offset = 0.0
        """Server time minus local time, in seconds."""
        self.address: Address | None = None
        """The address to poll between checks, or None to disable polling."""
        self.refusal = ""
        """The server error from the last read, or an empty string if it was not rejected."""
        self.seconds_to_overflow = float("inf")
        """Estimated seconds until the busiest stream trims unread events, at its current rate."""
        self._limits: dict[Queue, int] = {}
        self._shared: set[Queue] = set()
        self._tracked_jobs = 0
        """The sum over `tallies`. Recounted before each read, since gaps and checks drop jobs."""
        self._streams = EventFollower(by_slot=is_node)
        self._executions: ExecutionsByQueue = {}
        self._channels = EventFollower(executions=self._executions)
        self._conn: RedisConnection | None = None
        self._last_read = time.monotonic()

    @property
    def now(self) -> float:
        """The current time according to the server's clock."""
        return time.time() + self.clock_offset

    @property
    def has_channels(self) -> bool:
        """Whether any queue is a Bull queue, whose events come over Pub/Sub."""
        return bool(self._channels.queues)

    @property
    def unobserved(self) -> dict[Queue, str]:
        """The Bull queues whose events cannot be counted, each with the reason."""
        return self._channels.refused | dict.fromkeys(self._shared, SHARED_CHANNELS_REASON)

    @property
    def unknown_outcomes(self) -> list[Queue]:
        """The n8n queues whose completed jobs may be failed executions."""
        return [queue for queue, outcomes in self._executions.items() if outcomes.is_unknown]

    def close(self) -> None:
        """Close the feed's own connections."""
        with self._channels:
            self._disconnect()

    def follow(
        self,
        conn: RedisConnection,
        snapshots: Sequence[QueueSnapshot],
        tally_of: Callable[[Queue, float | None], QueueEventCounter],
        known: Callable[[Queue], bool],
    ) -> None:
        """Set the queues to follow and read their schedulers.

        Args:
            conn: A connection to the master.
            snapshots: Snapshots of the master's queues.
            tally_of: Returns a queue's event counter. For a new queue, it also
                receives the time of the first event.
            known: Returns whether a queue already has an event counter.

        Raises:
            RefusedError: The user lacks permission to read the queues.
        """
        for queue in self.tallies.keys() - {snapshot.queue for snapshot in snapshots}:
            del self.tallies[queue]
            self._executions.pop(queue, None)
            self._streams.forget(queue)
            self._channels.forget(queue)
        bull_queues = [snapshot.queue for snapshot in snapshots if snapshot.is_bull]
        self._shared = find_shared_channels(conn, bull_queues)
        for queue in self.unobserved:  # a denied subscription is retried at every check
            self._channels.forget(queue)
        self._limits = {snapshot.queue: snapshot.events_limit for snapshot in snapshots}
        new_queues = {snapshot.queue for snapshot in snapshots if not known(snapshot.queue)}
        depth = min(
            MAX_PAST_EVENTS, max(MIN_PAST_EVENTS, MAX_TOTAL_PAST_EVENTS // max(1, len(new_queues)))
        )
        self._recount_tracked_jobs()
        # A batch holds no more past events in memory than a single queue may have.
        batch_size = MAX_PAST_EVENTS // (depth if new_queues else MIN_PAST_EVENTS)
        for _db, group in groupby(snapshots, lambda snapshot: snapshot.queue.db):
            while batch := [*islice(group, batch_size)]:
                self._follow_batch(conn, batch, tally_of, new_queues, depth)

    def _follow_batch(
        self,
        conn: RedisConnection,
        snapshots: Sequence[QueueSnapshot],
        tally_of: Callable[[Queue, float | None], QueueEventCounter],
        new_queues: Container[Queue],
        depth: int,
    ) -> None:
        """Follow queues of one database, and count the last `depth` events of each new queue."""
        streams = [
            snapshot.queue
            for snapshot in snapshots
            if snapshot.events and snapshot.queue in new_queues
        ]
        scheduler_reads = {}
        with keyspace.using_database(conn, snapshots[0].queue.db):
            latest_events = dict(
                zip(streams, events.read_latest_events(conn, streams, depth), strict=False)
            )
            for snapshot in snapshots:
                queue = snapshot.queue
                past_events = latest_events.get(queue)
                counter = tally_of(queue, past_events[-1].time_ms / 1000 if past_events else None)
                self.tallies[queue] = counter
                counter.limited_seconds = _read_rate_limit_ttl(conn, snapshot)
                # A working scheduler always has a pending job, so an empty queue needs no read.
                if (
                    queue in new_queues
                    or counter.record.schedules
                    or count_unfinished(snapshot.counts)
                ):
                    scheduler_reads[queue] = (
                        "ZRANGE",
                        queue.key("repeat"),
                        0,
                        MAX_SCHEDULERS - 1,
                        "WITHSCORES",
                    )
            replies = iter(execute_pipeline(conn, scheduler_reads.values()))
            for snapshot in snapshots:
                if snapshot.queue in scheduler_reads:
                    self._update_schedulers(conn, snapshot, next(replies))
        for snapshot in snapshots:
            queue = snapshot.queue
            counter = self.tallies[queue]
            if past_events := latest_events.get(queue):
                self._count_events(conn, queue, past_events[::-1])
                counter.record.cursor = past_events[0].id
            if snapshot.is_bull:
                self._streams.forget(queue)
                if not self._channels.is_subscribed(queue):
                    counter.mark_events_missed(self.now)
                if queue not in self._shared:
                    self._channels.subscribe(queue)
            elif queue not in self._streams.cursors:
                self._channels.forget(queue)
                self._streams.follow(queue, counter.record.cursor)
            if counter.record.last_completed and snapshot.counts.get("delayed"):
                self._name_delayed_jobs(conn, queue)

    def _name_delayed_jobs(self, conn: RedisConnection, queue: Queue) -> None:
        """Read the names of the next delayed jobs, which may be removed as soon as they run."""
        with keyspace.using_database(conn, queue.db):
            reply = conn.call("ZRANGE", queue.key("delayed"), 0, MAX_NAMES_READ - 1)
        counter = self.tallies[queue]
        if jobs := counter.exclude_known_jobs(as_byte_strings(reply)):
            names = self._read_names(conn, queue, jobs)
            counter.count((), names, room=MAX_TRACKED_JOBS - self._tracked_jobs)

    def _update_schedulers(
        self, conn: RedisConnection, snapshot: QueueSnapshot, reply: Reply
    ) -> None:
        """Update a queue's schedulers from its `repeat` set, and read those that may differ."""
        queue = snapshot.queue
        counter = self.tallies[queue]
        items = as_byte_strings(reply)
        scores = zip(items[::2], items[1::2], strict=True)
        due_ms = {
            member: int(float(score)) for member, score in scores if not score.endswith(b"inf")
        }
        # A new schedule changes the time of the next run, at the latest after that run.
        schedules = counter.record.schedules
        members = [
            member
            for member, due in due_ms.items()
            if to_text(member) not in schedules or schedules[to_text(member)].next_run != due / 1000
        ]
        keys = (queue.key(layout.SCHEDULED_JOB_PREFIX + member) for member in members)
        hashes = execute_pipeline(conn, [("HMGET", key, *_SCHEDULER_FIELDS) for key in keys])
        schedulers = []
        for member, values in zip(members, hashes, strict=True):
            pairs = zip(_SCHEDULER_FIELDS, as_array(values), strict=False)
            stored_fields = {name: value for name, value in pairs if isinstance(value, bytes)}
            schedulers.append(
                Scheduler.from_hash(member, due_ms[member], stored_fields, snapshot.release)
            )
        counter.update_schedulers(
            self.now, due_ms, schedulers, is_all=len(items) < 2 * MAX_SCHEDULERS
        )

    def read(self, conn: RedisConnection) -> None:
        """Count all new events. If the server rejects the read, store the error in `refusal`.

        Raises:
            TargetError: The server is unreachable.
        """
        self.refusal, now = "", time.monotonic()
        seconds = now - self._last_read
        self._last_read = now
        counts = self._drain(conn, self._streams)
        self._drain(conn, self._channels)
        times = (seconds * self._limits[queue] / count for queue, count in counts.items() if count)
        self.seconds_to_overflow = min(times, default=float("inf"))

    def poll_between_checks(self, *, only_channels: bool) -> None:
        """Poll on a separate connection. A failure suspends polling until the next check."""
        if self.address is None:
            return
        try:
            if only_channels and not self._channels.has_messages():
                return
            if self._conn is None or self._conn.address != self.address:
                self._disconnect()
                self._conn = RedisConnection(self.address)
            if only_channels:
                self._drain(self._conn, self._channels)
            else:
                self.read(self._conn)
        except (AccessError, TargetError):
            self._disconnect()
            self.address = None

    def _disconnect(self) -> None:
        if self._conn:
            self._conn.close()
        self._conn = None

    def _drain(self, conn: RedisConnection, follower: EventFollower) -> Mapping[Queue, int]:
        """Process a follower's new events and return the event count for each queue."""
        counts = dict.fromkeys(follower.queues, 0)
        masters = Masters(conn, one_node=True)
        lagging_queues = set(counts)
        try:
            if not counts:
                follower.close()  # unread messages would pile up on the server
            for _read in range(MAX_READS):
                if not lagging_queues:
                    break
                batches = follower.read(masters)
                for batch in batches:
                    counter = self.tallies[batch.queue]
                    if batch.gap:
                        counter.mark_events_missed(self.now)
                    counter.record.cursor = batch.cursor
                    counts[batch.queue] += len(batch.events)
                self._recount_tracked_jobs()
                offset = self.clock_offset if follower is self._channels else 0.0
                self._count_batches(
                    conn, ((batch.queue, batch.events) for batch in batches), offset
                )
                lagging_queues = {batch.queue for batch in batches if batch.has_more}
        except RefusedError as error:
            self.refusal, lagging_queues = str(error), set(counts)
        self.refusal = self.refusal or next(iter(follower.unread.values()), "")
        for queue in lagging_queues | follower.unread.keys():
            self.tallies[queue].mark_events_missed(self.now)
        return counts

    def _recount_tracked_jobs(self) -> None:
        self._tracked_jobs = sum(counter.tracked_job_count for counter in self.tallies.values())

    def _count_batches(
        self,
        conn: RedisConnection,
        batches: Iterable[tuple[Queue, Sequence[Event]]],
        clock_offset: float,
    ) -> None:
        """Count the events of several queues, sharing the round trips that read job names."""
        by_queue: dict[Queue, list[Event]] = {}
        for queue, batch in batches:
            if queue.db is None:
                by_queue.setdefault(queue, []).extend(batch)
            else:  # an interleaved task cannot select another database
                self._count_events(conn, queue, batch, clock_offset)
        map_interleaved(
            conn,
            lambda queue: self._count_events(conn, queue, by_queue[queue], clock_offset),
            by_queue,
        )

    def _read_names(
        self, conn: RedisConnection, queue: Queue, jobs: Sequence[bytes]
    ) -> dict[bytes, bytes]:
        names = _read_field(conn, queue, jobs, "name")
        if not N8N.may_own(queue) or not self._channels.is_subscribed(queue):
            return names
        executions = {job for job, name in names.items() if to_text(name) == n8n.JOB_NAME}
        job_data = _read_field(conn, queue, [*executions], "data")
        workflows = {job: n8n.build_workflow_name(data) for job, data in job_data.items()}
        # A job that has just been removed stays unnamed, as nothing would end an alert for `job`.
        return {job: name for job, name in names.items() if job not in executions} | workflows

    def _count_events(
        self, conn: RedisConnection, queue: Queue, batch: Sequence[Event], clock_offset: float = 0.0
    ) -> None:
        counter = self.tallies[queue]
        texts = self._expectations.for_queue(queue).failed_results
        if failed_results := FailedResults.for_queue(queue, texts):
            batch = [*map(failed_results.apply, batch)]
        names = {}
        if jobs := counter.find_unnamed_jobs(batch)[:MAX_NAMES_READ]:
            names = self._read_names(conn, queue, jobs)
        tracked_before = counter.tracked_job_count
        counter.count(
            batch, names, room=MAX_TRACKED_JOBS - self._tracked_jobs, clock_offset=clock_offset
        )
        self._tracked_jobs += counter.tracked_job_count - tracked_before
        if in_backoff := counter.find_jobs_with_unread_errors():
            errors = _read_field(conn, queue, [*map(to_bytes, in_backoff)], "failedReason")
            counter.record_errors(
                {job: to_text(errors.get(to_bytes(job), b"")) for job in in_backoff}
            )


def check_bull_events(conn: RedisConnection, queues: Sequence[Queue]) -> Iterator[Unavailable]:
    """Yield the reasons why a watcher could not count the events of the Bull queues."""
    with suppress(RefusedError), Masters(conn) as masters, EventFollower() as follower:
        for master, db, group in masters.group_by_location(dict.fromkeys(queues)):
            with keyspace.using_database(master, db):
                for snapshot in snapshot_queues(master, [*group]):
                    if snapshot.is_bull:
                        follower.subscribe(snapshot.queue)
        follower.read(masters)
        shared = find_shared_channels(conn, [*follower.queues])
        yield from report_unobserved(
            follower.refused | dict.fromkeys(shared, SHARED_CHANNELS_REASON)
        )


def report_unobserved(reasons: Mapping[Queue, str]) -> Iterator[Unavailable]:
    """Yield each reason for unread events once, with the queues that it applies to."""
    for reason in dict.fromkeys(reasons.values()):
        names = sorted(queue.short_name for queue in reasons if reasons[queue] == reason)
        yield Unavailable(f"the events of {format_list(names, 3)}: {reason}", ("queues.events",))


def _read_field(
    conn: RedisConnection, queue: Queue, jobs: Sequence[bytes], field: str
) -> dict[bytes, bytes]:
    """Map job IDs to the value of `field`, omitting jobs where it is not set."""
    with keyspace.using_database(conn, queue.db):
        replies = budget.call_all(conn, [("HGET", queue.key(job), field) for job in jobs])
    return {job: value for job, value in zip(jobs, replies, strict=True) if type(value) is bytes}


def _read_rate_limit_ttl(conn: RedisConnection, snapshot: QueueSnapshot) -> float:
    if not (snapshot.is_limited and snapshot.waiting):
        return 0.0
    milliseconds = conn.call("PTTL", snapshot.queue.key("limiter"))
    return max(0, milliseconds) / 1000 if isinstance(milliseconds, int) else 0.0


_SCHEDULER_FIELDS = (b"name", b"pattern", b"every", b"tz", b"endDate", b"limit", b"ic")
"""The fields to read from a scheduler's hash. Job data is left out."""
