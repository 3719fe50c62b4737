"""`sturdis queues export`: export entire queues to a file."""

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis import errors
from sturdis.cli.queues.coverage import format_gaps
from sturdis.cli.queues.options import ServerOptions, add_server_options, queues_argument
from sturdis.cli.shared import progress, screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.model.bullmq.text import escape_unprintable
from sturdis.text.units import format_list, human_bytes, make_printable, pluralize

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sturdis.queues.export_run import QueueExportResult

MAX_QUEUES_SHOWN = 5
"""Maximum number of queues named in a warning."""


@click.command("export", cls=TargetCommand)
@click.option(
    "--output",
    "-o",
    "file",
    type=click.Path(path_type=Path),
    required=True,
    metavar="FILE",
    help="Write the export to this file, which must not exist yet.",
)
@add_server_options
@json_option
@queues_argument
@click.pass_obj
def export(
    output: Output,
    file: Path,
    target: str | None,
    queues: tuple[str, ...],
    server_options: ServerOptions,
) -> int:
    """Export queues and their jobs to a file.

    Exports all queues unless you specify some. The export only reads from Redis, so workers can
    keep running. Use `queues restore` to load the file into a server.

    Exit code: 3 if the export is incomplete because a master, database or job could not be read.
    """
    from sturdis.model.bullmq.queues import parse_queue_name
    from sturdis.queues import export_run

    names = [parse_queue_name(queue) for queue in queues]
    subcommand = ("queues export", *queues, "--output", str(file))
    with (
        server_options.open_connection(output, target, *subcommand, reads_only=True) as (
            conn,
            server,
            _commands,
        ),
        progress.track_task(output, "Exporting") as show,
    ):
        export_result = export_run.export(
            conn,
            file,
            names,
            server=server,
            skips_large=True,
            progress=lambda jobs: show("Exporting", jobs, unit="jobs"),
        )
    for warning in _iter_warnings(export_result):
        output.warning(warning)
    if file.suffix == ".gz":
        output.warning(f"{file} is not compressed. Exports are always written as plain text.")
    if output.json:
        output.print_json(
            {"target": server, "file": str(file.absolute()), **_result_to_dict(export_result)}
        )
    else:
        output.text(_format_summary(server, file, export_result, is_search=not names))
    return errors.OK if export_result.coverage.is_complete else errors.UNDETERMINED


def _result_to_dict(export_result: "QueueExportResult") -> dict[str, object]:
    counts = export_result.tally
    states: dict[object, dict[str, int]] = {queue: {} for queue in export_result.queues}
    for (queue, state), number in counts.jobs.items():
        states[queue][state] = number
    unwritable = sum(map(len, counts.unwritable.values()))
    return {
        "bytes": export_result.size,
        "jobs": counts.jobs.total(),
        "schedulers": counts.schedulers,
        "queues": [
            {"prefix": queue.prefix, "queue": queue.name, "db": queue.db, "counts": states[queue]}
            for queue in export_result.queues
        ],
        "unknown_keys": counts.unknown_keys.total() + unwritable,
        "unwritable_jobs": unwritable,
        "children_outside": sorted(map(escape_unprintable, counts.outside)),
        "coverage": export_result.coverage.to_dict(),
    }


def _format_summary(
    server: str, file: Path, export_result: "QueueExportResult", *, is_search: bool
) -> str:
    counts = export_result.tally
    coverage = export_result.coverage
    count = len(export_result.queues)
    queues = str(export_result.queues[0]) if count == 1 else pluralize(count, "queue")
    states: Counter[str] = Counter()
    for (_queue, state), number in counts.jobs.items():
        states[state] += number
    details = (
        ("Server", server),
        ("Jobs", ", ".join(f"{number:,} {state}" for state, number in states.most_common())),
        ("Schedulers", f"{counts.schedulers:,}" if counts.schedulers else ""),
        ("File size", human_bytes(export_result.size)),
        ("Coverage", str(coverage) if is_search and coverage.is_complete else ""),
    )
    result = f"Exported {pluralize(counts.jobs.total(), 'job')} from {queues} to {file}"
    return screen.join_sections(
        screen.format_headline(result, "green" if coverage.is_complete else "yellow"),
        screen.format_fields(details),
        format_gaps("The export is incomplete:", coverage.gaps),
    )


def _iter_warnings(export_result: "QueueExportResult") -> "Iterator[str]":
    counts = export_result.tally
    if counts.outside:
        names = ", ".join(map(make_printable, sorted(counts.outside)[:MAX_QUEUES_SHOWN]))
        yield f"some parent jobs have children in other queues. Export these queues too: {names}"
    if counts.unknown_keys:
        names = ", ".join(
            str(queue) for queue, _keys in counts.unknown_keys.most_common(MAX_QUEUES_SHOWN)
        )
        yield f"skipped {pluralize(counts.unknown_keys.total(), 'unrecognized key')} in {names}"
    for queue, ids in [*counts.unwritable.items()][:MAX_QUEUES_SHOWN]:
        names = ", ".join(sorted(job.decode() for job in ids))
        yield (
            f"skipped {pluralize(len(ids), 'job')} in {queue}: {names}. These IDs collide with "
            "BullMQ's own key names, so they cannot be restored from an export"
        )
    if counts.unread:
        keys = [make_printable(key.decode(errors="replace")) for key in sorted(counts.unread)]
        yield (
            f"skipped {format_list(keys, MAX_QUEUES_SHOWN)}. Increase maxmemory, then export again"
        )
    if counts.idle_schedulers:
        idle = pluralize(counts.idle_schedulers, "scheduler has", "schedulers have")
        yield f"{idle} no next job and will not fire"
