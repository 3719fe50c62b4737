"""Export pruning and overdue exports."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.data.archive.exports import inventory, retention
from sturdis.data.archive.exports.records import (
    DATA_SUFFIX,
    RECORD_SUFFIX,
    ExportListing,
    ExportRecord,
    QueueCounters,
    object_name,
    parse_object_time,
)

pytestmark = pytest.mark.pure

TIMES = st.integers(1_700_000_000_000, 1_700_000_000_040)


@pytest.mark.slow
@settings(derandomize=True, deadline=None)
@given(st.sets(TIMES, min_size=1), st.sets(TIMES), TIMES, st.lists(TIMES, max_size=2))
def test_pruning_keeps_every_export_that_a_kept_time_needs(complete, unfinished, since, kept):
    names = [object_name(time_ms, DATA_SUFFIX) for time_ms in complete | unfinished]
    names += [*(object_name(time_ms, RECORD_SUFFIX) for time_ms in complete), "exports/notes.txt"]
    removed = retention.find_expired_objects(
        ExportListing.from_objects((name, 1) for name in names), since, kept
    )

    first = max((time_ms for time_ms in complete if time_ms <= since), default=0)
    assert {*map(parse_object_time, removed)} == {
        time_ms for time_ms in complete | unfinished if time_ms < first and time_ms not in kept
    }
    assert object_name(max(complete), DATA_SUFFIX) not in removed
    assert sorted(removed, key=lambda name: name.endswith(DATA_SUFFIX)) == [*removed]


@pytest.mark.parametrize(
    ("after", "is_deleted"),
    [
        (QueueCounters(90, "150-0", "900-0", 500), False),
        (QueueCounters(50, "100-0", "200-0", 100, is_untrimmed=True), False),
        (QueueCounters(90, "700-0", "900-0", 50_000), False),
        (QueueCounters(), True),
        (QueueCounters(49, "700-0", "900-0"), True),
        (QueueCounters(90, "700-0", "900-0", 99), True),
        (QueueCounters(90, "700-0", "900-0", 500, is_untrimmed=True), True),
    ],
)
def test_distinguishes_deleted_queue_from_active_queue(after, is_deleted):
    before = QueueCounters(50, "100-0", "200-0", 100, is_untrimmed=True)
    assert retention.was_deleted(before, after) == is_deleted


def test_slow_export_extends_loss_window_and_deadline():
    record = ExportRecord(
        time_ms=0,
        took_ms=50_000,
        every_ms=60_000,
        sources=(),
        masters=1,
        size=0,
        sha256="",
        queues=(),
    )
    assert record.next_ms == 100_000
    assert record.window_ms == 150_000
    assert not inventory.is_overdue(record, 200_000)
    assert inventory.is_overdue(record, 220_000)
