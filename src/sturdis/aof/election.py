"""Which of several servers becomes master, and whose data may be replaced without a copy.

render/scripts/election.awk does the same in pods; one table tests both.
docs/decisions/sentinel.md#who-is-master.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Literal, TypeVar, get_args

from msgspec import Struct, structs

from sturdis import units
from sturdis.aof.stamp import Stamp

State = Literal["whole", "empty", "repaired", "damaged", "unseen"]

Place = TypeVar("Place")

MAJORITY = 2
"""Members with whole data that may decide without the third."""


class Holding(Struct, frozen=True):
    """The data of one member. Only whole data is known to have all writes up to its position."""

    state: State
    stamp: Stamp | None = None
    """The last one in its files."""
    after: int = 0
    """Bytes of writes in its increments after the stamp, or all of them if there is none."""
    is_exact: bool = True
    """False if its base may contain further writes, so that `after` is a lower bound."""
    written: int = 0
    """Unix time of the last change of its files."""
    was_master: bool = False
    """If so, the writes after its stamp may belong to no other member's history."""
    problem: str = ""
    """Why it is damaged or unseen."""

    @property
    def stamped(self) -> tuple[int, int]:
        """The term and sequence of its stamp; zeros without one."""
        return (self.stamp.term, self.stamp.sequence) if self.stamp else (0, 0)

    @property
    def position(self) -> tuple[int, int, int]:
        """Term, sequence, and bytes after the stamp."""
        return (*self.stamped, self.after)

    def __str__(self) -> str:
        if self.state in ("empty", "unseen"):
            return f"{self.state}: {self.problem}" if self.problem else self.state
        term, sequence = self.stamped
        reach = f"term {term}, stamp {sequence}" if self.stamp else "no recorded position"
        more = f", then {units.human_bytes(self.after)} of writes" if self.after else ""
        return f"{self.state}, {reach}{more}" + (f": {self.problem}" if self.problem else "")


def parse_holding(line: str) -> Holding:
    """Read a line of the pod scripts: STATE TERM SEQUENCE AFTER EXACT WRITTEN HISTORY."""
    word, *rest = line.split() or [""]
    state = next((known for known in get_args(State) if known == word), None)
    match rest:
        case [*numbers, history] if state and all(map(str.isdecimal, numbers)):
            with suppress(ValueError):
                term, sequence, after, exact, written = map(int, numbers)
                stamp = Stamp(term, sequence, history) if sequence else None
                return Holding(state, stamp, after, bool(exact), written)
    return Holding("unseen", problem=f"its script printed {line!r}")


def as_damaged(holding: Holding, problem: str) -> Holding:
    """Return `holding` as data that no server loads; writes before its position may be missing."""
    return structs.replace(holding, state="damaged", problem=problem)


def elect(holdings: Sequence[Holding], named: int | None) -> int | None:
    """Return the member that is furthest along; None: that cannot be known.

    Args:
        holdings: The data of each member.
        named: The last master according to the sentinels, which wins a tie.
    """
    filled = [number for number, one in enumerate(holdings) if one.state != "empty"]
    if not filled:
        return named or 0
    others = foreign(holdings)
    whole = [n for n in filled if holdings[n].state == "whole" and n not in others]
    if not whole:
        return filled[0] if [holdings[number].state for number in filled] == ["repaired"] else None
    best = _furthest(holdings, whole, named)
    doubts = others | {n for n in filled if _may_be_further(holdings[n], holdings[best])}
    return best if not doubts or len(set(whole) - doubts) >= MAJORITY else None


def named_master(views: Sequence[tuple[int, Place]]) -> Place | None:
    """Return the master that the sentinels name; None: none of them names one.

    The latest failover counts, even if only one sentinel knows of it yet. Within an epoch most
    sentinels decide, and then the first. render/scripts/master.sh does the same in pods.

    Args:
        views: Each sentinel's `config-epoch`, and the master that it gives to clients.
    """
    if not views:
        return None
    return max(views, key=lambda view: (view[0], views.count(view)))[1]


def foreign(holdings: Sequence[Holding]) -> set[int]:
    """Return the members whose data may be another deployment's.

    If lineages differ, that is every member but those of the lineage which two whole ones share.
    """
    stamped = {n: one.stamp.lineage for n, one in enumerate(holdings) if one.stamp}
    lineages = {number: lineage for number, lineage in stamped.items() if lineage}
    if len(set(lineages.values())) <= 1:
        return set()
    whole = Counter(lineage for n, lineage in lineages.items() if holdings[n].state == "whole")
    return {number for number, lineage in lineages.items() if whole[lineage] < MAJORITY}


def describe(holdings: Sequence[Holding]) -> list[str]:
    """Return a line for each member."""
    others = foreign(holdings)
    return [
        f"{one}; it began in another deployment than the data of another server"
        if number in others
        else str(one)
        for number, one in enumerate(holdings)
    ]


def _furthest(holdings: Sequence[Holding], whole: Sequence[int], named: int | None) -> int:
    ranked = sorted(
        whole, key=lambda n: (holdings[n].stamped, n == named, holdings[n].written), reverse=True
    )
    first = holdings[ranked[0]]
    if first.stamp is None and not first.is_exact:  # its increments begin at an unknown point
        return ranked[0]
    return max(ranked, key=lambda number: holdings[number].position)


def _may_be_further(other: Holding, best: Holding) -> bool:
    if other.state == "whole":
        return other.stamp is None and not other.is_exact and best.stamp is not None
    return other.stamp is None or other.position > best.position


def covers(source: Stamp | None, member: Holding) -> bool:
    """Return whether whole data with the stamp `source` is known to have all writes of `member`."""
    if member.state == "empty":
        return True
    if member.state != "whole" or member.stamp is None or source is None:
        return False
    shared = {source.parent: source.branch, source.history: source.sequence}
    reach = shared.get(member.stamp.history, 0)
    if member.is_exact and not member.after:
        return member.stamp.sequence <= reach
    return member.stamp.sequence < reach and not member.was_master
