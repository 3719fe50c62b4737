"""Export pruning, overdue exports, and the classification of missing jobs."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import JobLine
from sturdis.data.archive.exports import inventory, retention
from sturdis.data.archive.exports.records import (
    DATA,
    RECORD,
    Listing,
    Progress,
    Record,
    object_name,
    time_of,
)
from sturdis.data.restore.queues.events import Evidence, LastEvent, interpret
from sturdis.model.bullmq.queues import DELAY_UNIT

pytestmark = pytest.mark.pure

TIMES = st.integers(1_700_000_000_000, 1_700_000_000_040)


@pytest.mark.slow
@settings(derandomize=True, deadline=None)
@given(st.sets(TIMES, min_size=1), st.sets(TIMES), TIMES, st.lists(TIMES, max_size=2))
def test_pruning_keeps_every_export_that_a_kept_time_needs(complete, unfinished, since, kept):
    names = [object_name(time_ms, DATA) for time_ms in complete | unfinished]
    names += [*(object_name(time_ms, RECORD) for time_ms in complete), "exports/notes.txt"]
    removed = retention.expired(Listing.from_objects((name, 1) for name in names), since, kept)

    first = max((time_ms for time_ms in complete if time_ms <= since), default=0)
    assert {*map(time_of, removed)} == {
        time_ms for time_ms in complete | unfinished if time_ms < first and time_ms not in kept
    }
    assert object_name(max(complete), DATA) not in removed
    assert sorted(removed, key=lambda name: name.endswith(DATA)) == [*removed]


@pytest.mark.parametrize(
    ("after", "is_deleted"),
    [
        (Progress(90, "150-0", "900-0", 500), False),
        (Progress(50, "100-0", "200-0", 100, is_untrimmed=True), False),
        (Progress(90, "700-0", "900-0", 50_000), False),
        (Progress(), True),
        (Progress(49, "700-0", "900-0"), True),
        (Progress(90, "700-0", "900-0", 99), True),
        (Progress(90, "700-0", "900-0", 500, is_untrimmed=True), True),
    ],
)
def test_distinguishes_deleted_queue_from_active_queue(after, is_deleted):
    before = Progress(50, "100-0", "200-0", 100, is_untrimmed=True)
    assert retention.was_deleted(before, after) == is_deleted


def test_slow_export_extends_loss_window_and_deadline():
    record = Record(
        time_ms=0, took_ms=50_000, every_ms=60_000, sources=(), masters=1, size=0, sha256="",
        queues=(),
    )  # fmt: skip
    assert (record.next_ms, record.window_ms) == (100_000, 150_000)
    assert not inventory.is_overdue(record, 200_000)
    assert inventory.is_overdue(record, 220_000)


@pytest.mark.parametrize(
    ("state", "due", "event", "seen", "expected"),
    [
        ("waiting", 0, "", "all", ("lost", "waiting")),
        ("waiting", 0, "", "part", ("unknown", "waiting")),
        ("waiting", 0, "completed", "part", ("ran", "waiting")),
        ("waiting", 0, "failed", "all", ("ran", "waiting")),
        ("waiting", 0, "failed", "cleaned", ("lost", "failed")),
        ("active", 0, "", "part", ("interrupted", "failed")),
        ("active", 0, "waiting", "all", ("lost", "active")),
        ("delayed", 999, "", "part", ("unknown", "delayed")),
        ("delayed", 1001, "", "part", ("lost", "delayed")),
        ("completed", 0, "", "all", ("expired", "completed")),
        ("failed", 0, "", "cleaned", ("lost", "failed")),
        ("failed", 0, "completed", "cleaned", ("ran", "failed")),
    ],
)
def test_the_fate_of_a_job_follows_the_evidence(state, due, event, seen, expected):
    score = str(due * DELAY_UNIT)
    job = JobLine(prefix="bull", queue="q", state=state, id="1", fields={}, place=score)
    evidence = Evidence(is_complete=seen != "part", was_cleaned=seen == "cleaned", now_ms=1000)
    facts, line = interpret(job, LastEvent(event), evidence)
    fate = rules.fate_of(facts, rules.Policy())
    assert (fate, rules.returning(line, fate, 1000).state) == expected
