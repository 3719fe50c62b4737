"""Ranks and selects the bulk deletions to restore in export mode.

Bulk deletions include flushes and drains. Lists of deletions are ordered oldest first.
"""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.data.archive.layout import shown_time
from sturdis.data.restore.queues.exports import Part
from sturdis.errors import ArchiveError
from sturdis.text import units

SHOWN = 5
"""Maximum number of bulk deletions listed in an error message."""

DELETION = "deletion"
"""The kind used for losses from older versions of Sturdis, which did not record a cause."""

_FITTING = {
    "flush": (("flush", "restart", DELETION), ("obliterate",)),
    "obliterate": (("obliterate", DELETION), ("flush", "restart")),
    "drain": (("drain",), ("eviction", "")),
    "clean": (("clean",), ("",)),
    "del": (("del", "eviction"), ("drain", "obliterate", DELETION, "")),
}
"""Maps each `before:KIND` to its exact and fallback deletion kinds."""


class Candidate(Struct, frozen=True):
    """A bulk deletion that affected at least one of the selected queues."""

    time_ms: int
    """The timestamp that identifies the deletion, like `Loss.export_ms`."""
    unfinished: int = 0
    finished: int = 0
    """The number of finished jobs deleted from the selected queues."""
    is_deletion: bool = False
    """Whether it is recorded as a loss."""
    is_major: bool = False
    is_open: bool = False
    """Whether the loss has been neither restored nor acknowledged."""
    is_quiet: bool = False
    """Whether the deletion is listed like a loss but triggers no alert."""
    is_accepted: bool = False
    kind: str = ""
    base_ms: int = 0
    noticed_ms: int = 0
    part: Part | None = None

    @property
    def is_certain(self) -> bool:
        """Whether the jobs were definitely deleted in bulk, not run or individually removed."""
        return self.kind not in ("", "remove")

    @property
    def is_unsettled(self) -> bool:
        """Whether this may still need restoring. Restores of a clean are not always recorded."""
        return self.is_open or self.kind == "clean"

    @property
    def what(self) -> str:
        """The deletion's kind and job count, for messages."""
        jobs = units.counted(self.unfinished + self.finished, "job")
        return f"{self.kind or 'unknown cause'}: {jobs}"

    def __str__(self) -> str:
        return f"{shown_time(self.time_ms)} ({self.what})"


class Selection(Struct, frozen=True):
    """The deletions to restore, and other deletions to report to the user."""

    chosen: Sequence[Candidate]
    named: Candidate | None = None
    """The deletion that the user requested. Its uncertain jobs are also restored."""
    left: Sequence[Candidate] = ()


def all_after(
    accidents: Sequence[Candidate], time_ms: int, *, is_export: bool, names_queues: bool
) -> Selection:
    """Select every deletion after the given time.

    Args:
        accidents: The deletions since the last export before `time_ms`.
        time_ms: The requested time.
        is_export: Whether `time_ms` exactly matches an export.
        names_queues: Whether the user specified the queues.
    """
    listed = (accident for accident in accidents if accident.is_deletion or accident.is_quiet)
    named = next((accident for accident in listed if accident.time_ms == time_ms), None)
    if named or is_export:  # match by identifying timestamp, since detection came much later
        later = [accident for accident in accidents if accident.time_ms >= time_ms]
    else:
        later = [accident for accident in accidents if accident.noticed_ms > time_ms]
    # Skip acknowledged losses, unless there is nothing else to restore.
    chosen = [accident for accident in later if accident is named or not accident.is_accepted]
    chosen = chosen or later
    has_certain = any(accident.is_certain for accident in chosen)
    if names_queues and not (named or has_certain):  # fall back to unexplained losses
        named = next((accident for accident in chosen if not accident.kind), None)
    return Selection(chosen, named)


def only_first(later: Selection, recent: Sequence[Candidate]) -> Selection:
    """Narrow a selection to one deletion, and list other unresolved losses separately."""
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
    """Return the deletions that best match `kind`, or the most severe if it is empty."""
    ranks = [(_rank(accident, kind), accident) for accident in accidents]
    ranked = [((accident.is_accepted, rank), accident) for rank, accident in ranks if rank]
    best = min((rank for rank, _accident in ranked), default=None)
    return [accident for rank, accident in ranked if rank == best]


def _rank(accident: Candidate, kind: str) -> int:
    """Rank how well a deletion matches `kind`, where 1 is best and 0 is no match."""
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
    """Select the deletion for `before:KIND`, or for `latest` if `kind` is empty.

    Return None if no deletion matches.

    Raises:
        ArchiveError: `archive.moment` if several deletions match.
    """
    matches = fitting(accidents, kind)
    if not matches:
        return None
    unsettled = [accident for accident in matches if accident.is_unsettled]
    if kind == "flush" or not (kind or names_queues):
        chosen = matches[-1]  # even if already restored, so that reruns are idempotent
    elif len(unsettled) > 1:
        raise _several_fit(unsettled)
    else:
        chosen = (unsettled or matches)[-1]
    beside = [accident for accident in accidents if accident.base_ms == chosen.base_ms]
    losses = (accident for accident in accidents if accident.is_open and accident.is_certain)
    left = [accident for accident in losses if accident is not chosen]
    return Selection(_with_doubtful(chosen, beside), chosen if names_queues or kind else None, left)


def _with_doubtful(chosen: Candidate, nearby: Sequence[Candidate]) -> list[Candidate]:
    """Add nearby removals and unexplained losses, so that the plan can count them."""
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
