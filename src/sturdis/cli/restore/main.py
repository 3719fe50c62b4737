"""`sturdis restore`: point-in-time restore of a whole server or individual queues."""

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from sturdis.access.local import clock
from sturdis.cli.restore import replace as restore_replace
from sturdis.cli.restore.restore_options import RestoreOptions
from sturdis.cli.restore.result import RestoreCommandResult
from sturdis.cli.shared import backup_env, in_cluster, rerun, screen
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.live import spinner
from sturdis.cli.shared.options import (
    connection_options,
    dry_run_option,
    json_option,
    key_option,
    server_binary_option,
    store_argument,
    yes_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copy_progress
from sturdis.cli.shared.targets import (
    TargetCommand,
    announce_server,
    multiple_targets_error,
    reject_address_like_args,
)
from sturdis.errors import OK, SturdisError, UsageError

if TYPE_CHECKING:
    from sturdis.cli.restore.losses import LossListView
    from sturdis.cli.restore.recovery import QueueRestoreSession
    from sturdis.data.restore.plan import RequestedPoint
    from sturdis.data.restore.points import ResolvedPoint
    from sturdis.data.restore.queues.offer import RestoreOffer
    from sturdis.data.restore.run import RestoreDestination, RestoreResult

_QUEUE_OPTIONS = ("include_removed", "new_ids", "rerun_active", "again", "release", "only")

_NO_FULL_RESTORE_CODES = (
    "archive.foreign",
    "target.in_use",
    "target.not_allowed",
    "target.refused",
)
"""Error codes that prevent a full restore but still allow restoring lost jobs."""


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
    "into",
    metavar="DIR|ADDRESS",
    help="Where to restore: a server, or a new or empty directory. A full restore needs an empty "
    "server.",
)
@click.option(
    "--loss",
    multiple=True,
    metavar="ID",
    help="Restore the loss with this ID from `archive status`, or all to restore every loss that "
    "raises an alert. Can be repeated.",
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
    "backup was not running. Not for a full restore.",
)
@click.option(
    "--new-ids",
    is_flag=True,
    help="Also restore jobs whose custom ID or deduplication ID has been reused. Not for a full "
    "restore.",
)
@click.option(
    "--rerun-active",
    is_flag=True,
    help="Run jobs again that were active, instead of restoring them as failed. Not for a full "
    "restore.",
)
@click.option(
    "--again",
    is_flag=True,
    help="Also restore jobs that were restored before and may have run since.",
)
@click.option(
    "--bullmq-version",
    "release",
    type=click.IntRange(3, 6),
    metavar="N",
    help="Major version of BullMQ, if it cannot be detected. Not for a full restore.",
)
@click.option(
    "--pause/--no-pause",
    default=None,
    help="Pause the restored queues (default: only if a job may have run already).",
)
@server_binary_option
@restore_replace.replace_option
@dry_run_option
@yes_option
@in_cluster.cluster_options
@key_option
@connection_options
@json_option
@store_argument
@click.pass_obj
def command(output: Output, /, target: str | None, into: str | None, **options: Any) -> int:
    """Restore lost jobs or a whole server from a backup.

    If --into is a live server, Sturdis lists the losses and asks before it restores each one.
    Without a terminal, or with --yes, it only prints the command for each loss. In scripts, use
    --loss all --yes.

    With --loss, --queue or --all-queues, deleted jobs are restored into the running server. Jobs
    that have already run, still exist or are new are not changed.

    If --into is a directory or an empty server, all data is restored. The queues are paused,
    because jobs that have finished since would run again, unless the backup process has just seen
    the server stop.

    STORE defaults to $STURDIS_BACKUP. Lost jobs are then restored into $STURDIS_TARGET, $REDIS_URL
    or $REDIS_HOST. A full restore always requires --into.
    """
    from sturdis.data.archive.stores import listings
    from sturdis.data.restore import plan

    ctx = click.get_current_context()
    ctx.with_resource(listings.reusing_listings())
    if target is not None and into is not None:
        raise multiple_targets_error(ctx)
    is_server = target is not None or "://" in (into or "")
    into = into if target is None else target
    uses_env = into is None and backup_env.is_store_from_env(ctx)
    reach = dataclasses.replace(options.pop("reach"), prefers_env=uses_env)
    # Cached because it may print warnings and prompt for the password.
    request = cache(lambda: reach.server(output, into, "restore", options["store"]))
    opts = RestoreOptions(
        into=into, is_server=is_server, target=request, uses_env=uses_env, **options
    )
    requested_point = plan.parse_moment(opts.moment, clock.now_ms())
    has_point = ctx.get_parameter_source("moment") is ParameterSource.COMMANDLINE
    if uses_env and backup_env.has_default_server() and not opts.replace:
        backup_env.require_own_backup(opts.target(), opts.store)
    if opts.loss:
        _validate_loss_options(opts, has_point=has_point)
        return _make_queue_restorer(output, opts).restore_requested_losses()
    if opts.queue or opts.all_queues:
        return _make_queue_restorer(output, opts).restore_queues(requested_point)
    if is_server and not (has_point or opts.replace):
        return _restore_all_or_losses(output, opts)
    if uses_env and not (has_point or opts.replace) and backup_env.has_default_server():
        return _restore_env_losses(output, opts)
    if error := _queue_required_error(opts):
        raise error
    _require_destination(opts)
    return _restore_all(output, opts, requested_point)


