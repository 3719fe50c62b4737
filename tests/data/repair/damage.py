"""Damage an intact data directory in reproducible, seeded ways."""

import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from sturdis.model.aof.guard import MANIFEST
from tests.data.repair.serving import Held
from tests.data.repair.source import Source
from tests.data.repair.units import Unit, units

PAGE = 4096
"""Bytes of the longest damaged region: a page of memory, and of most disks."""


@dataclass(frozen=True)
class Mark:
    """A damaged byte range, as offsets into the original file.

    The end is exclusive. An empty range marks an insertion.
    """

    file: str
    start: int
    end: int


@dataclass(frozen=True)
class Damaged:
    """The damaged files and the locations of the damage."""

    files: Mapping[str, bytes]
    marks: tuple[Mark, ...]
    truth: Held
    """The contents that a server would load if these files were intact."""


Blow = Callable[[random.Random, bytes, int], tuple[bytes, int, int]]
"""Damages the data near an offset, and returns the new data and the damaged range."""


def _size(rng: random.Random) -> int:
    """Pick a region size from a log-uniform distribution."""
    return min(PAGE, int(2 ** rng.uniform(0, 12.01)))


def _bit(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    flipped = bytes([data[at] ^ (1 << rng.randrange(8))])
    return data[:at] + flipped + data[at + 1 :], at, at + 1


def _byte(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    other = bytes([data[at] ^ rng.randrange(1, 256)])
    return data[:at] + other + data[at + 1 :], at, at + 1


def _cut(_rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    return data[:at], at, len(data)


def _nuls(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    end = min(len(data), at + _size(rng))
    return data[:at] + bytes(end - at) + data[end:], at, end


def _nul_tail(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    kept = rng.choice((len(data), max(at, len(data) - _size(rng))))
    return data[:kept] + bytes(_size(rng)), kept, len(data)


def _duplicated(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    end = min(len(data), at + _size(rng))
    return data[:end] + data[at:], end, end


def _missing(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    end = min(len(data), at + _size(rng))
    return data[:at] + data[end:], at, end


def _swapped(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    size = rng.choice((512, PAGE))
    at = min(at, len(data) - 2 * size) // size * size
    first, second = data[at : at + size], data[at + size : at + 2 * size]
    return data[:at] + second + first + data[at + 2 * size :], at, at + 2 * size


def _garbage(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    return data[:at] + rng.randbytes(_size(rng)) + data[at:], at, at


def _overwritten(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    end = min(len(data), at + _size(rng))
    return data[:at] + rng.randbytes(end - at) + data[end:], at, end


def _repeated(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    span = _some_units(rng, data, at)
    return data[: span.end] + data[span.start :], span.end, span.end


def _skipped(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    span = _some_units(rng, data, at)
    return data[: span.start] + data[span.end :], span.start, span.end


def _some_units(rng: random.Random, data: bytes, at: int) -> Unit:
    """Return a range of one to eight complete units near an offset."""
    all_ = list(units(data))
    first = next(number for number, unit in enumerate(all_) if unit.end > at)
    last = min(len(all_) - 1, first + rng.randrange(8))
    return Unit(all_[first].start, all_[last].end)


INSIDE: Mapping[str, Blow] = {
    "bit": _bit,
    "byte": _byte,
    "nuls": _nuls,
    "duplicated": _duplicated,
    "repeated": _repeated,
    "missing": _missing,
    "skipped": _skipped,
    "swapped": _swapped,
    "garbage": _garbage,
}
"""Damage inside an incremental AOF. `repeated` and `skipped` align with unit boundaries."""

TOGETHER = ("bit", "byte", "nuls", "duplicated", "missing", "garbage")
"""Damage kinds that ignore unit and block boundaries, and can be combined in one file."""

TAIL: Mapping[str, Blow] = {"cut": _cut, "nul-tail": _nul_tail}
"""Damage that reaches to the end of the last increment."""

BASE: Mapping[str, Blow] = {
    "base-bit": _bit, "base-cut": _cut, "base-nuls": _nuls, "base-garbage": _overwritten,
}  # fmt: skip

COPIES = ("copied-before", "copied-after", "copied-between", "left-over")
"""Damage kinds that mix files from before and after a rewrite."""

SPECIAL = {"bull-3": "bull-3", "others": "others", "two-databases": "twins", "redis-6": "redis-6"}
"""Kinds that apply random damage or a bad copy to a specific directory shape."""

COPIED = 1 / 4
"""The fraction of special cases that use an inconsistent copy."""

MANIFESTS = ("manifest-lost", "manifest-empty", "manifest-byte", "manifest-line")

KINDS = (*INSIDE, *TAIL, *BASE, *COPIES, *MANIFESTS, "earlier-cut", "base-lost", "two", *SPECIAL)

FOR_ALL = ("rdb-1", "aof-1", "new-1", "rdb-3", "node-2")
WITH_BASE = ("rdb-1", "aof-1", "rdb-3", "node-2")
WITH_EARLIER = ("rdb-3", "node-2")


def shapes(kind: str) -> Sequence[str]:
    """Return the directory shapes that a damage kind applies to."""
    if kind in SPECIAL:
        return (SPECIAL[kind],)
    if kind == "earlier-cut":
        return WITH_EARLIER
    return WITH_BASE if kind.startswith("base") or kind in COPIES else FOR_ALL


def damage(source: Source, kind: str, rng: random.Random) -> Damaged:
    """Damage a folder in one way, or in two."""
    if kind in SPECIAL and source.earlier and rng.random() < COPIED:
        kind = rng.choice(COPIES)
    if kind in COPIES:
        return _copied(source, kind, rng)
    files, marks = dict(source.files), []
    for file, offset, blow in sorted(
        _strokes(source, kind, rng), key=lambda mutation: -mutation[1]
    ):
        files[file], start, end = blow(rng, files[file], offset)
        marks.append(Mark(file, start, end))
    if kind == "manifest-lost":
        del files[MANIFEST]
    elif kind in MANIFESTS:
        files[MANIFEST] = _manifest(rng, kind, files[MANIFEST])
    if kind == "base-lost":
        del files[source.base]
        marks.append(Mark(source.base, 0, len(source.files[source.base])))
    return Damaged(files, tuple(marks), source.held)


def _manifest(rng: random.Random, kind: str, data: bytes) -> bytes:
    if kind == "manifest-byte":
        return _byte(rng, data, rng.randrange(len(data)))[0]
    if kind == "manifest-line":
        lines = data.splitlines(keepends=True)
        lines.pop(rng.choice((0, -1)))
        return b"".join(lines)
    return b""


def _copied(source: Source, kind: str, rng: random.Random) -> Damaged:
    """Copy a folder file by file while its server rewrites it."""
    assert source.earlier_held is not None
    before, after = source.earlier, source.files
    if kind == "left-over":  # a kill before the server has removed what it replaced
        return Damaged({**before, **after}, (), source.held)
    if kind == "copied-before":
        return Damaged({**before, MANIFEST: after[MANIFEST]}, (), source.earlier_held)
    if kind == "copied-after":
        return Damaged({**after, MANIFEST: before[MANIFEST]}, (), source.held)
    moments = (before, source.during, after)
    names = sorted({*before, *source.during, *after})
    rng.shuffle(names)  # tools copy by name, by inode or as the file system lists
    times = sorted([0, len(moments) - 1, *rng.choices(range(len(moments)), k=len(names) - 2)])
    listed = moments[times[0]] if rng.random() < 1 / 2 else names
    files = {
        name: moments[time][name]
        for name, time in zip(names, times, strict=True)
        if name in moments[time] and name in listed
    }
    is_new = any(files.get(name) for name in source.increments)
    return Damaged(files, (), source.held if is_new else source.earlier_held)


def _strokes(source: Source, kind: str, rng: random.Random) -> Iterator[tuple[str, int, Blow]]:
    """Yield (file, offset, mutation) tuples, to be applied from the highest offset down."""
    if kind in INSIDE:
        file = rng.choice(source.increments)
        yield file, _inside(rng, source.files[file]), INSIDE[kind]
    elif kind in TAIL or kind == "earlier-cut":
        blow = TAIL.get(kind, _cut)
        file = source.increments[-1] if kind in TAIL else rng.choice(source.increments[:-1])
        yield file, _inside(rng, source.files[file]), blow
    elif kind in BASE:
        yield source.base, rng.randrange(len(source.files[source.base])), BASE[kind]
    elif kind in SPECIAL:
        yield from _strokes(source, rng.choice((*TOGETHER, *TAIL, *BASE)), rng)
    elif kind == "two":
        yield from _strokes(source, rng.choice(TOGETHER), rng)
        others = (*TOGETHER, *TAIL, *(BASE if source.shape in WITH_BASE else ()))
        yield from _strokes(source, rng.choice(others), rng)


def _inside(rng: random.Random, data: bytes) -> int:
    """Draw an offset that is neither at the very beginning nor at the very end."""
    return rng.randrange(len(data) // 20, len(data) * 19 // 20)
