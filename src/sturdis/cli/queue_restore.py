"""`sturdis queues restore`: put back what `export`, `clean` or `remove` saved."""

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sturdis.cli import output as cli_output
from sturdis.cli.options import dry_run_option, json_option, yes_option
from sturdis.cli.output import Output
from sturdis.cli.progress import shown_meanwhile
from sturdis.cli.queue_changes import logged
from sturdis.cli.queue_export import job_progress
from sturdis.cli.queue_options import Place, place_options, release_option
from sturdis.cli.targets import TargetCommand
from sturdis.errors import UsageError
from sturdis.units import printable

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from sturdis.bullmq.queues import Queue
    from sturdis.jobs.restore.conflicts import Conflict
    from sturdis.queues.restore import Restored, Saved

SHOWN = 12
"""States of queues, damaged lines, or ids that are named."""

OFTEN = 100
"""Deprecated: progress is shown by time."""


@click.command("restore", cls=TargetCommand)
@click.option("--new-ids", is_flag=True, help="Give a job a new id if another job has its id.")
@click.option(
    "--source-db", type=click.IntRange(0), metavar="N", help="Restore only this saved database."
)
@click.option("--skip-damaged", is_flag=True, help="Restore what a damaged or partial file has.")
@click.option("--again", is_flag=True, help="Restore jobs even if they may have run since.")
@dry_run_option
@yes_option
@release_option
@place_options
@json_option
@click.argument("file", type=click.Path(path_type=Path), metavar="FILE")
@click.pass_obj
def restore(
    output: Output,
    /,
    new_ids: bool,
    skip_damaged: bool,
    dry_run: bool,
    yes: bool,
    target: str | None,
    file: Path,
    place: Place,
    **options: Any,
) -> None:
    """Restore an export, or undo clean, remove or repair.

    Nothing on the server is overwritten. Each unfinished job is restored once, however often
    the file is. Queues return to their databases, unless the target names one.
    """
    from sturdis.queues import restore as restoring

    options["release"] = options["release"] or 0
    with shown_meanwhile(f"reading {file}"):
        saved = restoring.read(file)
    with place.opened(output, target, "queues restore", str(file)) as (link, server, commands):
        repeat = commands.sturdis("queues restore", str(file), *_typed(options))
        if not skip_damaged:
            _require_whole(file, saved, repeat)
        where = restoring.destinations(link, saved, options["source_db"])
        conflicts: list[Conflict] = []
        if dry_run or not yes:
            with shown_meanwhile("looking for ids that are in use"):
                conflicts = restoring.find_conflicts(link, file, saved, **options)
        plan = [*_plan(server, saved, where, link.db), *_notes(saved, again=options["again"])]
        plan += _conflict_notes(conflicts, new_ids=new_ids)
        if dry_run:
            _show_plan(output, server, saved, where, conflicts, plan)
            return
        output.text("\n".join(plan), err=True)
        do = "add --yes to the same command"
        cli_output.ask("Continue?", yes=yes, refused="no job was put back", do=do)
        done: dict[str, object] = {"jobs": 0, "export": str(file.absolute())}
        template = f"put back {{:,}} of {saved.jobs.total():,} jobs; run it again after Ctrl-C"
        with logged(output, "restore", server, done), job_progress(output, template) as show:

            def tell(back: int) -> None:
                done["jobs"] = back
                show(back)

            found = restoring.restore(link, file, saved, tell, new_ids=new_ids, **options)
    _report(output, server, saved, found, repeat + (" --skip-damaged" if skip_damaged else ""))


def _typed(options: "Mapping[str, Any]") -> "Iterator[str]":
    """Yield the options that a suggested command has to repeat."""
    if options["source_db"] is not None:
        yield from ("--source-db", str(options["source_db"]))
    if options["release"]:
        yield from ("--release", str(options["release"]))


def _require_whole(file: Path, saved: "Saved", repeat: str) -> None:
    readable = f"{saved.jobs.total():,} jobs of it can be read"
    do = f"{repeat} --skip-damaged    puts those back"
    if saved.damaged:
        causes = [f"line {n}: {printable(saved.causes[n])}" for n in saved.damaged[:SHOWN]]
        what = f"{_lines(saved.damaged)} of {file} cannot be read, so no job was put back"
        raise UsageError("usage", what, why="\n".join([*causes, readable]), do=do)
    if saved.gaps:
        what = f"{file} is not a whole export, so no job was put back"
        raise UsageError(
            "usage", what, why="\n".join([*map(printable, saved.gaps), readable]), do=do
        )


def _lines(numbers: "Sequence[int]") -> str:
    more = f" and {len(numbers) - SHOWN:,} more" if len(numbers) > SHOWN else ""
    word = "line" if len(numbers) == 1 else "lines"
    return f"{word} {', '.join(map(str, numbers[:SHOWN]))}{more}"


def _ids(conflicts: "Sequence[Conflict]", *, renamed: bool = False) -> str:
    shown = (
        f"{one.queue.short} {printable(one.id)}{f' as {printable(one.new_id)}' if renamed else ''}"
        for one in conflicts[:SHOWN]
    )
    more = ", ...; --json lists all" if len(conflicts) > SHOWN else ""
    return f"{len(conflicts):,} jobs ({', '.join(shown)}{more})"


