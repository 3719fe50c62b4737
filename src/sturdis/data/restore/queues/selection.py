"""Ranks and selects the bulk deletions to restore in export mode.

Bulk deletions include flushes and drains. Lists of deletions are ordered oldest first.
"""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.data.archive.layout import format_time_ms
from sturdis.data.restore.queues.export_parts import ExportPart
from sturdis.errors import ArchiveError
from sturdis.text import units

MAX_DELETIONS_SHOWN = 5
"""Maximum number of bulk deletions listed in an error message."""

_FLUSH_KINDS = (("flush", "restart"), ("obliterate",))

_MATCHING_KINDS = {
    "flush": _FLUSH_KINDS,
    "flushdb": _FLUSH_KINDS,  # exports do not show which command flushed a database
    "obliterate": (("obliterate",), ("flush", "restart")),
    "drain": (("drain",), ("eviction", "")),
    "clean": (("clean",), ("",)),
    "del": (("del", "eviction"), ("drain", "obliterate", "")),
}
"""Maps each `before:KIND` to its exact and fallback deletion kinds."""


class DeletionCandidate(Struct, frozen=True):
    """A bulk deletion that affected at least one of the selected queues."""

    time_ms: int
    """The timestamp that identifies the deletion, like `DeletedJob.export_ms`."""
    unfinished: int = 0
    finished: int = 0
    """The number of finished jobs deleted from the selected queues."""
    is_deletion: bool = False
    """Whether the backup recorded this deletion as a loss."""
    is_major: bool = False
    is_open: bool = False
    """Whether the loss has been neither restored nor acknowledged."""
    is_quiet: bool = False
    """Whether the deletion is listed like a loss but triggers no alert."""
    is_accepted: bool = False
    kind: str = ""
    base_ms: int = 0
    noticed_ms: int = 0
    part: ExportPart | None = None

    @property
    def is_certain(self) -> bool:
        """Whether the jobs were definitely deleted in bulk, not run or individually removed."""
        return self.kind not in ("", "remove")

    @property
    def may_need_restore(self) -> bool:
        """Whether this may still need restoring. Restores of a clean are not always recorded."""
        return self.is_open or self.kind == "clean"

    @property
    def what(self) -> str:
        """The deletion's kind and job count, for messages."""
        jobs = units.pluralize(self.unfinished + self.finished, "job")
        return f"{self.kind or 'unknown cause'}: {jobs}"

    def __str__(self) -> str:
        return f"{format_time_ms(self.time_ms)} ({self.what})"


class DeletionSelection(Struct, frozen=True):
    """The deletions to restore, and other deletions to report to the user."""

    chosen: Sequence[DeletionCandidate]
    named: DeletionCandidate | None = None
    """The deletion that the user requested. Its uncertain jobs are also restored."""
    left: Sequence[DeletionCandidate] = ()


def select_all_after(
    accidents: Sequence[DeletionCandidate], time_ms: int, *, is_export: bool, names_queues: bool
) -> DeletionSelection:
    """Select every deletion after the given time.

    Args:
        accidents: The deletions since the last export before `time_ms`.
        time_ms: The requested time.
        is_export: Whether `time_ms` exactly matches an export.
        names_queues: Whether the user specified the queues.
    """
    reported = (deletion for deletion in accidents if deletion.is_deletion or deletion.is_quiet)
    requested = next((deletion for deletion in reported if deletion.time_ms == time_ms), None)
    if requested or is_export:  # match by identifying timestamp, since detection came much later
        later = [deletion for deletion in accidents if deletion.time_ms >= time_ms]
    else:
        later = [deletion for deletion in accidents if deletion.noticed_ms > time_ms]
    # Skip acknowledged losses, unless there is nothing else to restore.
    chosen = [deletion for deletion in later if deletion is requested or not deletion.is_accepted]
    chosen = chosen or later
    has_certain = any(deletion.is_certain for deletion in chosen)
    if names_queues and not (requested or has_certain):  # fall back to unexplained losses
        requested = next((deletion for deletion in chosen if not deletion.kind), None)
    return DeletionSelection(chosen, requested)


