"""Decides which server becomes master, and whose data may be replaced without a backup.

model/render/scripts/election.awk implements the same logic for pods, and both share one test table.
See docs/decisions/sentinel.md#who-is-master.

A member is a server in the Sentinel group. Its stamp is a counter, stored with the data, that
records replication progress. See stamp.py for the definitions of term, sequence and lineage.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Literal, TypeVar, get_args

from msgspec import Struct, structs

from sturdis.model.aof.stamp import PositionStamp
from sturdis.text import units

DataCondition = Literal["whole", "empty", "repaired", "damaged", "unseen"]

AddressT = TypeVar("AddressT")

MAJORITY = 2
"""Number of members (out of three) with intact data required to elect a master."""


class MemberDataState(Struct, frozen=True):
    """The state of one member's data. Only "whole" data has all writes up to its position."""

    state: DataCondition
    stamp: PositionStamp | None = None
    """The last position stamp in the member's files, if any."""
    after: int = 0
    """Bytes written to the incremental files since the stamp, or in total if there is no stamp."""
    is_exact: bool = True
    """False if the base file may contain additional writes, making `after` a lower bound."""
    written: int = 0
    """Last modification time of the data files, as a Unix timestamp."""
    was_master: bool = False
    """Whether the member was the master. If so, writes after the stamp might not have been
    replicated."""
    problem: str = ""
    """Why the data is damaged or could not be checked."""

    @property
    def stamp_position(self) -> tuple[int, int]:
        """The stamp's (term, sequence), or (0, 0) if there is no stamp."""
        return (self.stamp.term, self.stamp.sequence) if self.stamp else (0, 0)

    @property
    def position(self) -> tuple[int, int, int]:
        """The replication position as (term, sequence, bytes after the stamp)."""
        return (*self.stamp_position, self.after)

    def __str__(self) -> str:
        if self.state in ("empty", "unseen"):
            return f"{self.state}: {self.problem}" if self.problem else self.state
        term, sequence = self.stamp_position
        position = f"term {term}, stamp {sequence}" if self.stamp else "no recorded position"
        suffix = f", then {units.human_bytes(self.after)} of writes" if self.after else ""
        return f"{self.state}, {position}{suffix}" + (f": {self.problem}" if self.problem else "")


def parse_member_state(line: str) -> MemberDataState:
    """Parse a pod script output line: STATE TERM SEQUENCE AFTER EXACT WRITTEN HISTORY."""
    word, *fields = line.split() or [""]
    state = next((candidate for candidate in get_args(DataCondition) if candidate == word), None)
    match fields:
        case [*numbers, history] if state and all(map(str.isdecimal, numbers)):
            with suppress(ValueError):
                term, sequence, after, exact, written = map(int, numbers)
                stamp = PositionStamp(term, sequence, history) if sequence else None
                return MemberDataState(
                    state=state, stamp=stamp, after=after, is_exact=bool(exact), written=written
                )
    return MemberDataState("unseen", problem=f"unexpected output from the check script: {line!r}")


def mark_damaged(holding: MemberDataState, problem: str) -> MemberDataState:
    """Return a copy marked as damaged (unloadable and possibly missing earlier writes)."""
    return structs.replace(holding, state="damaged", problem=problem)


def elect(holdings: Sequence[MemberDataState], named: int | None) -> int | None:
    """Return the index of the most up-to-date member, or None if it cannot be determined.

    Args:
        holdings: Each member's data state.
        named: The last master reported by the sentinels, used to break ties.
    """
    non_empty = [index for index, holding in enumerate(holdings) if holding.state != "empty"]
    if not non_empty:
        return named or 0
    foreign_members = find_foreign_members(holdings)
    intact = [
        member
        for member in non_empty
        if holdings[member].state == "whole" and member not in foreign_members
    ]
    if not intact:
        return (
            non_empty[0] if [holdings[index].state for index in non_empty] == ["repaired"] else None
        )
    best = _pick_most_up_to_date(holdings, intact, named)
    uncertain_members = foreign_members | {
        member for member in non_empty if _may_be_ahead(holdings[member], holdings[best])
    }
    return (
        best if not uncertain_members or len(set(intact) - uncertain_members) >= MAJORITY else None
    )


def pick_reported_master(views: Sequence[tuple[int, AddressT]]) -> AddressT | None:
    """Return the master reported by the sentinels, or None if none of them reports one.

    The latest failover wins, even if only one sentinel has seen it. Within an epoch, the most
    common answer wins, with ties going to the first. model/render/scripts/master.sh implements the
    same logic for pods.

    Args:
        views: A (`config-epoch`, reported master) pair for each sentinel.
    """
    if not views:
        return None
    return max(views, key=lambda view: (view[0], views.count(view)))[1]


def find_foreign_members(holdings: Sequence[MemberDataState]) -> set[int]:
    """Return the members whose data may come from another deployment.

    If lineages differ, a member is foreign unless its lineage is shared by two intact members.
    """
    stamped = {
        member: holding.stamp.lineage for member, holding in enumerate(holdings) if holding.stamp
    }
    lineages = {index: lineage for index, lineage in stamped.items() if lineage}
    if len(set(lineages.values())) <= 1:
        return set()
    intact = Counter(
        lineage for member, lineage in lineages.items() if holdings[member].state == "whole"
    )
    return {index for index, lineage in lineages.items() if intact[lineage] < MAJORITY}


def describe(holdings: Sequence[MemberDataState]) -> list[str]:
    """Return a one-line description of each member."""
    foreign_members = find_foreign_members(holdings)
    return [
        f"{holding}. Its data comes from a different deployment than another server's data"
        if index in foreign_members
        else str(holding)
        for index, holding in enumerate(holdings)
    ]


def _pick_most_up_to_date(
    states: Sequence[MemberDataState], intact_members: Sequence[int], last_master: int | None
) -> int:
    ranked = sorted(
        intact_members,
        key=lambda member: (
            states[member].stamp_position,
            member == last_master,
            states[member].written,
        ),
        reverse=True,
    )
    first = states[ranked[0]]
    if first.stamp is None and not first.is_exact:  # its increments begin at an unknown point
        return ranked[0]
    return max(ranked, key=lambda index: states[index].position)


def _may_be_ahead(member: MemberDataState, best: MemberDataState) -> bool:
    if member.state == "whole":
        return member.stamp is None and not member.is_exact and best.stamp is not None
    return member.stamp is None or member.position > best.position


def contains_all_writes(source: PositionStamp | None, member: MemberDataState) -> bool:
    """Return whether intact data at stamp `source` is known to include `member`'s writes."""
    if member.state == "empty":
        return True
    if member.state != "whole" or member.stamp is None or source is None:
        return False
    shared = {source.parent: source.branch, source.history: source.sequence}
    shared_sequence = shared.get(member.stamp.history, 0)
    if member.is_exact and not member.after:
        return member.stamp.sequence <= shared_sequence
    return member.stamp.sequence < shared_sequence and not member.was_master
