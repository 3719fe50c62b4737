"""Metric and sample types, Prometheus text formatting, and BullMQ queue metrics."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Literal

from sturdis.model.bullmq.queues import QueueSnapshot, QueueStats, count_unfinished

Kind = Literal["gauge", "counter"]


@dataclass(frozen=True)
class Metric:
    """A metric definition, with its name, type, help text and label names."""

    name: str
    kind: Kind
    help: str
    labels: tuple[str, ...] = ()

    def __call__(self, value: float, *labels: str) -> "MetricSample":
        """Return a sample of this metric; `labels` are in the declared order."""
        return MetricSample(self, value, labels)


@dataclass(frozen=True)
class MetricSample:
    """A single metric value with its label values."""

    metric: Metric
    value: float
    labels: tuple[str, ...] = ()


CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


def format_exposition(samples: Iterable[MetricSample]) -> bytes:
    """Format samples as Prometheus text, grouped by metric."""
    from prometheus_client import generate_latest
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

    families: dict[Metric, CounterMetricFamily | GaugeMetricFamily] = {}
    for sample in samples:
        metric = sample.metric
        if metric not in families:
            family = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
            families[metric] = family(metric.name, metric.help, labels=metric.labels)
        # A queue's name can contain surrogate escapes, which the library cannot encode.
        labels = [label.encode(errors="replace").decode() for label in sample.labels]
        families[metric].add_metric(labels, sample.value)
    return generate_latest(SimpleNamespace(collect=families.values))


QUEUE_LABELS = ("prefix", "queue")

JOB_COUNT = Metric(
    "bullmq_job_count", "gauge", "Jobs of a queue by state.", (*QUEUE_LABELS, "state")
)
QUEUE_PAUSED = Metric(
    "bullmq_queue_paused", "gauge", "1 when the queue is paused, else 0.", QUEUE_LABELS
)
EVENT_STREAM_LENGTH = Metric(
    "bullmq_events_stream_length", "gauge", "Entries of the queue's events stream.", QUEUE_LABELS
)
OVERDUE_JOBS = Metric(
    "bullmq_overdue_delayed_jobs",
    "gauge",
    "Delayed jobs whose time has come and gone.",
    QUEUE_LABELS,
)
OLDEST_JOB_AGE = Metric(
    "bullmq_oldest_waiting_job_age_seconds",
    "gauge",
    "Seconds since the job next in line was added, a delay included; 0: none waits.",
    QUEUE_LABELS,
)
RECENT_JOBS = Metric(
    "bullmq_recent_jobs",
    "gauge",
    "Jobs that finished within the last 10 minutes and are kept, by state.",
    (*QUEUE_LABELS, "state"),
)
STUCK_PARENTS = Metric(
    "bullmq_stuck_parents",
    "gauge",
    "Parents that no child will release, among the 20 oldest; absent if not examined.",
    QUEUE_LABELS,
)
DEAD_SCHEDULERS = Metric(
    "bullmq_dead_schedulers",
    "gauge",
    "Schedulers without a next job, among 20 overdue ones; absent if not examined.",
    QUEUE_LABELS,
)
QUEUES_OMITTED = Metric(
    "bullmq_queues_left_out", "gauge", "Queues found beyond those that metrics are given of."
)
SEARCH_COMPLETE = Metric(
    "bullmq_queues_searched",
    "gauge",
    "1 when all keys have been searched for queues, 0 while the first search goes on.",
)
KEYS_NOT_SEARCHED = Metric(
    "bullmq_keys_not_searched",
    "gauge",
    "Keys of this server that were not searched for queues, those of other databases included.",
)

QUEUE_METRICS = (
    JOB_COUNT,
    QUEUE_PAUSED,
    EVENT_STREAM_LENGTH,
    OVERDUE_JOBS,
    OLDEST_JOB_AGE,
    RECENT_JOBS,
    STUCK_PARENTS,
    DEAD_SCHEDULERS,
    QUEUES_OMITTED,
    SEARCH_COMPLETE,
    KEYS_NOT_SEARCHED,
)
"""All queue metrics, in the order of docs/metrics.md."""

MAX_QUEUES = 1_000
"""Maximum number of queues to export metrics for (16,000 series)."""


def select_queues(found: Sequence[QueueStats]) -> list[QueueStats]:
    """Return the queues to export, sorted by prefix and name.

    Above `MAX_QUEUES`, those with the most unfinished or recently failed jobs are chosen.
    """
    busiest = sorted(found, key=lambda stats: -count_unfinished(stats.counts) - stats.failed)[
        :MAX_QUEUES
    ]
    return sorted(busiest, key=lambda stats: (stats.queue.prefix, stats.queue.name))


def state_samples(one: QueueStats | QueueSnapshot, now_ms: int) -> Iterator[MetricSample]:
    """Yield a queue's basic samples: job counts, pause, events, overdue jobs and oldest job."""
    labels = one.queue.prefix, one.queue.name
    for state, count in one.counts.items():
        yield JOB_COUNT(count, *labels, state)
    yield QUEUE_PAUSED(int(one.is_paused), *labels)
    yield EVENT_STREAM_LENGTH(one.events, *labels)
    yield OVERDUE_JOBS(one.due, *labels)
    yield OLDEST_JOB_AGE(max(0, now_ms - one.added_ms) / 1000 if one.added_ms else 0, *labels)


def queue_samples(
    found: Sequence[QueueStats],
    now_ms: int,
    *,
    left_out: int,
    is_searched: bool,
    unsearched: int = 0,
) -> Iterator[MetricSample]:
    """Yield metric samples for the given queues.

    Args:
        found: The statistics for each queue.
        now_ms: The current Unix time in milliseconds.
        left_out: The number of queues omitted.
        is_searched: Whether all keys have been searched for queues.
        unsearched: The number of keys not yet searched, across all databases.
    """
    for stats in found:
        labels = stats.queue.prefix, stats.queue.name
        yield from state_samples(stats, now_ms)
        yield RECENT_JOBS(stats.completed, *labels, "completed")
        yield RECENT_JOBS(stats.failed, *labels, "failed")
        if stats.stuck_parents is not None:
            yield STUCK_PARENTS(stats.stuck_parents, *labels)
        if stats.dead_schedulers is not None:
            yield DEAD_SCHEDULERS(stats.dead_schedulers, *labels)
    yield QUEUES_OMITTED(left_out)
    yield SEARCH_COMPLETE(int(is_searched))
    yield KEYS_NOT_SEARCHED(unsearched)
