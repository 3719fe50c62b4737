"""Print notices from the backup process as text or JSON."""

import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from msgspec import structs, to_builtins

from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import paint
from sturdis.data.archive import notices
from sturdis.data.archive.layout import shown_time
from sturdis.data.archive.notices import Notice
from sturdis.text import units

if TYPE_CHECKING:
    from sturdis.data.archive.cost import Estimate, Requests

EVENTS: Mapping[type[Notice], str] = {
    notices.Unguarded: "archive-unguarded",
    notices.Encrypted: "archive-encrypted",
    notices.RestoreLimited: "archive-restore-limited",
    notices.SnapshotBegun: "archive-snapshot",
    notices.Followed: "archive-following",
    notices.Interrupted: "archive-interrupted",
    notices.Recovered: "archive-recovered",
    notices.Stored: "archive-stored",
    notices.Failed: "archive-failed",
    notices.ServerRestored: "archive-restored",
    notices.Proven: "archive-proven",
    notices.Renewed: "archive-renewed",
    notices.Removed: "archive-removed",
    notices.NotRenewed: "archive-not-renewed",
    notices.RestoreFailed: "archive-restore-failed",
    notices.Shrunk: "archive-shrunk",
    notices.Unbounded: "archive-unbounded",
    notices.StaleSnapshot: "archive-stale-snapshot",
    notices.Scheduled: "archive-scheduled",
    notices.MaintenanceFailed: "archive-maintenance-failed",
    notices.Waiting: "archive-waiting",
    notices.HeartbeatFailed: "archive-heartbeat-failed",
}
"""Maps each notice type to its JSON `event` name. The notice's fields supply the other keys."""


def printing(
    output: Output, *, segments: bool = False, err: bool = False
) -> Callable[[Notice], None]:
    """Return a function that prints notices.

    Args:
        output: The destination.
        segments: Whether JSON has an event for each segment.
        err: Whether JSON goes to standard error too, as text always does.
    """

    def show(notice: Notice) -> None:
        if isinstance(notice, notices.Stored):
            if output.json and segments:
                position = structs.asdict(notice.position)
                output.print_json({"event": EVENTS[type(notice)]} | position, err=err)
        elif output.json:
            output.print_json({"event": EVENTS[type(notice)]} | to_builtins(notice), err=err)
        else:
            output.info(f"archive: {_sentence(notice)}")

    return show


def cost_values(estimate: "Estimate") -> dict[str, object]:
    """Convert a backup's estimated daily load to a JSON-serializable dict."""
    from sturdis.data.archive.cost import round_count

    loads = {"idle": estimate.idle, "steady": estimate.steady, "busy": estimate.busy}
    return {
        "commands_a_day": to_builtins(estimate.commands),
        "requests_a_day": {name: round_count(load.total) for name, load in loads.items()},
        "uploads_a_day": {name: round_count(load.uploads) for name, load in loads.items()},
    }


def cost_text(estimate: "Estimate", of_each_job: int = 0) -> str:
    """Format a backup's estimated daily storage requests and Redis commands."""
    commands = estimate.commands
    per_job_note = f" (plus {of_each_job} per job)" if of_each_job else ""
    loads = (
        ("Idle", _format_requests(estimate.idle)),
        ("A few jobs a second", _format_requests(estimate.steady)),
        ("Busy", _format_requests(estimate.busy)),
        ("Redis commands", f"{commands.idle:,} if idle, {commands.busy:,} if busy{per_job_note}"),
    )
    return screen.lines("archive: estimated daily load", screen.fields(loads, screen.INDENT))


def _format_requests(requests: "Requests") -> str:
    from sturdis.data.archive.cost import round_count

    total = round_count(requests.total)
    return f"{total:,} storage requests (${requests.monthly_dollars:.2f} a month on S3)"


def _with_reason(what: str, why: str) -> str:
    """Return a log entry that is never wrapped, because deploy/apply/archiver.py parses it."""
    return f"{what}\n  Reason: " + why.replace("\n", "\n    ")


