"""Damage to an RDB, and what it may look like afterwards."""

import mmap
import random
from collections.abc import Callable, Mapping

from sturdis.model.rdb import databases
from sturdis.model.rdb.salvage import salvage

PAGE = 4096
SECTOR = 512


def _replace(data: bytes, rng: random.Random, size: int, content: Callable[[int], bytes]) -> bytes:
    offset = rng.randrange(0, len(data), size)
    new = content(len(data[offset : offset + size]))
    return data[:offset] + new + data[offset + size :]


KINDS: Mapping[str, Callable[[bytes, random.Random], bytes]] = {
    "a page of zeros": lambda data, rng: _replace(data, rng, PAGE, bytes),
    "a random page": lambda data, rng: _replace(data, rng, PAGE, rng.randbytes),
    "a sector of zeros": lambda data, rng: _replace(data, rng, SECTOR, bytes),
    "a random sector": lambda data, rng: _replace(data, rng, SECTOR, rng.randbytes),
    "the end cut off": lambda data, rng: data[: rng.randrange(PAGE, len(data))],
}


def make_rng(seed: object) -> random.Random:
    """Return random numbers that are the same for a seed."""
    return random.Random(str(seed))  # noqa: S311  nothing secret


def to_mmap(data: bytes) -> mmap.mmap:
    """Return a writable map with this content."""
    copy = mmap.mmap(-1, len(data))
    copy[:] = data
    return copy


Place = tuple[int | None, bytes]
"""The database, None where it is unknown; and the key."""


def records(data: bytes) -> dict[Place, tuple[int, bytes]]:
    """Return the offset and the bytes of each record that is kept, or lacks only its database."""
    salvaged = salvage(data)
    runs = [(run.database, run) for run in salvaged.runs]
    runs += [(None, run) for stretch in salvaged.unplaced for run in stretch.runs]
    return {
        (database, record.key): (record.start, data[record.start : record.end])
        for database, run in runs
        for record in databases.iter_key_records(data, run)
        if record.key is not None
    }


def find_spurious_records(
    found: Mapping[Place, tuple[int, bytes]], truth: Mapping[Place, tuple[int, bytes]]
):
    """Return what was found and is not in the undamaged RDB."""
    true = {(*location, record) for location, (_offset, record) in truth.items()}
    true |= {(None, key, record) for _database, key, record in true}
    return {(*location, record) for location, (_offset, record) in found.items()} - true
