"""The metrics of a watcher. They come from its last round, so a scrape costs the server nothing."""

from collections.abc import Iterator
from dataclasses import replace

from sturdis.bullmq.queues import RECENT_SECONDS, unfinished
from sturdis.errors import OutputError
from sturdis.metrics import archive, server
from sturdis.metrics.samples import (
    DEAD_SCHEDULERS,
    LEFT_OUT,
    MOST_QUEUES,
    QUEUE,
    RECENT,
    SEARCHED,
    STUCK_PARENTS,
    UNSEARCHED,
    Metric,
    Sample,
    state_samples,
)
from sturdis.watch.history import History
from sturdis.watch.run import View

FINDING = Metric(
    "sturdis_finding",
    "gauge",
    "1 for each finding that is open and not accepted.",
    ("id", "severity", *QUEUE, "db", "node"),
)
LAST_ROUND = Metric(
    "sturdis_watch_last_round_timestamp_seconds", "gauge", "When the last round ended; 0: none has."
)
WORKERS = Metric("bullmq_workers", "gauge", "Connected workers; absent if not visible.", QUEUE)

# These keep their names, so that the same alerts work, but a round measures them in its own way.
FINISHED = replace(RECENT, help="Jobs that were seen to finish within the last 10 minutes.")
PARENTS = replace(
    STUCK_PARENTS, help="Parents that no child will release, in a sample; absent if not examined."
)
SCHEDULERS = replace(
    DEAD_SCHEDULERS, help="Schedulers without a next job, in a sample; absent if not examined."
)
ARCHIVE_HEALTHY = replace(
    archive.ARCHIVE_HEALTHY, help="1 if doctor finds no problem of the archive; absent if not read."
)


def samples(view: View, history: History) -> Iterator[Sample]:
    """Yield the samples of a view."""
    yield LAST_ROUND(view.at or 0)
    if view.at is None:
        return
    # Series must be unique, and two findings may differ only in their words.
    yield from dict.fromkeys(
        FINDING(1, one.id, one.severity.value, one.prefix or "", one.queue, db, one.node)
        for one in view.findings
        for db in ["" if one.db is None else str(one.db)]
    )
    yield from _of_server(view)
    yield from _of_archive(view)
    yield from _of_queues(view, history, view.at)


def _of_server(view: View) -> Iterator[Sample]:
    if (info := view.gauges.info) is not None:
        yield from server.samples(info, databases=1)  # how many others it has is not known
    elif view.gauges.is_up is not None:
        yield server.UP(int(view.gauges.is_up))


def _of_archive(view: View) -> Iterator[Sample]:
    if (stored := view.archive) is None:
        return
    if (has_problem := view.gauges.has_archive_problem) is not None:
        yield ARCHIVE_HEALTHY(int(not has_problem))
    ends = (*(one.end_ms for one in stored.chains if not one.problems), *stored.exports)
    if ends:
        yield archive.ARCHIVE_STORED(max(ends) / 1000)
    if stored.proof and not stored.proof.differences:
        yield archive.ARCHIVE_PROVEN(stored.proof.time_ms / 1000)


def _of_queues(view: View, history: History, at: float) -> Iterator[Sample]:
    # These have no label for the database, so of equal names the target's own is served.
    own_last = sorted(view.snapshots, key=lambda one: one.queue.db is None)
    unique = {one.queue.base: one for one in own_last}.values()
    served = sorted(unique, key=lambda one: -unfinished(one.counts))[:MOST_QUEUES]
    try:
        finished = history.finished(at - RECENT_SECONDS)
    except OutputError:  # the watcher warns of it
        finished = {}
    for one in sorted(served, key=lambda one: one.queue.base):
        place, labels = str(one.queue), (one.queue.prefix, one.queue.name)
        yield from state_samples(one, int(1000 * at))
        if counts := finished.get(place):
            yield FINISHED(counts[0], *labels, "completed")
            yield FINISHED(counts[1], *labels, "failed")
        if (parents := view.gauges.stuck_parents.get(one.queue)) is not None:
            yield PARENTS(parents, *labels)
        if (schedulers := view.gauges.dead_schedulers.get(one.queue)) is not None:
            yield SCHEDULERS(schedulers, *labels)
        if (workers := view.queues[place].workers) is not None:
            yield WORKERS(workers, *labels)
    if coverage := view.coverage:
        unsearched = max(0, coverage.keys - coverage.keys_searched)
        yield LEFT_OUT(len(view.snapshots) - len(served) + coverage.unread)
        yield SEARCHED(int(not unsearched and not coverage.lacks_nodes))
        yield UNSEARCHED(unsearched)