def _sentence(notice: Notice) -> str:
    match notice:
        case notices.Unguarded(store=store):
            return (
                f"{store} does not support If-None-Match. Make sure that no second backup process "
                "writes there, because they could overwrite each other's files"
            )
        case notices.Encrypted(recipients=recipients, dropped=dropped):
            before = f", and no longer for {', '.join(dropped)}" if dropped else ""
            warning = "Without the key, the backup cannot be restored"
            return f"encrypted for {', '.join(recipients)}{before}. {warning}"
        case notices.Waiting(seconds=seconds):
            return f"waiting up to {units.lasting(seconds)} for another backup process to exit"
        case notices.HeartbeatFailed(why=why):
            return f"warning: the heartbeat failed: {why}"
        case notices.SnapshotBegun(server=server, keys=keys):
            return f"storing a snapshot of {server} with {units.counted(keys, 'key')}"
        case notices.Followed(anew=True):
            return "the snapshot is stored, and every write is now backed up"
        case notices.Followed(time_ms=time_ms):
            return f"resuming from {shown_time(time_ms)}"
        case notices.Interrupted(what=what, why=why):
            behind = paint("falling behind", "red", sys.stderr)
            return _with_reason(f"{behind}, retrying: {what}", why)
        case notices.Recovered(seconds=seconds):
            status = paint("up to date", "green", sys.stderr)
            return f"{status} again, after {units.lasting(seconds)}"
        case (
            notices.Failed()
            | notices.RestoreLimited()
            | notices.Shrunk()
            | notices.Unbounded()
            | notices.StaleSnapshot()
            | notices.MaintenanceFailed()
        ):
            return _with_advice(notice)
        case notices.ServerRestored() | notices.Proven() | notices.RestoreFailed():
            return _of_restore(notice)
        case notices.Renewed() | notices.Removed() | notices.NotRenewed() | notices.Scheduled():
            return _of_renewal(notice)
        case _:
            raise TypeError(f"no sentence for {notice}")


def _with_advice(
    notice: notices.Failed
    | notices.RestoreLimited
    | notices.Shrunk
    | notices.Unbounded
    | notices.StaleSnapshot
    | notices.MaintenanceFailed,
) -> str:
    label = "error" if isinstance(notice, notices.Failed) else "warning"
    label = "maintenance" if isinstance(notice, notices.MaintenanceFailed) else label
    return screen.problem(label, "", notice.what, why=notice.why, fix=notice.do, stream=sys.stderr)


def _of_renewal(
    notice: notices.Renewed | notices.Removed | notices.NotRenewed | notices.Scheduled,
) -> str:
    match notice:
        case notices.Scheduled(every_seconds=every, keep_seconds=keep):
            return (
                f"a restore test and a snapshot run every {units.lasting(every)}. Restore points "
                f"older than {units.lasting(keep)} are then pruned (--keep)"
            )
        case notices.Renewed(time_ms=time_ms, size=size):
            return (
                f"a new snapshot is stored: {units.human_bytes(size)}, as of {shown_time(time_ms)}"
            )
        case notices.Removed(objects=objects, size=size, since_ms=since_ms):
            since = shown_time(since_ms)
            files = units.counted(objects, "file")
            return f"removed {files} ({units.human_bytes(size)}) older than {since}"
        case notices.NotRenewed(what=what, why=why):
            failure = f"restore test passed, but the snapshot or pruning failed: {what}"
            return _with_reason(failure, why)


def _of_restore(notice: notices.ServerRestored | notices.Proven | notices.RestoreFailed) -> str:
    match notice:
        case notices.ServerRestored(keys=keys, time_ms=time_ms, paused=paused):
            after = ". Later writes are lost, so its queues are paused" if paused else ""
            restored = units.counted(keys, "key")
            return f"restored {restored} into the server, as of {shown_time(time_ms)}{after}"
        case notices.Proven(proof=proof) if proof.differences:
            failed = paint("restore test failed", "red", sys.stderr)
            return f"{failed}\n{screen.bullets(proof.differences)}"
        case notices.Proven(proof=proof):
            keys_text, jobs = units.counted(proof.keys, "key"), units.counted(proof.jobs, "job")
            return f"restore test passed: {keys_text} and {jobs} match the server"
        case notices.RestoreFailed(what=what, why=why):
            return _with_reason(f"a restore failed, retrying: {what}", why)
