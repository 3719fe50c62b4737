"""`sturdis queues clean`, and the confirmation, export and log that all job changes share."""

import functools
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sturdis.cli.queues.coverage import changing_status, search_progress
from sturdis.cli.queues.options import Place, place_options, queues_argument
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.options import AGE, Command, dry_run_option, json_option, yes_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.terminal import is_terminal
from sturdis.former.screens import LiveLine
from sturdis.model.commands import Commands
from sturdis.text.units import human_bytes, printable

if TYPE_CHECKING:
    from sturdis.access.redis.client import Link
    from sturdis.model.bullmq.queues import Queue
    from sturdis.queues.clean import Cleaned, CleanPlan, Part

SHOWN = 12
"""Maximum number of entries that a plan lists, the largest first."""


@dataclass(frozen=True)
class ChangeOptions:
    """The options `--export`, `--no-export`, `--dry-run` and `--yes`."""

    export: Path | None
    saves: bool
    dry_run: bool
    yes: bool

    def file(self, task: str) -> Path | None:
        """Return the path of the undo export; None with `--no-export`."""
        if not self.saves:
            return None
        return self.export or Path(f"queues-{task}-{datetime.now(UTC):%Y%m%dT%H%M%S.%f}.jsonl")


def change_options(command: Command, *, deletes: bool = True) -> Command:
    """Add the options of `ChangeOptions` to a command, which takes them as `how`.

    A command that `deletes` nothing still accepts the options of the export, but hides them.
    """

    @functools.wraps(command)
    def gathered(
        *arguments: Any,
        export: Path | None,
        no_export: bool,
        dry_run: bool,
        yes: bool,
        **options: Any,
    ) -> Any:
        how = ChangeOptions(export, not no_export, dry_run, yes)
        return command(*arguments, how=how, **options)

    options = (
        click.option(
            "--export",
            type=click.Path(path_type=Path),
            metavar="FILE",
            help="Save the jobs in this new file first (default: one in this folder).",
            hidden=not deletes,
        ),
        click.option("--no-export", is_flag=True, help="Do not save the jobs.", hidden=not deletes),
        dry_run_option,
        yes_option,
    )
    return functools.reduce(lambda inner, option: option(inner), reversed(options), gathered)


def ask(how: ChangeOptions, refused: str) -> None:
    """Ask the user to confirm the plan, unless `--yes` was given.

    Raises:
        UsageError: `usage.not_agreed`.
    """
    cli_output.ask("Continue?", yes=how.yes, refused=refused, do="add --yes to the same command")


def undo(commands: Commands, export: Path | None) -> str:
    """Return the hint on restoring the exported jobs; empty if there is no export."""
    if export is None:
        return ""
    return f"\n{commands.sturdis('queues restore', str(export.absolute()))}\n  puts them back"


def queue_names(queue: "Queue") -> dict[str, object]:
    """Return the fields that name a queue in JSON."""
    return {"prefix": queue.prefix, "name": queue.name, "queue": queue.base}


@contextmanager
def logged(
    output: Output, task: str, target: str, details: dict[str, object], undoing: str = ""
) -> Iterator[None]:
    """Log `details` when the block exits. After Ctrl-C, also print how many jobs were changed.

    `undoing` is the restore hint from `undo`.
    """
    from sturdis.queues import log

    with (
        log.recording(task, target, details, output.warning),
        reporting_interrupt(output, task, details, undoing),
    ):
        yield


@contextmanager
def reporting_interrupt(
    output: Output, task: str, details: dict[str, object], undoing: str
) -> Iterator[None]:
    """Say after Ctrl-C how many jobs the block has changed."""
    try:
        yield
    except KeyboardInterrupt:
        if done := details.get("jobs"):
            output.aside(f"{task}: {done:,} jobs or a few more{undoing}")
        raise


@click.command("clean", cls=TargetCommand)
@click.option(
    "--keep",
    type=AGE,
    default="1h",
    metavar="AGE",
    help="Keep jobs that were completed within this time (default: 1h).",
)
@click.option(
    "--keep-failed",
    type=AGE,
    metavar="AGE",
    help="Also delete failed jobs, but keep those of this time (default: keep all).",
)
@click.option("--until-free", is_flag=True, help="Stop as soon as 70% of memory are in use.")
@place_options
@change_options
@json_option
@queues_argument
@click.pass_obj
def clean(
    output: Output,
    keep: float,
    keep_failed: float | None,
    until_free: bool,
    target: str | None,
    queues: tuple[str, ...],
    place: Place,
    how: ChangeOptions,
) -> int:
    """Delete old completed jobs and events.

    Works when memory is full. Without a QUEUE it cleans all queues. Unfinished jobs are never
    deleted, nor are children that their parent waits for.
    """
    from sturdis.model.bullmq.queues import named
    from sturdis.queues import clean as cleaning

    names = [named(queue) for queue in queues]
    with place.opened(output, target, "queues clean", *queues) as (link, name, commands):
        with search_progress(output, "looking for what can be deleted") as progress:
            retention = cleaning.Retention(keep, keep_failed)
            plan = cleaning.plan(link, names, retention, progress=progress)
        if how.dry_run or not plan.parts:
            _show_plan(output, name, plan)
            return changing_status(plan.coverage)
        file = how.file("clean")
        output.text(_plan_text(name, plan, file), err=True)
        ask(how, "nothing was deleted")
        undoing = undo(commands, file)
        _clean(output, link, name, plan, file, undoing, until_free=until_free)
    return changing_status(plan.coverage)


