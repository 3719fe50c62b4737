"""`sturdis queues restore`: restore jobs saved by `export`, `clean` or `remove`."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sturdis.cli.queues.options import Place, place_options, release_option
from sturdis.cli.shared.options import dry_run_option, json_option, yes_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import spinner
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import UsageError
from sturdis.model.bullmq.text import escaped
from sturdis.text.units import counted, printable, shortened

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from sturdis.access.bullmq.restore_file import Saved
    from sturdis.model.bullmq.queues import Queue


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
    "--again", is_flag=True, help="Restore jobs even if they may have run since they were exported."
)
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
) -> int:
    """Restore jobs from an export file.

    FILE is a file written by `queues export`, and may be gzipped. To undo `queues clean`,
    `queues remove` or `queues repair`, pass the file that the command saved.

    Nothing on the server is overwritten. Each unfinished job is restored only once, even if you
    restore the same file again. Queues are restored to their original databases, unless the Redis
    URL selects one.

    Exit code: 1 if a clean, remove or repair could not be fully undone.
    """
    from sturdis.access.bullmq.restore.targets import destinations
    from sturdis.access.bullmq.restore_file import read
    from sturdis.cli.restore import jobs as restore_jobs

    allow_rerun, version, source_db = (
        options["again"],
        options["release"] or 0,
        options["source_db"],
    )
    with spinner(f"reading {file}"):
        export = read(file)
    with place.connect(output, target, "queues restore", str(file)) as server:
        rerun_command = server.commands.sturdis("queues restore", str(file), *_typed(options))
        if not skip_damaged:
            _require_whole(file, export, rerun_command)
        with server.link() as conn:
            db_notes = [*_databases(export, destinations(conn, export, source_db), conn.db)]
        origin = restore_jobs.Origin(
            [*_heading(export)],
            {"gaps": export.gaps},
            [*db_notes, *_notes(export, allow_rerun=allow_rerun)],
            again=allow_rerun,
            saved=export,
            repeat=rerun_command + " --skip-damaged" * skip_damaged,
        )
        choices = restore_jobs.Choices(
            dry_run=dry_run, yes=yes, new_ids=new_ids, release=version, source_db=source_db
        )
        return restore_jobs.run(output, server, path=file, origin=origin, choices=choices)


def _typed(options: "Mapping[str, Any]") -> "Iterator[str]":
    """Yield the options that a suggested command has to repeat."""
    if options["source_db"] is not None:
        yield from ("--source-db", str(options["source_db"]))
    if options["release"]:
        yield from ("--release", str(options["release"]))


def _require_whole(file: Path, export: "Saved", rerun_command: str) -> None:
    from sturdis.cli.restore.jobs import SHOWN, numbered_lines

    readable = f"The file contains {counted(export.jobs.total(), 'readable job')}."
    advice = f"to restore the readable jobs, run:\n  {rerun_command} --skip-damaged"
    if export.damaged:
        causes = [
            f"line {n}: {shortened(escaped(export.causes[n]))}" for n in export.damaged[:SHOWN]
        ]
        what = f"cannot read {numbered_lines(export.damaged)} of {file}, so nothing was restored"
        raise UsageError("usage", what, why="\n".join([*causes, readable]), do=advice)
    if export.gaps:
        what = f"{file} is an incomplete export, so nothing was restored"
        raise UsageError(
            "usage", what, why="\n".join([*map(printable, export.gaps), readable]), do=advice
        )


def _heading(export: "Saved") -> "Iterator[str]":
    origin = [
        *(f"by `queues {printable(reason)}`" for reason in sorted(export.reasons) if reason),
        *(f"from {printable(name)}" for name in sorted(export.servers) if name),
        *([f"at {printable(export.started)}"] if export.started else []),
    ]
    if origin:
        yield f"The file was written {' '.join(origin)}."


def _databases(export: "Saved", destinations: "Mapping[Queue, Queue]", db: int) -> "Iterator[str]":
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


def _notes(export: "Saved", *, allow_rerun: bool) -> "Iterator[str]":
    from sturdis.access.bullmq.export_format import STAYS_IN_QUEUE, WHOLE

    if WHOLE in export.reasons:
        yield "Jobs that finished after the export and were then removed will run again."
    if export.reasons.intersection(STAYS_IN_QUEUE):
        outcome = (
            "they may run twice" if allow_rerun else "they are skipped to avoid running them twice"
        )
        yield f"Retried and promoted jobs were never removed from the server, so {outcome}."
    if export.is_cut:
        yield (
            "The file is truncated: its last job is incomplete. It contains "
            f"{counted(export.jobs.total(), 'readable job')}."
        )
    yield from (f"The export is incomplete: {printable(gap)}" for gap in export.gaps)