def select_first(
    later: DeletionSelection, recent: Sequence[DeletionCandidate]
) -> DeletionSelection:
    """Narrow a selection to one deletion, and list other unresolved losses separately."""
    certain = [deletion for deletion in later.chosen if deletion.is_certain]
    first = later.named or next(iter(certain), None)
    if first is None:
        return later
    remaining = {deletion.time_ms: deletion for deletion in recent if deletion.is_open}
    remaining |= {deletion.time_ms: deletion for deletion in certain if deletion.may_need_restore}
    remaining.pop(first.time_ms, None)
    before = [deletion for deletion in later.chosen if deletion.base_ms <= first.base_ms]
    return DeletionSelection(
        _include_uncertain(first, before),
        later.named,
        [*map(remaining.__getitem__, sorted(remaining))],
    )


def find_best_matches(accidents: Sequence[DeletionCandidate], kind: str) -> list[DeletionCandidate]:
    """Return the deletions that best match `kind`, or the most severe if it is empty."""
    ranks = [(_rank_match(deletion, kind), deletion) for deletion in accidents]
    ranked = [((deletion.is_accepted, rank), deletion) for rank, deletion in ranks if rank]
    best = min((rank for rank, _deletion in ranked), default=None)
    return [deletion for rank, deletion in ranked if rank == best]


def _rank_match(deletion: DeletionCandidate, kind: str) -> int:
    """Rank how well a deletion matches `kind`, where 1 is best and 0 is no match."""
    if kind:
        matching, similar = _MATCHING_KINDS[kind]
        if deletion.kind in matching:
            return 1 if deletion.is_deletion else 2
        return 3 if deletion.kind in similar else 0
    if deletion.is_major:
        return 1
    if deletion.is_deletion:
        return 2
    return 3 if deletion.unfinished and deletion.kind != "remove" else 4


def select_single(
    accidents: Sequence[DeletionCandidate], kind: str, *, names_queues: bool
) -> DeletionSelection | None:
    """Select the deletion for `before:KIND`, or for `latest` if `kind` is empty.

    Return None if no deletion matches.

    Raises:
        ArchiveError: `archive.moment` if several deletions match.
    """
    matches = find_best_matches(accidents, kind)
    if not matches:
        return None
    unresolved = [deletion for deletion in matches if deletion.may_need_restore]
    if kind == "flush" or not (kind or names_queues):
        chosen = matches[-1]  # even if already restored, so that reruns are idempotent
    elif len(unresolved) > 1:
        raise _multiple_matches_error(unresolved)
    else:
        chosen = (unresolved or matches)[-1]
    nearby = [deletion for deletion in accidents if deletion.base_ms == chosen.base_ms]
    losses = (deletion for deletion in accidents if deletion.is_open and deletion.is_certain)
    remaining = [deletion for deletion in losses if deletion is not chosen]
    return DeletionSelection(
        _include_uncertain(chosen, nearby), chosen if names_queues or kind else None, remaining
    )


def _include_uncertain(
    chosen: DeletionCandidate, nearby: Sequence[DeletionCandidate]
) -> list[DeletionCandidate]:
    """Add nearby removals and unexplained losses, so that the plan can count them."""
    uncertain = (deletion for deletion in nearby if not deletion.is_certain)
    return [chosen, *(deletion for deletion in uncertain if deletion is not chosen)]


def _multiple_matches_error(candidates: Sequence[DeletionCandidate]) -> ArchiveError:
    newest_first = sorted(candidates, key=lambda deletion: -deletion.time_ms)
    points = [*dict.fromkeys(format_time_ms(deletion.time_ms) for deletion in newest_first)]
    options = "".join(f"\n  --to {point} --only" for point in points[:MAX_DELETIONS_SHOWN])
    return ArchiveError(
        "archive.moment",
        "several bulk deletions match, so nothing was restored",
        why=f"the matches are {units.format_list([*map(str, newest_first)], MAX_DELETIONS_SHOWN)}",
        do=f"run the command again, and replace any --to option with one of these:{options}",
    )
