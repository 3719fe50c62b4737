"""Stores the last week's queue metrics and notices in a SQLite database of bounded size."""

import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple, TypeVar

from sturdis.errors import OutputError
from sturdis.health.doctor.facts import QueueSamples
from sturdis.health.watch.activity import QueueActivity
from sturdis.health.watch.alerting.events import CounterBaseline, QueueCheckpoint
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.rounds import CheckRound
from sturdis.model import formats
from sturdis.model.bullmq.queues import ID_COUNTER_MARGIN, count_unfinished

HISTORY_FILENAME = "history.db"

HOUR = 3600
DAY = 86_400
WEEK = 7 * 86_400

RESOLUTION_BY_SPAN = {HOUR: 60, DAY: 300, WEEK: 3600}
"""The resolution of each retained time span, in seconds per data point."""

MAX_QUEUES = 2_000
"""Maximum number of queues recorded per check. Queues with the most waiting jobs take priority."""

MAX_NOTICES = 5_000

_Point = TypeVar("_Point")

SCHEMA = f"""
PRAGMA user_version = {formats.FIRST_VERSION};
CREATE TABLE IF NOT EXISTS queues (
    span, at, name, waiting, oldest, completed, failed, seconds, workers,
    PRIMARY KEY (span, at, name)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS memory (span, at, used, maximum, PRIMARY KEY (span, at)) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS notices (at, notice);
"""

UPSERT_QUEUE_SQL = """
INSERT INTO queues VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (span, at, name) DO UPDATE SET
    waiting = max(waiting, excluded.waiting),
    oldest = max(oldest, excluded.oldest),
    completed = completed + excluded.completed,
    failed = failed + excluded.failed,
    seconds = seconds + excluded.seconds,
    workers = coalesce(min(workers, excluded.workers), workers, excluded.workers)
"""

UPSERT_MEMORY_SQL = """
INSERT INTO memory VALUES (?, ?, ?, ?) ON CONFLICT (span, at) DO UPDATE SET
    used = max(used, excluded.used), maximum = excluded.maximum
"""


class RoundMetrics(NamedTuple):
    """A queue's metrics for one check.

    When checks are aggregated, gauges keep their worst value and counts are summed.
    """

    waiting: int
    """The number of waiting jobs, including paused jobs."""
    oldest: int
    """How long the next job has been waiting, in seconds."""
    completed: int
    failed: int
    seconds: float
    """The interval covered by `completed` and `failed`, or 0 if they were not counted."""
    workers: int | None
    """The number of connected workers, or None if unknown."""

    @property
    def throughput(self) -> float | None:
        """Completed jobs per minute, or None if unknown."""
        return 60 * self.completed / self.seconds if self.seconds else None

    @property
    def failures_per_minute(self) -> float | None:
        """Failed jobs per minute, or None if unknown."""
        return 60 * self.failed / self.seconds if self.seconds else None


class MemoryReading(NamedTuple):
    """Server memory usage in bytes. For a Redis Cluster, the fullest master is used."""

    used: int
    limit: int
    """The maxmemory setting, or 0 if unlimited."""


def compute_queue_metrics(round_: CheckRound, before: CounterBaseline) -> dict[str, RoundMetrics]:
    """Return the metrics for each queue read during a check."""
    return {
        name: RoundMetrics(
            queue.after.held or queue.after.waiting,
            _get_longest_wait(queue, round_.activity.get(name), round_.at),
            *_count_finished(queue, round_.activity.get(name), before.queues.get(name), round_.at),
            len(round_.get_workers(queue)) if round_.can_list_all_workers(queue) else None,
        )
        for name, queue in round_.queues.items()
    }


def _get_longest_wait(queue: QueueSamples, activity: QueueActivity | None, now: float) -> int:
    if queue.history and (jobs := (*queue.history.waiting, *queue.history.prioritized)):
        return round(max(job.wait_seconds for job in jobs))
    if activity and activity.started:
        return round(activity.wait)
    return max(0, round(now - queue.after.added_ms / 1000)) if queue.after.added_ms else 0


def _count_finished(
    queue: QueueSamples,
    activity: QueueActivity | None,
    previous: QueueCheckpoint | None,
    now: float,
) -> tuple[int, int, float]:
    """Return the completed count, failed count and elapsed time since the previous check."""
    if previous is None or activity is None or now <= previous.ended:
        return 0, 0, 0.0
    seconds = max(0.1, round(now - previous.ended, 1))
    if activity.is_complete:
        return activity.recent.completed, activity.recent.failed, seconds
    # Events were missed, so estimate from the ID counter: jobs that were added and are no longer
    # unfinished must have ended.
    added = queue.after.counter - previous.counter
    if (
        not 0 <= added < ID_COUNTER_MARGIN
    ):  # the counter was reset, or raised by a restore or a move
        return 0, 0, 0.0
    failed = max(activity.recent.failed, queue.after.counts.get("failed", 0) - previous.failed)
    decrease = previous.unfinished - count_unfinished(queue.after.counts)
    return max(activity.recent.completed, added + decrease - failed), failed, seconds


def get_memory_reading(round_: CheckRound) -> MemoryReading | None:
    """Return the fullest master's memory usage, or None if it could not be read."""
    readings = (
        MemoryReading(master.get_info_number("used_memory"), master.get_info_number("maxmemory"))
        for master in round_.masters
    )
    valid_readings = (memory for memory in readings if memory.used)
    return max(
        valid_readings,
        key=lambda memory: (memory.limit and memory.used / memory.limit, memory.used),
        default=None,
    )


