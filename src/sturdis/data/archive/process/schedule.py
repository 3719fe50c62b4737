"""Check whether scheduled restore tests are actually running."""

from msgspec import Struct
from msgspec.structs import replace

from sturdis.data.archive.layout import RestoreTestResult, format_time_ms
from sturdis.errors import ServerError, SturdisError
from sturdis.text import units

GRACE_MS = 60_000

TRANSIENT_ERROR_CODES = ("archive.behind", "archive.store", "target.lost", "target.unreachable")
"""Error codes that are not recorded, because `status` detects them and the test is retried."""

_INSTALL_SERVER_HINT = (
    "install the server version that was backed up, or pass it to `archive run --server`"
)
_SERVER_VERSION_ERROR_CODES = ("data.newer_server", "data.not_proven")


class RestoreTestSchedule(Struct, frozen=True):
    """The restore test interval, and the reason the last attempt could not run."""

    every_ms: int
    since_ms: int
    """When restore tests were first scheduled. Preserved across restarts."""
    took_ms: int = 0
    """The duration of the last restore test, rounded down to whole minutes."""
    failure: str = ""
    failed_after_ms: int = 0
    """The time of the last restore test before `failure`. A later test supersedes `failure`."""
    keep_ms: int = 0
    """The retention period applied after each restore test, or 0 to disable pruning."""

    def with_failure(self, failure: str, last: RestoreTestResult | None) -> "RestoreTestSchedule":
        """Return a copy that records a failure after the restore test `last`."""
        return replace(self, failure=failure, failed_after_ms=last.time_ms if last else 0)

    def describe_problem(self, last: RestoreTestResult | None, now_ms: int) -> str:
        """Return the reason restore tests are not running, or an empty string if they are."""
        tested_ms = last.time_ms if last else 0
        if self.failure and tested_ms <= self.failed_after_ms:
            return f"the scheduled restore test cannot run, so nothing is pruned: {self.failure}"
        # Allow one missed test, since a brief server or store outage can cause that.
        since_ms = max(self.since_ms, tested_ms)
        if now_ms <= since_ms + 2 * (self.every_ms + self.took_ms) + GRACE_MS:
            return ""
        return (
            "a restore test is overdue: "
            f"one is due every {units.format_duration(self.every_ms / 1000)}, "
            f"but none has run since {format_time_ms(since_ms)}. Read the log of the backup process"
        )


def update_schedule(
    before: RestoreTestSchedule | None,
    seconds: float | None,
    now_ms: int,
    keep: float | None = None,
) -> RestoreTestSchedule | None:
    """Return the schedule with a new test interval, or None if `seconds` is None."""
    if seconds is None:
        return None
    every_ms = round(1000 * seconds)
    keep_ms = round(1000 * (keep or 0))
    before = before or RestoreTestSchedule(every_ms, now_ms)
    since_ms = min(before.since_ms, now_ms)
    return replace(before, every_ms=every_ms, since_ms=since_ms, keep_ms=keep_ms)


def describe_failure(error: SturdisError) -> str:
    """Describe an error that prevents restore tests, or return an empty string if transient."""
    if error.code in TRANSIENT_ERROR_CODES:
        return ""
    # This message is stored, and the error's own advice may only work on the machine where it
    # occurred.
    advice = "read the log of the backup process"
    if error.code in ("target.not_allowed", "server.no_memory"):
        advice = error.do
    elif isinstance(error, ServerError) or error.code in _SERVER_VERSION_ERROR_CODES:
        advice = _INSTALL_SERVER_HINT
    return " ".join(f"{error.what}: {error.why}. {units.capitalize(advice)}".split())
