"""Tests for reading open steps from a complete, truncated or damaged undo journal."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.drill import undo
from sturdis.drill.undo import KillProcess, RemoveFolder, StepRecorded, StepUndone

pytestmark = pytest.mark.pure

STEPS: list[undo.UndoStep] = [KillProcess(7, "12"), RemoveFolder("/run/data"), KillProcess(8, "13")]
entries = st.lists(st.booleans(), max_size=8)


def make_entries(order: list[bool]) -> tuple[list[undo.UndoJournalEntry], list[int]]:
    """Make entries: True notes a step, False undoes the last that is open."""
    written: list[undo.UndoJournalEntry] = []
    open_numbers: list[int] = []
    for number, noting in enumerate(order, start=1):
        if noting:
            written.append(StepRecorded(number, STEPS[number % 3]))
            open_numbers.append(number)
        elif open_numbers:
            written.append(StepUndone(open_numbers.pop()))
    return written, open_numbers


@given(entries)
def test_open_steps_are_listed_newest_first(order):
    written, open_numbers = make_entries(order)
    left = undo.find_pending_steps(b"".join(map(undo.encode, written)))
    assert [entry.number for entry in left] == sorted(open_numbers, reverse=True)


@given(entries, st.integers(0, 40))
def test_torn_last_line_is_ignored(order, cut):
    written, open_numbers = make_entries(order)
    encoded = b"".join(map(undo.encode, written))
    torn = undo.encode(StepRecorded(99, STEPS[0]))[: -1 - cut]
    assert [entry.number for entry in undo.find_pending_steps(encoded + torn)] == open_numbers[::-1]


@pytest.mark.slow
@pytest.mark.parametrize("garbage", [b"{nonsense\n", b"\xff\n", b"\n", b'{"entry":"noted"}\n'])
@given(order=entries, place=st.integers(0, 8))
def test_reports_invalid_line_and_reads_the_rest(garbage, order, place):
    written, open_numbers = make_entries(order)
    lines = list(map(undo.encode, written))
    place = min(place, len(lines))
    corrupted = b"".join([*lines[:place], garbage, *lines[place:]])
    assert [entry.number for entry in undo.find_pending_steps(corrupted)] == open_numbers[::-1]
    assert undo.find_damaged_lines(corrupted) == [place + 1]


def test_step_has_a_readable_description():
    assert str(undo.KillProcess(4711, "99")) == "end process 4711"
    assert str(undo.SetConfiguration("redis://h:1", "maxmemory", "0")) == (
        "set configuration redis://h:1 maxmemory 0"
    )
