"""Decides which accidents in a store of exports a restore undoes.

An accident is a deletion of jobs, such as a flush or a drain. Lists of them are oldest first.
"""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.data.archive.layout import shown_time
from sturdis.data.restore.queues.exports import Part
from sturdis.errors import ArchiveError
from sturdis.text import units

SHOWN = 5
"""The most accidents that an error lists."""

DELETION = "deletion"
"""The kind for losses recorded by an earlier release, which did not identify the cause."""

_FITTING = {
    "flush": (("flush", "restart", DELETION), ("obliterate",)),
    "obliterate": (("obliterate", DELETION), ("flush", "restart")),
    "drain": (("drain",), ("eviction", "")),
    "clean": (("clean",), ("",)),
    "del": (("del", "eviction"), ("drain", "obliterate", DELETION, "")),
}
"""For each `before:KIND`, the matching accident kinds, then those it may be recorded as."""


class Candidate(Struct, frozen=True):
    """An accident that has hit some of the chosen queues."""

    time_ms: int
    """The time that identifies the accident, like `Loss.export_ms`."""
    unfinished: int = 0
    finished: int = 0
    """How many unfinished and finished jobs it took from those queues."""
    is_deletion: bool = False
    """Whether it is recorded as a loss."""
    is_major: bool = False
    is_open: bool = False
    """Whether that loss is neither undone nor accepted."""
    is_quiet: bool = False
    """Whether it raises no alarm, but is listed with its `time_ms` like a loss."""
    is_accepted: bool = False
    kind: str = ""
    base_ms: int = 0
    noticed_ms: int = 0
    part: Part | None = None

    @property
    def is_certain(self) -> bool:
        """Whether its jobs are known not to have run, nor to have been removed one by one."""
        return self.kind not in ("", "remove")

    @property
    def is_unsettled(self) -> bool:
        """Whether somebody may still want to undo it. Nothing records the undo of every clean."""
        return self.is_open or self.kind == "clean"

    @property
    def what(self) -> str:
        """The accident's kind and number of jobs, for messages."""
        jobs = units.counted(self.unfinished + self.finished, "job")
        return f"{self.kind or 'unknown cause'}: {jobs}"

    def __str__(self) -> str:
        return f"{shown_time(self.time_ms)} ({self.what})"


class Selection(Struct, frozen=True):
    """The accidents that a restore reads, and those that it only mentions."""

    chosen: Sequence[Candidate]
    named: Candidate | None = None
    """The one that the user has asked for, whose doubtful jobs are restored too."""
    left: Sequence[Candidate] = ()


def all_after(
    accidents: Sequence[Candidate], time_ms: int, *, is_export: bool, names_queues: bool
) -> Selection:
    """Select every accident after a time.

    Args:
        accidents: Those since the last export before that time.
        time_ms: The time.
        is_export: Whether an export has exactly that time.
        names_queues: Whether the user has named the queues.
    """
    listed = (accident for accident in accidents if accident.is_deletion or accident.is_quiet)
    named = next((accident for accident in listed if accident.time_ms == time_ms), None)
    if named or is_export:  # the time identifies accidents, which were noticed much later
        later = [accident for accident in accidents if accident.time_ms >= time_ms]
    else:
        later = [accident for accident in accidents if accident.noticed_ms > time_ms]
    # An accepted loss stays lost, unless the user can mean nothing else.
    chosen = [accident for accident in later if accident is named or not accident.is_accepted]
    chosen = chosen or later
    has_certain = any(accident.is_certain for accident in chosen)
    if names_queues and not (named or has_certain):  # then its unexplained jobs are meant
        named = next((accident for accident in chosen if not accident.kind), None)
    return Selection(chosen, named)


def only_first(later: Selection, recent: Sequence[Candidate]) -> Selection:
    """Narrow a selection to one accident. Open losses among the `recent` ones are mentioned."""
    certain = [accident for accident in later.chosen if accident.is_certain]
    first = later.named or next(iter(certain), None)
    if first is None:
        return later
    left = {accident.time_ms: accident for accident in recent if accident.is_open}
    left |= {accident.time_ms: accident for accident in certain if accident.is_unsettled}
    left.pop(first.time_ms, None)
    before = [accident for accident in later.chosen if accident.base_ms <= first.base_ms]
    return Selection(
        _with_doubtful(first, before), later.named, [*map(left.__getitem__, sorted(left))]
    )


def fitting(accidents: Sequence[Candidate], kind: str) -> list[Candidate]:
    """Return the accidents that best match a `before:` kind; with no kind, the worst ones."""
    ranks = [(_rank(accident, kind), accident) for accident in accidents]
    ranked = [((accident.is_accepted, rank), accident) for rank, accident in ranks if rank]
    best = min((rank for rank, _accident in ranked), default=None)
    return [accident for rank, accident in ranked if rank == best]


def _rank(accident: Candidate, kind: str) -> int:
    """Return how well an accident matches a kind: 1 is best, and 0 not at all."""
    if kind:
        matching, similar = _FITTING[kind]
        if accident.kind in matching:
            return 1 if accident.is_deletion else 2
        return 3 if accident.kind in similar else 0
    if accident.is_major or accident.kind == DELETION:
        return 1
    if accident.is_deletion:
        return 2
    return 3 if accident.unfinished and accident.kind != "remove" else 4


def single(accidents: Sequence[Candidate], kind: str, *, names_queues: bool) -> Selection | None:
    """Select the accident that `before:KIND` means, or with no kind `latest`; None if none fits.

    Raises:
        ArchiveError: `archive.moment`: several fit.
    """
    matches = fitting(accidents, kind)
    if not matches:
        return None
    unsettled = [accident for accident in matches if accident.is_unsettled]
    if kind == "flush" or not (kind or names_queues):
        chosen = matches[-1]  # even if it is undone: the same command must not undo another
    elif len(unsettled) > 1:
        raise _several_fit(unsettled)
    else:
        chosen = (unsettled or matches)[-1]
    beside = [accident for accident in accidents if accident.base_ms == chosen.base_ms]
    losses = (accident for accident in accidents if accident.is_open and accident.is_certain)
    left = [accident for accident in losses if accident is not chosen]
    return Selection(_with_doubtful(chosen, beside), chosen if names_queues or kind else None, left)


def _with_doubtful(chosen: Candidate, nearby: Sequence[Candidate]) -> list[Candidate]:
    """Add the removals and unexplained jobs near an accident, which the plan has to count."""
    doubtful = (accident for accident in nearby if not accident.is_certain)
    return [chosen, *(accident for accident in doubtful if accident is not chosen)]


def _several_fit(candidates: Sequence[Candidate]) -> ArchiveError:
    newest_first = sorted(candidates, key=lambda accident: -accident.time_ms)
    points = [*dict.fromkeys(shown_time(accident.time_ms) for accident in newest_first)]
    options = "".join(f"\n  --to {point} --only" for point in points[:SHOWN])
    return ArchiveError(
        "archive.moment",
        "several bulk deletions match, so nothing was restored",
        why=f"the matches are {units.listed([*map(str, newest_first)], SHOWN)}",
        do=f"run the command again, and replace any --to option with one of these:{options}",
    )
