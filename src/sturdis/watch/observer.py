"""Reads job events continuously, picks the queues to sample, and adds history-based findings.

A round is one periodic run of `doctor` by `watch`.
"""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis import formats, replies, system
from sturdis.bullmq.expectations import ANY_NAME, Expectations
from sturdis.bullmq.queues import Queue, QueueSnapshot
from sturdis.commands import Commands
from sturdis.doctor.catalog import Trait, ids_with
from sturdis.doctor.diagnosis import Diagnosis, ranked
from sturdis.doctor.facts import QueueSamples, ServerActivity
from sturdis.doctor.judge.refusals import STOPS_WRITES
from sturdis.doctor.observe.routine import Focus, Glance
from sturdis.facts import Unseen
from sturdis.redis.client import Link, RefusedError
from sturdis.verify.checks import CHECKS
from sturdis.watch import reasons, rules
from sturdis.watch.feed import Feed
from sturdis.watch.rounds import Round
from sturdis.watch.tally import Record, Tally, without_ids

POLLS_PER_ROUND = 4
"""How often quiet event streams are polled between two rounds."""

MIN_POLL_SECONDS = 0.1
"""The shortest interval between polls of busy streams. Bull's Pub/Sub is polled twice as often."""

FORGOTTEN_SECONDS = 86_400
"""Time after which the history of a queue that no longer exists is dropped."""

MAX_ABSENT_QUEUES = 200

NEED_A_SURVEY = ids_with(Trait.NEEDS_ALL_QUEUES)

NEED_NO_SAMPLES = frozenset({"archive", *(check.id for check in CHECKS)})
"""The findings that every round can detect, whichever queues it samples."""


class Stored(Struct):
    """The content of `activity.json`."""

    format: int = formats.FIRST
    queues: dict[str, Record] = {}


