"""`sturdis restore --queue`: undo what an accident deleted from queues, on a running server."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from sturdis import units
from sturdis.archive.layout import shown_time
from sturdis.archive.status import status_of
from sturdis.archive.store import open_store
from sturdis.bullmq.queues import Queue
from sturdis.cli import restore_jobs
from sturdis.cli.output import Output
from sturdis.cli.progress import show_copying
from sturdis.cli.restore_jobs import Choices as Choices  # noqa: PLC0414
from sturdis.commands import PLAIN
from sturdis.errors import ArchiveError
from sturdis.jobs.restore.plan import Plan
from sturdis.local import signals
from sturdis.queues.restore import Saved, read
from sturdis.reach.reached import Reached
from sturdis.redis.client import Link
from sturdis.restore import times, undo
from sturdis.restore.plan import AtTime
from sturdis.restore.run import temporary_folder
from sturdis.restore.undo import Recovered, UndoRequest

SHOWN = 8
"""Events or ids that are named; JSON has all."""


@dataclass(frozen=True)
class Origin:
    """Where the jobs of an export file came from, for the plan."""

    heading: Sequence[str] = ()
    """The first lines of the plan."""
    values: Mapping[str, object] = field(default_factory=dict)
    """Further fields for JSON."""
    recovered: Recovered | None = None
    """What the stream says about the jobs; None if the file is a plain export."""
    notes: Sequence[str] = ()
    """The last lines of the plan."""
    prepare: Callable[[Link], None] = lambda _link: None
    """Called after the user has agreed, before the first job is written."""
    closing: Sequence[str] = ()
    """The last lines of the result."""
    again: bool = False
    """Whether the file has jobs that are to return although they were restored before."""


def wait_for_archiver(output: Output, store: str, link: Link) -> bool:
    """Wait until the archive has all that the server wrote; else warn, and return False."""
    found = status_of(open_store(store), link)
    if found.behind != 0:
        output.warning(
            f"the archive may lack the latest writes: {found.problems[0]}. Later deletions are not"
            " undone, and a job that was restored in another way since may run again"
        )
    return found.behind == 0


def run(
    output: Output,
    request: UndoRequest,
    server: Reached | None,
    choices: Choices,
    *,
    is_current: bool = True,
) -> None:
    """Recover the deleted jobs from the archive, show the plan, and restore them.

    Without a server it only shows what the archive has. `is_current` is the result of
    `wait_for_archiver`.

    Raises:
        ArchiveError: `archive.behind`: no deletion was found, but the archive may have missed one.
    """
    with signals.unwinding(), temporary_folder("undo") as folder:
        path = folder / "deleted.jsonl"
        found = undo.recover(request, path, show_copying)
        origin = Origin([*_heading(request, found)], _recovered_values(found), found)
        if found.queues and server:
            restore_file(output, server, path, origin, choices)
            return
        saved = read(path) if found.queues else Saved()
    plan, names = Plan(saved, saved.jobs), ", ".join(queue.base for queue in request.queues)
    if not found.queues:
        _require_coverage(request, found, is_current=is_current, has_server=server is not None)
    if output.json:
        run_values = {"target": server and server.name, "dry_run": choices.dry_run}
        output.value({**run_values, **origin.values, **restore_jobs.plan_values(plan)})
    elif found.queues:
        unseen = "unknown  which of them the server has, and which ids are in use: add --into"
        lines = (*restore_jobs.plan_lines(plan), *_exceptions(found), unseen)
        output.text("\n".join((*origin.heading, *lines)))
    else:
        nothing = f"nothing  was deleted from {names} in the time that the archive covers"
        output.text("\n".join((*origin.heading, nothing)))


def _require_coverage(
    request: UndoRequest, found: Recovered, *, is_current: bool, has_server: bool
) -> None:
    """Refuse to report that nothing was deleted if writes after the point were not archived."""
    since = request.since
    is_after_end = isinstance(since, AtTime) and since.time_ms > found.end_ms
    if not is_current or (is_after_end and not has_server):
        last_ms = found.end_ms
        why = f"the archive ends at {times.shown(last_ms)}, and the server may have written since"
    elif found.gaps:
        last_ms, until = found.gaps[0].since_ms, times.shown(found.gaps[0].until_ms)
        why = f"nothing was archived between {times.shown(last_ms)} and {until}"
    else:
        return
    names = ", ".join(queue.base for queue in request.queues)
    last = PLAIN.sturdis("restore", request.store, "--to", shown_time(last_ms), "--into", "DIR")
    do = f"{last}    gives the jobs as they were before that; some may have run since"
    raise ArchiveError(
        "archive.behind",
        f"whether anything was deleted from {names} is unknown, so nothing was restored",
        why=why,
        do=do if has_server or found.gaps else "add --into redis://HOST:PORT, to compare with it",
    )


def restore_file(
    output: Output, server: Reached, path: Path, origin: Origin, choices: Choices
) -> None:
    """Show what an export file would restore, with counts by state; ask; and restore it."""
    found = origin.recovered
    notes = [*_exceptions(found), *origin.notes]
    shared = restore_jobs.Origin(
        origin.heading, origin.values, notes, origin.prepare, origin.closing, origin.again,
        skipped=found.back if found else 0,
    )  # fmt: skip
    restore_jobs.run(output, server, path, shared, choices)


def _heading(request: UndoRequest, found: Recovered) -> Iterator[str]:
    if isinstance(request.since, AtTime):
        yield f"since    {times.shown(request.since.time_ms)}"
    accidents = [event for event in found.events if event.kind != "remove"]
    for event in accidents[:SHOWN]:
        yield f"undoes   {times.shown(event.time_ms)}  {event}"
    if len(accidents) > SHOWN:
        yield f"undoes   {len(accidents) - SHOWN:,} more; --json lists all"
    for gap in found.gaps[:SHOWN]:
        yield f"gap      {times.shown(gap.since_ms)} to {times.shown(gap.until_ms)}"
    if found.gaps:
        yield "         jobs deleted in a gap are unknown; `sturdis archive missing` looks there"
    if isinstance(request.since, AtTime) and request.since.time_ms < found.start_ms:
        yield f"archive  begins at {times.shown(found.start_ms)}"
    yield f"archive  ends at {times.shown(found.end_ms)}"


def _exceptions(found: Recovered | None) -> Iterator[str]:
    """Yield the lines about jobs that do not return as they were."""
    if found and found.interrupted:
        yield f"unknown  the outcome of {_ids(found.interrupted)} that workers were running"
        yield "         they return as failed, for `sturdis queues retry`; --rerun-active runs them"
    if found and (found.removed or found.removed_schedulers):
        some = (_ids(found.removed), _ids(found.removed_schedulers, "scheduler"))
        yield f"skips    {' and '.join(filter(None, some))} that the application removed"
        yield "         --include-removed restores them too"
    if found and found.reused:
        yield f"skips    {_ids(found.reused)} whose ids or deduplication ids were used again"
        yield "         --new-ids restores them too"


def _counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'s' * (number != 1)}"


def _ids(by_queue: Mapping[Queue, Sequence[str]], noun: str = "job") -> str:
    ids = [
        units.printable(job if len(by_queue) == 1 else f"{queue.short} {job}")
        for queue, some in by_queue.items()
        for job in some
    ]
    return (
        f"{_counted(len(ids), noun)} (id{'s' * (len(ids) > 1)} {units.listed(ids, SHOWN)})"
        if ids
        else ""
    )


def _queue_values(queue: Queue) -> dict[str, object]:
    return {"prefix": queue.prefix, "queue": queue.name, "db": queue.db or 0}


def _id_values(by_queue: Mapping[Queue, Sequence[str]]) -> list[dict[str, object]]:
    return [_queue_values(queue) | {"id": one} for queue, some in by_queue.items() for one in some]


def _recovered_values(found: Recovered) -> dict[str, object]:
    return {
        "accidents": [one.values() for one in found.events if one.kind != "remove"],
        "archive_end_ms": found.end_ms,
        "gaps": [{"since_ms": gap.since_ms, "until_ms": gap.until_ms} for gap in found.gaps],
        "back_already": found.back,
        "interrupted": _id_values(found.interrupted),
        "removed": _id_values(found.removed),
        "removed_schedulers": _id_values(found.removed_schedulers),
        "reused": _id_values(found.reused),
    }
