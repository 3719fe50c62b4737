"""`sturdis queues clean`, plus confirmation, export and logging helpers for job changes."""

import functools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sturdis.cli.queues.coverage import exit_code_for_write, format_gaps, search_progress
from sturdis.cli.queues.options import ServerOptions, add_server_options, queues_argument
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import progress, rerun, screen
from sturdis.cli.shared.options import AGE, Command, dry_run_option, json_option, yes_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import OutputError
from sturdis.model.commands import Commands
from sturdis.text.units import human_bytes, make_printable, pluralize

if TYPE_CHECKING:
    from sturdis.access.redis.client import RedisConnection
    from sturdis.model.bullmq.queues import Queue
    from sturdis.queues.clean import CleanPlan, CleanupResult, PlannedDeletion, Retention
    from sturdis.queues.memory import MemoryUsage

MAX_ENTRIES_SHOWN = 12
"""Maximum number of entries listed in a plan, largest first."""

_DELETING_MESSAGE = "Deleting jobs (Ctrl-C stops safely)"


@dataclass(frozen=True)
class ChangeOptions:
    """The `--export`, `--no-export`, `--dry-run` and `--yes` options."""

    export: Path | None
    saves: bool
    dry_run: bool
    yes: bool

    def get_export_path(self, task: str) -> Path | None:
        """Return the undo export path, or None if `--no-export` was given."""
        if not self.saves:
            return None
        from sturdis.queues.undo_file import choose_directory

        name = f"queues-{task}-{datetime.now(UTC):%Y%m%dT%H%M%S.%f}.jsonl"
        return self.export or choose_directory() / name


def add_change_options(command: Command, *, deletes: bool = True) -> Command:
    """Add the `ChangeOptions` options to a command, passed as its `change_options` argument.

    If `deletes` is false, the export options are still accepted but hidden from the help.
    """

    @functools.wraps(command)
    def wrapper(
        *arguments: Any,
        export: Path | None,
        no_export: bool,
        dry_run: bool,
        yes: bool,
        **options: Any,
    ) -> Any:
        change_options = ChangeOptions(export, not no_export, dry_run, yes)
        return command(*arguments, change_options=change_options, **options)

    options = (
        click.option(
            "--export",
            type=click.Path(path_type=Path),
            metavar="FILE",
            help="Save the jobs to this new file before changing them (default: a timestamped "
            "file in the current directory).",
            hidden=not deletes,
        ),
        click.option(
            "--no-export",
            is_flag=True,
            help="Do not save the jobs first. The change cannot be undone.",
            hidden=not deletes,
        ),
        dry_run_option,
        yes_option,
    )
    return functools.reduce(lambda inner, option: option(inner), reversed(options), wrapper)


def confirm_change(change_options: ChangeOptions, refused: str) -> None:
    """Ask the user to confirm the plan, unless `--yes` was given.

    Raises:
        UsageError: `usage.not_agreed`.
    """
    cli_output.confirm(
        "Continue?",
        yes=change_options.yes,
        refused=refused,
        do=f"to continue without a prompt, add --yes:\n  {rerun.suggest_rerun('--yes')}",
    )


def choose_export_path(output: Output, change_options: ChangeOptions, task: str) -> Path | None:
    """Return the undo file's path, and warn if the file would not outlast a container.

    Raises:
        OutputError: `output.file` if the default directory is read-only.
    """
    path = change_options.get_export_path(task)
    if path is None:
        if change_options.export:
            output.warning(
                "--export is ignored, so this change cannot be undone",
                why="--no-export was also given",
                do="to save the jobs first, remove --no-export",
            )
        return None
    is_read_only = not os.access(".", os.W_OK)
    if is_read_only and change_options.export is None:
        raise OutputError(
            "output.file",
            "cannot save the jobs first, so nothing was changed",
            why="the current directory is read-only",
            do="run the command on your own machine, or save the jobs to a volume. A container's "
            f"temporary directory does not last:\n  {rerun.suggest_rerun('--export', 'FILE')}\n"
            "If you do not need to undo the change, run:\n"
            f"  {rerun.get_command_line().without('--yes').with_option('--no-export').render()}",
        )
    temporary = os.environ.get("TMPDIR") or "/tmp"  # noqa: S108  only compared
    # Our image has its home in the temporary directory.
    is_container = is_read_only or os.environ.get("HOME") == temporary
    if is_container and path.absolute().is_relative_to(temporary):
        output.warning(
            f"{path.absolute()} is in a temporary directory",
            why="in a container, it is lost at the next restart or deployment",
            do="copy it elsewhere afterwards, since you need it to undo this change",
        )
    return path


def format_undo_hint(commands: Commands, export: Path | None) -> str:
    """Return a hint on how to restore the exported jobs, or an empty string if not exported."""
    if export is None:
        return ""
    restore = commands.sturdis("queues restore", str(export.absolute()))
    return screen.format_suggestion("To restore the jobs, run:", restore)


def queue_name_fields(queue: "Queue") -> dict[str, object]:
    """Return the fields that identify a queue in JSON output."""
    return {"prefix": queue.prefix, "name": queue.name, "queue": queue.base}


