"""Reads job events continuously, picks the queues to sample, and adds history-based findings."""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access import system
from sturdis.access.local import files
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.doctor.observe.routine import MasterSnapshot, SamplingScope
from sturdis.health.verify.checks import CHECKS
from sturdis.health.watch.alerting import rules, sampling, waiting
from sturdis.health.watch.alerting.tracking import TrackedFinding
from sturdis.health.watch.observe.event_reader import EventFeed, report_unobserved
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.stats.event_counts import QueueEventCounter, normalize_job_name
from sturdis.health.watch.stats.record import QueueStatsRecord
from sturdis.model import formats, replies
from sturdis.model.bullmq.expectations import ANY_NAME, Expectations
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.commands import Commands
from sturdis.model.facts import Unavailable

ACTIVITY_FILENAME = "activity.json"

POLLS_PER_ROUND = 4
"""Number of times quiet event streams are polled between checks."""

MIN_POLL_SECONDS = 0.1
"""Minimum polling interval for busy streams. Bull's Pub/Sub is polled twice as often."""

ABSENT_QUEUE_TTL_SECONDS = 86_400
"""How long to keep the history of a deleted queue."""

MAX_ABSENT_QUEUES = 200

FULL_SCAN_FINDING_IDS = get_ids_with_trait(FindingTrait.NEEDS_ALL_QUEUES)

ALWAYS_CHECKED_IDS = frozenset({"archive", *(check.id for check in CHECKS)})
"""The findings that every check can detect, regardless of which queues it samples."""


class ActivityFile(Struct):
    """The content of `activity.json`."""

    format: int = formats.FIRST_VERSION
    queues: dict[str, QueueStatsRecord] = {}


