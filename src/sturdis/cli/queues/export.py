"""`sturdis queues export`: save whole queues in a file."""

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis import errors
from sturdis.cli.queues.coverage import gap_list
from sturdis.cli.queues.options import Place, place_options, queues_argument
from sturdis.cli.shared import progress, screen
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.model.bullmq.text import escaped
from sturdis.text.units import counted, human_bytes, listed, printable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from sturdis.queues.export_run import Exported

SHOWN = 5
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
@place_options
@json_option
@queues_argument
@click.pass_obj
def export(
    output: Output, file: Path, target: str | None, queues: tuple[str, ...], place: Place
) -> int:
    """Export queues and their jobs to a file.

    Exports all queues unless you specify some. The export only reads from Redis, so workers can
    keep running. Use `queues restore` to load the file into a server.

    Exit code: 3 if the export is incomplete because a master, database or job could not be read.
    """
    from sturdis.model.bullmq.queues import named
    from sturdis.queues import export_run

    names = [named(queue) for queue in queues]
    subcommand = ("queues export", *queues, "--output", str(file))
    with (
        place.open_connection(output, target, *subcommand, reads_only=True) as (
            link,
            server,
            _commands,
        ),
        progress.task(output, "Exporting") as show,
    ):
        export_result = export_run.export(
            link, file, names, server=server, skips_large=True,
            progress=lambda jobs: show("Exporting", jobs, unit="jobs"),
        )  # fmt: skip
    for warning in _warnings(export_result):
        output.warning(warning)
    if file.suffix == ".gz":
        output.warning(f"{file} is not compressed. Exports are always written as plain text.")
    if output.json:
        output.print_json(
            {"target": server, "file": str(file.absolute()), **_values(export_result)}
        )
    else:
        output.text(_summary(server, file, export_result, is_search=not names))
    return errors.OK if export_result.coverage.is_complete else errors.UNDETERMINED


def _values(export_result: "Exported") -> dict[str, object]:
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
        "children_outside": sorted(map(escaped, counts.outside)),
        "coverage": export_result.coverage.to_dict(),
    }


def _summary(server: str, file: Path, export_result: "Exported", *, is_search: bool) -> str:
    counts, coverage = export_result.tally, export_result.coverage
    count = len(export_result.queues)
    queues = str(export_result.queues[0]) if count == 1 else counted(count, "queue")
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
    result = f"Exported {counted(counts.jobs.total(), 'job')} from {queues} to {file}"
    return screen.sections(
        screen.headline(result, "green" if coverage.is_complete else "yellow"),
        screen.fields(details),
        gap_list("The export is incomplete:", coverage.gaps),
    )


def _warnings(export_result: "Exported") -> "Iterator[str]":
    counts = export_result.tally
    if counts.outside:
        names = ", ".join(map(printable, sorted(counts.outside)[:SHOWN]))
        yield f"some parent jobs have children in other queues. Export these queues too: {names}"
    if counts.unknown_keys:
        names = ", ".join(str(queue) for queue, _keys in counts.unknown_keys.most_common(SHOWN))
        yield f"skipped {counted(counts.unknown_keys.total(), 'unrecognized key')} in {names}"
    for queue, ids in [*counts.unwritable.items()][:SHOWN]:
        names = ", ".join(sorted(job.decode() for job in ids))
        yield (
            f"skipped {counted(len(ids), 'job')} in {queue}: {names}. These IDs collide with "
            "BullMQ's own key names, so they cannot be restored from an export"
        )
    if counts.unread:
        keys = [printable(key.decode(errors="replace")) for key in sorted(counts.unread)]
        yield f"skipped {listed(keys, SHOWN)}. Increase maxmemory, then export again"
    if counts.idle_schedulers:
        idle = counted(counts.idle_schedulers, "scheduler has", "schedulers have")
        yield f"{idle} no next job and will not fire"