@contextmanager
def log_change(
    output: Output, task: str, target: str, details: dict[str, object], undoing: str = ""
) -> Iterator[None]:
    """Log `details` when the block exits. After Ctrl-C, also print how many jobs were changed.

    `undoing` is the restore hint from `format_undo_hint`.
    """
    from sturdis.queues import log

    with (
        log.record_change(task, target, details, output.warning),
        report_on_interrupt(output, task, details, undoing),
    ):
        yield


@contextmanager
def report_on_interrupt(
    output: Output, task: str, details: dict[str, object], undoing: str
) -> Iterator[None]:
    """Print the number of jobs changed so far if the block is interrupted by Ctrl-C."""
    try:
        yield
    except KeyboardInterrupt:
        if job_count := details.get("jobs"):
            jobs = pluralize(int(str(job_count)), "job")
            output.info(screen.join_lines(f"Stopped {task} after at least {jobs}.", undoing))
        raise


@dataclass(frozen=True)
class _CleanOutcome:
    """The result of `queues clean`, also for a dry run or if there is nothing to delete."""

    target: str
    plan: "CleanPlan"
    text: str
    dry_run: bool = False
    cleaned: "CleanupResult | None" = None
    after: "MemoryUsage | None" = None
    file: Path | None = None

    def report(self, output: Output) -> int:
        """Print the result, and return the exit code."""
        usage = self.after or self.plan.use
        values = {
            "target": self.target,
            "dry_run": self.dry_run,
            "jobs": self.cleaned.jobs if self.cleaned else 0,
            "events": self.cleaned.events if self.cleaned else 0,
            "export": self.file and str(self.file.absolute()),
            "others": self.cleaned.others if self.cleaned else [],
            "used": usage.used,
            "maxmemory": usage.limit,
            "bytes": self.plan.size,
            "parts": [*map(_part_to_dict, self.plan.parts)],
            "coverage": self.plan.coverage.to_dict(),
        }
        output.print_result(values, self.text)
        return exit_code_for_write(self.plan.coverage)


@click.command("clean", cls=TargetCommand)
@click.option(
    "--keep",
    type=AGE,
    default="1h",
    metavar="AGE",
    help="Keep jobs that completed within this period (default: 1h).",
)
@click.option(
    "--keep-failed",
    type=AGE,
    metavar="AGE",
    help="Also delete failed jobs that are older than this (default: keep all failed jobs).",
)
@click.option(
    "--until-free", is_flag=True, help="Stop as soon as memory usage drops to 70% of maxmemory."
)
@add_server_options
@add_change_options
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
    server_options: ServerOptions,
    change_options: ChangeOptions,
) -> int:
    """Delete old completed jobs and events to free memory.

    Cleans all queues unless you specify some, and works even when Redis is out of memory. The jobs
    are saved to a file first. Unfinished jobs are never deleted. A child job is also kept if its
    parent is still waiting for it.
    """
    from sturdis.model.bullmq.queues import parse_queue_name
    from sturdis.queues import clean as cleaning

    names = [parse_queue_name(queue) for queue in queues]
    with server_options.open_connection(output, target, "queues clean", *queues) as (
        conn,
        name,
        commands,
    ):
        with search_progress(output, "Looking for old jobs") as on_progress:
            retention = cleaning.Retention(keep, keep_failed)
            plan = cleaning.plan_cleanup(conn, names, retention, progress=on_progress)
        if until_free and plan.parts and not plan.use.limit:
            text = f"Nothing to clean on {name}: --until-free needs maxmemory, which is not set."
            empty_plan = cleaning.CleanPlan(plan.use, (), plan.coverage)
            return _CleanOutcome(name, empty_plan, text, change_options.dry_run).report(output)
        if change_options.dry_run or not plan.parts:
            text = _format_unapplied_plan(name, plan, retention)
            return _CleanOutcome(name, plan, text, change_options.dry_run).report(output)
        file = choose_export_path(output, change_options, "clean")
        output.text(_format_plan(name, plan, file) + "\n", err=True)
        confirm_change(change_options, "nothing was deleted")
        undo_hint = format_undo_hint(commands, file)
        outcome = _clean(
            output,
            conn,
            target=name,
            plan=plan,
            file=file,
            undo_hint=undo_hint,
            until_free=until_free,
        )
    return outcome.report(output)


