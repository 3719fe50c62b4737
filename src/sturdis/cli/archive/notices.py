"""Print notices from the backup process as text or JSON."""

import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from msgspec import structs, to_builtins

from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import colorize
from sturdis.data.archive import notices
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.notices import Notice
from sturdis.errors import OutputError
from sturdis.text import units

if TYPE_CHECKING:
    from sturdis.data.archive.stream.cost import BackupLoadEstimate, StorageRequestCounts

EVENT_NAMES: Mapping[type[Notice], str] = {
    notices.AtomicCreateUnsupported: "archive-unguarded",
    notices.EncryptionEnabled: "archive-encrypted",
    notices.RestoreLimited: "archive-restore-limited",
    notices.SnapshotStarted: "archive-snapshot",
    notices.InSync: "archive-following",
    notices.BackupInterrupted: "archive-interrupted",
    notices.BackupRecovered: "archive-recovered",
    notices.SegmentStored: "archive-stored",
    notices.ArchiverFailed: "archive-failed",
    notices.ServerRestored: "archive-restored",
    notices.RestoreTestFinished: "archive-proven",
    notices.SnapshotRenewed: "archive-renewed",
    notices.ObjectsPruned: "archive-removed",
    notices.RenewalFailed: "archive-not-renewed",
    notices.RestoreFailed: "archive-restore-failed",
    notices.DataLossDetected: "archive-shrunk",
    notices.MaxLossNotEnforced: "archive-unbounded",
    notices.StaleSnapshot: "archive-stale-snapshot",
    notices.PruningScheduled: "archive-scheduled",
    notices.MaintenanceFailed: "archive-maintenance-failed",
    notices.WaitingForLease: "archive-waiting",
    notices.HeartbeatFailed: "archive-heartbeat-failed",
}
"""Maps each notice type to its JSON `event` name. The notice's fields supply the other keys."""


def make_notice_printer(
    output: Output, *, segments: bool = False, err: bool = False, health_events: bool = False
) -> Callable[[Notice], None]:
    """Return a function that prints notices.

    Args:
        output: The output writer.
        segments: Whether to emit a JSON event for each segment.
        err: Whether to write JSON to stderr. Text always goes to stderr.
        health_events: Whether to follow the text of an interruption or a recovery with its JSON
            event, which `apply` reads from the backup pod's log.
    """

    def show(notice: Notice) -> None:
        if isinstance(notice, notices.SegmentStored):
            if output.json and segments:
                position = structs.asdict(notice.position)
                output.print_json({"event": EVENT_NAMES[type(notice)]} | position, err=err)
        elif output.json:
            output.print_json(_notice_to_dict(notice), err=err)
        else:
            output.info(f"archive: {_format_notice(notice)}", is_problem=_is_problem(notice))
            if health_events and isinstance(
                notice, notices.BackupInterrupted | notices.BackupRecovered
            ):
                with suppress(OutputError):  # a lost log line must not stop the backup
                    output.print_json(_notice_to_dict(notice), err=True)

    return show


def _is_problem(notice: Notice) -> bool:
    if isinstance(notice, notices.RestoreTestFinished):
        return bool(notice.proof.differences)
    return hasattr(notice, "why")


def _notice_to_dict(notice: Notice) -> dict[str, object]:
    return {"event": EVENT_NAMES[type(notice)], **to_builtins(notice)}


def cost_to_dict(estimate: "BackupLoadEstimate") -> dict[str, object]:
    """Convert a backup's estimated daily load to a JSON-serializable dict."""
    from sturdis.data.archive.stream.cost import round_count

    loads = {"idle": estimate.idle, "steady": estimate.steady, "busy": estimate.busy}
    return {
        "commands_a_day": to_builtins(estimate.commands),
        "requests_a_day": {name: round_count(load.total) for name, load in loads.items()},
        "uploads_a_day": {name: round_count(load.uploads) for name, load in loads.items()},
    }


def format_cost(estimate: "BackupLoadEstimate", of_each_job: int = 0) -> str:
    """Format a backup's estimated daily storage requests and Redis commands."""
    commands = estimate.commands
    per_job_note = f" (plus {of_each_job} per job)" if of_each_job else ""
    loads = (
        ("Idle", _format_requests(estimate.idle)),
        ("A few jobs a second", _format_requests(estimate.steady)),
        ("Busy", _format_requests(estimate.busy)),
        ("Redis commands", f"{commands.idle:,} if idle, {commands.busy:,} if busy{per_job_note}"),
    )
    return screen.join_lines(
        "archive: estimated daily load", screen.format_fields(loads, screen.INDENT)
    )


def _format_requests(requests: "StorageRequestCounts") -> str:
    from sturdis.data.archive.stream.cost import round_count

    total = round_count(requests.total)
    return f"{total:,} storage requests (${requests.monthly_dollars:.2f} a month on S3)"


def _format_with_reason(what: str, why: str) -> str:
    """Return a log entry with its reason on a line of its own."""
    return f"{what}\n  Reason: " + why.replace("\n", "\n    ")


