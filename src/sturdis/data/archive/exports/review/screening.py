"""Keeps the jobs that are still on the server out of the ledger, so that a check stays cheap.

A queue with omitted jobs can only confirm that it has lost nothing. Any sign of a loss raises
`QueueChangedError`, and the comparison is repeated with all jobs.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from io import BytesIO
from itertools import groupby
from operator import attrgetter

import msgspec
from msgspec import Struct

from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.access.redis.client import execute_pipeline
from sturdis.data.archive.exports import retention
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import ExportQueueState
from sturdis.data.archive.exports.review.period import Period
from sturdis.data.ledger.table import TERMINAL_STATES
from sturdis.model.bullmq.queues import Queue

PAGE_SIZE = 500
"""Jobs are omitted in whole pages, each of which takes one EXISTS."""

WINDOW_BYTES = 4 << 20
"""How much of an export is checked in one round trip."""


class _Fields(Struct, gc=False):
    timestamp: int


class _Job(Struct, gc=False):
    """The parts of a job's line that screening reads. Other kinds of lines do not decode."""

    prefix: str
    queue: str
    state: str
    id: str
    fields: _Fields
    db: int = 0


_DECODER = msgspec.json.Decoder(_Job, strict=False)


class _Page(Struct):
    content: bytes
    queue: Queue | None = None
    """The queue of all its jobs, or None if the page cannot be omitted."""
    unfinished: Sequence[str] = ()


def omit_present_jobs(
    export: Iterable[bytes],
    period: Period,
    server: PairedServer,
    now: Mapping[Queue, ExportQueueState],
) -> Iterator[bytes]:
    """Yield an export without the pages whose unfinished jobs all have their hashes."""
    candidates = {
        state.name: state
        for state in period.base.queues
        if state.name in now and _has_only_events(state, now[state.name])
    }
    for lines in _iter_windows(export):
        starts = range(0, len(lines), PAGE_SIZE)
        contents = (b"".join(lines[start : start + PAGE_SIZE]) for start in starts)
        pages = [_read_page(content, candidates, period.base.time_ms) for content in contents]
        for name, group in groupby(pages, attrgetter("queue")):
            if name is None:
                yield from (page.content for page in group)
            elif not period.ledger.queues[name].is_unchanged:
                yield from _screen(period, server, name, [*group])


def _has_only_events(exported: ExportQueueState, now: ExportQueueState) -> bool:
    """Return whether a BullMQ queue has neither been deleted nor restored since its export."""
    before = exported.before
    is_continuous = before.last_event and not retention.was_deleted(before, now.progress)
    return bool(is_continuous) and now.progress.has_marks_of(before)


def _iter_windows(chunks: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Yield the lines of a stream, about `WINDOW_BYTES` at a time."""
    window = BytesIO()
    for chunk in chunks:
        window.write(chunk)
        if window.tell() >= WINDOW_BYTES and b"\n" in chunk:
            window.seek(0)
            *lines, last = window.readlines()
            yield lines
            window = BytesIO()
            window.write(last)
    window.seek(0)
    yield window.readlines()


def _read_page(
    content: bytes, candidates: Mapping[Queue, ExportQueueState], export_ms: int
) -> _Page:
    try:
        jobs = _DECODER.decode_lines(content)
    except ValueError:
        return _Page(content)
    (prefix, name, db), *others = {(job.prefix, job.queue, job.db) for job in jobs}
    state = candidates.get(Queue(prefix, name, db or None))
    if others or state is None:
        return _Page(content)
    # A job that was added during the export is in the journal too, and would be counted twice.
    if state.before.last_event != state.progress.last_event and any(
        job.fields.timestamp > export_ms - MAX_CLOCK_SKEW_MS for job in jobs
    ):
        return _Page(content)
    return _Page(content, state.name, [job.id for job in jobs if job.state not in TERMINAL_STATES])


def _screen(
    period: Period, server: PairedServer, name: Queue, pages: Sequence[_Page]
) -> Iterator[bytes]:
    """Count the jobs of the pages that are complete on the server, and yield the other pages."""
    queue = period.ledger.queues[name]
    with server.select(name) as (conn, live_queue):
        base = live_queue.key(b"")
        keys = ([base + job.encode() for job in page.unfinished] for page in pages)
        counts = iter(execute_pipeline(conn, [("EXISTS", *batch) for batch in keys if batch]))
    for page in pages:
        if page.unfinished and next(counts) != len(page.unfinished):
            yield page.content
        else:
            queue.omitted = (queue.omitted or 0) + len(page.unfinished)
