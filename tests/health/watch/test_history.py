"""Tests for history size and gaps, and for validating and locking the state directory."""

import pytest

from sturdis.errors import SturdisError
from sturdis.health.watch.history import (
    DAY,
    HOUR,
    WEEK,
    HistoryDatabase,
    MemoryReading,
    RoundMetrics,
)
from sturdis.health.watch.state import StateFolder, WatchState

pytestmark = pytest.mark.pure


def test_downsampling_keeps_worst_check_and_gaps(tmp_path):
    history = HistoryDatabase(tmp_path / "history.db", 60)
    history.record(
        WEEK,
        {"a": RoundMetrics(waiting=5, oldest=9, completed=60, failed=0, seconds=60, workers=2)},
        MemoryReading(1, 9),
    )
    history.record(
        WEEK + 60,
        {"a": RoundMetrics(waiting=3, oldest=20, completed=0, failed=6, seconds=60, workers=None)},
        MemoryReading(4, 9),
    )
    history.record(
        WEEK + 900,
        {"a": RoundMetrics(waiting=0, oldest=0, completed=0, failed=0, seconds=0, workers=1)},
        MemoryReading(2, 9),
    )
    (_, first), gap, (_, last) = history.queue("a", DAY, WEEK + 900)
    assert first == RoundMetrics(
        waiting=5, oldest=20, completed=60, failed=6, seconds=120, workers=2
    )
    assert first.throughput == 30
    assert first.failures_per_minute == 3
    assert last.throughput is None
    assert gap == (WEEK + 300, None)
    assert [point for _at, point in history.get_memory_series(DAY, WEEK + 900)] == [
        (4, 9),
        None,
        (2, 9),
    ]


@pytest.mark.slow
def test_history_file_size_is_bounded(tmp_path):
    path = tmp_path / "history.db"
    sizes = []
    history = HistoryDatabase(path, 6 * HOUR)
    queues = {
        f"queue-{number}": RoundMetrics(
            waiting=1, oldest=1, completed=1, failed=1, seconds=60, workers=1
        )
        for number in range(50)
    }
    for timestamp in range(WEEK, 4 * WEEK, 6 * HOUR):
        history.record(timestamp, queues, None)
        sizes.append(path.stat().st_size)
    assert sizes[-1] <= 1.2 * sizes[len(sizes) // 2]
    assert len(history.queue("queue-7", WEEK, timestamp)) == 28


def test_damaged_files_are_set_aside(tmp_path):
    for name in ("history.db", "state.json"):
        (tmp_path / name).write_text("no such content" * 100)
    assert HistoryDatabase(tmp_path / "history.db", 60).notices() == []
    with StateFolder(tmp_path) as folder:
        assert folder.load("server") is None
    assert {path.stem for path in tmp_path.glob("*.damaged")} == {"history", "state"}


@pytest.mark.parametrize(
    ("state", "code"),
    [(WatchState("other"), "data.foreign"), (WatchState("server", 2), "format.newer")],
)
def test_foreign_state_is_rejected_and_kept(tmp_path, state, code):
    with StateFolder(tmp_path) as folder:
        folder.save(state)
        before = (tmp_path / "state.json").read_bytes()
        with pytest.raises(SturdisError) as exc_info:
            folder.load("server")
    assert exc_info.value.code == code
    assert (tmp_path / "state.json").read_bytes() == before


def test_directory_serves_one_watcher_at_a_time(tmp_path):
    with StateFolder(tmp_path), pytest.raises(SturdisError, match="another `sturdis watch`"):
        StateFolder(tmp_path)
    with StateFolder(tmp_path) as folder:
        assert folder.load("server") == WatchState("server")
