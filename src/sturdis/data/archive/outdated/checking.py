"""Checks which differences a server still has, with read commands only."""

from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from sturdis.access.bullmq import events, reader, schedulers
from sturdis.access.bullmq.export_format import JobLine, SchedulerLine
from sturdis.access.bullmq.history import HISTORY_KEY
from sturdis.access.bullmq.next_jobs import NextJobFinder
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import live
from sturdis.data.archive.outdated import differences
from sturdis.data.archive.outdated.differences import Difference, QueueItem
from sturdis.data.archive.outdated.reports import RestartReport
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text

PAGE_SIZE = 200


def recheck(conn: RedisConnection, report: RestartReport, *, is_quick: bool) -> RestartReport:
    """Drop the closed differences. A quick check stops once the report is known to stay open."""
    report = report if is_quick else apply_later_events(conn, report)
    remaining: list[Difference] = []
    for start in range(0, len(report.differences), PAGE_SIZE):
        page = report.differences[start : start + PAGE_SIZE]
        is_settled = is_quick and any(not difference.is_harmless for difference in remaining)
        remaining += page if is_settled else read_open_items(conn, page)
    return replace(report, differences=tuple(remaining))


def apply_later_events(conn: RedisConnection, report: RestartReport) -> RestartReport:
    """Account for the application's calls that leave only an event, such as an ignored add."""
    updated: list[Difference | None] = []
    with Masters(conn) as masters:
        for queue, group in groupby(report.differences, attrgetter("queue")):
            members = [*group]
            is_needed = any(item.new_id or item.may_absorb_adds for item in members)
            with keyspace.using_database(master := masters.get_connection(queue), queue.db or 0):
                last_event = members[0].last_event if is_needed else ""
                kinds = _read_event_kinds(master, queue, last_event) if last_event else {}
                is_complete = bool(last_event) and events.has_events(master, queue, last_event)
            for item in members:
                known_kinds = kinds.get(item.id, set() if is_complete else None)
                updated.append(differences.apply_events(item, known_kinds))
    return replace(report, differences=tuple(filter(None, updated)))


def _read_event_kinds(conn: RedisConnection, queue: Queue, after: str) -> dict[str, set[str]]:
    kinds: dict[str, set[str]] = {}
    for event in events.read(conn, queue, after, events.read_last_id(conn, queue)):
        if event.job:
            kinds.setdefault(to_text(event.job), set()).add(event.kind)
    return kinds


def is_compared_server(conn: RedisConnection, report: RestartReport) -> bool:
    """Return whether this is the server process that a report is about."""
    with Masters(conn) as masters:
        return live.read_run_ids(masters) == report.run_ids


def read_open_items(
    conn: RedisConnection, candidates: Sequence[Difference]
) -> dict[Difference, QueueItem]:
    """Return the open differences, each with what the server has now."""
    items: dict[Difference, QueueItem] = {}
    with Masters(conn) as masters:
        for queue, group in groupby(candidates, attrgetter("queue")):
            with keyspace.using_database(master := masters.get_connection(queue), queue.db or 0):
                items.update(_iter_open_items(master, queue, [*group]))
    return items


def _iter_open_items(
    conn: RedisConnection, queue: Queue, candidates: Sequence[Difference]
) -> Iterator[tuple[Difference, QueueItem]]:
    ids = {to_bytes(item.id) for item in candidates if item.id and item.kind != "scheduler"}
    jobs = _read_jobs(conn, queue, sorted(ids))
    mark_reads = [("HEXISTS", queue.key(HISTORY_KEY), to_bytes(item.mark)) for item in candidates]
    for difference, has_mark in zip(candidates, execute_pipeline(conn, mark_reads), strict=True):
        if difference.kind == "scheduler":
            current = _read_scheduler(conn, queue, to_bytes(difference.id))
        elif difference.kind in ("pause", "settings"):
            current = _read_settings(conn, difference)
        else:
            current = QueueItem(job=jobs.get(difference.id))
        if differences.is_open(difference, current, clock.now_ms(), is_marked=has_mark == 1):
            yield difference, current


def _read_jobs(conn: RedisConnection, queue: Queue, ids: Sequence[bytes]) -> dict[str, JobLine]:
    return {
        to_text(job.id): JobLine(
            prefix=queue.prefix,
            queue=queue.name,
            id=to_text(job.id),
            state=job.state or "waiting",
            place=job.score,
            fields=job.fields,
            **job.parts,
        )
        for batch in reader.read_jobs(conn, queue, ids)
        for job in batch
    }


def _read_scheduler(conn: RedisConnection, queue: Queue, name: bytes) -> QueueItem:
    if not (due_times := schedulers.read_due_times(conn, queue, [name])):
        return QueueItem()
    jobs = _read_jobs(conn, queue, NextJobFinder(conn, queue).find_ids(due_times)[name])
    (fields,) = execute_pipeline(conn, [("HGETALL", queue.key(layout.SCHEDULED_JOB_PREFIX + name))])
    scheduler = SchedulerLine(
        prefix=queue.prefix,
        queue=queue.name,
        id=to_text(name),
        next=str(due_times[name]),
        fields=reader.to_fields(fields),
    )
    return QueueItem(scheduler=scheduler, job=next(iter(jobs.values()), None))


def _read_settings(conn: RedisConnection, difference: Difference) -> QueueItem:
    key = difference.queue.key
    reply, bull_pauses = execute_pipeline(
        conn, [("HGETALL", key("meta")), ("EXISTS", key("meta-paused"))]
    )
    meta = reader.to_fields(reply)
    is_paused = bull_pauses == 1 or "paused" in meta
    return QueueItem(
        settings=differences.select_settings(difference.kind, meta, is_paused=is_paused)
    )
