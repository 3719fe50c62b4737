"""Which parts of one increment are whole: behind a damage too, found by resynchronising.

Behind a byte that does not fit, the next place is looked for from which complete units follow one
another. Arguments that are whole are passed over on the way, so that a command inside a job's data
is not taken for one of the file. docs/decisions/repair.md#resynchronisation.
"""

import mmap
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

from msgspec.structs import replace

from sturdis.aof import resp, scan
from sturdis.aof.resp import Span
from sturdis.aof.scan import Run, Tail
from sturdis.repair import frames, jobs, units
from sturdis.repair.frames import Correction
from sturdis.repair.units import EXEC, Others

BEHIND = 4 << 20
"""How far back, in bytes, a first copy is looked for."""

SAMPLE = 64
TRIES = 16
STEP = 1 << 14


def end_of_copy(text: bytes, end: int, start: int, least: int) -> int | None:
    """Return where the repeated units end that a second copy holds; None: there is no second copy.

    A copy of [a, b) inserted at b breaks the unit that stands across b: up to `end` the units are
    whole, and from `start` on again. It is one only where the whole region is there twice, with
    the bytes between `end` and `start`.

    Args:
        text: The file.
        end: Where the last whole unit before the damage ends.
        start: Where whole units begin behind it.
        least: Where the units before the damage begin.
    """
    sample = text[start : start + SAMPLE]
    floor = max(least, start - BEHIND)
    at = end
    for _try in range(TRIES):
        at = text.rfind(sample, floor, at + len(sample) - 1) if at > floor else -1
        if at < 0:
            return None
        shift = start - at
        if _same_before(text, start, shift) + _same_behind(text, start, shift) >= shift:
            return start + (end - at)
    return None