def _make_queue_restorer(output: Output, opts: RestoreOptions) -> "QueueRestoreSession":
    from sturdis.cli.restore.recovery import QueueRestoreSession

    return QueueRestoreSession(output, opts)


def _validate_loss_options(opts: RestoreOptions, *, has_point: bool) -> None:
    conflicts = {
        "--to": has_point,
        "--queue": opts.queue,
        "--all-queues": opts.all_queues,
        "--only": opts.only,
        "--replace": opts.replace,
    }
    for option in (option for option, is_set in conflicts.items() if is_set):
        raise UsageError(
            "usage",
            f"--loss cannot be combined with {option}",
            why="--loss restores exactly the jobs of a listed loss, and changes nothing else",
            do=f"remove either --loss or {option}",
        )
    if opts.into is not None and not opts.is_server:
        raise UsageError(
            "usage",
            "--loss cannot be combined with a directory",
            why="this option restores lost jobs into a running server",
            do="pass the server with --into:\n"
            f"  {rerun.suggest_rerun('--into', 'redis://HOST:PORT')}",
        )


def _queue_required_error(opts: RestoreOptions) -> UsageError | None:
    """Return an error if a given option is not valid for a full restore, or None."""
    unused = [name for name in _QUEUE_OPTIONS if getattr(opts, name)]
    if not unused:
        return None
    option = f"--{unused[0].replace('_', '-')}"
    return UsageError(
        "usage",
        f"{option} requires --queue",
        why="a full restore brings back the server exactly as it was",
        do=f"add --loss ID, --queue QUEUE or --all-queues, or remove {option}",
    )


def _restore_all_or_losses(output: Output, opts: RestoreOptions) -> int:
    """Run a full restore into an empty server, or offer to restore individual losses.

    Losses are offered if a full restore is not possible or there is no data to restore.
    """
    from sturdis.data.restore import plan
    from sturdis.data.restore.queues import offer

    destination = _queue_required_error(opts) or _resolve_destination(opts)
    latest = None
    if isinstance(destination, SturdisError):
        listing = _find_losses(output, opts, destination)
        loss_offer = offer.build_offer(listing.status, destination, is_agreed=opts.yes)
    else:
        with _stage_restore(output, opts, plan.Latest(), destination) as (
            restored,
            resolved,
            finish,
        ):
            latest = _point_to_dict(opts, restored, resolved)
            if restored.keys or restored.libraries:
                return finish()
            listing = _find_losses(output, opts, None)
            loss_offer = offer.build_offer(listing.status, None, is_agreed=opts.yes)
            if loss_offer.refusal is None:
                if loss_offer.losses:
                    output.info(listing.format_losses(loss_offer) + "\n")
                return finish()
    return _offer_losses(output, opts, listing, loss_offer, latest)


def _restore_env_losses(output: Output, opts: RestoreOptions) -> int:
    """Offer to restore the losses of the environment's server, but never all of its data."""
    from sturdis.data.restore.queues import offer

    listing = _find_losses(output, opts, None)
    obstacle = UsageError(
        "usage",
        "no destination was given",
        why="a server from the environment is only used to restore lost jobs",
        do="add --into DIR or --into redis://HOST:PORT",
    )
    loss_offer = offer.build_offer(listing.status, obstacle, is_agreed=opts.yes)
    if loss_offer.losses:
        return _offer_losses(output, opts, listing, loss_offer, {})
    if code := listing.report_unreadable_backup(output, loss_offer):
        return code
    return listing.build_result(loss_offer).report(output, listing.format_losses(loss_offer))