def _clean(
    output: Output,
    link: "Link",
    target: str,
    plan: "CleanPlan",
    file: Path | None,
    undoing: str,
    *,
    until_free: bool,
) -> None:
    """Carry out a plan, and print and log what was deleted, also if it is interrupted."""
    from sturdis.access.redis.masters import Masters
    from sturdis.queues import clean as cleaning
    from sturdis.queues import memory
    from sturdis.queues.undo_file import Export

    log_entry: dict[str, object] = {"jobs": 0, "events": 0, "export": file and str(file.absolute())}
    line = LiveLine()

    def record_progress(totals: "Cleaned") -> None:
        log_entry.update(jobs=totals.jobs, events=totals.events)
        if is_terminal(sys.stderr):
            line.show(f"deleted {totals.jobs:,} jobs; Ctrl-C ends it safely")

    with (
        logged(output, "clean", target, log_entry, undoing),
        Export(file, server=target, db=link.db, reason="clean") as export,
    ):
        try:
            cleaned = cleaning.clean(
                link, plan, export, done=record_progress, until_free=until_free
            )
            record_progress(cleaned)
        finally:
            line.end()
    with Masters(link) as masters:
        after = memory.total_use(masters)
    if output.json:
        memory_now = {"used": after.used, "maxmemory": after.limit}
        more = {"others": cleaned.others, **memory_now, "coverage": plan.coverage.values()}
        output.value({"target": target, **log_entry, **more})
        return
    if cleaned.others:
        shown = ", ".join(map(printable, cleaned.others[:SHOWN]))
        output.warning(f"left {len(cleaned.others):,} entries alone that are not jobs: {shown}")
    what = f"deleted {log_entry['jobs']:,} jobs and {log_entry['events']:,} events of {target}"
    used = f"memory in use: {after}, before {human_bytes(plan.use.used)}"
    output.text(f"{what}{undoing if log_entry['jobs'] else ''}\n{used}{_gaps(plan)}")


def _gaps(plan: "CleanPlan") -> str:
    """Return a line saying that the plan misses some queues; empty if it covers all."""
    return "" if plan.coverage.is_complete else f"\nnot all queues are covered: {plan.coverage}"


def _show_plan(output: Output, target: str, plan: "CleanPlan") -> None:
    if output.json:
        parts = [
            {
                **queue_names(part.queue),
                "db": part.queue.db,
                "kind": part.kind,
                "count": part.count,
                "bytes": part.size,
                "error": part.error,
            }
            for part in plan.parts
        ]
        coverage = plan.coverage.values()
        output.value({"target": target, "bytes": plan.size, "parts": parts, "coverage": coverage})
    else:
        output.text(_plan_text(target, plan, None))


def _plan_text(target: str, plan: "CleanPlan", file: Path | None) -> str:
    if not plan.parts:
        why = "no completed jobs are older than --keep, and events are few"
        where = target if plan.coverage.is_complete else f"the searched part of {target}"
        return f"nothing to clean in {where}: {why}{_gaps(plan)}"
    lines = [f"frees about {human_bytes(plan.size)} of {target}, which uses {plan.use}:"]
    lines += [f"  {_part(part)}" for part in plan.parts[:SHOWN]]
    if more := plan.parts[SHOWN:]:
        jobs = sum(part.count for part in more)
        lines.append(f"  {len(more):,} smaller parts with {jobs:,} jobs and events")
    lines.append("The jobId of a deleted job can be added again.")
    if file:
        lines.append(f"The jobs are saved in {file} first, about as many bytes.")
    return "\n".join(lines) + _gaps(plan)


def _part(part: "Part") -> str:
    size = "not measured" if part.size is None else human_bytes(part.size)
    error = f" ± {human_bytes(part.error)}" if part.error else ""
    what = "old events" if part.kind == "events" else f"{part.kind} jobs"
    return f"{size + error:>18}  {part.count:,} {what} of {part.queue}"