class Observer(AbstractContextManager["Observer"]):
    """Keeps the history of each queue of a target.

    Args:
        path: The file that stores the history across restarts. A damaged one is replaced.
        every: Seconds between rounds.
        expectations: The user's expectations, from `--expect` and the spec.
        warn: Called if an expectation names no queue, or the file cannot be written.
        stays_connected: Whether the server's address is valid between rounds.

    Raises:
        FormatError: `format.newer`.
    """

    def __init__(
        self,
        path: Path,
        every: float,
        expectations: Expectations,
        warn: Callable[[str], None],
        *,
        stays_connected: bool,
    ) -> None:
        self._path, self._every, self._expectations, self._warn = path, every, expectations, warn
        self._stays_connected = stays_connected
        self._tallies = {name: Tally(record, every) for name, record in _load(path).items()}
        self._has_begun = bool(self._tallies)
        self._feeds: dict[str, Feed] = {}
        self._feeds_of_round: dict[str, Feed] = {}
        self._infos: dict[str, tuple[float, Mapping[str, str]]] = {}
        self._snapshots: Mapping[Queue, QueueSnapshot] = {}
        self._backoff: dict[Queue, reasons.Patience] = defaultdict(reasons.Patience)
        self._open_findings: list[tuple[Diagnosis, bool]] = []
        self._round, self._last_survey, self._began = 0, -reasons.TURN_ROUNDS, 0.0
        self._has_checked_names = False
        self._lock = threading.Lock()  # the masters of a Redis Cluster are sampled side by side
        for warning in expectations.unknown_keys():
            warn(warning)

    def __exit__(self, *_error: object) -> None:
        for feed in self._feeds.values():
            feed.close()

    def begin_round(self, findings: Iterable[tuple[Diagnosis, bool]]) -> bool:
        """Start a round, and return whether it must sample every queue.

        `findings` are the open findings, each with whether it has been notified.
        """
        self._open_findings, self._feeds_of_round, self._began = [*findings], {}, time.time()
        self._round += 1
        of_server = [
            (finding, is_notified)
            for finding, is_notified in self._open_findings
            if not finding.queue
        ]
        lacks_evidence = any(
            finding.id in NEED_A_SURVEY and (finding.is_wrong_now or not is_notified)
            for finding, is_notified in of_server
        )
        if lacks_evidence or self._round - self._last_survey >= reasons.TURN_ROUNDS:
            self._last_survey = self._round
            return True
        return False

    def focus(self, link: Link, glance: Glance) -> Focus:
        """Read a master's new events, and return which queues this round should sample."""
        is_node = glance.info.get("cluster_enabled") == "1"
        node = str(link.address) if is_node else ""
        with self._lock:
            feed = self._feeds.get(node) or self._feeds.setdefault(node, Feed(is_node=is_node))
            self._feeds_of_round[str(link.address)] = feed
        if server_time := replies.number(glance.info, "server_time_usec"):
            feed.clock_offset = server_time / 1e6 - glance.at
        feed.address = link.address if self._stays_connected else None
        try:
            self._read(link, feed, glance)
        except RefusedError as error:
            feed.refusal = str(error)
        if feed.refusal:
            return Focus({snapshot.queue for snapshot in glance.queues})
        previous_at, previous_info = self._infos.get(node, (glance.at, glance.info))
        self._infos[node] = glance.at, glance.info
        with_findings = {
            finding.place
            for finding, _is_notified in self._open_findings
            if finding.id not in NEED_NO_SAMPLES
        }
        clients = ServerActivity(0, glance.info, glance.info, clients=glance.clients)
        chosen = {
            snapshot.queue
            for snapshot in glance.queues
            if self._needs_sampling(snapshot, feed, clients) or str(snapshot.queue) in with_findings
        }
        return Focus(
            chosen,
            "" in with_findings
            or reasons.is_strained(previous_info, glance.info, glance.at - previous_at),
        )

    def _read(self, link: Link, feed: Feed, glance: Glance) -> None:
        def tally_of(queue: Queue, first_event: float | None) -> Tally:
            if str(queue) not in self._tallies:
                record = Record.begin(first_event or feed.now, feed.now, is_new=self._has_begun)
                self._tallies[str(queue)] = Tally(record, self._every)
            tally = self._tallies[str(queue)]
            tally.begin_round(self._began + feed.clock_offset)
            for name in self._expectations.of(queue).runs_every.keys() - {ANY_NAME}:
                runs = tally.record.names.get(without_ids(name))
                last = runs.last_completed if runs else None
                tally.record.last_completed.setdefault(without_ids(name), last or 0)
            return tally

        feed.follow(link, glance.queues, tally_of, lambda queue: str(queue) in self._tallies)
        feed.read(link)

    def _needs_sampling(self, snapshot: QueueSnapshot, feed: Feed, clients: ServerActivity) -> bool:
        queue, now = snapshot.queue, feed.now
        tally, expected = feed.tallies[queue], self._expectations.of(queue)
        hints = [*reasons.hints(snapshot, self._snapshots.get(queue), tally, now)]
        is_due = self._backoff[queue].is_due(hints, self._round)
        # If CLIENT LIST is refused, assume workers, or the queue would be sampled in every round.
        has_workers = isinstance(clients.clients, Unseen) or bool(clients.named_for(queue))
        return is_due or reasons.is_troubled(
            snapshot, tally, expected, now, has_workers=has_workers
        )

    def catch_up(self, link: Link) -> None:
        """Read the events that a master has written while it was sampled."""
        feed = self._feeds_of_round.get(str(link.address))
        if feed and not feed.refusal:
            feed.read(link)

    def wait(self, stop: threading.Event, until: float) -> None:
        """Follow the events until a time of the monotonic clock, or until `stop` is set."""
        last_read = time.monotonic()
        while not stop.is_set() and (remaining := until - time.monotonic()) > 0:
            feeds = [feed for feed in self._feeds.values() if feed.address]
            pauses = (feed.seconds_to_overflow / POLLS_PER_ROUND for feed in feeds)
            pause = max(MIN_POLL_SECONDS, min([max(2.0, self._every / POLLS_PER_ROUND), *pauses]))
            step = MIN_POLL_SECONDS / 2 if any(feed.has_channels for feed in feeds) else pause
            system.wait(stop, min(remaining, step))
            now = time.monotonic()
            is_due = now - last_read >= pause and until - now > pause / 2
            for feed in feeds:
                feed.read_between_rounds(only_channels=not is_due)
            last_read = now if is_due else last_read

    def judge(self, round_: Round, commands: Commands) -> Round:
        """Return the round with each queue's job statistics and history-based findings added."""
        by_place: dict[str, list[Diagnosis]] = defaultdict(list)
        for finding in round_.diagnoses.found:
            by_place[finding.place].append(finding)
        notified: dict[str, dict[str, Diagnosis]] = defaultdict(dict)
        for finding, is_notified in self._open_findings:
            if is_notified:
                notified[finding.place][finding.id] = finding
        is_stopped = any(finding.id in STOPS_WRITES for finding in round_.diagnoses.found)
        activity, lapsed, unseen = {}, set(), [*round_.diagnoses.unseen]
        missed: list[Diagnosis] = []
        for feed in self._feeds_of_round.values():
            if feed.refusal:
                unseen.append(Unseen(f"the events of jobs: {feed.refusal}", ("queues.events",)))
            for queue, tally in feed.tallies.items():
                if (samples := round_.queues.get(name := str(queue))) is None:
                    continue
                samples = replace(samples, expected=self._expectations.of(queue))
                _follow_workers(tally, samples, round_, feed.now, self._every)
                activity[name] = tally.end_round(samples.after, feed.now)
                case = rules.Case(
                    samples, tally.record, activity[name], feed.now, self._every, commands,
                    notified[name], is_stopped,
                )  # fmt: skip
                by_place[name] = rules.judge(case, by_place[name])
                lapsed |= {(finding_id, name) for finding_id in case.lapsed}
                missed += case.events
        self._end_round(round_)
        findings = ranked([finding for findings in by_place.values() for finding in findings])
        diagnoses = replace(round_.diagnoses, found=findings, unseen=tuple(unseen))
        return replace(
            round_,
            diagnoses=diagnoses,
            activity=activity,
            lapsed=frozenset(lapsed),
            missed_failures=missed,
        )

    def _end_round(self, round_: Round) -> None:
        self._snapshots = {samples.queue: samples.after for samples in round_.queues.values()}
        self._has_begun = self._has_begun or round_.has_all_queues
        if not round_.has_all_queues:
            return self._save() if round_.masters else None
        if not self._has_checked_names:
            self._has_checked_names = True
            for warning in self._expectations.unknown_queues(self._snapshots):
                self._warn(warning)
        for node, feed in [*self._feeds.items()]:
            if feed not in self._feeds_of_round.values():
                self._feeds.pop(node).close()
        for queue in self._backoff.keys() - self._snapshots.keys():
            del self._backoff[queue]
        absent = [name for name in self._tallies if name not in round_.queues]
        absent.sort(key=lambda name: -self._tallies[name].record.last_round)
        for rank, name in enumerate(absent):
            age = round_.at - self._tallies[name].record.last_round
            if rank >= MAX_ABSENT_QUEUES or age > FORGOTTEN_SECONDS:
                del self._tallies[name]
        return self._save()

    def _save(self) -> None:
        stored = Stored(queues={name: tally.record for name, tally in self._tallies.items()})
        temporary = self._path.with_suffix(".new")
        try:
            temporary.write_bytes(formats.encode(stored))
            temporary.replace(self._path)
        except OSError as error:
            self._warn(f"{self._path} could not be written: {error.strerror or error}")


