"""Keys of a damaged RDB whose database is not certain."""

import pytest

from sturdis.rdb import checksum, databases
from sturdis.repair import snapshots
from sturdis.repair.snapshots import BaseState

pytestmark = pytest.mark.pure

END = b"\xff" + bytes(8)


def string(text: str) -> bytes:
    return bytes((len(text),)) + text.encode()


def keys(database: int, value: str, *names: str) -> bytes:
    """Write a database of strings."""
    head = bytes((0xFE, database, 0xFB, len(names), 0))
    return head + b"".join(b"\0" + string(name) + string(value) for name in names)


def damaged(*, others: str) -> bytes:
    """Make an RDB of two databases in which the beginning of the second is wrong."""
    first = keys(0, "of A", *(f"bull:orders:{n}" for n in range(20)))
    second = keys(2, "of B", *(f"{others}:{n}" for n in range(30)))
    return b"REDIS0010" + first + b"\xf9" * 60 + second[60:] + END


def kept(text: bytes, seen: tuple[int, ...]) -> dict[tuple[int, str], int]:
    """Count the keys that are kept, by database and customer."""
    found = snapshots.settled(text, snapshots.take_apart(text), seen).found
    assert found is not None
    counted: dict[tuple[int, str], int] = {}
    for run in found.runs:
        for record in databases.keys(text, run):
            place = run.database, text[record.start : record.end][-1:].decode()
            counted[place] = counted.get(place, 0) + 1
    return counted


def test_unplaced_keys_go_to_the_only_missing_database():
    found = kept(damaged(others="bull:orders"), (0, 2))
    assert found == {(0, "A"): 20, (2, "B"): found[2, "B"]}
    assert found[2, "B"] > 20


def test_queues_of_the_same_name_are_not_mixed():
    text = damaged(others="bull:orders")
    for unknown in (text, text.replace(b"\xfb\x14\0", b"")):
        for seen in ((0,), (0, 2), (0, 2, 3)):
            assert (0, "B") not in kept(unknown, seen)
            assert kept(unknown, seen)[0, "A"] >= 19


def test_intact_snapshot_is_unchanged():
    text = b"REDIS0010" + keys(0, "of A", "a", "b") + END

    found = snapshots.examine(text, checksum.verify(text))
    assert (found.state, found.end, b"".join(found.chunks(text))) == (
        BaseState.WHOLE, len(text), text,
    )  # fmt: skip