class HistoryDatabase:
    """The `history.db` database. Each call opens its own connection, so any thread can read.

    Args:
        path: Path to the database file.
        every: The check interval in seconds, used to detect gaps in the data.

    Raises:
        FormatError: The database uses a newer format (`format.newer`).
        OutputError: The file cannot be accessed (`output.file`). Any method can
            raise this.
    """

    def __init__(self, path: Path, every: float) -> None:
        self._path = path
        self._interval = every
        try:
            self._create()
        except OutputError as error:
            if type(error.__cause__) is not sqlite3.DatabaseError:
                raise
            path.replace(path.with_suffix(".damaged"))
            self._create()

    def _create(self) -> None:
        with self._connect() as database:
            (version,) = database.execute("PRAGMA user_version").fetchone()
            formats.require_known(str(self._path), version)
            database.executescript(SCHEMA)

    @contextmanager
    def _connect(self) -> Iterator[sqlite3.Connection]:
        try:
            with closing(sqlite3.connect(self._path, timeout=30)) as database, database:
                yield database
        except sqlite3.Error as error:
            raise OutputError(
                "output.file",
                f"cannot use the history in {self._path}",
                why=str(error),
                do="free some disk space. If the file is damaged, delete it and restart the "
                "watcher",
            ) from error

    def record(
        self,
        at: float,
        queues: Mapping[str, RoundMetrics],
        memory: MemoryReading | None,
        notices: Sequence[Notice] = (),
    ) -> None:
        """Record the results of a check and delete expired data."""
        busiest_queues = sorted(queues.items(), key=lambda item: -item[1].waiting)[:MAX_QUEUES]
        with self._connect() as database:
            for span, step in RESOLUTION_BY_SPAN.items():
                start = int(at // step * step)
                points = ((span, start, name, *metrics) for name, metrics in busiest_queues)
                database.executemany(UPSERT_QUEUE_SQL, points)
                if memory:
                    database.execute(UPSERT_MEMORY_SQL, (span, start, *memory))
                database.execute("DELETE FROM queues WHERE span = ? AND at < ?", (span, at - span))
                database.execute("DELETE FROM memory WHERE span = ? AND at < ?", (span, at - span))
            rows = ((notice.at, formats.encode(notice)) for notice in notices)
            database.executemany("INSERT INTO notices VALUES (?, ?)", rows)
            database.execute(
                "DELETE FROM notices WHERE at < ? OR rowid <= (SELECT max(rowid) FROM notices) - ?",
                (at - WEEK, MAX_NOTICES),
            )

    def queue(self, name: str, span: int, now: float) -> list[tuple[int, RoundMetrics | None]]:
        """Return a queue's data points for a time span, oldest first. None marks a gap."""
        step = RESOLUTION_BY_SPAN[span]
        starts = range(int((now - span) // step + 1) * step, int(now) + 1, step)
        # Rows are ordered by time for fast writes, so list each timestamp to let SQLite seek.
        query = (
            f"SELECT * FROM queues WHERE span = ? AND name = ? AND at IN ({'?,' * len(starts)} 0)"  # noqa: S608
        )
        with self._connect() as database:
            rows = database.execute(f"{query} ORDER BY at", (span, name, *starts)).fetchall()
        return self._insert_gaps([(row[1], RoundMetrics(*row[3:])) for row in rows], step)

    def get_memory_series(self, span: int, now: float) -> list[tuple[int, MemoryReading | None]]:
        """Return memory data points for a time span, oldest first. None marks a gap."""
        query = "SELECT at, used, maximum FROM memory WHERE span = ? AND at > ? ORDER BY at"
        with self._connect() as database:
            rows = database.execute(query, (span, now - span)).fetchall()
        return self._insert_gaps(
            [(timestamp, MemoryReading(*values)) for timestamp, *values in rows],
            RESOLUTION_BY_SPAN[span],
        )

    def count_finished(self, since: float) -> dict[str, tuple[int, int]]:
        """Return per-queue completed and failed counts after `since` (at most an hour ago)."""
        query = (
            "SELECT name, sum(completed), sum(failed) FROM queues WHERE span = ? AND at > ? "
            "GROUP BY name HAVING sum(seconds) > 0"
        )
        with self._connect() as database:
            return {row[0]: row[1:] for row in database.execute(query, (HOUR, since))}

    def get_recent_queue_names(self) -> set[str]:
        """Return the queue names recorded in the most recent hour with data."""
        query = (
            "SELECT name FROM queues WHERE span = :span "
            "AND at = (SELECT max(at) FROM queues WHERE span = :span)"
        )
        with self._connect() as database:
            return {row[0] for row in database.execute(query, {"span": WEEK})}

    def notices(self, since: float = 0) -> list[Notice]:
        """Return the notices after `since`, oldest first, including unsent events."""
        return list(self.iter_notices(since))

    def iter_notices(self, since: float) -> Iterator[Notice]:
        """Yield the notices after `since`. Writes are blocked until iteration finishes."""
        query = "SELECT notice FROM notices WHERE at > ? ORDER BY rowid"
        with self._connect() as database:
            yield from (formats.decode(row[0], Notice) for row in database.execute(query, (since,)))

    def _insert_gaps(
        self, points: Sequence[tuple[int, _Point]], step: int
    ) -> list[tuple[int, _Point | None]]:
        series: list[tuple[int, _Point | None]] = []
        for timestamp, point in points:
            # Checks drift relative to the buckets, so one empty bucket does not imply a missed
            # check.
            if series and timestamp - series[-1][0] > step + 1.5 * self._interval:
                series.append((series[-1][0] + step, None))
            series.append((timestamp, point))
        return series


def serialize_history(path: Path) -> bytes | None:
    """Return a consistent copy of a database that is in use, or None if it cannot be read."""
    try:
        with closing(sqlite3.connect(path)) as database:
            return database.serialize()
    except sqlite3.Error:
        return None
