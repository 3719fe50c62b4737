"""Manages the silence file that suspends notifications, and the summary sent afterward."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from sturdis.errors import DataError, FormatError
from sturdis.health.watch.alerting.safety_net import USUAL_RATE_VARIANT
from sturdis.health.watch.alerting.tracking import TrackedFinding
from sturdis.health.watch.notices import Notice, NoticeKind, is_problem
from sturdis.health.watch.outcomes import OUTCOME_POSSIBLE_LOSS
from sturdis.model import formats

SILENCE_FILENAME = "silence.json"
"""Stored in the state directory, separately from `state.json` as another process writes it."""


class _Silence(Struct):
    until: float
    format: int = formats.FIRST_VERSION


def request_silence(folder: Path, until: float) -> None:
    """Silence the watcher that uses this state directory until the given Unix time.

    Raises:
        DataError: The state directory is not writable (`data.not_writable`).
    """
    temporary = folder / f"{SILENCE_FILENAME}.new"
    try:
        temporary.write_bytes(formats.encode(_Silence(until)))
        temporary.chmod(0o644)  # the watcher may run as another user
        temporary.replace(folder / SILENCE_FILENAME)
    except OSError as error:
        raise DataError(
            "data.not_writable",
            f"cannot save the silence in {folder}",
            why=error.strerror or str(error),
            do="run this command as the same user as the watcher",
        ) from error


def read_silence_end(folder: Path, now: float) -> float | None:
    """Return the current silence's end time, or None if it is absent or unreadable."""
    try:
        content = (folder / SILENCE_FILENAME).read_bytes()
        formats.require_readable(SILENCE_FILENAME, content)
        until = formats.decode(content, _Silence).until
    except (OSError, ValueError, FormatError):
        return None
    return until if until > now else None


def build_catch_up_notices(
    withheld: Sequence[Notice], findings: Mapping[str, TrackedFinding], at: float
) -> list[Notice]:
    """Return the notices to send when a silence ends.

    This includes job losses, digests, resolutions that are still relevant, and all open problems.
    """
    notices = []
    is_new: dict[str, bool] = {}
    resolutions: dict[str, Notice] = {}
    follow_ups = []
    for notice in withheld:
        key = notice.key
        if notice.kind in ("event", "digest", "ready"):
            # A restart is expected during maintenance. A queue's usual failure rate outlasts it.
            is_lasting = notice.lost_jobs or notice.finding.variant == USUAL_RATE_VARIANT
            notices += [notice] if is_lasting or notice.kind != "event" else []
            continue
        is_new.setdefault(key, notice.kind in ("problem", "risk") and not notice.is_escalation)
        if notice.kind != "resolved":
            continue
        resolutions.pop(key, None)
        # A later incident with the same key does not cover the jobs that this one left behind.
        if notice.retry or notice.effective_outcome == OUTCOME_POSSIBLE_LOSS:
            follow_ups.append(notice)
        elif notice.needs_attention or not is_new[key]:
            resolutions[key] = notice
    for key, tracked in findings.items():
        if tracked.notified_urgency and (key in is_new or is_problem(tracked.finding)):
            kind: NoticeKind = "problem" if key in is_new else "reminder"
            kind = kind if is_problem(tracked.finding) else "risk"
            notices.append(Notice(kind, at, tracked.finding, incident=key))
            resolutions.pop(key, None)
    return [*follow_ups, *resolutions.values(), *notices]