def _clean(
    output: Output,
    conn: "RedisConnection",
    target: str,
    plan: "CleanPlan",
    file: Path | None,
    undo_hint: str,
    *,
    until_free: bool,
) -> _CleanOutcome:
    """Execute a cleanup plan, and log the deletions, even if interrupted."""
    from sturdis.access.redis.masters import Masters
    from sturdis.queues import clean as cleaning
    from sturdis.queues import memory
    from sturdis.queues.undo_file import UndoFile

    log_entry: dict[str, object] = {"jobs": 0, "events": 0, "export": file and str(file.absolute())}
    total_jobs = sum(part.count for part in plan.parts if part.kind != "events")
    with (
        log_change(output, task="clean", target=target, details=log_entry, undoing=undo_hint),
        UndoFile(file, server=target, db=conn.db, reason="clean") as export,
        progress.track_task(output, _DELETING_MESSAGE) as show,
    ):

        def record_progress(totals: "CleanupResult") -> None:
            log_entry.update(jobs=totals.jobs, events=totals.events)
            show(_DELETING_MESSAGE, totals.jobs, total_jobs, "jobs")

        cleaned = cleaning.clean(
            conn, plan, export, on_progress=record_progress, until_free=until_free
        )
        record_progress(cleaned)
    with Masters(conn) as masters:
        after = memory.get_total_usage(masters)
    if cleaned.others and not output.json:
        entry_names = ", ".join(map(make_printable, cleaned.others[:MAX_ENTRIES_SHOWN]))
        others = pluralize(
            len(cleaned.others), "entry that is not a job", "entries that are not jobs"
        )
        output.warning(f"skipped {others}: {entry_names}")
    deleted = f"{pluralize(cleaned.jobs, 'job')} and {pluralize(cleaned.events, 'event')}"
    usage_text = f"Memory usage is now {after}. Before, it was {human_bytes(plan.use.used)}."
    text = screen.join_sections(
        screen.join_lines(
            screen.format_headline(f"Deleted {deleted} from {target}", "green"),
            screen.wrap_paragraph(usage_text),
        ),
        _format_coverage_gaps(plan),
        undo_hint if cleaned.jobs else "",
    )
    return _CleanOutcome(target, plan, text, cleaned=cleaned, after=after, file=file)


def _format_coverage_gaps(plan: "CleanPlan") -> str:
    return format_gaps("Some queues may have been missed:", plan.coverage.gaps)


def _part_to_dict(part: "PlannedDeletion") -> dict[str, object]:
    return {
        **queue_name_fields(part.queue),
        "db": part.queue.db,
        "kind": part.kind,
        "count": part.count,
        "bytes": part.size,
        "error": part.error,
    }


def _format_unapplied_plan(target: str, plan: "CleanPlan", retention: "Retention") -> str:
    if plan.parts:
        return screen.join_sections(_format_plan(target, plan, None), screen.DRY_RUN_MESSAGE)
    return screen.join_sections(
        _format_empty_plan(target, plan, retention), _format_coverage_gaps(plan)
    )


def _format_empty_plan(target: str, plan: "CleanPlan", retention: "Retention") -> str:
    from sturdis.model.bullmq.queues import TRIMMED_STREAM_LENGTH
    from sturdis.queues.clean import MIN_EVENTS_TRIM_BYTES

    where = target if plan.coverage.is_complete else f"the searched part of {target}"
    options = {"completed": "--keep", "failed": "--keep-failed"}
    reasons = [
        f"No {state} jobs are older than {_format_exact_duration(seconds)} ({options[state]})."
        for state, seconds in retention.iter_max_ages()
    ]
    size = human_bytes(MIN_EVENTS_TRIM_BYTES)
    reasons.append(f"No event stream exceeds both {TRIMMED_STREAM_LENGTH:,} events and {size}.")
    return screen.join_lines(
        screen.format_headline(f"Nothing to clean on {where}"), *map(screen.wrap_paragraph, reasons)
    )


def _format_exact_duration(seconds: float) -> str:
    """Format a duration in command-line syntax without rounding, such as 1h, 90m or 0.5s."""
    units = {"d": 86_400, "h": 3600, "m": 60}
    for unit, size in units.items():
        if seconds and not seconds % size:
            return f"{seconds / size:.0f}{unit}"
    return f"{seconds:.10g}s"


def _format_plan(target: str, plan: "CleanPlan", file: Path | None) -> str:
    rows = [*map(_format_row, plan.parts[:MAX_ENTRIES_SHOWN])]
    notes = [f"Memory usage is {plan.use}."]
    if hidden_parts := plan.parts[MAX_ENTRIES_SHOWN:]:
        count = sum(part.count for part in hidden_parts)
        notes.insert(
            0, f"Not shown: {pluralize(count, 'more job or event', 'more jobs and events')}."
        )
    notes.append("After a job is deleted, a new job with the same jobId can be added.")
    if file:
        notes.append(
            f"The jobs will be saved to {file} first, which takes about as much disk space."
        )
    return screen.join_sections(
        screen.format_headline(f"Cleaning will free about {human_bytes(plan.size)} on {target}"),
        screen.format_table(("queue", "delete", "count", "size"), rows, right={"count", "size"}),
        screen.join_lines(*map(screen.wrap_paragraph, notes)),
        _format_coverage_gaps(plan),
    )


def _format_row(part: "PlannedDeletion") -> tuple[str, ...]:
    size = "not measured" if part.size is None else human_bytes(part.size)
    error = f" ± {human_bytes(part.error)}" if part.error else ""
    what = "old events" if part.kind == "events" else f"{part.kind} jobs"
    return str(part.queue), what, f"{part.count:,}", size + error