def _offer_losses(
    output: Output,
    opts: RestoreOptions,
    listing: "LossListView",
    loss_offer: "RestoreOffer",
    latest: dict[str, object] | None,
) -> int:
    """Restore the losses that the user selects, or only list them if nobody can be asked."""
    if code := listing.report_unreadable_backup(output, loss_offer):
        return code
    if not loss_offer.losses or opts.yes or output.json or not cli_output.can_prompt():
        if not opts.dry_run:
            return listing.print_without_restoring(output, loss_offer)
        if output.json and latest is None:
            latest = _latest_point_to_dict(output, opts)
        return listing.print_dry_run(output, loss_offer, latest or {})
    selected_losses = listing.select_losses(output, loss_offer, is_dry_run=opts.dry_run)
    return (
        _make_queue_restorer(output, opts).restore_losses(selected_losses)
        if selected_losses
        else OK
    )


def _latest_point_to_dict(output: Output, opts: RestoreOptions) -> dict[str, object]:
    """Return the latest restore point for dry-run JSON, or an empty dict if loading fails."""
    from sturdis.data.archive.stores.opening import open_store
    from sturdis.data.archive.stream.damage import recording_damage
    from sturdis.data.restore import plan, run

    try:
        with recording_damage(open_store(opts.store)):
            resolved = _resolve_restore_point(output, opts, plan.Latest())
            request = run.RestoreRequest(opts.store, resolved.point, opts.server, opts.pause)
            return _point_to_dict(opts, run.preview_restore(request, show_copy_progress), resolved)
    except SturdisError as error:
        # Single queues may still be restorable, so the list of losses is worth printing.
        if error.code != "archive.foreign":  # a backup in export mode has no such point
            output.warning(f"cannot load the latest restore point: {error.what}: {error.why}")
        return {}


def _resolve_destination(opts: RestoreOptions) -> "RestoreDestination | SturdisError":
    """Return the destination for a full restore, or the error that prevents one."""
    from sturdis.data.archive.records import segments
    from sturdis.data.archive.stores.opening import open_store
    from sturdis.data.restore import run

    try:
        segments.load_chains(open_store(opts.store))
        return run.check_destination(opts.target())
    except SturdisError as error:
        if error.code not in _NO_FULL_RESTORE_CODES:
            raise
        return error


def _find_losses(
    output: Output, opts: RestoreOptions, original_error: SturdisError | None
) -> "LossListView":
    """Find the losses, falling back to the original error if they cannot be listed."""
    from sturdis.access.connect.server import at_address
    from sturdis.cli.restore.losses import LossListView
    from sturdis.data.archive.advice import BackupCommandBuilder
    from sturdis.data.archive.status.kinds import open_backup

    try:
        server = at_address(opts.target())
        if opts.uses_env:
            announce_server(output, server)
        with spinner("Looking for lost jobs"):
            status = open_backup(opts.store).status(
                server, BackupCommandBuilder.from_server(opts.store, server), "restore"
            )
    except SturdisError as error:
        if original_error is None or original_error.code == "archive.foreign":
            raise
        output.warning(f"cannot list the losses: {error.what}")
        raise original_error from error
    return LossListView(status, opts.to_rerun_args())


def _resolve_restore_point(
    output: Output, opts: RestoreOptions, requested_point: "RequestedPoint"
) -> "ResolvedPoint":
    """Resolve the restore point for a full restore."""
    from msgspec.structs import replace

    from sturdis.cli.restore import point
    from sturdis.data.archive.records import segments
    from sturdis.data.archive.stores.opening import open_store
    from sturdis.data.restore import points, run

    store = open_store(opts.store)
    chains = segments.load_chains(store)
    points.reject_time_of_day(store, chains, opts.moment)
    deleted_jobs = run.make_flush_checker(opts.store, opts.server, show_copy_progress)
    try:
        resolved = points.resolve(
            store,
            chains,
            wanted=requested_point,
            queues=(),
            on_progress=show_copy_progress,
            deleted_jobs=deleted_jobs,
        )
    except points.AmbiguousError as error:
        resolved = point.prompt_for_deletion(output, error, yes=opts.yes)
    point.warn_about_other_flushes(output, resolved)
    if resolved.doubt:
        output.warning(resolved.doubt)
    point.warn_if_in_future(output, resolved.point, "this is the same as --to latest")
    if earlier := points.find_earlier_key_loss(store, chains, resolved.point):
        output.warning(
            f"an earlier restore point has far more data: {earlier}",
            do=f"to restore that point, pass --to {earlier.position}",
        )
        return replace(resolved, earlier=earlier)
    return resolved