def _plan(server: str, saved: "Saved", where: "Mapping[Queue, Queue]", db: int) -> "Iterator[str]":
    origin = [
        *(f"by `queues {printable(reason)}`" for reason in sorted(saved.reasons) if reason),
        *(f"from {printable(name)}" for name in sorted(saved.servers) if name),
        *([f"at {printable(saved.started)}"] if saved.started else []),
    ]
    if origin:
        yield f"the file was written {' '.join(origin)}"
    yield f"puts back into {server}, unless they are there already:"
    found = [one for one in saved.jobs.most_common() if one[0][0] in where]
    for (queue, state), number in found[:SHOWN]:
        yield f"  {number:,} {printable(state)} jobs of {where[queue]}"
    if more := found[SHOWN:]:
        jobs = sum(number for _queue, number in more)
        yield f"  {jobs:,} jobs in {len(more):,} more states and queues"
    if saved.fixes:
        yield f"  the state before {saved.fixes:,} fixes, unless their jobs have run since"
    if settings := where.keys() & saved.settings.keys():
        yield f"  missing settings of {len(settings):,} queues, and {saved.schedulers:,} schedulers"
    moved = {queue.db or 0 for queue, to in where.items() if to.db is None} - {db}
    if saved.databases and moved:
        yield f"the jobs were in database {moved.pop()}, and go into database {db}"
    elif not saved.databases and any(to.db is None for to in where.values()):
        yield f"the file does not name its database: the jobs go into database {db}"


def _notes(saved: "Saved", *, again: bool) -> "Iterator[str]":
    from sturdis.jobs.export_format import STAYS_IN_QUEUE, WHOLE

    if WHOLE in saved.reasons:
        yield "jobs that have finished since the export and are no longer kept will run again"
    if saved.reasons.intersection(STAYS_IN_QUEUE):
        fate = "they may run twice" if again else "they are left out, or they would run twice"
        yield f"retried and promoted jobs were never removed: {fate}"
    if saved.damaged:
        yield f"{_lines(saved.damaged)} cannot be read and will be left out"
    if saved.is_cut:
        yield f"the file is cut off: its last job is incomplete; {saved.jobs.total():,} can be read"
    yield from (f"the export is partial: {printable(gap)}" for gap in saved.gaps)


def _conflict_notes(conflicts: "Sequence[Conflict]", *, new_ids: bool) -> "Iterator[str]":
    if conflicts:
        fate = "they get new ids" if new_ids else "they are left out without --new-ids"
        yield f"other jobs have the ids of {_ids(conflicts)}; {fate}"


def _show_plan(
    output: Output,
    server: str,
    saved: "Saved",
    where: "Mapping[Queue, Queue]",
    conflicts: "Sequence[Conflict]",
    plan: "Sequence[str]",
) -> None:
    if not output.json:
        output.text("\n".join(plan))
        return
    states: Counter[str] = Counter()
    for (queue, state), number in saved.jobs.items():
        states[state] += number if queue in where else 0
    planned = {"jobs": states.total(), "counts": states, "conflicts": _conflict_values(conflicts)}
    output.value({"target": server, "dry_run": True, **planned, **_file_values(saved)})


def _file_values(saved: "Saved") -> dict[str, object]:
    return {"damaged_lines": saved.damaged, "is_cut_off": saved.is_cut, "gaps": saved.gaps}


def _conflict_values(conflicts: "Sequence[Conflict]") -> list[dict[str, str | int | None]]:
    return [
        {"prefix": one.queue.prefix, "queue": one.queue.name, "db": one.queue.db}
        | {"id": one.id, "new_id": one.new_id}
        for one in conflicts
    ]


def _report(output: Output, server: str, saved: "Saved", found: "Restored", repeat: str) -> None:
    for queue in found.not_paused:
        output.warning(f"{queue} was paused in the export; it has been resumed since, and runs on")
    if found.stuck_parents:
        output.warning(
            f"{found.stuck_parents:,} parents wait for children that are not on the server: restore"
            " their queues too, or if they were left out as put back before, add --again"
        )
    if output.json:
        left = {"left_out": found.in_use + found.before, "before": found.before}
        more = {
            "conflicts": _conflict_values(found.conflicts),
            "renamed": _conflict_values(found.renamed),
            "schedulers": found.schedulers,
            "stuck_parents": found.stuck_parents,
            "undone": found.undone,
        }
        output.value({"target": server, "jobs": found.back, **left, **_file_values(saved), **more})
    else:
        output.text("\n".join(_summary(found, repeat)))


def _summary(found: "Restored", repeat: str) -> "Iterator[str]":
    schedulers = f" and {found.schedulers:,} schedulers" if found.schedulers else ""
    present = found.in_use - len(found.conflicts) - found.in_flows
    others = f"; {present:,} are there already" if present else ""
    yield f"put back {found.back:,} jobs{schedulers}{others}"
    if found.undone:
        yield f"undid {found.undone:,} fixes"
    if found.renamed:
        yield f"gave new ids to {_ids(found.renamed, renamed=True)}"
    if found.conflicts:
        flows = f", and {found.in_flows:,} more of their flows" if found.in_flows else ""
        yield f"left out {_ids(found.conflicts)} whose ids are in use by other jobs{flows}"
        yield f"{repeat} --new-ids    restores them under new ids"
    if found.before:
        yield (
            f"left out {found.before:,} that were put back before, or never removed:\n"
            "they may be done    (--again runs them again)"
        )
