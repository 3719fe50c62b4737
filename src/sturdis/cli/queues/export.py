"""`sturdis queues export`: save whole queues in a file."""

import sys
import time
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis import errors
from sturdis.cli.queues.coverage import LOG_SECONDS
from sturdis.cli.queues.options import Place, place_options, queues_argument
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.cli.shared.terminal import is_terminal
from sturdis.former.screens import LiveLine
from sturdis.model.bullmq.text import escaped
from sturdis.text.units import counted, human_bytes, listed, printable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from sturdis.queues.export_run import Exported

SHOWN = 5
"""Maximum number of queues named in a warning."""

REDRAW_SECONDS = 0.1


@click.command("export", cls=TargetCommand)
@click.option(
    "--output",
    "-o",
    "file",
    type=click.Path(path_type=Path),
    required=True,
    metavar="FILE",
    help="The file to write; it must not exist.",
)
@place_options
@json_option
@queues_argument
@click.pass_obj
def export(
    output: Output, file: Path, target: str | None, queues: tuple[str, ...], place: Place
) -> int:
    """Save whole queues in a file, for `queues restore`.

    Without a QUEUE it saves all queues. It only reads, and workers can keep running. Status 3: a
    master, database or job is missing from the file.
    """
    from sturdis.model.bullmq.queues import named
    from sturdis.queues import export_run

    names = [named(queue) for queue in queues]
    verb = ("queues export", *queues, "--output", str(file))
    with (
        place.opened(output, target, *verb, reads_only=True) as (link, server, _commands),
        job_progress(output, "exported {:,} jobs") as progress,
    ):
        exported = export_run.export(
            link, file, names, server=server, progress=progress, skips_large=True
        )
    for warning in _warnings(exported):
        output.warning(warning)
    if output.json:
        output.value({"target": server, "file": str(file.absolute()), **_values(exported)})
    else:
        output.text("\n".join(_summary(server, file, exported, is_search=not names)))
    return errors.OK if exported.coverage.is_complete else errors.UNDETERMINED


@contextmanager
def job_progress(output: Output, template: str) -> "Iterator[Callable[[int], None]]":
    """Yield a callback that shows a job count: live on a terminal, else every `LOG_SECONDS`."""
    line, is_live = LiveLine(), is_terminal(sys.stderr)
    interval = REDRAW_SECONDS if is_live else LOG_SECONDS
    due = time.monotonic() + interval

    def show(jobs: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + interval
            (line.show if is_live else output.aside)(template.format(jobs))

    try:
        yield show
    finally:
        line.end()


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


def _summary(server: str, file: Path, exported: "Exported", *, is_search: bool) -> "Iterator[str]":
    tally = exported.tally
    queues = (
        f"{len(exported.queues):,} queues" if len(exported.queues) != 1 else str(exported.queues[0])
    )
    size = human_bytes(exported.size)
    yield f"exported {tally.jobs.total():,} jobs of {queues} from {server} to {file} ({size})"
    states: Counter[str] = Counter()
    for (_queue, state), number in tally.jobs.items():
        states[state] += number
    parts = [f"{number:,} {state}" for state, number in states.most_common()]
    if tally.schedulers:
        parts.append(f"schedulers: {tally.schedulers:,}")
    if parts:
        yield f"  {', '.join(parts)}"
    if not exported.coverage.is_complete:
        yield f"the export is PARTIAL: {exported.coverage}"
    elif is_search:
        yield f"  {exported.coverage}"


def _warnings(exported: "Exported") -> "Iterator[str]":
    tally = exported.tally
    if tally.outside:
        names = ", ".join(map(printable, sorted(tally.outside)[:SHOWN]))
        yield f"parents wait for children in queues that are not exported; name them too: {names}"
    if tally.unknown_keys:
        names = ", ".join(str(queue) for queue, _keys in tally.unknown_keys.most_common(SHOWN))
        yield f"left out {tally.unknown_keys.total():,} keys that Sturdis does not know, of {names}"
    for queue, ids in [*tally.unwritable.items()][:SHOWN]:
        names = ", ".join(sorted(job.decode() for job in ids))
        yield (
            f"left out {counted(len(ids), 'job')} of {queue} whose ids are keys of BullMQ, so that "
            f"no restore of queues can write them: {names}"
        )
    if tally.unread:
        keys = [printable(key.decode(errors="replace")) for key in sorted(tally.unread)]
        yield f"left out {listed(keys, SHOWN)}; raise maxmemory, and export again"
    if tally.idle_schedulers:
        yield f"{tally.idle_schedulers:,} schedulers have no next job, and will not fire"