def _require_destination(opts: RestoreOptions) -> None:
    if opts.replace and not opts.is_server:
        raise UsageError(
            "usage",
            "--replace requires a running server",
            why="existing files in a directory are never replaced",
            do="add --into redis://HOST:PORT, or remove --replace",
        )
    if opts.into is None and not opts.dry_run:
        raise UsageError(
            "usage",
            "no destination was given",
            why="Sturdis only restores into a directory or server that you specify",
            do="add --into DIR or --into redis://HOST:PORT. To see what would be restored, add "
            "--dry-run",
        )
    if opts.into is not None and not opts.is_server:
        reject_address_like_args([opts.into])


def _restore_all(output: Output, opts: RestoreOptions, requested_point: "RequestedPoint") -> int:
    from sturdis.cli.restore import point
    from sturdis.data.archive.stores.opening import open_store
    from sturdis.data.archive.stream.damage import recording_damage
    from sturdis.data.restore import run

    if opts.is_server and not opts.replace:
        with _stage_restore(output, opts, requested_point) as (_restored, _resolved, finish):
            return finish()
    with recording_damage(open_store(opts.store)):
        resolved = _resolve_restore_point(output, opts, requested_point)
        request = run.RestoreRequest(opts.store, resolved.point, opts.server, opts.pause)

        def describe(planned: "RestoreResult") -> str:
            return point.format_plan(planned, opts.store, resolved)

        if opts.replace:
            choices = {"yes": opts.yes, "dry_run": opts.dry_run}
            return restore_replace.run(output, request, opts.target(), describe, **choices)
        if opts.dry_run or opts.into is None:
            restored = run.preview_restore(request, show_copy_progress)
        else:
            restored = run.restore(request, Path(opts.into), show_copy_progress)
        return _print_result(output, opts, restored, resolved)


@contextmanager
def _stage_restore(
    output: Output,
    opts: RestoreOptions,
    requested_point: "RequestedPoint",
    destination: "RestoreDestination | None" = None,
) -> Iterator[tuple["RestoreResult", "ResolvedPoint", Callable[[], int]]]:
    """Stage a full restore without writing to the destination.

    Yield the staged data, its restore point, and a callback that confirms and writes it.
    """
    from sturdis.cli.restore import point
    from sturdis.data.archive.stores.opening import open_store
    from sturdis.data.archive.stream.damage import recording_damage
    from sturdis.data.restore import run

    def finish() -> int:
        if not opts.dry_run:
            output.text(point.format_plan(restored, opts.store, resolved) + "\n", err=True)
            rerun_command = rerun.suggest_rerun("--yes")
            advice = f"to restore without being asked, run:\n  {rerun_command}"
            cli_output.confirm(
                "Restore this data?", yes=opts.yes, refused="nothing was written", do=advice
            )
            write()
        return _print_result(output, opts, restored, resolved)

    with recording_damage(open_store(opts.store)):
        resolved = _resolve_restore_point(output, opts, requested_point)
        request = run.RestoreRequest(opts.store, resolved.point, opts.server, opts.pause)
        destination = destination or run.check_destination(opts.target())
        with run.stage_restore(request, destination, show_copy_progress) as (restored, write):
            yield restored, resolved, finish


def _point_to_dict(
    opts: RestoreOptions, restored: "RestoreResult", resolved: "ResolvedPoint"
) -> dict[str, object]:
    from msgspec.structs import replace

    from sturdis.cli.restore import point

    result = replace(restored, destination="") if opts.dry_run else restored
    return point.to_dict(result, resolved, opts.store, is_server=opts.is_server)


def _print_result(
    output: Output, opts: RestoreOptions, restored: "RestoreResult", resolved: "ResolvedPoint"
) -> int:
    from sturdis.cli.restore import point

    details = _point_to_dict(opts, restored, resolved)
    result = RestoreCommandResult(store=opts.store, dry_run=opts.dry_run, details=details)
    if output.json:
        return result.report(output)
    if opts.dry_run:
        text = screen.join_sections(
            point.format_plan(restored, opts.store, resolved), screen.DRY_RUN_MESSAGE
        )
    elif opts.is_server:  # the plan was already printed before the prompt
        text = point.format_result(restored, opts.server)
    else:
        text = point.format_result(
            restored, opts.server, point.format_details(restored, opts.store, resolved)
        )
    return result.report(output, text)
