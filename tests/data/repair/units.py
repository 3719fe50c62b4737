"""A minimal parser that finds the unit boundaries in an intact AOF."""

from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True)
class Unit:
    """The byte range of a single command, transaction or annotation."""

    start: int
    end: int


def units(whole: bytes) -> Iterator[Unit]:
    """Yield the units of an intact incremental AOF."""
    start: int | None = None
    at = 0
    while at < len(whole):
        begun = at
        words, at = _line(whole, at)
        if words == [b"MULTI"]:
            start = begun
        if words == [b"EXEC"] or start is None:
            yield Unit(begun if start is None else start, at)
            start = None


def _line(whole: bytes, at: int) -> tuple[list[bytes], int]:
    """Return a command's arguments and end offset. Annotations have no arguments."""
    is_command = whole[at : at + 1] == b"*"
    begun, at = at, whole.index(b"\n", at) + 1
    words: list[bytes] = []
    for _ in range(int(whole[begun + 1 : at]) if is_command else 0):
        text = whole.index(b"\n", at) + 1
        behind = text + int(whole[at + 1 : text])
        words.append(whole[text:behind])
        at = behind + 2
    return words, at