def repeats(text: bytes, start: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield each region of a whole part whose units stood right before it, as they are.

    A transaction with an event tells: the event has an id, which is given once.
    """
    seen: dict[int, int] = {}
    bounds: list[int] = []
    until = start
    for unit in units.units(text, start, end):
        bounds.append(unit.start)
        if unit.start < until or not unit.is_transaction:
            continue
        if jobs.event([command.words for command in unit.commands]) is None:
            continue
        first = seen.setdefault(hash(text[unit.start : unit.end]), unit.start)
        if first < unit.start:
            shift = unit.start - first
            before = min(_same_before(text, unit.start, shift), unit.start - until)
            latest = unit.start + _same_behind(text, unit.start, shift) - shift
            begin = max((bound for bound in bounds if bound <= latest), default=-1)
            if begin >= unit.start - before:
                until = begin + shift
                yield begin, until


def _same_before(text: bytes, start: int, shift: int) -> int:
    """Count the bytes right before `start` that stand `shift` bytes earlier too."""
    same = 0
    while same < shift and start - same - shift > 0:
        size = min(STEP, shift - same, start - same - shift)
        here = text[start - same - size : start - same]
        there = text[start - same - size - shift : start - same - shift]
        if here != there:
            pairs = zip(reversed(here), reversed(there), strict=True)
            return same + next(n for n, (one, other) in enumerate(pairs) if one != other)
        same += size
    return same


def _same_behind(text: bytes, start: int, shift: int) -> int:
    """Count the bytes from `start` on that stand `shift` bytes earlier too."""
    same = 0
    while same < shift and start + same < len(text):
        size = min(STEP, shift - same, len(text) - start - same)
        here = text[start + same : start + same + size]
        there = text[start + same - shift : start + same - shift + size]
        if here != there:
            pairs = zip(here, there, strict=True)
            return same + next(n for n, (one, other) in enumerate(pairs) if one != other)
        same += size
    return same


Text = bytes
"""A file's bytes: in memory, or an `mmap`, which is sliced and searched in the same way."""

CHUNK = 1 << 20
ENOUGH_UNITS = 8
"""So many units in a row are no accident, whatever stands behind them."""

_PLACE = re.compile(
    rb"\*[1-9][0-9]{0,6}\r\n\$[1-9][0-9]?\r\n[A-Za-z]|\$(?P<size>[0-9]{1,9})\r\n|#TS:"
)
_HEAD = re.compile(rb"\*[1-9][0-9]{0,9}\r\n|#[^\n\0]{0,1021}\n")
_NEXT = re.compile(rb"\$[0-9]{1,9}\r\n|\*[0-9]{1,9}\r\n|#|\Z")
_MULTI = re.compile(rb"\*1\r\n\$5\r\n(?i:MULTI)\r\n")
_OF_MULTI = re.compile(rb"\*1\r\n|\$5\r\n(?i:MULT)|(?i:ULTI)\r\n")
"""What damage at either end leaves of it."""


class GapKind(Enum):
    """What a gap was found to be."""

    TORN = "the beginning of a command"
    OPEN = "a transaction without its EXEC"
    NULS = "zero bytes"
    CORRUPT = "bytes that are no command, or not a whole one"
    DUPLICATE = "bytes that stand there twice"


@dataclass(frozen=True)
class Gap:
    """Bytes that are not kept."""

    start: int
    end: int
    kind: GapKind
    fault: int
    """Where the first byte stands that does not fit."""

    @property
    def size(self) -> int:
        """How many bytes."""
        return self.end - self.start


@dataclass(frozen=True)
class Regions:
    """A file, parted."""

    size: int
    kept: tuple[Span, ...]
    """Complete units, in order; the first begins where the commands do, and may be empty."""
    gaps: tuple[Gap, ...]
    corrections: tuple[Correction, ...] = ()
    """Wrong bytes that were put right."""


def part(
    text: Text, arities: Mapping[bytes, int], start: int = 0, *, correcting: bool = True
) -> Regions:
    """Part the commands of a file, from `start` on, into what is whole and what is not.

    Single wrong bytes are put right in `text` itself where it is a map and `correcting` is set.
    """
    size = len(text)
    reading = _Reading(text, arities, Others(text, arities))
    run = reading.run(start)
    kept = [Span(start, start + run.scan.safe_end)]
    gaps: list[Gap] = []
    corrections: list[Correction] = []
    while (end := kept[-1].end) < size:
        correction = reading.correct(end, run) if correcting else None
        if correction is not None:
            corrections.append(correction)
            start = reading.begin_again(end, run, correction)
            run = reading.run(start)
            kept[-1] = Span(kept[-1].start, start + run.scan.safe_end)
            continue
        search = _Search(reading, end, run)
        found = search.next()
        start, run = found or (size, run)
        kind = _kind(text, Span(end, start), search.first)
        gaps.append(Gap(end, start, kind, search.fault))
        if found is None:
            break
        again = end_of_copy(text, end, start, kept[-1].start)
        until = start + run.scan.safe_end
        # Damage before a unit may look like an annotation and take its first line: a copy that is
        # aligned with that would end inside a unit.
        if again and again <= until and not scan.scan(slices(text, Span(start, again))).excess:
            gaps.append(Gap(start, again, GapKind.DUPLICATE, start))
            start = again
        kept.append(Span(start, until))
    return Regions(size, tuple(kept), tuple(gaps), tuple(corrections))


@dataclass(frozen=True)
class _Reading:
    """A file, and which commands may stand in it."""

    text: Text
    arities: Mapping[bytes, int]
    others: Others

    def run(self, start: int) -> Run:
        """Read from an offset to the first byte that does not fit."""
        run = scan.run(_chunks(self.text, start), self.arities, self.others)
        end = start + run.scan.safe_end
        if run.scan.tail is not Tail.CORRUPT or run.in_transaction or start + run.command > end:
            return run
        damaged = self.others.damaged_before(start, end)
        if damaged is None:
            return run
        at = damaged - start
        return replace(run, scan=replace(run.scan, safe_end=at, fault=at), command=at)

    def correct(self, end: int, run: Run) -> Correction | None:
        """Put the byte right that ended a run, whose last unit ends at `end`, if it is but one."""
        text: object = self.text
        if run.scan.tail is not Tail.CORRUPT or not isinstance(text, mmap.mmap):
            return None
        base = end - run.scan.safe_end
        return frames.correct(text, base + run.command, base + run.scan.fault, self.arities)

    def begin_again(self, end: int, run: Run, correction: Correction) -> int:
        """Return where to read on from when that byte is right."""
        # a command that says too little of itself seems to be whole, and ends before its end
        return end if correction.at >= end else end - run.scan.safe_end + run.command


def put(text: Text, corrections: Sequence[Correction], *, right: bool) -> None:
    """Put bytes right again, or back to what the file has, in `text` itself where it is a map."""
    mapped: object = text
    if isinstance(mapped, mmap.mmap):
        for one in corrections if right else reversed(corrections):
            mapped[one.at] = one.right if right else one.wrong


def _chunks(text: Text, start: int) -> Iterator[bytes]:
    """Yield the bytes from `start`: few at first, as most places looked at hold no unit."""
    step = CHUNK if start == 0 else 1 << 12
    while start < len(text):
        yield text[start : start + step]
        start += step
        step = min(CHUNK, step * 4)


def slices(text: Text, span: Span) -> Iterator[bytes]:
    """Yield the bytes of a span, `CHUNK` at a time."""
    for at in range(span.start, span.end, CHUNK):
        yield text[at : min(at + CHUNK, span.end)]


def _kind(text: Text, gap: Span, run: Run) -> GapKind:
    if not any(some.strip(b"\0") for some in slices(text, gap)):
        return GapKind.NULS
    if gap.end == len(text):
        kinds = {
            Tail.TORN_COMMAND: GapKind.TORN,
            Tail.OPEN_TRANSACTION: GapKind.OPEN,
            Tail.NULS: GapKind.NULS,
        }
        return kinds.get(run.scan.tail, GapKind.CORRUPT)
    return GapKind.CORRUPT


class _Search:
    """The next units behind the damage that ended `run`, whose last unit ends at `end`."""

    def __init__(self, reading: _Reading, end: int, run: Run) -> None:
        self._reading = reading
        self._text = reading.text
        self._end = end
        self.first = run
        base = end - run.scan.safe_end
        self.fault = base + run.scan.fault
        self._command = base + run.command
        self._closed: int | None = None
        """Behind the last EXEC of a transaction that the damage hit."""

    def next(self) -> tuple[int, Run] | None:
        """Return where units follow, and how far; None: nowhere."""
        at = self._begin()
        while place := _PLACE.search(self._text, at):
            at = place.start()
            if place["size"] is not None:
                at = self._behind_argument(place) or at + 1
                continue
            run = self._reading.run(at)
            behind = at + run.scan.fault
            if run.scan.tail is Tail.CORRUPT and self._is_rest(at, run):
                at = self._closed = self._behind_exec(behind)
            elif self._is_whole(at, run):
                return at, run
            else:
                at += 1
        return None

    def _begin(self) -> int:
        """Return from where on to look: commands before the damage belong to its transaction."""
        text, command = self._text, max(self._end, self._command)
        if exec_ := EXEC.match(text, command):
            self._closed = exec_.end()
            return self._closed
        if _MULTI.match(text, command) and self.first.in_transaction:
            return command
        return command + 1

    def _behind_argument(self, place: re.Match[bytes]) -> int | None:
        """Return where a whole argument ends; None: it is none."""
        end = place.end() + int(place["size"])
        text = self._text
        is_one = text[end : end + 2] == resp.CRLF and _NEXT.match(text, end + 2)
        return end + 2 if is_one else None

    def _is_rest(self, start: int, run: Run) -> bool:
        """Return whether the rest of a transaction follows: an EXEC without a MULTI."""
        stopped = start + run.command
        return bool(EXEC.match(self._text, stopped)) and not self._has_multi(start, stopped)

    def _behind_exec(self, at: int) -> int:
        found = EXEC.search(self._text, at)
        return found.end() if found else at + 1

    def _has_multi(self, start: int, end: int) -> bool:
        """Return whether a transaction begins between units from `start` to `end`."""
        return _MULTI.search(self._text, start, end) is not None

    def _is_whole(self, start: int, run: Run) -> bool:
        """Return whether units of the file follow from `start`, not some that its data holds."""
        end = start + run.scan.safe_end
        if end == start:
            return False
        if run.scan.tail is not Tail.CORRUPT:
            return True
        if not self._has_multi(start, end) and self._may_be_inside(start):
            return False
        if _HEAD.match(self._text, end):
            return True
        behind = self._text[end : end + 3]
        return not behind.startswith(b"\r\n") and self._has_units(start, end)

    def _may_be_inside(self, start: int) -> bool:
        """Return whether commands behind this gap may follow a MULTI that it holds."""
        if self._closed is None and self.first.in_transaction:
            return True
        since = self._end if self._closed is None else self._closed
        return _OF_MULTI.search(self._text, since, start) is not None

    def _has_units(self, start: int, end: int) -> bool:
        text = self._text[start : min(end, start + CHUNK)]
        return len(re.findall(rb"(?:\A|\r\n)(?=\*[1-9])", text)) >= ENOUGH_UNITS


_SELECT = re.compile(rb"\$6\r\n(?i:SELECT)\r\n\$[0-9]{1,2}\r\n([0-9]{1,2})\r\n")
MOST_KEYS = 200_000
"""So many families of keys are remembered at most."""


def selected(text: bytes) -> set[int]:
    """Return each database that the bytes of a file select, damaged parts too."""
    return {int(found[1]) for found in _SELECT.finditer(text)}


SEVERAL = -1
"""In the place of a database: keys of this kind are in more than one."""


class Databases:
    """Which keys were seen in which database."""

    def __init__(self, seen: Iterable[int]) -> None:
        self.seen = frozenset(seen) or frozenset({0})
        self._of: dict[bytes, int] = {}

    @property
    def only(self) -> int | None:
        """The database, where there is but one."""
        return next(iter(self.seen)) if len(self.seen) == 1 else None

    def learn(self, key: bytes, db: int) -> None:
        """Remember that a key is in a database."""
        family = _family(key)
        if self._of.setdefault(family, db) != db and self._of[family] >= 0:
            self._of[family] = SEVERAL
        elif len(self._of) > MOST_KEYS:
            self._of.pop(family)

    def infer(self, keys: Iterable[bytes], following: int | None) -> int | None:
        """Return the database that commands with these keys are for; None: it cannot be known.

        Args:
            keys: Of all commands from the gap to the next SELECT.
            following: The database that is selected behind them: a server selects only another.
        """
        if self.only is not None:
            return self.only
        known = {db for key in keys if (db := self._of.get(_family(key), SEVERAL)) != SEVERAL}
        if len(known) == 1:
            return None if following in known else known.pop()
        left = self.seen - {following}
        if not known and following is not None and len(left) == 1:
            return next(iter(left))
        return None


def _family(key: bytes) -> bytes:
    """Return what keys of one kind begin with: of a queue's, its name."""
    head = key.split(b":")[:-1][:2]
    return b":".join(head) if head else key
