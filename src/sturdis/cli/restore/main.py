"""`sturdis restore`: point-in-time restore of a whole server, or of single queues."""

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from sturdis.access.local import clock
from sturdis.cli.restore import replace as restore_replace
from sturdis.cli.shared import in_cluster
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.options import (
    dry_run_option,
    json_option,
    key_option,
    loading_server_option,
    reach_options,
    store_argument,
    yes_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copying, spinner
from sturdis.cli.shared.targets import TargetCommand, refuse_addresses, several_targets
from sturdis.errors import OK, SturdisError, TargetError, UsageError
from sturdis.model.commands import PLAIN, option_words
from sturdis.text.invocation import sturdis

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sturdis.access.reach.reached import Reached
    from sturdis.cli.restore.losses import Listing
    from sturdis.data.archive.interface import Loss
    from sturdis.data.restore.plan import Wanted
    from sturdis.data.restore.points import AmbiguousError, Resolved
    from sturdis.data.restore.queues.run import Source
    from sturdis.data.restore.run import Destination, Restored
    from sturdis.model.target import TargetRequest

SHOWN_FLUSHES = 3
"""Maximum number of other flushes mentioned besides the chosen one."""

_QUEUE_OPTIONS = ("include_removed", "new_ids", "rerun_active", "again", "release", "only")

_ONLY_QUEUES = ("archive.foreign", "target.in_use", "target.not_allowed", "target.refused")
"""Error codes that rule out a restore of all data, but still allow restoring lost jobs."""


@dataclass(frozen=True, kw_only=True)
class _Typed:
    """The parsed options of `restore`."""

    store: str
    moment: str
    place: str | None
    """--into, or the target."""
    is_server: bool
    queue: "Sequence[str]"
    all_queues: bool
    only: bool
    replace: bool
    include_removed: bool
    new_ids: bool
    rerun_active: bool
    again: bool
    release: int | None
    pause: bool | None
    server: str | None
    dry_run: bool
    yes: bool
    target: Callable[[], "TargetRequest"]
    """Returns the server that `place` names, or else the default one."""


@click.command(cls=TargetCommand)
@click.option(
    "--to",
    "moment",
    default="latest",
    metavar="TIME",
    help="Point in time to restore: 14:02, '2026-12-17 14:02 UTC', '10m ago', epoch milliseconds, "
    "a position from `archive log`, or before:obliterate (also :drain, :clean, :del, "
    ":flushdb and :flushall) (default: latest).",
)
@click.option(
    "--into",
    "place",
    metavar="DIR|ADDRESS",
    help="Where to restore: a server, or a new or empty directory. A full restore needs an empty "
    "server.",
)
@click.option(
    "--queue",
    "queue",
    multiple=True,
    metavar="QUEUE",
    help="Restore only the jobs deleted from this queue after TIME. Can be repeated.",
)
@click.option(
    "--all-queues",
    is_flag=True,
    help="Like --queue, but for every queue. Without --to, restores what the last flush or "
    "restart deleted.",
)
@click.option(
    "--only",
    is_flag=True,
    help="Restore only the first bulk deletion after TIME. Requires --queue or --all-queues.",
)
@click.option(
    "--include-removed",
    is_flag=True,
    help="Also restore jobs that were deleted with job.remove(), or that disappeared while the "
    "backup was not running. Requires --queue or --all-queues.",
)
@click.option(
    "--new-ids",
    is_flag=True,
    help="Also restore jobs whose custom ID or deduplication ID has been reused. Requires --queue "
    "or --all-queues.",
)
@click.option(
    "--rerun-active",
    is_flag=True,
    help="Run jobs again that were active, instead of restoring them as failed. Requires --queue "
    "or --all-queues.",
)
@click.option(
    "--again",
    is_flag=True,
    help="In export mode, also restore jobs that were restored before and may have run since.",
)
@click.option(
    "--release",
    type=click.IntRange(3, 6),
    metavar="N",
    help="Major version of BullMQ, if it cannot be detected. Requires --queue or --all-queues.",
)
@click.option(
    "--pause/--no-pause",
    default=None,
    help="Pause the restored queues (default: only if a job may have run already).",
)
@loading_server_option
@restore_replace.option
@dry_run_option
@yes_option
@in_cluster.cluster_options
@key_option
@reach_options
@json_option
@store_argument
@click.pass_obj
def command(output: Output, /, target: str | None, place: str | None, **options: Any) -> int:
    """Restore lost jobs or a whole server from a backup.

    If --into is a live server and no queue is given, you choose interactively what to restore. In
    scripts, or with --yes, nothing is restored: Sturdis prints one restore command for each loss.

    With --queue or --all-queues, deleted jobs are restored into the running server. Jobs that
    have already run, still exist or are new are not changed.

    If --into is a directory or an empty server, all data is restored. When you restore an earlier
    point in time, the queues are paused, because jobs that have finished since would run again.
    """
    from sturdis.data.restore import plan

    ctx = click.get_current_context()
    if target is not None and place is not None:
        raise several_targets(ctx)
    is_server = target is not None or "://" in (place or "")
    place, reach = place if target is None else target, options.pop("reach")
    # Cached, since it may warn, and ask for the password.
    request = cache(lambda: reach.server(output, place, "restore", options["store"]))
    typed = _Typed(place=place, is_server=is_server, target=request, **options)
    wanted = plan.parse_moment(typed.moment, clock.now_ms())
    if typed.queue or typed.all_queues:
        return _restore_queues(output, typed, wanted)
    has_point = ctx.get_parameter_source("moment") is ParameterSource.COMMANDLINE
    if is_server and not (has_point or typed.replace):
        return _restore_all_or_losses(output, typed)
    if refusal := _needs_queue(typed):
        raise refusal
    _require_destination(typed)
    return _restore_all(output, typed, wanted)


def _needs_queue(typed: _Typed) -> UsageError | None:
    """Return the error for an option that a restore of all data does not take."""
    unused = [name for name in _QUEUE_OPTIONS if getattr(typed, name)]
    if not unused:
        return None
    option = f"--{unused[0].replace('_', '-')}"
    return UsageError(
        "usage",
        f"{option} requires --queue",
        why="a full restore brings back the server exactly as it was",
        do=f"add --queue QUEUE or --all-queues, or remove {option}",
    )


def _restore_all_or_losses(output: Output, typed: _Typed) -> int:
    """Restore all data into an empty server. Otherwise, or if there is none, offer the losses."""
    from sturdis.data.restore import plan
    from sturdis.data.restore.queues import offer

    into = _needs_queue(typed) or _destination(typed)
    latest = None
    if isinstance(into, SturdisError):
        listing = _listing(output, typed, into)
        planned = offer.plan(listing.status, into, is_agreed=typed.yes)
    else:
        with _staged(output, typed, plan.Latest(), into) as (restored, resolved, finish):
            latest = _point_values(typed, restored, resolved)
            if restored.keys or restored.libraries:
                return finish()
            listing = _listing(output, typed, None)
            planned = offer.plan(listing.status, None, is_agreed=typed.yes)
            if planned.refusal is None:
                if planned.losses:
                    output.aside(listing.text(planned, with_commands=True))
                return finish()
    if not planned.losses or typed.yes or output.json or not cli_output.can_ask():
        if not typed.dry_run:
            return listing.print_only(output, planned)
        if output.json and latest is None:
            latest = _latest_point_values(output, typed)
        listing.print_dry_run(output, planned, latest or {})
        return OK
    chosen = listing.ask(output, planned, is_dry_run=typed.dry_run)
    # The newest first: restored jobs go to the front, so the oldest then run first.
    chosen.sort(key=lambda loss: -loss.time_ms)
    return max([_undo(output, typed, loss) for loss in chosen], default=OK)


def _latest_point_values(output: Output, typed: _Typed) -> dict[str, object]:
    """Return the latest restore point for the JSON of a dry run; empty if it cannot be loaded."""
    from sturdis.data.archive.stores.opening import open_store
    from sturdis.data.archive.stream.damage import recording_damage
    from sturdis.data.restore import plan, run

    try:
        with recording_damage(open_store(typed.store)):
            resolved = _resolve(output, typed, plan.Latest())
            request = run.RestoreRequest(typed.store, resolved.point, typed.server, typed.pause)
            return _point_values(typed, run.look(request, show_copying), resolved)
    except SturdisError as error:
        # Single queues may still be restorable, so the list of losses is worth printing.
        if error.code != "archive.foreign":  # a backup in export mode has no such point
            output.warning(f"cannot load the latest restore point: {error.what}: {error.why}")
        return {}


def _destination(typed: _Typed) -> "Destination | SturdisError":
    """Return the server that takes all data, or the reason why only lost jobs can be restored."""
    from sturdis.data.archive import segments
    from sturdis.data.archive.stores.opening import open_store
    from sturdis.data.restore import run

    try:
        segments.chains(open_store(typed.store))
        return run.destination(typed.target())
    except SturdisError as error:
        if error.code not in _ONLY_QUEUES:
            raise
        return error


def _listing(output: Output, typed: _Typed, obstacle: SturdisError | None) -> "Listing":
    """Find the losses. If that fails, `obstacle` is the error to end with."""
    from sturdis.access.reach.server import at_address
    from sturdis.cli.restore.losses import Listing
    from sturdis.data.archive.advice import Advice
    from sturdis.data.archive.kinds import open_backup

    try:
        server = at_address(typed.target())
        with spinner("looking for lost jobs"):
            status = open_backup(typed.store).status(
                server, Advice.of(typed.store, server), "restore"
            )
    except SturdisError as error:
        if obstacle is None or obstacle.code == "archive.foreign":
            raise
        output.warning(f"cannot list the losses: {error.what}")
        raise obstacle from error
    flags = {
        "--include-removed": typed.include_removed,
        "--new-ids": typed.new_ids,
        "--rerun-active": typed.rerun_active,
        "--again": typed.again,
        "--pause": typed.pause,
        "--no-pause": typed.pause is False,
        "--dry-run": typed.dry_run,
        "--yes": typed.yes,
    }
    values = option_words({"--release": str(typed.release or ""), "--server": typed.server})
    return Listing(status, [*values, *(flag for flag, is_typed in flags.items() if is_typed)])


def _undo(output: Output, typed: _Typed, loss: "Loss") -> int:
    from sturdis.data.restore import plan

    queues = [*dict.fromkeys(queue.base for queue in loss.named_queues)]
    chosen = dataclasses.replace(
        typed, moment=loss.point, queue=queues, all_queues=not queues, only=True
    )
    databases = {queue.db or 0 for queue in loss.queues}
    return _restore_queues(output, chosen, plan.parse_moment(loss.point), databases)


def _resolve(output: Output, typed: _Typed, wanted: "Wanted") -> "Resolved":
    """Return the restore point of a whole server."""
    from msgspec.structs import replace

    from sturdis.data.archive import segments
    from sturdis.data.archive.stores.opening import open_store
    from sturdis.data.restore import points, run

    store = open_store(typed.store)
    chains = segments.chains(store)
    points.refuse_time_of_day(store, chains, typed.moment)
    deleted_jobs = run.flush_check(typed.store, typed.server, show_copying)
    try:
        resolved = points.resolve(
            store, chains, wanted, (), show_copying, deleted_jobs=deleted_jobs
        )
    except points.AmbiguousError as error:
        resolved = _ask_which(output, typed, error)
    _name_other_flushes(output, resolved)
    if resolved.doubt:
        output.warning(resolved.doubt)
    _warn_of_future(output, resolved.point, "this is the same as --to latest")
    if earlier := points.shrinkage_before(store, chains, resolved.point):
        output.warning(
            f"an earlier point has far more data: {earlier}; see --to {earlier.position}"
        )
        return replace(resolved, earlier=earlier)
    return resolved


def _ask_which(output: Output, typed: _Typed, error: "AmbiguousError") -> "Resolved":
    """On a terminal, ask which of several accidents is meant; else raise the error."""
    from sturdis.data.restore import points, times

    if typed.yes or output.json or not cli_output.can_ask():
        raise error
    choices = error.choices[-points.SHOWN :]
    output.aside(f"{len(error.choices):,} accidents fit; the last {len(choices)}:")
    for number, choice in enumerate(filter(None, (choice.accident for choice in choices)), start=1):
        output.aside(f"{number:>3}  {times.shown(choice.time_ms)}  {choice}")
    number = click.prompt(
        "Go back to before which?", type=click.IntRange(1, len(choices)), err=True
    )
    return choices[number - 1]


def _warn_of_future(output: Output, point: "Wanted", effect: str) -> None:
    from sturdis.data.restore import plan, times

    if isinstance(point, plan.AtTime) and point.time_ms > clock.now_ms():
        output.warning(f"{times.shown(point.time_ms)} is in the future: {effect}")


def _name_other_flushes(output: Output, resolved: "Resolved") -> None:
    from sturdis.data.restore import times

    # Sort flushes that may have deleted jobs last, since only the end of the list is shown.
    others = sorted(resolved.other_flushes, key=lambda flush: flush.deleted_jobs is None)
    for flush in others[-SHOWN_FLUSHES:]:
        effect = "it deleted no jobs" if flush.deleted_jobs is False else "it is earlier"
        output.warning(
            f"not chosen: the {flush.event} at {times.shown(flush.event.time_ms)}, since {effect};"
            f" --to {flush.event.position} goes back to before it"
        )
    if len(others) > SHOWN_FLUSHES:
        more = len(others) - SHOWN_FLUSHES
        output.warning(
            f"{more:,} more were not chosen; `{sturdis()} archive log --accidents` has all"
        )


def _live_server(typed: _Typed, *, is_needed: bool) -> "Reached | None":
    """Return the master that queues are restored into."""
    from sturdis.access.reach.server import at_address

    try:
        server = at_address(typed.target())
    except TargetError as error:
        if not is_needed and error.code == "target.none":
            return None
        raise
    server.require_master("restore")
    return server


def _refuse_other_options(typed: _Typed, source: "Source") -> None:
    for option, value in (("--again", typed.again), ("--server", typed.server)):
        if value and (why := source.unused_options.get(option)):
            do = f"remove {option}"
            raise UsageError("usage", f"{option} would have no effect", why=why, do=do)
    option = "--all-queues" if typed.all_queues else "--queue"
    others = {
        "--queue": typed.all_queues and typed.queue,
        "a directory": typed.place is not None and not typed.is_server,
        "--replace": typed.replace,
    }
    for other in (other for other, is_typed in others.items() if is_typed):
        chosen = option if typed.all_queues else "--queue QUEUE"
        raise UsageError(
            "usage",
            f"{option} cannot be combined with {other}",
            why="this option restores lost jobs into a running server, while its workers keep "
            "running",
            do="pass the server with --into:\n"
            f"  {sturdis()} restore STORE {chosen} --into redis://HOST:PORT",
        )


def _restore_queues(
    output: Output, typed: _Typed, wanted: "Wanted", databases: set[int] | None = None
) -> int:
    """Restore queues; `databases` are those of a chosen loss, which the target must cover."""
    try:
        return _recover(output, typed, wanted, databases)
    except KeyboardInterrupt:
        if not typed.again:
            output.aside("restore: it is safe to run this again; no job is restored twice")
        raise


def _recover(output: Output, typed: _Typed, wanted: "Wanted", databases: set[int] | None) -> int:
    from msgspec.structs import replace

    from sturdis.access.bullmq.rules import Policy
    from sturdis.cli.restore.queues import recover_queues
    from sturdis.data.archive.kinds import open_backup
    from sturdis.data.restore import points
    from sturdis.data.restore.queues.other_databases import left_out
    from sturdis.data.restore.queues.outcomes import Options, Request
    from sturdis.data.restore.queues.run import source_of

    backup = open_backup(typed.store)
    source = source_of(backup, typed.store)
    _refuse_other_options(typed, source)
    server = _live_server(typed, is_needed=source.needs_server or not typed.dry_run)
    if server and databases not in (None, {server.address.db}):
        server = server.without_db()
    policy = Policy(typed.include_removed, typed.new_ids, typed.rerun_active)
    options = Options(policy, typed.pause, typed.release or 0, typed.again)
    request = Request(typed.store, (), wanted, options, typed.only, typed.server)
    with backup.recording_damage():
        request = source.prepare(request, typed.moment, server, output.warning)
        _warn_of_future(output, wanted, "nothing was deleted after it")
        if typed.queue:
            queues = source.look_up(typed.queue, typed.server, show_copying)
            request = replace(request, queues=queues)
        recover = partial(
            recover_queues, dry_run=typed.dry_run, yes=typed.yes,
            find_left_out=partial(left_out, backup, request, server, output.warning),
        )  # fmt: skip
        try:
            return recover(output, source, request, server)
        except points.AmbiguousError as error:
            request = replace(request, wanted=_ask_which(output, typed, error).point, only=True)
            return recover(output, source, request, server)


def _require_destination(typed: _Typed) -> None:
    if typed.replace and not typed.is_server:
        raise UsageError(
            "usage",
            "--replace requires a running server",
            why="existing files in a directory are never replaced",
            do="add --into redis://HOST:PORT, or remove --replace",
        )
    if typed.place is None and not typed.dry_run:
        raise UsageError(
            "usage",
            "no destination was given",
            why="Sturdis only restores into a directory or server that you specify",
            do="add --into DIR or --into redis://HOST:PORT. To see what would be restored, add "
            "--dry-run",
        )
    if typed.place is not None and not typed.is_server:
        refuse_addresses([typed.place])


def _restore_all(output: Output, typed: _Typed, wanted: "Wanted") -> int:
    from sturdis.cli.restore import point
    from sturdis.data.archive.stores.opening import open_store
    from sturdis.data.archive.stream.damage import recording_damage
    from sturdis.data.restore import run

    if typed.is_server and not typed.replace:
        with _staged(output, typed, wanted) as (_restored, _resolved, finish):
            return finish()
    with recording_damage(open_store(typed.store)):
        resolved = _resolve(output, typed, wanted)
        request = run.RestoreRequest(typed.store, resolved.point, typed.server, typed.pause)

        def describe(planned: "Restored") -> str:
            return point.text(planned, typed.store, resolved)

        if typed.replace:
            choices = {"yes": typed.yes, "dry_run": typed.dry_run}
            restore_replace.run(output, request, typed.target(), describe, **choices)
        elif typed.dry_run or typed.place is None:
            _print(output, typed, run.look(request, show_copying), resolved)
        else:
            _print(output, typed, run.restore(request, Path(typed.place), show_copying), resolved)
    return OK


@contextmanager
def _staged(
    output: Output, typed: _Typed, wanted: "Wanted", into: "Destination | None" = None
) -> Iterator[tuple["Restored", "Resolved", Callable[[], int]]]:
    """Load all data for a server. Yield it, its point, and a function that asks and writes."""
    from sturdis.cli.restore import point
    from sturdis.data.archive.stores.opening import open_store
    from sturdis.data.archive.stream.damage import recording_damage
    from sturdis.data.restore import run

    def finish() -> int:
        if not typed.dry_run:
            output.text(point.text(restored, typed.store, resolved), err=True)
            place = ("--into", str(typed.place))
            again = PLAIN.sturdis("restore", typed.store, "--to", typed.moment, *place, "--yes")
            do = f"to restore without being asked, run:\n  {again}"
            cli_output.ask("Write it there?", yes=typed.yes, refused="nothing was written", do=do)
            write()
        _print(output, typed, restored, resolved)
        return OK

    with recording_damage(open_store(typed.store)):
        resolved = _resolve(output, typed, wanted)
        request = run.RestoreRequest(typed.store, resolved.point, typed.server, typed.pause)
        into = into or run.destination(typed.target())
        with run.staged(request, into, show_copying) as (restored, write):
            yield restored, resolved, finish


def _point_values(typed: _Typed, restored: "Restored", resolved: "Resolved") -> dict[str, object]:
    from msgspec.structs import replace

    from sturdis.cli.restore import point

    written = replace(restored, place="") if typed.dry_run else restored
    return point.values(written, resolved, typed.store, is_server=typed.is_server)


def _print(output: Output, typed: _Typed, restored: "Restored", resolved: "Resolved") -> None:
    from sturdis.cli.restore import point

    if output.json:
        output.value(_point_values(typed, restored, resolved))
        return
    output.text(point.text(restored, typed.store, resolved, typed.server))
    if typed.dry_run and restored.place:
        output.text("dry run  nothing was written")
