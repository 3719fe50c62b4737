"""Prometheus metrics for `watch`. They come from the last check, so scrapes never hit Redis."""

from collections.abc import Iterator
from dataclasses import replace

from sturdis.access.metrics import archive, server
from sturdis.access.metrics import samples as exporter
from sturdis.access.metrics.samples import (
    DEAD_SCHEDULERS,
    QUEUE_LABELS,
    RECENT_JOBS,
    STUCK_PARENTS,
    Metric,
    MetricSample,
)
from sturdis.errors import OutputError
from sturdis.health.watch.history import HistoryDatabase
from sturdis.health.watch.view import WatchView
from sturdis.model.bullmq.queues import RECENT_SECONDS, count_unfinished

FINDING_METRIC = Metric(
    "sturdis_finding",
    "gauge",
    "1 for each finding that is open and not accepted.",
    ("id", "severity", *QUEUE_LABELS, "db", "node"),
)
LAST_CHECK_METRIC = Metric(
    "sturdis_watch_last_round_timestamp_seconds", "gauge", "When the last round ended; 0: none has."
)
WORKERS_METRIC = Metric(
    "bullmq_workers", "gauge", "Connected workers; absent if not visible.", QUEUE_LABELS
)

# These keep the exporter's names, so that the same alerts work, but are measured differently.
FINISHED_JOBS_METRIC = replace(
    RECENT_JOBS, help="Jobs that were seen to finish within the last 10 minutes."
)
STUCK_PARENTS_METRIC = replace(
    STUCK_PARENTS, help="Parents that no child will release, in a sample; absent if not examined."
)
DEAD_SCHEDULERS_METRIC = replace(
    DEAD_SCHEDULERS, help="Schedulers without a next job, in a sample; absent if not examined."
)
ARCHIVE_HEALTHY = replace(
    archive.ARCHIVE_HEALTHY, help="1 if doctor finds no problem of the archive; absent if not read."
)


def collect_samples(view: WatchView, history: HistoryDatabase) -> Iterator[MetricSample]:
    """Yield Prometheus samples from the latest check."""
    yield LAST_CHECK_METRIC(view.at or 0)
    if view.at is None:
        return
    # Series must be unique, but two findings may have the same labels.
    series = []
    for finding in view.findings:
        db = "" if finding.db is None else str(finding.db)
        location = finding.prefix or "", finding.queue, db, finding.node
        series.append(FINDING_METRIC(1, finding.id, finding.severity.value, *location))
    yield from dict.fromkeys(series)
    if (info := view.gauges.info) is not None:
        yield from server.collect_samples(info, databases=1)  # the `databases` setting is unknown
    elif view.gauges.is_up is not None:
        yield server.UP(int(view.gauges.is_up))
    yield from _collect_backup_samples(view)
    yield from _collect_queue_samples(view, history, view.at)


def _collect_backup_samples(view: WatchView) -> Iterator[MetricSample]:
    if (backup := view.archive) is None or not backup.address:
        return
    if (has_problem := view.gauges.has_archive_problem) is not None:
        yield ARCHIVE_HEALTHY(int(not has_problem))
    ends = (*(chain.end_ms for chain in backup.chains if not chain.problems), *backup.exports)
    if ends:
        yield archive.LAST_RESTORE_POINT_TIME(max(ends) / 1000)
    if backup.proof and not backup.proof.differences:
        yield archive.LAST_RESTORE_TEST_TIME(backup.proof.time_ms / 1000)


def _collect_queue_samples(
    view: WatchView, history: HistoryDatabase, at: float
) -> Iterator[MetricSample]:
    # Queue metrics have no `db` label, so the target's database takes precedence for duplicate
    # names.
    sorted_snapshots = sorted(view.snapshots, key=lambda snapshot: snapshot.queue.db is None)
    unique = {snapshot.queue.base: snapshot for snapshot in sorted_snapshots}.values()
    busiest = sorted(unique, key=lambda snapshot: -count_unfinished(snapshot.counts))
    exported_snapshots = busiest[: exporter.MAX_QUEUES]
    try:
        finished = history.count_finished(at - RECENT_SECONDS)
    except OutputError:  # the watcher already logs a warning for this
        finished = {}
    for snapshot in sorted(exported_snapshots, key=lambda snapshot: snapshot.queue.base):
        name = str(snapshot.queue)
        labels = (snapshot.queue.prefix, snapshot.queue.name)
        yield from exporter.state_samples(snapshot, int(1000 * at))
        if counts := finished.get(name):
            yield FINISHED_JOBS_METRIC(counts[0], *labels, "completed")
            yield FINISHED_JOBS_METRIC(counts[1], *labels, "failed")
        if (parents := view.gauges.stuck_parents.get(snapshot.queue)) is not None:
            yield STUCK_PARENTS_METRIC(parents, *labels)
        if (schedulers := view.gauges.dead_schedulers.get(snapshot.queue)) is not None:
            yield DEAD_SCHEDULERS_METRIC(schedulers, *labels)
        if (workers := view.queues[name].workers) is not None:
            yield WORKERS_METRIC(workers, *labels)
    if coverage := view.coverage:
        unsearched = max(0, coverage.keys - coverage.keys_searched)
        yield exporter.QUEUES_OMITTED(
            len(view.snapshots) - len(exported_snapshots) + coverage.unread
        )
        yield exporter.SEARCH_COMPLETE(int(not unsearched and not coverage.has_missing_nodes))
        yield exporter.KEYS_NOT_SEARCHED(unsearched)
