"""Builders and Hypothesis strategies for drill events and final job states."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

from hypothesis import strategies as st

from sturdis.drill import events as drill_events
from sturdis.drill.events import (
    Acknowledged,
    Destroyed,
    Done,
    Event,
    FailedOnPurpose,
    InDoubt,
    Intent,
    JobState,
    Killed,
    Phase,
    PowerCut,
    Rejected,
    Served,
    Started,
    Survey,
    SurveyedJob,
)

Part = TypeVar("Part")

SURVEYED_AT = 1_000_000


@dataclass(frozen=True)
class Drill:
    """The events and final job states recorded by a drill."""

    events: tuple[Event, ...]
    survey: Survey


def drill(*parts: Event | SurveyedJob) -> Drill:
    """Build a `Drill` from a mix of events and remaining jobs."""
    jobs = tuple(part for part in parts if isinstance(part, SurveyedJob))
    events = tuple(part for part in parts if not isinstance(part, SurveyedJob))
    return Drill(events, Survey(SURVEYED_AT, jobs))


def acknowledged(uuid: str, at: int = 10, job_id: str = "1") -> tuple[Intent, Acknowledged]:
    return Intent(at - 1, uuid, "queue", "plain"), Acknowledged(at, uuid, job_id)


def started(
    uuid: str, at: int = 20, *, job_id: str = "1", starts: int = 1, attempts: int = 0
) -> Started:
    return Started(
        at=at, uuid=uuid, job_id=job_id, worker="worker", starts=starts, attempts=attempts
    )


def done(uuid: str, at: int = 30, *, job_id: str = "1", starts: int = 1) -> Done:
    return Done(at=at, uuid=uuid, job_id=job_id, worker="worker", starts=starts)


def killed(
    number: int, at: int, *, delayed: int | None = 0, pending: bool | None = False
) -> tuple[Killed, Served]:
    """Return the events for a server kill and its recovery 100 ms later."""
    return Killed(
        at=at, round=number, pid=7, delayed_fsyncs=delayed, fsync_pending=pending
    ), Served(at + 100, number, 8)


def made(kind: Callable[..., Part], *values: st.SearchStrategy[Any]) -> st.SearchStrategy[Part]:
    """Like `st.builds`, but without its slow signature inspection."""
    return st.tuples(*values).map(lambda drawn: kind(*drawn))


times = st.integers(0, 2**45)
texts = st.text(max_size=8)
counts = st.integers(0, 5)
uuids = st.sampled_from(["a", "b", "c", "d"])
job_ids = st.sampled_from(["1", "2", "3"])
states = st.sampled_from(JobState)

job_events: st.SearchStrategy[Event] = st.one_of(
    made(Acknowledged, times, uuids, job_ids),
    made(Rejected, times, uuids, texts),
    made(InDoubt, times, uuids, texts),
    made(Started, times, uuids, job_ids, texts, counts, counts),
    made(FailedOnPurpose, times, uuids, job_ids, texts, counts),
    made(Done, times, uuids, job_ids, texts, counts),
)
any_event: st.SearchStrategy[Event] = st.one_of(
    job_events,
    made(Intent, times, texts, texts, texts, counts, texts),
    made(Killed, times, counts, counts, st.none() | counts, st.none() | st.booleans()),
    made(Served, times, counts, counts),
    made(Phase, times, st.sampled_from(drill_events.PhaseName), counts, times),
    made(PowerCut, times, counts, st.none() | times, counts, counts, counts),
    made(Destroyed, times, counts, counts, st.lists(texts).map(tuple), st.booleans()),
)
intents = st.tuples(*(made(Intent, times, st.just(uuid), texts, texts) for uuid in "abcd"))
found = made(SurveyedJob, uuids, job_ids, states, texts)
kills = st.lists(times, max_size=3, unique=True).map(
    lambda drawn: [event for number, at_ms in enumerate(drawn) for event in killed(number, at_ms)]
)

drills: st.SearchStrategy[Drill] = made(
    lambda asked, events, faults, left: drill(*asked, *events, *faults, *left),
    intents, st.lists(job_events, max_size=15), kills, st.lists(found, max_size=4),
)  # fmt: skip
"""A strategy for a drill with four submitted jobs, each with an arbitrary outcome."""
