"""Damage an intact data directory in reproducible, seeded ways."""

import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from sturdis.model.aof.guard import MANIFEST_FILENAME
from tests.data.repair.serving import ServerContents
from tests.data.repair.source import Source
from tests.data.repair.units import Unit, units

PAGE_SIZE = 4096
"""Bytes of the longest damaged region: a page of memory, and of most disks."""


@dataclass(frozen=True)
class DamageMark:
    """A damaged byte range, as offsets into the original file.

    The end is exclusive. An empty range marks an insertion.
    """

    file: str
    start: int
    end: int


@dataclass(frozen=True)
class DamagedFiles:
    """The damaged files and the locations of the damage."""

    files: Mapping[str, bytes]
    marks: tuple[DamageMark, ...]
    truth: ServerContents
    """The contents that a server would load if these files were intact."""


Mutation = Callable[[random.Random, bytes, int], tuple[bytes, int, int]]
"""Damages the data near an offset, and returns the new data and the damaged range."""


def _pick_size(rng: random.Random) -> int:
    """Pick a region size from a log-uniform distribution."""
    return min(PAGE_SIZE, int(2 ** rng.uniform(0, 12.01)))


def _flip_bit(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    flipped = bytes([data[at] ^ (1 << rng.randrange(8))])
    return data[:at] + flipped + data[at + 1 :], at, at + 1


def _corrupt_byte(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    other = bytes([data[at] ^ rng.randrange(1, 256)])
    return data[:at] + other + data[at + 1 :], at, at + 1


def _truncate(_rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    return data[:at], at, len(data)


def _zero_region(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    end = min(len(data), at + _pick_size(rng))
    return data[:at] + bytes(end - at) + data[end:], at, end


def _zero_tail(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    kept = rng.choice((len(data), max(at, len(data) - _pick_size(rng))))
    return data[:kept] + bytes(_pick_size(rng)), kept, len(data)


def _duplicate_region(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    end = min(len(data), at + _pick_size(rng))
    return data[:end] + data[at:], end, end


def _delete_region(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    end = min(len(data), at + _pick_size(rng))
    return data[:at] + data[end:], at, end


def _swap_blocks(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    size = rng.choice((512, PAGE_SIZE))
    at = min(at, len(data) - 2 * size) // size * size
    first = data[at : at + size]
    second = data[at + size : at + 2 * size]
    return data[:at] + second + first + data[at + 2 * size :], at, at + 2 * size


def _insert_garbage(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    return data[:at] + rng.randbytes(_pick_size(rng)) + data[at:], at, at


def _overwrite_region(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    end = min(len(data), at + _pick_size(rng))
    return data[:at] + rng.randbytes(end - at) + data[end:], at, end


def _repeat_units(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    span = _pick_units(rng, data, at)
    return data[: span.end] + data[span.start :], span.end, span.end


def _skip_units(rng: random.Random, data: bytes, at: int) -> tuple[bytes, int, int]:
    span = _pick_units(rng, data, at)
    return data[: span.start] + data[span.end :], span.start, span.end


def _pick_units(rng: random.Random, data: bytes, at: int) -> Unit:
    """Return a range of one to eight complete units near an offset."""
    all_ = list(units(data))
    first = next(number for number, unit in enumerate(all_) if unit.end > at)
    last = min(len(all_) - 1, first + rng.randrange(8))
    return Unit(all_[first].start, all_[last].end)


MID_FILE_MUTATIONS: Mapping[str, Mutation] = {
    "bit": _flip_bit,
    "byte": _corrupt_byte,
    "nuls": _zero_region,
    "duplicated": _duplicate_region,
    "repeated": _repeat_units,
    "missing": _delete_region,
    "skipped": _skip_units,
    "swapped": _swap_blocks,
    "garbage": _insert_garbage,
}
"""Damage inside an incremental AOF. `repeated` and `skipped` align with unit boundaries."""

COMBINABLE_KINDS = ("bit", "byte", "nuls", "duplicated", "missing", "garbage")
"""Damage kinds that ignore unit and block boundaries, and can be combined in one file."""

TAIL_MUTATIONS: Mapping[str, Mutation] = {"cut": _truncate, "nul-tail": _zero_tail}
"""Damage that reaches to the end of the last increment."""

BASE_MUTATIONS: Mapping[str, Mutation] = {
    "base-bit": _flip_bit,
    "base-cut": _truncate,
    "base-nuls": _zero_region,
    "base-garbage": _overwrite_region,
}

COPY_KINDS = ("copied-before", "copied-after", "copied-between", "left-over")
"""Damage kinds that mix files from before and after a rewrite."""

SPECIAL_SHAPES = {
    "bull-3": "bull-3",
    "others": "others",
    "two-databases": "twins",
    "redis-6": "redis-6",
}
"""Kinds that apply random damage or a bad copy to a specific directory shape."""

COPY_PROBABILITY = 1 / 4
"""The fraction of special cases that use an inconsistent copy."""

MANIFESTS = ("manifest-lost", "manifest-empty", "manifest-byte", "manifest-line")

KINDS = (
    *MID_FILE_MUTATIONS,
    *TAIL_MUTATIONS,
    *BASE_MUTATIONS,
    *COPY_KINDS,
    *MANIFESTS,
    "earlier-cut",
    "base-lost",
    "two",
    *SPECIAL_SHAPES,
)

DEFAULT_SHAPES = ("rdb-1", "aof-1", "new-1", "rdb-3", "node-2")
SHAPES_WITH_BASE = ("rdb-1", "aof-1", "rdb-3", "node-2")
MULTI_INCREMENT_SHAPES = ("rdb-3", "node-2")


def shapes(kind: str) -> Sequence[str]:
    """Return the directory shapes that a damage kind applies to."""
    if kind in SPECIAL_SHAPES:
        return (SPECIAL_SHAPES[kind],)
    if kind == "earlier-cut":
        return MULTI_INCREMENT_SHAPES
    return SHAPES_WITH_BASE if kind.startswith("base") or kind in COPY_KINDS else DEFAULT_SHAPES


def damage(source: Source, kind: str, rng: random.Random) -> DamagedFiles:
    """Damage a folder in one way, or in two."""
    if kind in SPECIAL_SHAPES and source.earlier and rng.random() < COPY_PROBABILITY:
        kind = rng.choice(COPY_KINDS)
    if kind in COPY_KINDS:
        return _copy_during_rewrite(source, kind, rng)
    files = dict(source.files)
    marks = []
    for file, offset, blow in sorted(
        _plan_mutations(source, kind, rng), key=lambda mutation: -mutation[1]
    ):
        files[file], start, end = blow(rng, files[file], offset)
        marks.append(DamageMark(file, start, end))
    if kind == "manifest-lost":
        del files[MANIFEST_FILENAME]
    elif kind in MANIFESTS:
        files[MANIFEST_FILENAME] = _damage_manifest(rng, kind, files[MANIFEST_FILENAME])
    if kind == "base-lost":
        del files[source.base]
        marks.append(DamageMark(source.base, 0, len(source.files[source.base])))
    return DamagedFiles(files, tuple(marks), source.held)


def _damage_manifest(rng: random.Random, kind: str, data: bytes) -> bytes:
    if kind == "manifest-byte":
        return _corrupt_byte(rng, data, rng.randrange(len(data)))[0]
    if kind == "manifest-line":
        lines = data.splitlines(keepends=True)
        lines.pop(rng.choice((0, -1)))
        return b"".join(lines)
    return b""


def _copy_during_rewrite(source: Source, kind: str, rng: random.Random) -> DamagedFiles:
    """Copy a folder file by file while its server rewrites it."""
    assert source.earlier_held is not None
    before = source.earlier
    after = source.files
    if kind == "left-over":  # a kill before the server has removed what it replaced
        return DamagedFiles({**before, **after}, (), source.held)
    if kind == "copied-before":
        return DamagedFiles(
            {**before, MANIFEST_FILENAME: after[MANIFEST_FILENAME]}, (), source.earlier_held
        )
    if kind == "copied-after":
        return DamagedFiles(
            {**after, MANIFEST_FILENAME: before[MANIFEST_FILENAME]}, (), source.held
        )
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
    return DamagedFiles(files, (), source.held if is_new else source.earlier_held)


def _plan_mutations(
    source: Source, kind: str, rng: random.Random
) -> Iterator[tuple[str, int, Mutation]]:
    """Yield (file, offset, mutation) tuples, to be applied from the highest offset down."""
    if kind in MID_FILE_MUTATIONS:
        file = rng.choice(source.increments)
        yield file, _pick_offset(rng, source.files[file]), MID_FILE_MUTATIONS[kind]
    elif kind in TAIL_MUTATIONS or kind == "earlier-cut":
        blow = TAIL_MUTATIONS.get(kind, _truncate)
        file = (
            source.increments[-1] if kind in TAIL_MUTATIONS else rng.choice(source.increments[:-1])
        )
        yield file, _pick_offset(rng, source.files[file]), blow
    elif kind in BASE_MUTATIONS:
        yield source.base, rng.randrange(len(source.files[source.base])), BASE_MUTATIONS[kind]
    elif kind in SPECIAL_SHAPES:
        yield from _plan_mutations(
            source, rng.choice((*COMBINABLE_KINDS, *TAIL_MUTATIONS, *BASE_MUTATIONS)), rng
        )
    elif kind == "two":
        yield from _plan_mutations(source, rng.choice(COMBINABLE_KINDS), rng)
        others = (
            *COMBINABLE_KINDS,
            *TAIL_MUTATIONS,
            *(BASE_MUTATIONS if source.shape in SHAPES_WITH_BASE else ()),
        )
        yield from _plan_mutations(source, rng.choice(others), rng)


def _pick_offset(rng: random.Random, data: bytes) -> int:
    """Draw an offset that is neither at the very beginning nor at the very end."""
    return rng.randrange(len(data) // 20, len(data) * 19 // 20)
