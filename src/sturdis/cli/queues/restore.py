"""`sturdis queues restore`: restore jobs saved by `export`, `clean` or `remove`."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sturdis.cli.queues.options import ServerOptions, add_server_options, bullmq_version_option
from sturdis.cli.shared import rerun
from sturdis.cli.shared.live import spinner
from sturdis.cli.shared.options import dry_run_option, json_option, yes_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import CHECK_FAILED, UsageError
from sturdis.model.bullmq.text import escape_unprintable
from sturdis.text.units import make_printable, pluralize, truncate

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from sturdis.access.bullmq.restore_file import ExportSummary
    from sturdis.model.bullmq.queues import Queue

MAX_GAP_LENGTH = 300
"""An export's gaps are sentences, but they come from a file that anyone may have edited."""


@click.command("restore", cls=TargetCommand)
@click.option(
    "--new-ids",
    is_flag=True,
    help="Also restore jobs whose custom ID or deduplication ID is already in use.",
)
@click.option(
    "--source-db",
    type=click.IntRange(0),
    metavar="N",
    help="Restore only the queues that were exported from this database.",
)
@click.option(
    "--skip-damaged",
    is_flag=True,
    help="Restore the readable jobs from a damaged or incomplete file.",
)
@click.option(
    "--again", is_flag=True, help="Also restore jobs that were restored before, or removed since."
)
@click.option(
    "--pause/--no-pause",
    default=None,
    help="Pause the queues of an export (default: only if a job may have run already).",
)
@dry_run_option
@yes_option
@bullmq_version_option
@add_server_options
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
    server_options: ServerOptions,
    **options: Any,
) -> int:
    """Restore jobs from an export file.

    FILE is a file written by `queues export`, and may be gzipped. To undo `queues clean`,
    `queues remove` or `queues repair`, pass the file that the command saved.

    Nothing on the server is overwritten. Each unfinished job is restored only once, even if you
    restore the same file again. Queues are restored to their original databases, unless the Redis
    URL selects one.

    Jobs that have finished since an export are skipped. If a queue's events do not reach back to
    the export, its jobs may have run, so the queue is paused.

    Exit code: 1 if a clean, remove or repair could not be fully undone.
    """
    from sturdis.access.bullmq.export_format import FULL_EXPORT_REASON
    from sturdis.access.bullmq.restore.targets import JobRestoreOptions, map_destinations
    from sturdis.access.bullmq.restore_file import read_summary
    from sturdis.cli.restore import jobs as restore_jobs
    from sturdis.cli.restore.queues import review_export_file
    from sturdis.data.restore.queues.outcomes import QueueRestoreOptions

    allow_rerun = options["again"]
    version = options["release"] or 0
    source_db = options["source_db"]
    with spinner(f"reading {file}"):
        export = read_summary(file)
    with server_options.connect(output, target, "queues restore", str(file)) as server:
        # A restore with other options has another plan, which the user has not confirmed.
        typed = rerun.get_command_line().without("--yes", "--dry-run", "--json")
        if not skip_damaged:
            _require_intact_export(file, export, typed.with_option("--skip-damaged").render())
        with server.link() as conn:
            db_notes = [
                *_iter_database_notes(export, map_destinations(conn, export, source_db), conn.db)
            ]
        origin = restore_jobs.RestoreOrigin(
            [*_describe_export_origin(export)],
            {"gaps": export.gaps},
            [*db_notes, *_iter_notes(export, allow_rerun=allow_rerun)],
            saved=export,
            repeat=typed,
        )
        if FULL_EXPORT_REASON in export.reasons:
            choice = QueueRestoreOptions(pause=options["pause"], release=version, again=allow_rerun)
            origin = review_export_file(origin, file, server, choice)
        job_options = JobRestoreOptions(allow_rerun, version, new_ids, source_db)
        result = restore_jobs.perform_restore(
            output, server, file, origin, job_options, dry_run=dry_run, yes=yes
        )
        output.print_result(result.values, result.text)
    if export.is_cut and not skip_damaged:
        output.warning(
            f"{file} is truncated, so some jobs may be missing from it",
            why="either this is a partial copy, or the command that wrote it was killed",
            do="if you have a complete copy, restore that too. No job is restored twice",
        )
        return CHECK_FAILED
    return result.status


def _require_intact_export(file: Path, export: "ExportSummary", rerun_command: str) -> None:
    from sturdis.cli.restore.jobs import MAX_IDS_SHOWN, format_line_numbers

    readable = f"The file contains {pluralize(export.jobs.total(), 'readable job')}."
    advice = f"to restore the readable jobs, run:\n  {rerun_command}"
    if export.damaged:
        causes = [
            f"line {n}: {truncate(escape_unprintable(export.causes[n]))}"
            for n in export.damaged[:MAX_IDS_SHOWN]
        ]
        what = (
            f"cannot read {format_line_numbers(export.damaged)} of {file}, so nothing was restored"
        )
        raise UsageError("usage", what, why="\n".join([*causes, readable]), do=advice)
    if gaps := _format_gaps(export):
        what = f"{file} is an incomplete export, so nothing was restored"
        raise UsageError("usage", what, why="\n".join([*gaps, readable]), do=advice)


def _format_gaps(export: "ExportSummary") -> list[str]:
    return [make_printable(gap, MAX_GAP_LENGTH) for gap in export.gaps]


def _describe_export_origin(export: "ExportSummary") -> "Iterator[str]":
    origin = [
        *(f"by `queues {make_printable(reason)}`" for reason in sorted(export.reasons) if reason),
        *(f"from {make_printable(name)}" for name in sorted(export.servers) if name),
        *([f"at {make_printable(export.started)}"] if export.started else []),
    ]
    if origin:
        yield f"The file was written {' '.join(origin)}."


def _iter_database_notes(
    export: "ExportSummary", destinations: "Mapping[Queue, Queue]", db: int
) -> "Iterator[str]":
    source_dbs = {queue.db or 0 for queue, target in destinations.items() if target.db is None} - {
        db
    }
    if export.databases and source_dbs:
        yield (
            f"The jobs were exported from database {source_dbs.pop()}, and will be restored into "
            f"database {db}."
        )
    elif not export.databases and any(target.db is None for target in destinations.values()):
        yield (
            f"The file does not record a database, so the jobs will be restored into database {db}."
        )


def _iter_notes(export: "ExportSummary", *, allow_rerun: bool) -> "Iterator[str]":
    from sturdis.access.bullmq.export_format import NON_REMOVING_REASONS

    if export.reasons.intersection(NON_REMOVING_REASONS):
        outcome = (
            "they may run twice" if allow_rerun else "they are skipped to avoid running them twice"
        )
        yield f"Retried and promoted jobs were never removed from the server, so {outcome}."
    if export.is_cut:
        yield (
            "The file is truncated: its last job is incomplete. It contains "
            f"{pluralize(export.jobs.total(), 'readable job')}."
        )
    yield from (f"The export is incomplete: {gap}" for gap in _format_gaps(export))
