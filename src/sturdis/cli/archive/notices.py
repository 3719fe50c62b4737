"""Prints an archiver's notices, as text or JSON."""

import sys
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from msgspec import structs, to_builtins

from sturdis.cli.shared.output import Output, labelled
from sturdis.cli.shared.terminal import paint
from sturdis.data.archive import notices
from sturdis.data.archive.layout import shown_time
from sturdis.data.archive.notices import Notice
from sturdis.text import units
from sturdis.text.pasteable import commands_last

if TYPE_CHECKING:
    from sturdis.data.archive.cost import Estimate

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
    notices.Scheduled: "archive-scheduled",
    notices.MaintenanceFailed: "archive-maintenance-failed",
    notices.Waiting: "archive-waiting",
    notices.HeartbeatFailed: "archive-heartbeat-failed",
}
"""The `event` of each notice in JSON; the notice's fields are the other keys."""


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
                stored = structs.asdict(notice.position)
                output.value({"event": EVENTS[type(notice)]} | stored, err=err)
        elif output.json:
            output.value({"event": EVENTS[type(notice)]} | to_builtins(notice), err=err)
        else:
            output.aside(f"archive: {_sentence(notice)}")

    return show


def cost_values(estimate: "Estimate") -> dict[str, object]:
    """Return what a backup sends in a day, for JSON."""
    return {f"{name}_a_day": cost for name, cost in to_builtins(estimate).items()}


def cost_lines(estimate: "Estimate", of_each_job: int = 0) -> Iterator[str]:
    """Yield what a backup sends in a day."""
    commands, requests, uploads = estimate.commands, estimate.requests, estimate.uploads
    yield (
        f"sends    about {commands.idle:,} commands a day while no job changes, "
        f"and {requests.idle:,} requests to the store"
    )
    more = f", and {of_each_job} more for each job" if of_each_job else ""
    yield f"         up to {commands.busy:,} if all queues are busy{more}"
    yield f"         and then {requests.busy:,} requests, of which {uploads.busy:,} are uploads"


def _sentence(notice: Notice) -> str:
    match notice:
        case notices.Unguarded(store=store):
            return (
                f"{store} does not support If-None-Match: make sure that no second archiver writes "
                "there, since they could overwrite each other"
            )
        case notices.Encrypted(recipients=recipients, dropped=dropped):
            before = f", and no longer for {', '.join(dropped)}" if dropped else ""
            return f"encrypted for {', '.join(recipients)}{before}; a lost key is a lost backup"
        case notices.Waiting(seconds=seconds):
            return f"waiting up to {units.lasting(seconds)} for the store's other archiver to end"
        case notices.HeartbeatFailed(why=why):
            return f"warning: the heartbeat failed: {why}"
        case notices.SnapshotBegun(server=server, keys=keys):
            return f"storing a snapshot of {server} with {keys} keys"
        case notices.Followed(anew=True):
            return "the snapshot is stored; every write follows"
        case notices.Followed(time_ms=time_ms):
            return f"goes on from {shown_time(time_ms)}"
        case notices.Interrupted(what=what, why=why):
            behind = paint("falls behind", "red", sys.stderr)
            return f"{behind}, and tries again: {what}\n{labelled('why:', why, ' ' * 9)}"
        case notices.Recovered(seconds=seconds):
            again = paint("up to date", "green", sys.stderr)
            return f"{again} again, after {units.lasting(seconds)}"
        case (
            notices.Failed()
            | notices.RestoreLimited()
            | notices.Shrunk()
            | notices.Unbounded()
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
    | notices.MaintenanceFailed,
) -> str:
    has_ended = isinstance(notice, notices.Failed)
    label = paint("ended", "red", sys.stderr) if has_ended else "warning"
    label = "maintenance" if isinstance(notice, notices.MaintenanceFailed) else label
    do = commands_last(notice.do)
    lines = (labelled("why:", notice.why, " " * 9), labelled("do:", do, " " * 9))
    return "\n".join((f"{label}: {notice.what}", *lines))


def _of_renewal(
    notice: notices.Renewed | notices.Removed | notices.NotRenewed | notices.Scheduled,
) -> str:
    match notice:
        case notices.Scheduled(every_seconds=every, keep_seconds=keep):
            return (
                f"every {units.lasting(every)}: a proof, a snapshot, and pruning of what is older "
                f"than {units.lasting(keep)} (--keep)"
            )
        case notices.Renewed(time_ms=time_ms, size=size):
            return (
                f"a new snapshot is stored: {units.human_bytes(size)}, as of {shown_time(time_ms)}"
            )
        case notices.Removed(objects=objects, size=size, since_ms=since_ms):
            since = shown_time(since_ms)
            return f"removed {objects} objects, {units.human_bytes(size)}, older than {since}"
        case notices.NotRenewed(what=what, why=why):
            reason = labelled("why:", why, " " * 9)
            return f"proven, but the snapshot or pruning failed: {what}\n{reason}"


def _of_restore(notice: notices.ServerRestored | notices.Proven | notices.RestoreFailed) -> str:
    match notice:
        case notices.ServerRestored(keys=keys, time_ms=time_ms, paused=paused):
            after = "; what it wrote later is lost, so its queues are paused" if paused else ""
            return f"the server has its data back as of {shown_time(time_ms)}: {keys} keys{after}"
        case notices.Proven(proof=proof) if proof.differences:
            differences = "\n".join(f"         {difference}" for difference in proof.differences)
            return f"{paint('not what the server has', 'red', sys.stderr)}\n{differences}"
        case notices.Proven(proof=proof):
            return f"proven: {proof.keys} keys and {proof.jobs} jobs are as on the server"
        case notices.RestoreFailed(what=what, why=why):
            return f"a restore failed, and is tried again: {what}\n{labelled('why:', why, ' ' * 9)}"