def _format_notice(notice: Notice) -> str:
    match notice:
        case notices.AtomicCreateUnsupported(store=store):
            return (
                f"{store} does not support If-None-Match. Make sure that no second backup process "
                "writes there, because they could overwrite each other's files"
            )
        case notices.EncryptionEnabled(recipients=recipients, dropped=dropped):
            before = f", and no longer for {', '.join(dropped)}" if dropped else ""
            warning = "Without the key, the backup cannot be restored"
            return f"encrypted for {', '.join(recipients)}{before}. {warning}"
        case notices.WaitingForLease(seconds=seconds):
            duration = units.format_duration(seconds)
            return f"waiting up to {duration} for another backup process to exit"
        case notices.HeartbeatFailed(why=why):
            return f"warning: the heartbeat failed: {why}"
        case notices.SnapshotStarted(server=server, keys=keys):
            return f"storing a snapshot of {server} with {units.pluralize(keys, 'key')}"
        case notices.InSync(anew=True):
            return "the snapshot is stored, and every write is now backed up"
        case notices.InSync(time_ms=time_ms):
            return f"resuming from {format_time_ms(time_ms)}"
        case notices.BackupInterrupted(what=what, why=why):
            behind = colorize("falling behind", "red", sys.stderr)
            return _format_with_reason(f"{behind}, retrying: {what}", why)
        case notices.BackupRecovered(seconds=seconds):
            status = colorize("up to date", "green", sys.stderr)
            return f"{status} again, after {units.format_duration(seconds)}"
        case (
            notices.ArchiverFailed()
            | notices.RestoreLimited()
            | notices.DataLossDetected()
            | notices.MaxLossNotEnforced()
            | notices.StaleSnapshot()
            | notices.MaintenanceFailed()
        ):
            return _format_problem_notice(notice)
        case notices.ServerRestored() | notices.RestoreTestFinished() | notices.RestoreFailed():
            return _format_restore_notice(notice)
        case (
            notices.SnapshotRenewed()
            | notices.ObjectsPruned()
            | notices.RenewalFailed()
            | notices.PruningScheduled()
        ):
            return _format_maintenance_notice(notice)
        case _:
            raise TypeError(f"no sentence for {notice}")


def _format_problem_notice(
    notice: notices.ArchiverFailed
    | notices.RestoreLimited
    | notices.DataLossDetected
    | notices.MaxLossNotEnforced
    | notices.StaleSnapshot
    | notices.MaintenanceFailed,
) -> str:
    label = "error" if isinstance(notice, notices.ArchiverFailed) else "warning"
    label = "maintenance" if isinstance(notice, notices.MaintenanceFailed) else label
    return screen.format_problem(
        label, "", notice.what, why=notice.why, fix=notice.do, stream=sys.stderr
    )


def _format_maintenance_notice(
    notice: notices.SnapshotRenewed
    | notices.ObjectsPruned
    | notices.RenewalFailed
    | notices.PruningScheduled,
) -> str:
    match notice:
        case notices.PruningScheduled(every_seconds=every, keep_seconds=keep):
            return (
                f"a restore test and a snapshot run every {units.format_duration(every)}. "
                "Restore points "
                f"older than {units.format_duration(keep)} are then pruned"
            )
        case notices.SnapshotRenewed(time_ms=time_ms, size=size):
            return (
                f"a new snapshot is stored: {units.human_bytes(size)}, "
                f"as of {format_time_ms(time_ms)}"
            )
        case notices.ObjectsPruned(objects=objects, size=size, since_ms=since_ms):
            since = format_time_ms(since_ms)
            files = units.pluralize(objects, "file")
            return f"removed {files} ({units.human_bytes(size)}) older than {since}"
        case notices.RenewalFailed(what=what, why=why):
            failure = f"restore test passed, but the snapshot or pruning failed: {what}"
            return _format_with_reason(failure, why)


def _format_restore_notice(
    notice: notices.ServerRestored | notices.RestoreTestFinished | notices.RestoreFailed,
) -> str:
    match notice:
        case notices.ServerRestored(keys=keys, time_ms=time_ms, paused=paused):
            after = ". Later writes may be missing, so its queues are paused" if paused else ""
            restored = units.pluralize(keys, "key")
            return f"restored {restored} into the server, as of {format_time_ms(time_ms)}{after}"
        case notices.RestoreTestFinished(proof=proof) if proof.differences:
            failed = colorize("restore test failed", "red", sys.stderr)
            return f"{failed}\n{screen.format_bullets(proof.differences)}"
        case notices.RestoreTestFinished(proof=proof) if proof.left_out:
            jobs = units.pluralize(proof.jobs, "job")
            return f"restore test passed with {jobs}, but {proof.scope_note}"
        case notices.RestoreTestFinished(proof=proof):
            keys_text = units.pluralize(proof.keys, "key")
            jobs = units.pluralize(proof.jobs, "job")
            return f"restore test passed: {keys_text} and {jobs} match the server"
        case notices.RestoreFailed(what=what, why=why):
            return _format_with_reason(f"a restore failed, retrying: {what}", why)
