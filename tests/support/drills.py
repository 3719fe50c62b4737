"""Builders and Hypothesis strategies for drill events and final job states."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

from hypothesis import strategies as st

from sturdis.drill import events as drill_events
from sturdis.drill.events import (
    AddAcknowledged,
    AddAttempted,
    AddOutcomeUnknown,
    AddRejected,
    DataDestroyed,
    Event,
    JobProcessed,
    JobScan,
    JobStarted,
    JobState,
    PhaseEvent,
    PlannedJobFailure,
    PowerCutEvent,
    ScannedJob,
    ServerKilled,
    ServerRecovered,
)

Part = TypeVar("Part")

SURVEYED_AT = 1_000_000


@dataclass(frozen=True)
class Drill:
    """The events and final job states recorded by a drill."""

    events: tuple[Event, ...]
    survey: JobScan


def make_drill(*parts: Event | ScannedJob) -> Drill:
    """Build a `Drill` from a mix of events and remaining jobs."""
    jobs = tuple(part for part in parts if isinstance(part, ScannedJob))
    events = tuple(part for part in parts if not isinstance(part, ScannedJob))
    return Drill(events, JobScan(SURVEYED_AT, jobs))


def acknowledged(
    uuid: str, at: int = 10, job_id: str = "1"
) -> tuple[AddAttempted, AddAcknowledged]:
    return AddAttempted(at - 1, uuid, "queue", "plain"), AddAcknowledged(at, uuid, job_id)


def started(
    uuid: str, at: int = 20, *, job_id: str = "1", starts: int = 1, attempts: int = 0
) -> JobStarted:
    return JobStarted(
        at=at, uuid=uuid, job_id=job_id, worker="worker", starts=starts, attempts=attempts
    )


def done(uuid: str, at: int = 30, *, job_id: str = "1", starts: int = 1) -> JobProcessed:
    return JobProcessed(at=at, uuid=uuid, job_id=job_id, worker="worker", starts=starts)


def killed(
    number: int, at: int, *, delayed: int | None = 0, pending: bool | None = False
) -> tuple[ServerKilled, ServerRecovered]:
    """Return the events for a server kill and its recovery 100 ms later."""
    return ServerKilled(
        at=at, round=number, pid=7, delayed_fsyncs=delayed, fsync_pending=pending
    ), ServerRecovered(at + 100, number, 8)


def build_strategy(
    kind: Callable[..., Part], *values: st.SearchStrategy[Any]
) -> st.SearchStrategy[Part]:
    """Like `st.builds`, but without its slow signature inspection."""
    return st.tuples(*values).map(lambda drawn: kind(*drawn))


times = st.integers(0, 2**45)
texts = st.text(max_size=8)
counts = st.integers(0, 5)
uuids = st.sampled_from(["a", "b", "c", "d"])
job_ids = st.sampled_from(["1", "2", "3"])
states = st.sampled_from(JobState)

job_events: st.SearchStrategy[Event] = st.one_of(
    build_strategy(AddAcknowledged, times, uuids, job_ids),
    build_strategy(AddRejected, times, uuids, texts),
    build_strategy(AddOutcomeUnknown, times, uuids, texts),
    build_strategy(JobStarted, times, uuids, job_ids, texts, counts, counts),
    build_strategy(PlannedJobFailure, times, uuids, job_ids, texts, counts),
    build_strategy(JobProcessed, times, uuids, job_ids, texts, counts),
)
any_event: st.SearchStrategy[Event] = st.one_of(
    job_events,
    build_strategy(AddAttempted, times, texts, texts, texts, counts, texts),
    build_strategy(
        ServerKilled, times, counts, counts, st.none() | counts, st.none() | st.booleans()
    ),
    build_strategy(ServerRecovered, times, counts, counts),
    build_strategy(PhaseEvent, times, st.sampled_from(drill_events.PhaseName), counts, times),
    build_strategy(PowerCutEvent, times, counts, st.none() | times, counts, counts, counts),
    build_strategy(DataDestroyed, times, counts, counts, st.lists(texts).map(tuple), st.booleans()),
)
intents = st.tuples(
    *(build_strategy(AddAttempted, times, st.just(uuid), texts, texts) for uuid in "abcd")
)
scanned_jobs = build_strategy(ScannedJob, uuids, job_ids, states, texts)
kills = st.lists(times, max_size=3, unique=True).map(
    lambda drawn: [event for number, at_ms in enumerate(drawn) for event in killed(number, at_ms)]
)

drills: st.SearchStrategy[Drill] = build_strategy(
    lambda asked, events, faults, left: make_drill(*asked, *events, *faults, *left),
    intents,
    st.lists(job_events, max_size=15),
    kills,
    st.lists(scanned_jobs, max_size=4),
)
"""A strategy for a drill with four submitted jobs, each with an arbitrary outcome."""