class QueueObserver(AbstractContextManager["QueueObserver"]):
    """Tracks the history of every queue on a target.

    Args:
        folder: Directory for `activity.json`, which persists history across restarts.
            A corrupt file is replaced.
        every: The check interval in seconds.
        expectations: Per-queue rules from `--expect` and the config file.
        warn: Called if a rule matches no queue or the file cannot be written.
        stays_connected: Whether the server address remains valid between checks.

    Raises:
        FormatError: The history file uses a newer format (`format.newer`).
    """

    def __init__(
        self,
        folder: Path,
        every: float,
        expectations: Expectations,
        warn: Callable[[str], None],
        *,
        stays_connected: bool,
    ) -> None:
        self._interval = every
        self._expectations = expectations
        self._warn = warn
        self._path = folder / ACTIVITY_FILENAME
        self._stays_connected = stays_connected
        self._counters = {
            name: QueueEventCounter(record, every)
            for name, record in _load_records(self._path).items()
        }
        self._feeds: dict[str, EventFeed] = {}
        self._active_feeds: dict[str, EventFeed] = {}
        self._infos: dict[str, tuple[float, Mapping[str, str]]] = {}
        self._snapshots: Mapping[Queue, QueueSnapshot] = {}
        self._backoff: dict[Queue, sampling.SamplingBackoff] = defaultdict(sampling.SamplingBackoff)
        self._open_findings: list[TrackedFinding] = []
        self._round = 0
        self._last_full_scan = -sampling.FULL_SAMPLE_INTERVAL
        self._started_at = 0.0
        self._has_checked_names = False
        self._lock = threading.Lock()  # Redis Cluster masters are sampled concurrently
        for warning in expectations.check_unknown_keys():
            warn(warning)

    def __exit__(self, *_error: object) -> None:
        for feed in self._feeds.values():
            feed.close()

    def start_round(self, findings: Iterable[TrackedFinding]) -> bool:
        """Start a check and return whether it must sample every queue."""
        self._open_findings = [entry for entry in findings if entry.is_open]
        self._active_feeds, self._started_at = {}, time.time()
        self._round += 1
        lacks_evidence = any(
            entry.finding.is_active_problem or not entry.notified_urgency
            for entry in self._open_findings
            if entry.finding.id in FULL_SCAN_FINDING_IDS and not entry.finding.queue
        )
        if lacks_evidence or self._round - self._last_full_scan >= sampling.FULL_SAMPLE_INTERVAL:
            self._last_full_scan = self._round
            return True
        return False

    def focus(self, conn: RedisConnection, glance: MasterSnapshot) -> SamplingScope:
        """Read a master's new events and select the queues to sample in this check."""
        is_node = glance.info.get("cluster_enabled") == "1"
        node = str(conn.address) if is_node else ""
        with self._lock:
            if node not in self._feeds:
                self._feeds[node] = EventFeed(is_node=is_node, expectations=self._expectations)
            feed = self._feeds[node]
            self._active_feeds[str(conn.address)] = feed
        if server_time := replies.get_int_field(glance.info, "server_time_usec"):
            feed.clock_offset = server_time / 1e6 - glance.at
        feed.address = conn.address if self._stays_connected else None
        try:
            self._read_events(conn, feed, glance)
        except RefusedError as error:
            feed.refusal = str(error)
            # Otherwise, jobs that have finished since the last read would look lost.
            for counter in feed.tallies.values():
                counter.mark_events_missed(feed.now)
        if feed.refusal:
            return SamplingScope({snapshot.queue for snapshot in glance.queues})
        previous_at, previous_info = self._infos.get(node, (glance.at, glance.info))
        self._infos[node] = glance.at, glance.info
        findings = (entry.finding for entry in self._open_findings)
        affected_queues = {
            finding.queue_label for finding in findings if finding.id not in ALWAYS_CHECKED_IDS
        }
        clients = ServerActivity(0, glance.info, glance.info, clients=glance.clients)
        selected_queues = {
            snapshot.queue
            for snapshot in glance.queues
            if self._needs_sampling(snapshot, feed, clients)
            or str(snapshot.queue) in affected_queues
        }
        is_strained = sampling.is_under_pressure(
            previous_info, glance.info, glance.at - previous_at
        )
        return SamplingScope(
            selected_queues | feed.unobserved.keys(), "" in affected_queues or is_strained
        )

    def _read_events(self, conn: RedisConnection, feed: EventFeed, glance: MasterSnapshot) -> None:
        def get_counter(queue: Queue, first_event: float | None) -> QueueEventCounter:
            if str(queue) not in self._counters:
                record = QueueStatsRecord.create(first_event or feed.now, feed.now)
                self._counters[str(queue)] = QueueEventCounter(record, self._interval)
            counter = self._counters[str(queue)]
            counter.start_round(self._started_at + feed.clock_offset)
            intervals = self._expectations.for_queue(queue).runs_every
            counter.record.queue = queue if intervals else None
            for name in intervals.keys() - {ANY_NAME}:
                runs = counter.record.names.get(normalize_job_name(name))
                last = runs.last_completed if runs else None
                counter.record.last_completed.setdefault(normalize_job_name(name), last or 0)
            return counter

        feed.follow(conn, glance.queues, get_counter, lambda queue: str(queue) in self._counters)
        feed.read(conn)

    def _needs_sampling(
        self, snapshot: QueueSnapshot, feed: EventFeed, clients: ServerActivity
    ) -> bool:
        queue = snapshot.queue
        now = feed.now
        counter = feed.tallies[queue]
        expected = self._expectations.for_queue(queue)
        hints = [*sampling.iter_sampling_hints(snapshot, self._snapshots.get(queue), counter, now)]
        is_due = self._backoff[queue].is_due(hints, self._round)
        # If CLIENT LIST is denied, assume there are workers to avoid sampling the queue on every
        # check.
        has_workers = isinstance(clients.clients, Unavailable) or any(
            map(waiting.has_started_up, clients.get_named_clients(queue))
        )
        return is_due or sampling.should_always_sample(
            snapshot, counter, expected, now, has_workers=has_workers
        )

    def catch_up(self, conn: RedisConnection) -> None:
        """Read the events written while the master was being sampled."""
        feed = self._active_feeds.get(str(conn.address))
        if feed and not feed.refusal:
            feed.read(conn)

    def wait(self, stop: threading.Event, until: float) -> None:
        """Poll for events until the monotonic deadline `until`, or until `stop` is set."""
        last_read = time.monotonic()
        while not stop.is_set() and (remaining := until - time.monotonic()) > 0:
            feeds = [feed for feed in self._feeds.values() if feed.address]
            pauses = (feed.seconds_to_overflow / POLLS_PER_ROUND for feed in feeds)
            pause = max(
                MIN_POLL_SECONDS, min([max(2.0, self._interval / POLLS_PER_ROUND), *pauses])
            )
            step = MIN_POLL_SECONDS / 2 if any(feed.has_channels for feed in feeds) else pause
            system.wait(stop, min(remaining, step))
            now = time.monotonic()
            is_due = now - last_read >= pause and until - now > pause / 2
            for feed in feeds:
                feed.poll_between_checks(only_channels=not is_due)
            last_read = now if is_due else last_read

    def evaluate(
        self,
        round_: CheckRound,
        commands: Commands,
        is_ignored: Callable[[Diagnosis], bool] = lambda _finding: False,
    ) -> CheckRound:
        """Add per-queue job statistics and history-based findings to a check result."""
        counters: dict[str, tuple[QueueEventCounter, float]] = {}
        unavailable = [*round_.diagnoses.unseen]
        for feed in self._active_feeds.values():
            unavailable += _report_unread_events(feed)
            counters |= {str(queue): (counter, feed.now) for queue, counter in feed.tallies.items()}
        notified = [entry.finding for entry in self._open_findings if entry.notified_urgency]
        round_ = replace(round_, diagnoses=replace(round_.diagnoses, unseen=tuple(unavailable)))
        round_ = rules.apply_alert_rules(
            round_,
            tallies=counters,
            notified=notified,
            expectations=self._expectations,
            commands=commands,
            is_ignored=is_ignored,
        )
        now = max((feed.now for feed in self._active_feeds.values()), default=round_.at)
        for queue in self._find_missing_queues(round_):
            new_counter = QueueEventCounter(QueueStatsRecord.create(now, now), self._interval)
            counter = self._counters.setdefault(str(queue), new_counter)
            counter.record.last_round = now  # keeps the record from expiring
            missed_runs = rules.diagnose_missing_queue(
                queue,
                counter,
                notified,
                now=now,
                expectations=self._expectations,
                commands=commands,
            )
            round_ = replace(round_, diagnoses=round_.diagnoses.with_findings(*missed_runs))
        self._end_round(round_)
        return round_

    def _find_missing_queues(self, round_: CheckRound) -> list[Queue]:
        """Return the queues of the `runsEvery` rules that match no existing queue."""
        existing = [samples.queue for samples in round_.queues.values()]
        tracked = [queue for counter in self._counters.values() if (queue := counter.record.queue)]
        missing: list[Queue] = []
        for rule in self._expectations.statements if round_.has_all_queues else ():
            if rule.key == "runsEvery" and not any(map(rule.matches_queue, existing)):
                prefix, has_prefix, name = rule.queue.rpartition(":")
                never_seen = Queue(prefix if has_prefix else "bull", name)
                missing += [*filter(rule.matches_queue, tracked)] or [never_seen]
        return [*dict.fromkeys(missing)]

    def _end_round(self, round_: CheckRound) -> None:
        self._snapshots = {samples.queue: samples.after for samples in round_.queues.values()}
        if not round_.has_all_queues:
            return self._save() if round_.masters else None
        if not self._has_checked_names:
            self._has_checked_names = True
            for warning in self._expectations.check_unknown_queues(self._snapshots):
                self._warn(warning)
        for node, feed in [*self._feeds.items()]:
            if feed not in self._active_feeds.values():
                self._feeds.pop(node).close()
        for queue in self._backoff.keys() - self._snapshots.keys():
            del self._backoff[queue]
        absent = [name for name in self._counters if name not in round_.queues]
        absent.sort(key=lambda name: -self._counters[name].record.last_round)
        for rank, name in enumerate(absent):
            age = round_.at - self._counters[name].record.last_round
            if rank >= MAX_ABSENT_QUEUES or age > ABSENT_QUEUE_TTL_SECONDS:
                del self._counters[name]
        return self._save()

    def _save(self) -> None:
        stored = ActivityFile(
            queues={name: counter.record for name, counter in self._counters.items()}
        )
        try:
            files.replace_durably(self._path, formats.encode(stored))
        except OSError as error:
            self._warn(f"{self._path} could not be written: {error.strerror or error}")


def _report_unread_events(feed: EventFeed) -> Iterator[Unavailable]:
    if feed.refusal:
        yield Unavailable(f"the events of jobs: {feed.refusal}", ("queues.events",))
    yield from report_unobserved(feed.unobserved)
    for queue in feed.unknown_outcomes:
        reason = (
            f"the failed executions in {queue.short_name}: this version of n8n does not publish "
            "their outcome, so they count as completed jobs"
        )
        yield Unavailable(reason, ("queues.outcomes",))


def _load_records(path: Path) -> dict[str, QueueStatsRecord]:
    try:
        content = path.read_bytes()
        formats.require_readable(str(path), content)
        return formats.decode(content, ActivityFile).queues
    except (OSError, ValueError):  # the history will be rebuilt
        return {}
