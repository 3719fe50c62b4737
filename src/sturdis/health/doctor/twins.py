"""Detects duplicate jobs: same name and data, added at about the same time."""

from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from itertools import pairwise
from typing import NamedTuple

from msgspec import DecodeError, Struct, json

from sturdis.model.bullmq.layout import SCHEDULED
from sturdis.model.replies import count, text

FIELDS = (b"name", b"data", b"opts", b"timestamp", b"parentKey")

MAX_SECONDS = 10
"""Jobs added further apart than this are not considered duplicates."""

MAX_COPIES = 5
"""A longer series of identical jobs is assumed to be an intentional batch."""

PAUSE_FACTOR = 10
"""Instances of a recurring job only count as duplicates if the gap between them is this many times
shorter than the job's longest gap."""

NO_DATA = (b"", b"{}", b"null", b"[]", b'""')


class Add(NamedTuple):
    """The job attributes used to detect duplicates."""

    seconds: float
    """Unix time, by the producer's clock."""
    job: str
    name: str
    content: bytes
    """A digest of the job's data, delay and parent."""
    has_data: bool = True


class Twins(Struct, frozen=True):
    """The duplicates among a queue's newest jobs, and how many jobs were compared."""

    compared: int = 0
    sets: Sequence[Sequence[Add]] = ()
    """Each group of identical jobs, the newest group first."""


class _Options(Struct):
    delay: float | None = None
    repeat: object = None


def add_of(job: bytes, fields: Mapping[bytes, bytes]) -> Add | None:
    """Fingerprint a job from its hash. Return None for malformed or scheduled jobs."""
    try:
        options = json.decode(fields.get(b"opts", b"{}"), type=_Options)
    except (DecodeError, RecursionError, UnicodeDecodeError):
        return None
    added_ms, data = count(fields.get(b"timestamp")), fields.get(b"data", b"")
    if job.startswith(SCHEDULED) or options.repeat or not added_ms:
        return None
    # Round to seconds, because a delay computed from a date differs slightly between calls.
    delay = f"{(options.delay or 0) / 1000:.0f}".encode()
    content = sha256(b"\0".join((delay, fields.get(b"parentKey", b""), data))).digest()
    name = text(fields.get(b"name", b""))
    return Add(added_ms / 1000, text(job), name, content, has_data=data not in NO_DATA)


def among(adds: Iterable[Add]) -> Twins:
    """Group the jobs that have equal name and data and were added close together."""
    equal: dict[tuple[str, bytes], list[Add]] = {}
    for add in sorted(adds):
        equal.setdefault((add.name, add.content), []).append(add)
    sets = [copies for same in equal.values() if len(same) > 1 for copies in _sets(same)]
    sets.sort(key=lambda copies: -copies[0].seconds)
    return Twins(sum(map(len, equal.values())), sets)


def _sets(same: Sequence[Add]) -> list[Sequence[Add]]:
    """Return the groups of duplicates among identical jobs, which must be sorted by time."""
    if len(same) <= MAX_COPIES and same[-1].seconds - same[0].seconds <= MAX_SECONDS:
        return [same] if same[0].has_data else []
    # This is a recurring job. A single timer adds it at regular intervals, while duplicate timers
    # add it in bursts.
    pause = max(later.seconds - add.seconds for add, later in pairwise(same))
    bursts = [[same[0]]]
    for add, later in pairwise(same):
        if later.seconds - add.seconds > min(MAX_SECONDS, pause / PAUSE_FACTOR):
            bursts.append([])
        bursts[-1].append(later)
    sets: list[Sequence[Add]] = [burst for burst in bursts if 1 < len(burst) <= MAX_COPIES]
    is_regular = len(sets) > 1 and 2 * sum(map(len, sets)) > len(same)
    return sets if is_regular and pause >= 1 else []
