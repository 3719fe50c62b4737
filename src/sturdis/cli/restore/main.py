"""`sturdis restore`: point-in-time restore of a whole server, or of single queues."""

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from sturdis import units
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
from sturdis.cli.shared.progress import show_copying, shown_meanwhile
from sturdis.cli.shared.targets import TargetCommand, refuse_addresses, several_targets
from sturdis.commands import PLAIN, option_words
from sturdis.errors import OK, SturdisError, TargetError, UsageError
from sturdis.invocation import sturdis
from sturdis.local import clock

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sturdis.cli.restore.losses import Offer
    from sturdis.reach.reached import Reached
    from sturdis.recover.run import Source
    from sturdis.restore.plan import Wanted
    from sturdis.restore.points import AmbiguousError, Resolved
    from sturdis.restore.run import Restored
    from sturdis.target import TargetRequest

SHOWN = 10
"""Maximum number of queues in the text output; JSON has all."""

SHOWN_GAPS = 3
"""Maximum number of gaps in the archive that are printed."""

SHOWN_FLUSHES = 3
"""Maximum number of other flushes mentioned besides the chosen one."""

_QUEUE_OPTIONS = ("include_removed", "new_ids", "rerun_active", "again", "release", "only")

_ONLY_QUEUES = (
    "archive.foreign", "target.in_use", "target.not_allowed", "target.refused", "usage.not_agreed",
)  # fmt: skip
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
    help="14:02, '2026-12-17 14:02 UTC', '10m ago', epoch ms, a position from `archive log`, or"
    " before:obliterate, :drain, :clean, :del, :flushdb, :flushall (default: latest).",
)
@click.option(
    "--into",
    "place",
    metavar="DIR|ADDRESS",
    help="A new or empty folder, or a server. Only an empty server gets all data.",
)
@click.option(
    "--queue",
    "queue",
    multiple=True,
    metavar="QUEUE",
    help="Only put back what was deleted from this queue after TIME; repeatable.",
)
@click.option(
    "--all-queues",
    is_flag=True,
    help="As --queue for every queue; by default it undoes the last flush or empty restart.",
)
@click.option("--only", is_flag=True, help="With --queue: undo only the first accident after TIME.")
@click.option(
    "--include-removed",
    is_flag=True,
    help="With --queue: also jobs that were removed one by one, or left in a gap of the backup.",
)
@click.option(
    "--new-ids",
    is_flag=True,
    help="With --queue: also jobs whose custom or deduplication id was used again.",
)
@click.option(
    "--rerun-active",
    is_flag=True,
    help="With --queue: run jobs again that were running (default: they return as failed).",
)
@click.option(
    "--again",
    is_flag=True,
    help="From exports: also jobs that were restored before, and may have run.",
)
@click.option(
    "--release",
    type=click.IntRange(3, 6),
    metavar="N",
    help="With --queue: the major release of BullMQ, if it cannot be detected.",
)
@click.option(
    "--pause/--no-pause",
    default=None,
    help="Pause the restored queues (default: only if some job may already have run).",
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
    """Bring back lost jobs, or restore a server to a point in time.

    With only STORE and --into a server in use, it lists the losses and asks which to undo. Without
    a terminal, or with --yes, it prints a command for each and changes nothing.

    With --queue or --all-queues, the jobs that an accident deleted return to the running server.
    Jobs that have run, are still there or are new are left alone.

    Into a folder or an empty server, all data is restored. At an earlier point the queues are
    paused, since jobs that have finished would run again.
    """
    from sturdis.restore import plan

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
        return _restore_all_or_losses(output, typed, wanted)
    if refusal := _needs_queue(typed):
        raise refusal
    _require_destination(typed)
    _restore_all(output, typed, wanted)
    return OK


def _needs_queue(typed: _Typed) -> UsageError | None:
    """Return the error for an option that a restore of all data does not take."""
    unused = [name for name in _QUEUE_OPTIONS if getattr(typed, name)]
    if not unused:
        return None
    option = f"--{unused[0].replace('_', '-')}"
    return UsageError(
        "usage",
        f"{option} needs --queue",
        why="a whole server is restored as it was",
        do=f"add --queue QUEUE or --all-queues, or leave {option} out",
    )


def _restore_all_or_losses(output: Output, typed: _Typed, wanted: "Wanted") -> int:
    """Restore all data into an empty server; where that is refused, offer the losses."""
    if refusal := _needs_queue(typed):
        return _undo_losses(output, typed, refusal)
    is_planned = False

    def check(planned: "Restored") -> None:
        nonlocal is_planned
        # After a flush, the latest point is as empty as the server. The user wants the lost jobs.
        if not (planned.keys or planned.libraries) and (offer := _offer(typed)).losses:
            if not typed.yes:
                what, why = "the latest point is empty", "a restore of it would bring back nothing"
                raise UsageError("usage.not_agreed", what, why=why, do="name a point with --to")
            output.aside(offer.text(with_commands=True))
        is_planned = True

    try:
        _restore_all(output, typed, wanted, check)
    except SturdisError as error:
        if is_planned or error.code not in _ONLY_QUEUES:
            raise
        return _undo_losses(output, typed, error)
    return OK


def _offer(typed: _Typed) -> "Offer":
    from sturdis.archive.advice import Advice
    from sturdis.backup.kinds import open_backup
    from sturdis.cli.restore.losses import Offer
    from sturdis.reach.server import at_address

    server = at_address(typed.target())
    with shown_meanwhile("looking for lost jobs"):
        status = open_backup(typed.store).status(server, Advice.of(typed.store, server))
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
    return Offer(status, [*values, *(flag for flag, is_typed in flags.items() if is_typed)])


def _undo_losses(output: Output, typed: _Typed, refusal: SturdisError) -> int:
    """Undo the losses that the user chooses; `refusal` is why not all data is restored."""
    from sturdis.restore import plan

    try:
        offer = _offer(typed)
    except SturdisError as error:
        if refusal.code == "archive.foreign":
            raise
        output.warning(f"the losses cannot be listed: {error.what}")
        raise refusal from error
    if not offer.losses or typed.yes or output.json or not cli_output.can_ask():
        return offer.print_only(output, refusal)
    statuses = []
    # The newest first: restored jobs go to the front, so the oldest then run first.
    for loss in reversed(offer.ask(output)):
        queues = [*dict.fromkeys(queue.base for queue in loss.named_queues)]
        chosen = dataclasses.replace(
            typed, moment=loss.point, queue=queues, all_queues=not queues, only=True
        )
        wanted, databases = plan.parse_moment(loss.point), {queue.db or 0 for queue in loss.queues}
        statuses.append(_restore_queues(output, chosen, wanted, databases))
    return max(statuses)


def _resolve(output: Output, typed: _Typed, wanted: "Wanted") -> "Resolved":
    """Return the restore point of a whole server."""
    from msgspec.structs import replace

    from sturdis.archive import segments
    from sturdis.archive.stores.opening import open_store
    from sturdis.restore import points, run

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
    from sturdis.restore import points, times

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
    from sturdis.restore import plan, times

    if isinstance(point, plan.AtTime) and point.time_ms > clock.now_ms():
        output.warning(f"{times.shown(point.time_ms)} is in the future: {effect}")


def _name_other_flushes(output: Output, resolved: "Resolved") -> None:
    from sturdis.restore import times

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
    from sturdis.reach.server import at_address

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
            do = f"leave {option} out"
            raise UsageError("usage", f"{option} would have no effect", why=why, do=do)
    option = "--all-queues" if typed.all_queues else "--queue"
    others = {
        "--queue": typed.all_queues and typed.queue,
        "a folder": typed.place is not None and not typed.is_server,
        "--replace": typed.replace,
    }
    for other in (other for other, is_typed in others.items() if is_typed):
        chosen = option if typed.all_queues else "--queue QUEUE"
        raise UsageError(
            "usage",
            f"{option} cannot be combined with {other}",
            why="it adds what was lost to the running server, whose workers go on",
            do=f"{sturdis()} restore STORE {chosen} --into redis://HOST:PORT",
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

    from sturdis.backup.kinds import open_backup
    from sturdis.cli.restore.queues import recover_queues
    from sturdis.jobs.rules import Policy
    from sturdis.recover.other_databases import left_out
    from sturdis.recover.outcomes import Options, Request
    from sturdis.recover.run import source_of
    from sturdis.restore import points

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
            "--replace needs a running server",
            why="the files in a folder are never replaced",
            do="add --into redis://HOST:PORT, or leave --replace out",
        )
    if typed.place is None and not typed.dry_run:
        raise UsageError(
            "usage",
            "no destination given",
            why="a restore replaces nothing unless it is told to",
            do=f"{sturdis()} restore … --into DIR, or --dry-run to see what would be restored",
        )
    if typed.place is not None and not typed.is_server:
        refuse_addresses([typed.place])


def _restore_all(
    output: Output,
    typed: _Typed,
    wanted: "Wanted",
    check: Callable[["Restored"], None] = lambda _planned: None,
) -> None:
    """Restore all data; `check` gets the plan for an empty server, and raises to cancel."""
    from sturdis.archive.stores.opening import open_store
    from sturdis.restore.fetching import recording_damage

    with recording_damage(open_store(typed.store)):
        _restore_point(output, typed, wanted, check)


def _restore_point(
    output: Output, typed: _Typed, wanted: "Wanted", check: Callable[["Restored"], None]
) -> None:
    from msgspec.structs import replace

    from sturdis.restore import run

    store, place = typed.store, typed.place
    resolved = _resolve(output, typed, wanted)
    request = run.RestoreRequest(store, resolved.point, typed.server, typed.pause)

    def describe(planned: "Restored") -> str:
        return _text(replace(planned, gaps=resolved.gaps), store, resolved)

    if typed.replace:
        target = typed.target()
        restore_replace.run(output, request, target, describe, yes=typed.yes, dry_run=typed.dry_run)
        return
    if typed.dry_run or place is None:
        restored = run.look(request, show_copying)
    elif not typed.is_server:
        restored = run.restore(request, Path(place), show_copying)
    else:

        def agree(planned: "Restored") -> None:
            check(planned)
            output.text(describe(planned), err=True)
            do = PLAIN.sturdis("restore", store, "--to", typed.moment, "--into", place, "--yes")
            cli_output.ask("Write it there?", yes=typed.yes, refused="nothing was written", do=do)

        restored = run.restore_into(request, typed.target(), agree, show_copying)
    restored = replace(restored, gaps=resolved.gaps)
    if output.json:
        output.value(_point_values(restored, resolved, typed))
    else:
        output.text(_text(restored, store, resolved, typed.server))


def _point_values(restored: "Restored", resolved: "Resolved", typed: _Typed) -> dict[str, object]:
    accident = resolved.accident and resolved.accident.values()
    other_flushes = [
        flush.event.values() | {"deleted_jobs": flush.deleted_jobs}
        for flush in resolved.other_flushes
    ]
    return {
        **_values(restored),
        **_values({"accident": accident, "earlier": resolved.earlier}),
        "target": restored.place if typed.is_server and restored.place else None,
        "other_flushes": other_flushes,
        "doubt": resolved.doubt,
        "store": typed.store,
    }


def _values(result: object) -> dict[str, object]:
    import msgspec

    values: dict[str, object] = msgspec.to_builtins(result)
    return values


def _point_lines(restored: "Restored", resolved: "Resolved | None") -> list[str]:
    from sturdis.archive.layout import shown_time
    from sturdis.restore import plan, times

    latest = ", the last that is stored" if restored.is_latest else ""
    lines = [f"moment   {times.shown(restored.time_ms)}{latest}, {restored.position}"]
    accident = resolved.accident if resolved else None
    if accident:
        lines.append(f"before   {accident}")
    elif resolved and isinstance(resolved.point, plan.AtTime):
        lines.append(f"for      {times.shown(resolved.point.time_ms)}")
    if restored.unfinished_ms:
        begun = shown_time(restored.unfinished_ms)
        lines.append(f"missing  what was written since: the snapshot of {begun} is not complete")
    for gap in restored.gaps[:SHOWN_GAPS]:
        since, until = shown_time(gap.since_ms), shown_time(gap.until_ms)
        keys = "" if gap.keys is None else f"; {gap.keys} keys followed"
        lines.append(f"gap      {since} to {until}: nothing was archived{keys}")
        what = "accident" if accident and accident.base else "FLUSHALL"
        lines.append(f"         if the {what} was then, --to {since}")
    return lines


def _text(
    restored: "Restored", store: str, resolved: "Resolved", program: str | None = None
) -> str:
    lines = _point_lines(restored, resolved)
    for queue, states in list(restored.jobs.items())[:SHOWN]:
        counted = ", ".join(f"{count} {state}" for state, count in states.items())
        lines.append(f"queue    {units.printable(queue)}: {counted or 'no jobs'}")
    if len(restored.jobs) > SHOWN:
        lines.append(f"queue    and {len(restored.jobs) - SHOWN} more")
    functions = f", functions of {restored.libraries} libraries" if restored.libraries else ""
    lines.append(f"keys     {restored.keys}{functions}")
    if restored.idempotent_streams:
        streams = units.listed(restored.idempotent_streams, SHOWN)
        lines.append(f"without  the records of XADD IDMP, which only Redis keeps, in {streams}")
    if restored.place and restored.paused and restored.jobs:
        target = ("--target", restored.place) if "://" in restored.place else ()
        resume = PLAIN.sturdis("queues resume", "--restored", *target)
        lines.append(f"paused   all queues; `{resume}` resumes them")
    lines.append(f"from     {store}")
    if restored.place:
        lines.append(f"to       {restored.described or restored.place}")
    if "://" in restored.place:
        lines.append("without  users and settings: an archive has none")
    elif restored.place:
        named = () if restored.server else ("--server", program or "PATH")
        lines.append(f"next     {PLAIN.sturdis('up', '--data', restored.place, *named)}")
    return "\n".join(lines)