def _load(path: Path) -> dict[str, Record]:
    try:
        content = path.read_bytes()
        formats.require_readable(str(path), content)
        return formats.decode(content, Stored).queues
    except (OSError, ValueError):  # the history is learned again
        return {}


def _follow_workers(
    tally: Tally, queue: QueueSamples, round_: Round, now: float, every: float
) -> None:
    """Update a queue's crash loop detection with the connected workers, if they are visible."""
    lives, workers = tally.record.lives, round_.workers_of(queue)
    if round_.sees_workers(queue):
        ages = {worker.address: worker.age or 0 for worker in workers}
        if active := queue.after.counts.get("active", 0):
            started = tally.earliest_start(active)
            outlived = started is not None and started < now - max(ages.values(), default=0) - 3
            is_orphaned = outlived or (not ages and queue.before.active == queue.after.active)
            # Clients and jobs are not read at one moment, so one round may miss a brief worker.
            was_orphaned = is_orphaned and started is not None and started == lives.orphan_start
            lives.orphan_start = started if is_orphaned else None
            if queue.after.unlocked or was_orphaned:
                lives.last_abandoned = now
        lives.advance(now, ages, every, has_fetched=tally.kinds["active"] > 0)
    lives.calm_down(now, tally.record.total.last_completed or 0, every)
