"""Generated histories of flushes and restores, and a rollback to any point in them."""

import random
from itertools import count

import pytest

from sturdis.data.ledger.snapshot_ends import LaterEnds

pytestmark = pytest.mark.pure


def generate_states(generator):
    """Yield a stand-in queue after each step: its jobs by ID, its event times and its markers."""
    clock = count(1_700_000_000_000, 10_000)
    jobs, events, restored, lost, counter = {}, [], set(), {}, 0
    for _step in range(25):
        step = generator.choice(("add",) * 4 + ("finish", "finish", "flush", "restore"))
        now_ms = next(clock)
        if step == "add":
            counter += 1
            jobs[b"%d" % counter] = now_ms - 10
        elif step == "finish" and jobs:
            del jobs[generator.choice([*jobs])]
        elif step == "flush":
            lost |= {timestamp: job.partition(b"-")[0] for job, timestamp in jobs.items()}
            jobs, events, restored, counter = {}, [], set(), 0
        elif step == "restore":
            for timestamp, job in lost.items():
                jobs[b"%b-%d" % (job, timestamp) if job in jobs else job] = timestamp
                restored.add((job, timestamp))
                counter = max(counter, int(job))
            lost = {}
        if step != "flush":
            events.append(now_ms)
        yield {**jobs}, [*events], {*restored}


@pytest.mark.parametrize("seed", range(20))
def test_an_end_is_only_attributed_to_the_job_that_the_snapshot_had(seed):
    generator = random.Random(seed)  # noqa: S311  no secret
    outcomes = set()
    for _history in range(50):
        *earlier, (jobs, events, restored) = generate_states(generator)
        saved_jobs, saved_events, saved_marks = generator.choice(earlier)
        if not (events and saved_events):
            continue
        ends = LaterEnds(
            ids={*saved_jobs},
            last_event_ms=saved_events[-1],
            is_earlier_stream=saved_events[-1] < events[0],
            was_deleted=True,
            created_ms=saved_events[0] if restored else 0,
            restored=saved_marks,
        )
        for job, timestamp in jobs.items():
            outcome = ends.attribute(job, timestamp)
            outcomes.add(outcome)
            assert outcome != "own" or timestamp in saved_jobs.values()
            assert outcome != "none" or timestamp not in saved_jobs.values()
    assert outcomes >= {"own", "none"}


@pytest.mark.parametrize(
    ("job", "timestamp", "is_earlier_stream", "expected"),
    [
        (b"1", 99_990, True, "own"),
        (b"1", 500_000, False, "own"),
        (b"custom", 500_000, False, "unknown"),
        (b"1", 500_000, True, "unknown"),
    ],
)
def test_a_client_clock_alone_never_proves_that_an_end_is_another_jobs(
    job, timestamp, is_earlier_stream, expected
):
    times = {"created_ms": 100_000, "last_event_ms": 200_000}
    ends = LaterEnds(ids={job}, is_earlier_stream=is_earlier_stream, **times)
    assert ends.attribute(job, timestamp) == expected
