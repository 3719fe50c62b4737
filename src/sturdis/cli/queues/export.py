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
    verb = ("queues export", *queues, "--output", str(file))
    with (
        place.opened(output, target, *verb, reads_only=True) as (link, server, _commands),
        progress.task(output, "Exporting") as show,
    ):
        exported = export_run.export(
            link, file, names, server=server, skips_large=True,
            progress=lambda jobs: show("Exporting", jobs, unit="jobs"),
        )  # fmt: skip
    for warning in _warnings(exported):
        output.warning(warning)
    if file.suffix == ".gz":
        output.warning(f"{file} is not compressed. Exports are always written as plain text.")
    if output.json:
        output.value({"target": server, "file": str(file.absolute()), **_values(exported)})
    else:
        output.text(_summary(server, file, exported, is_search=not names))
    return errors.OK if exported.coverage.is_complete else errors.UNDETERMINED


def _values(exported: "Exported") -> dict[str, object]:
    tally = exported.tally
    states: dict[object, dict[str, int]] = {queue: {} for queue in exported.queues}
    for (queue, state), number in tally.jobs.items():
        states[queue][state] = number
    unwritable = sum(map(len, tally.unwritable.values()))
    return {
        "bytes": exported.size,
        "jobs": tally.jobs.total(),
        "schedulers": tally.schedulers,
        "queues": [
            {"prefix": queue.prefix, "queue": queue.name, "db": queue.db, "counts": states[queue]}
            for queue in exported.queues
        ],
        "unknown_keys": tally.unknown_keys.total() + unwritable,
        "unwritable_jobs": unwritable,
        "children_outside": sorted(map(escaped, tally.outside)),
        "coverage": exported.coverage.values(),
    }


def _summary(server: str, file: Path, exported: "Exported", *, is_search: bool) -> str:
    tally, coverage = exported.tally, exported.coverage
    count = len(exported.queues)
    queues = str(exported.queues[0]) if count == 1 else counted(count, "queue")
    states: Counter[str] = Counter()
    for (_queue, state), number in tally.jobs.items():
        states[state] += number
    details = (
        ("Server", server),
        ("Jobs", ", ".join(f"{number:,} {state}" for state, number in states.most_common())),
        ("Schedulers", f"{tally.schedulers:,}" if tally.schedulers else ""),
        ("File size", human_bytes(exported.size)),
        ("Coverage", str(coverage) if is_search and coverage.is_complete else ""),
    )
    result = f"Exported {counted(tally.jobs.total(), 'job')} from {queues} to {file}"
    return screen.sections(
        screen.headline(result, "green" if coverage.is_complete else "yellow"),
        screen.fields(details),
        gap_list("The export is incomplete:", coverage.gaps),
    )


def _warnings(exported: "Exported") -> "Iterator[str]":
    tally = exported.tally
    if tally.outside:
        names = ", ".join(map(printable, sorted(tally.outside)[:SHOWN]))
        yield f"some parent jobs have children in other queues. Export these queues too: {names}"
    if tally.unknown_keys:
        names = ", ".join(str(queue) for queue, _keys in tally.unknown_keys.most_common(SHOWN))
        yield f"skipped {counted(tally.unknown_keys.total(), 'unrecognized key')} in {names}"
    for queue, ids in [*tally.unwritable.items()][:SHOWN]:
        names = ", ".join(sorted(job.decode() for job in ids))
        yield (
            f"skipped {counted(len(ids), 'job')} in {queue}: {names}. These IDs collide with "
            "BullMQ's own key names, so they cannot be restored from an export"
        )
    if tally.unread:
        keys = [printable(key.decode(errors="replace")) for key in sorted(tally.unread)]
        yield f"skipped {listed(keys, SHOWN)}. Increase maxmemory, then export again"
    if tally.idle_schedulers:
        idle = counted(tally.idle_schedulers, "scheduler has", "schedulers have")
        yield f"{idle} no next job and will not fire"
