"""Test cases on which the Python election and the pod scripts must agree."""

from sturdis.model.aof.election import MemberDataState
from sturdis.model.aof.stamp import PositionStamp


def line(state="whole", term=5, sequence=9, after=0, exact=1, written=0):  # noqa: PLR0917  the fields
    return f"{state} {term} {sequence} {after} {exact} {written} aa"


def set_lineage(lineage, text):
    return f"{text.rpartition(' ')[0]} {lineage}.aa"


def unstamped(after, exact=1, written=0):
    return line(state="whole", term=0, sequence=0, after=after, exact=exact, written=written)


WHOLE = line()
BEHIND = line(sequence=3, after=9000)
EMPTY = line("empty", 0, 0)
UNSEEN = line("unseen", 0, 0, exact=0)
DAMAGED_AHEAD = line("damaged", sequence=10)
FOREIGN = set_lineage("ff", line(term=9))

ELECTIONS = {
    "a new deployment": ((EMPTY, EMPTY, EMPTY), None, 0),
    "a tie stays with the last master": ((WHOLE, WHOLE, WHOLE), 1, 1),
    "the master was cut": ((BEHIND, WHOLE, BEHIND), 0, 1),
    "the master lacks its last writes": ((line(after=5), WHOLE, line(after=6)), 0, 2),
    "the master was wiped": ((EMPTY, BEHIND, WHOLE), 0, 2),
    "one is left": ((EMPTY, EMPTY, BEHIND), 0, 2),
    "a later term beats a longer one": ((line(sequence=99), line(term=6), WHOLE), 0, 1),
    "two whole ones need no third": ((UNSEEN, BEHIND, WHOLE), 0, 2),
    "two whole ones outvote a damaged one": ((DAMAGED_AHEAD, WHOLE, BEHIND), 0, 1),
    "a repaired master may have holes": ((line("repaired"), BEHIND, WHOLE), 0, 2),
    "a damaged one that is not ahead": ((line("damaged"), WHOLE, EMPTY), 0, 1),
    "one whole, and a damaged one ahead": ((DAMAGED_AHEAD, WHOLE, EMPTY), 0, None),
    "one whole, and one unseen": ((WHOLE, EMPTY, UNSEEN), 0, None),
    "empty, and one unseen": ((EMPTY, EMPTY, UNSEEN), 0, None),
    "only a repaired one": ((EMPTY, line("repaired"), EMPTY), 0, 1),
    "a repaired and a damaged one": ((DAMAGED_AHEAD, line("repaired"), EMPTY), 0, None),
    "the data of a single server": ((unstamped(0, exact=0), EMPTY, EMPTY), 0, 0),
    "no stamps: the last master": ((unstamped(1, 0), unstamped(99, 0, 7), unstamped(99)), 0, 0),
    "no stamps: the master was cut": ((unstamped(1), unstamped(99), unstamped(50)), 0, 1),
    "no stamps and no master": ((EMPTY, unstamped(9, 0, 1), unstamped(1, 0, 2)), 0, 2),
    "an unstamped backup beside one whole": ((unstamped(0, exact=0), WHOLE, EMPTY), 0, None),
    "an unstamped backup beside two": ((unstamped(0, exact=0), WHOLE, BEHIND), 0, 1),
    "a later term of another deployment": (
        (FOREIGN, set_lineage("1e3", BEHIND), set_lineage("1e3", WHOLE)),
        0,
        2,
    ),
    "another deployment beside one whole": ((FOREIGN, set_lineage("1e3", WHOLE), EMPTY), 0, None),
    "three deployments": (
        (FOREIGN, set_lineage("1e3", WHOLE), set_lineage("1000", WHOLE)),
        0,
        None,
    ),
}
"""Each member's replication position, the last master, and the expected winner."""

OLD = PositionStamp(5, 9, "aa")
LATER = PositionStamp(5, 10, "aa")
NEXT_TERM = PositionStamp(6, 20, "bb", "aa", 9)

CONTAINMENT_CASES = {
    "nothing to lose": (None, MemberDataState("empty"), True),
    "the same stamp, and nothing after it": (OLD, MemberDataState("whole", OLD), True),
    "writes after the same stamp": (OLD, MemberDataState("whole", OLD, 1), False),
    "a base that may hide writes": (OLD, MemberDataState("whole", OLD, is_exact=False), False),
    "the source has the next stamp": (LATER, MemberDataState("whole", OLD, 1), True),
    "a master's own writes": (LATER, MemberDataState("whole", OLD, 1, was_master=True), False),
    "ahead of the source": (OLD, MemberDataState("whole", LATER), False),
    "at the branch": (NEXT_TERM, MemberDataState("whole", OLD, was_master=True), True),
    "writes after the branch": (NEXT_TERM, MemberDataState("whole", OLD, 1), False),
    "a stamp after the branch": (NEXT_TERM, MemberDataState("whole", LATER), False),
    "another history": (PositionStamp(7, 30, "cc", "bb", 20), MemberDataState("whole", OLD), False),
    "damaged": (LATER, MemberDataState("damaged", OLD), False),
    "no stamp in the member": (LATER, MemberDataState("whole", after=1), False),
    "no stamp in the source": (None, MemberDataState("whole", OLD), False),
}
"""The source's stamp, a member, and whether the source is known to have all of it."""

A = "10.0.0.1"
B = "10.0.0.2"
C = "10.0.0.3"

NAMED_MASTERS = {
    "all agree": (((1, B), (1, B), (1, B)), B),
    "only one knows of the failover yet": (((1, A), (2, B), (1, A)), B),
    "one has lost its volume": (((0, A), (3, C), (3, C)), C),
    "epochs are numbers": (((9, C), (10, A), None), A),
    "most decide within an epoch": (((2, C), (2, A), (2, A)), A),
    "an earlier epoch adds no vote": (((2, B), (1, C), (2, C)), B),
    "the first decides a tie": ((None, (0, A), (0, C)), A),
    "none answers": ((None, None, None), None),
}
"""Each sentinel's (epoch, master) reply or None, and the expected master."""
