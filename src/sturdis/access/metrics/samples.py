"""Metric and sample types, the Prometheus text format, and the metrics of BullMQ queues."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from sturdis.model.bullmq.queues import QueueFigures, QueueSnapshot, unfinished

Kind = Literal["gauge", "counter"]


@dataclass(frozen=True)
class Metric:
    """A metric: its name, kind, help, and the names of its labels."""

    name: str
    kind: Kind
    help: str
    labels: tuple[str, ...] = ()

    def __call__(self, value: float, *labels: str) -> "Sample":
        """Return a sample of this metric; `labels` are in the declared order."""
        return Sample(self, value, labels)


@dataclass(frozen=True)
class Sample:
    """A value of a metric, with the values of its labels."""

    metric: Metric
    value: float
    labels: tuple[str, ...] = ()


CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

LARGEST_WHOLE = 2.0**53
"""Up to this value a float represents every integer exactly, so all digits are printed."""


def exposition(samples: Iterable[Sample]) -> bytes:
    """Format samples as Prometheus text, grouped by metric. Integers have no decimal point."""
    families: dict[Metric, bytearray] = {}
    for sample in samples:
        metric = sample.metric
        if metric not in families:
            families[metric] = bytearray(_head(metric).encode())
        families[metric] += f"{_line(sample)}\n".encode(errors="replace")
    return b"".join(families.values())


def _head(metric: Metric) -> str:
    return f"# HELP {metric.name} {_escaped(metric.help)}\n# TYPE {metric.name} {metric.kind}\n"


def _line(sample: Sample) -> str:
    return f"{sample.metric.name}{_labels(sample)} {_number(sample.value)}"


def _labels(sample: Sample) -> str:
    if not sample.labels:
        return ""
    pairs = zip(sample.metric.labels, sample.labels, strict=True)
    labels = ",".join(f'{name}="{_quoted(value)}"' for name, value in pairs)
    return f"{{{labels}}}"


def _number(value: float) -> str:
    if abs(value) < LARGEST_WHOLE and value == int(value):
        return str(int(value))
    return repr(value)


def _escaped(text: str) -> str:
    return text.replace("\\", r"\\").replace("\n", r"\n")


def _quoted(text: str) -> str:
    return _escaped(text).replace('"', r"\"")


QUEUE = ("prefix", "queue")

JOBS = Metric("bullmq_job_count", "gauge", "Jobs of a queue by state.", (*QUEUE, "state"))
PAUSED = Metric("bullmq_queue_paused", "gauge", "1 when the queue is paused, else 0.", QUEUE)
EVENTS = Metric(
    "bullmq_events_stream_length", "gauge", "Entries of the queue's events stream.", QUEUE
)
OVERDUE = Metric(
    "bullmq_overdue_delayed_jobs", "gauge", "Delayed jobs whose time has come and gone.", QUEUE
)
OLDEST = Metric(
    "bullmq_oldest_waiting_job_age_seconds",
    "gauge",
    "Seconds since the job next in line was added, a delay included; 0: none waits.",
    QUEUE,
)
RECENT = Metric(
    "bullmq_recent_jobs",
    "gauge",
    "Jobs that finished within the last 10 minutes and are kept, by state.",
    (*QUEUE, "state"),
)
STUCK_PARENTS = Metric(
    "bullmq_stuck_parents",
    "gauge",
    "Parents that no child will release, among the 20 oldest; absent if not examined.",
    QUEUE,
)
DEAD_SCHEDULERS = Metric(
    "bullmq_dead_schedulers",
    "gauge",
    "Schedulers without a next job, among 20 overdue ones; absent if not examined.",
    QUEUE,
)
LEFT_OUT = Metric(
    "bullmq_queues_left_out", "gauge", "Queues found beyond those that metrics are given of."
)
SEARCHED = Metric(
    "bullmq_queues_searched",
    "gauge",
    "1 when all keys have been searched for queues, 0 while the first search goes on.",
)
UNSEARCHED = Metric(
    "bullmq_keys_not_searched",
    "gauge",
    "Keys of this server that were not searched for queues, those of other databases included.",
)

QUEUE_METRICS = (
    JOBS,
    PAUSED,
    EVENTS,
    OVERDUE,
    OLDEST,
    RECENT,
    STUCK_PARENTS,
    DEAD_SCHEDULERS,
    LEFT_OUT,
    SEARCHED,
    UNSEARCHED,
)
"""All queue metrics, in the order of docs/metrics.md."""

MOST_QUEUES = 1_000
"""Maximum number of queues with metrics, which makes 16,000 series."""


def chosen(found: Sequence[QueueFigures]) -> list[QueueFigures]:
    """Return the queues to export, sorted by prefix and name.

    Above `MOST_QUEUES`, those with the most unfinished or recently failed jobs are chosen.
    """
    busiest = sorted(found, key=lambda stats: -unfinished(stats.counts) - stats.failed)[
        :MOST_QUEUES
    ]
    return sorted(busiest, key=lambda stats: (stats.queue.prefix, stats.queue.name))


def state_samples(one: QueueFigures | QueueSnapshot, now_ms: int) -> Iterator[Sample]:
    """Yield a queue's basic samples: job counts, pause, events, overdue jobs and oldest job."""
    labels = one.queue.prefix, one.queue.name
    for state, count in one.counts.items():
        yield JOBS(count, *labels, state)
    yield PAUSED(int(one.is_paused), *labels)
    yield EVENTS(one.events, *labels)
    yield OVERDUE(one.due, *labels)
    yield OLDEST(max(0, now_ms - one.added_ms) / 1000 if one.added_ms else 0, *labels)


def queue_samples(
    found: Sequence[QueueFigures],
    now_ms: int,
    *,
    left_out: int,
    is_searched: bool,
    unsearched: int = 0,
) -> Iterator[Sample]:
    """Yield the samples of queues.

    Args:
        found: The queues.
        now_ms: Unix time in ms.
        left_out: How many others there are.
        is_searched: Whether all keys have been searched for queues.
        unsearched: Keys of all databases that have not.
    """
    for stats in found:
        labels = stats.queue.prefix, stats.queue.name
        yield from state_samples(stats, now_ms)
        yield RECENT(stats.completed, *labels, "completed")
        yield RECENT(stats.failed, *labels, "failed")
        if stats.stuck_parents is not None:
            yield STUCK_PARENTS(stats.stuck_parents, *labels)
        if stats.dead_schedulers is not None:
            yield DEAD_SCHEDULERS(stats.dead_schedulers, *labels)
    yield LEFT_OUT(left_out)
    yield SEARCHED(int(is_searched))
    yield UNSEARCHED(unsearched)
