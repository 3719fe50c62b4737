"""Damage to an RDB, and what it may look like afterwards."""

import mmap
import random
from collections.abc import Callable, Mapping

from sturdis.model.rdb import databases
from sturdis.model.rdb.salvage import salvage

PAGE, SECTOR = 4096, 512


def _replace(data: bytes, rnd: random.Random, size: int, content: Callable[[int], bytes]) -> bytes:
    at = rnd.randrange(0, len(data), size)
    new = content(len(data[at : at + size]))
    return data[:at] + new + data[at + size :]


KINDS: Mapping[str, Callable[[bytes, random.Random], bytes]] = {
    "a page of zeros": lambda data, rnd: _replace(data, rnd, PAGE, bytes),
    "a random page": lambda data, rnd: _replace(data, rnd, PAGE, rnd.randbytes),
    "a sector of zeros": lambda data, rnd: _replace(data, rnd, SECTOR, bytes),
    "a random sector": lambda data, rnd: _replace(data, rnd, SECTOR, rnd.randbytes),
    "the end cut off": lambda data, rnd: data[: rnd.randrange(PAGE, len(data))],
}


def dice(seed: object) -> random.Random:
    """Return random numbers that are the same for a seed."""
    return random.Random(str(seed))  # noqa: S311  nothing secret


def mapped(data: bytes) -> mmap.mmap:
    """Return a writable map with this content."""
    copy = mmap.mmap(-1, len(data))
    copy[:] = data
    return copy


Place = tuple[int | None, bytes]
"""The database, None where it is unknown; and the key."""


def records(data: bytes) -> dict[Place, tuple[int, bytes]]:
    """Return the offset and the bytes of each record that is kept, or lacks only its database."""
    found = salvage(data)
    runs = [(run.database, run) for run in found.runs]
    runs += [(None, run) for stretch in found.unplaced for run in stretch.runs]
    return {
        (database, record.key): (record.start, data[record.start : record.end])
        for database, run in runs
        for record in databases.keys(data, run)
        if record.key is not None
    }


def untrue(found: Mapping[Place, tuple[int, bytes]], truth: Mapping[Place, tuple[int, bytes]]):
    """Return what was found and is not in the undamaged RDB."""
    true = {(*place, record) for place, (_at, record) in truth.items()}
    true |= {(None, key, record) for _database, key, record in true}
    return {(*place, record) for place, (_at, record) in found.items()} - true
