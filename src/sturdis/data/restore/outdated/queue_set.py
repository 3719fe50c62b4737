"""Holds the contents of a server's queues at one time, for lookups during a comparison."""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import (
    ORPHANED,
    JobLine,
    QueueLine,
    QueueRecord,
    SchedulerLine,
)
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.bullmq.spill import temporary_database
from sturdis.data.archive.outdated.differences import (
    DifferenceKind,
    QueueItem,
    select_settings,
)
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import as_int

_SCHEMA = """
CREATE TABLE jobs (queue, id, deduplication, line, UNIQUE (queue, id));
CREATE INDEX deduplicated ON jobs (queue, deduplication) WHERE deduplication NOT NULL;
"""


class QueueSet:
    """The contents of one side's queues. The jobs are kept on disk."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._execute = database.execute
        self._numbers: dict[Queue, int] = {}
        self._next_jobs = identity.NextJobIndex()
        self.settings: dict[Queue, QueueLine] = {}
        self.schedulers: dict[Queue, dict[str, SchedulerLine]] = {}
        self.newest_ms = 0

    def add(self, lines: Iterable[QueueRecord]) -> None:
        """Add the lines of an export."""
        for line in lines:
            queue = get_line_queue(line)
            number = self._numbers.setdefault(queue, len(self._numbers))
            if isinstance(line, QueueLine):
                self.settings[queue] = line
            elif isinstance(line, SchedulerLine):
                self.schedulers.setdefault(queue, {})[line.id] = line
            elif isinstance(line, JobLine) and line.state != ORPHANED:
                self.newest_ms = max(self.newest_ms, as_int(to_bytes(line.fields["timestamp"])))
                self._next_jobs.add(line.id, line.fields)
                name = "" if line.state in FINISHED_STATES else line.fields.get("deid", "")
                row = (
                    number,
                    to_bytes(line.id),
                    to_bytes(name) or None,
                    export_format.encode(line),
                )
                self._execute("INSERT OR REPLACE INTO jobs VALUES (?, ?, ?, ?)", row)

    def iter_jobs(self, queue: Queue, condition: str = "1", *values: str) -> Iterator[JobLine]:
        """Yield the jobs that match an SQL condition, in the order of the export."""
        query = f"SELECT line FROM jobs WHERE queue = ? AND {condition} ORDER BY rowid"  # noqa: S608
        for (content,) in self._execute(query, (self._numbers.get(queue), *map(to_bytes, values))):
            if isinstance(line := export_format.decode(content, "the backup"), JobLine):
                yield line

    def get_job(self, queue: Queue, job_id: str) -> JobLine | None:
        """Return the job with this ID."""
        return next(self.iter_jobs(queue, "id = ?", job_id), None)

    def get_same_job(self, queue: Queue, job: JobLine) -> JobLine | None:
        """Return this side's version of a job, which a restore may have renamed."""
        timestamp = job.fields["timestamp"]
        original_id = job.id.removesuffix(f"-{timestamp}")
        jobs = self.iter_jobs(queue, "id IN (?, ?)", original_id, f"{original_id}-{timestamp}")
        return next((other for other in jobs if other.fields["timestamp"] == timestamp), None)

    def get_item(self, queue: Queue, kind: DifferenceKind, name: str = "") -> QueueItem:
        """Return this side of a difference."""
        if kind == "scheduler":
            return self._get_scheduler(queue, name)
        if kind in ("pause", "settings") and (line := self.settings.get(queue)):
            return QueueItem(
                settings=select_settings(kind, line.settings, is_paused=line.is_paused)
            )
        return QueueItem(job=self.get_job(queue, name))

    def _get_scheduler(self, queue: Queue, name: str) -> QueueItem:
        if (line := self.schedulers.get(queue, {}).get(name)) is None:
            return QueueItem()
        ids = self._next_jobs.get_ids(to_bytes(name), line.due_ms)
        jobs = filter(None, (self.get_job(queue, to_text(job_id)) for job_id in ids))
        return QueueItem(scheduler=line, job=next(jobs, None))


@contextmanager
def open_queue_set() -> Iterator[QueueSet]:
    """Yield an empty set."""
    with temporary_database(_SCHEMA) as database:
        yield QueueSet(database)
