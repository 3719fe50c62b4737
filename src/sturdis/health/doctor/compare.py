"""Finds what sets a group of jobs apart from the others. The result is evidence, never a cause.

Values of job data are compared by their hashes, and are never printed.
"""

import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec import DecodeError, json

from sturdis.model.bullmq.text import to_text
from sturdis.text.units import format_list, make_printable, truncate

COMPARED_FIELDS = (b"data", b"name", b"pb", b"opts", b"parentKey")

MIN_GROUP_JOBS = 5
MAX_GROUP_JOBS = 400

# A difference needs this gap between the two shares, and must be this unlikely by chance.
MIN_GAP = 0.6
MAX_CHANCE = 0.0001

MAX_VALUES = 3
MAX_DIFFERENCES = 2

MAX_DEPTH = 3
MAX_KEYS = 20

_ABSENT = ""

_FIELD_NAME = re.compile(r"[A-Za-z_$][A-Za-z_]{0,39}[0-9]?")


class Trait(NamedTuple):
    """Something in which jobs can differ."""

    kind: str
    """`value` and `type` are for a path in the data. Other kinds are shown as they are."""
    path: tuple[str, ...] = ()


Traits = Mapping[Trait, str]

NAME, WORKER, OPTIONS = Trait("name"), Trait("worker"), Trait("options")
_NAME_AND_WORKER = Trait("name and worker")

_TYPE_NAMES = {dict: "an object", list: "an array", str: "a string", bool: "a boolean"}


def extract_traits(fields: Mapping[bytes, bytes]) -> Traits:
    """Return the traits of a job with the `COMPARED_FIELDS`."""
    options, data = _parse(fields.get(b"opts")), fields.get(b"data", b"")
    options = options if isinstance(options, dict) else {}
    name, worker = (to_text(fields.get(field, b"")) for field in (b"name", b"pb"))
    parent = to_text(fields.get(b"parentKey", b"")).rpartition(":")[0]
    traits = {
        NAME: name,
        OPTIONS: ", ".join(sorted(option for option, value in options.items() if value)) or "none",
        Trait("priority"): str(options.get("priority") or "none"),
        Trait("parent's queue"): parent or "none",
        **dict(_iter_data_traits(_parse(data), ("data",))),
        Trait("data size"): f"at least {10 ** (len(str(len(data))) - 1):,} bytes",
    }
    if worker:
        traits |= {WORKER: worker, _NAME_AND_WORKER: f"{name} on {worker}"}
    return traits


def _parse(text: bytes | None) -> object:
    try:
        return json.decode(text or b"null")
    except (DecodeError, RecursionError, UnicodeError):
        return None


def _iter_data_traits(value: object, path: tuple[str, ...]) -> Iterator[tuple[Trait, str]]:
    yield Trait("type", path), _TYPE_NAMES.get(type(value), "null" if value is None else "a number")
    if isinstance(value, dict) and len(path) <= MAX_DEPTH:
        for key, inner in islice(value.items(), MAX_KEYS):
            yield from _iter_data_traits(inner, (*path, key))
    elif not isinstance(value, dict | list):
        yield Trait("value", path), str(hash(repr(value)))


class JobGroup(NamedTuple):
    """Some jobs, and the adjective for them."""

    label: str
    jobs: Mapping[str, Traits]

    def list_values(self, trait: Trait) -> dict[str, str]:
        """Return each job's value. A job that was removed has only a name."""
        return {
            job: traits.get(trait, _ABSENT)
            for job, traits in islice(self.jobs.items(), MAX_GROUP_JOBS)
            if trait in traits or (trait.path and OPTIONS in traits)
        }


class _Difference(NamedTuple):
    gap: float
    trait: Trait
    text: str


def compare(group: JobGroup, rest: JobGroup) -> list[str]:
    """Return up to two sentences on how a group differs from the rest, or on what was compared."""
    traits = dict.fromkeys(
        trait for side in (group, rest) for traits in side.jobs.values() for trait in traits
    )
    sizes = {t: min(len(side.list_values(t)) for side in (group, rest)) for t in traits}
    compared = [trait for trait in traits if sizes[trait] >= MIN_GROUP_JOBS]
    differences = [*filter(None, (_find_difference(group, rest, trait) for trait in compared))]
    if differences:
        return _select_differences(differences)
    kinds = [
        *dict.fromkeys("data" if t.path else t.kind for t in compared if t != _NAME_AND_WORKER)
    ]
    line = f"no difference from {rest.label} jobs was found in their {format_list(kinds, 8)}"
    return [line] if kinds else []


def _select_differences(differences: Sequence[_Difference]) -> list[str]:
    """Return the clearest differences, without those that only follow from the first."""
    first, *others = sorted(differences, key=lambda difference: -round(difference.gap, 1))
    implied = {_NAME_AND_WORKER, Trait("data size")}
    implied |= {NAME, WORKER} if first.trait == _NAME_AND_WORKER else set()
    independent = (
        other
        for other in others
        if other.trait not in implied
        and not (first.trait.path and other.trait.path[: len(first.trait.path)] == first.trait.path)
    )
    return [difference.text for difference in (first, *independent)][:MAX_DIFFERENCES]


def _find_difference(group: JobGroup, rest: JobGroup, trait: Trait) -> _Difference | None:
    values = group.list_values(trait)
    ours, theirs = Counter(values.values()), Counter(rest.list_values(trait).values())
    size, rest_size = ours.total(), theirs.total()
    typical = [
        value
        for value, count in ours.most_common(MAX_VALUES)
        if count >= MAX_VALUES and count / size >= 4 * theirs[value] / rest_size
    ]
    count, rest_count = (sum(side[value] for value in typical) for side in (ours, theirs))
    gap = count / size - rest_count / rest_size
    if gap < MIN_GAP or compute_chance(count, size, rest_count, rest_size) >= MAX_CHANCE:
        return None
    example = next(job for job, value in values.items() if value == typical[0])
    clause = _describe_values(trait, typical, _format_path(trait.path, group, rest))
    text = (
        f"{group.label} jobs {clause}: {count:,} of {size:,}, such as "
        f"job {make_printable(example)}, against {rest_count:,} of {rest_size:,} {rest.label} jobs"
    )
    return _Difference(gap, trait, text)


def compute_chance(count: int, size: int, rest_count: int, rest_size: int) -> float:
    """Return the one-sided p-value of Fisher's exact test."""
    total = count + rest_count
    splits = range(count, min(size, total) + 1)
    ways = sum(math.comb(size, k) * math.comb(rest_size, total - k) for k in splits)
    return ways / math.comb(size + rest_size, total)


def _format_path(path: tuple[str, ...], *groups: JobGroup) -> str:
    """Format a path up to the first key that may be data, as in a map of users."""
    for depth, key in enumerate(path[1:], 1):
        trait = Trait("type", path[: depth + 1])
        is_shared = all(_ABSENT not in group.list_values(trait).values() for group in groups)
        if not (_FIELD_NAME.fullmatch(key) and (depth == 1 or is_shared)):
            return f"a field in {'.'.join(path[:depth])}"
    return ".".join(path)


def _describe_values(trait: Trait, values: Sequence[str], path: str) -> str:
    if values == [_ABSENT] and path:
        return f"lack {path}"
    if trait.kind == "value":
        return f"share {f'{len(values)} values' if values[1:] else 'one value'} of {path}"
    listing = " or ".join(make_printable(truncate(value)) or "nothing" for value in values)
    return f"have {listing} as {path}" if path else f"have the {trait.kind} {listing}"
