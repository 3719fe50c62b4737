"""Prints the point to which a whole server is restored."""

import msgspec
from msgspec.structs import replace

from sturdis.data.archive.layout import shown_time
from sturdis.data.restore import plan, times
from sturdis.data.restore.points import Resolved
from sturdis.data.restore.run import Restored
from sturdis.model.commands import PLAIN
from sturdis.text import units

SHOWN = 10
"""Maximum number of queues in the text output; JSON has all."""

SHOWN_GAPS = 3
"""Maximum number of gaps in the archive that are printed."""


def values(
    restored: Restored, resolved: Resolved, store: str, *, is_server: bool
) -> dict[str, object]:
    """Return a restore point for JSON."""
    accident = resolved.accident and resolved.accident.values()
    other_flushes = [
        flush.event.values() | {"deleted_jobs": flush.deleted_jobs}
        for flush in resolved.other_flushes
    ]
    return {
        **msgspec.to_builtins(replace(restored, gaps=resolved.gaps)),
        **msgspec.to_builtins({"accident": accident, "earlier": resolved.earlier}),
        "target": restored.place if is_server and restored.place else None,
        "other_flushes": other_flushes,
        "doubt": resolved.doubt,
        "store": store,
    }


def _point_lines(restored: Restored, resolved: Resolved) -> list[str]:
    latest = ", the last that is stored" if restored.is_latest else ""
    lines = [f"moment   {times.shown(restored.time_ms)}{latest}, {restored.position}"]
    accident = resolved.accident
    if accident:
        lines.append(f"before   {accident}")
    elif isinstance(resolved.point, plan.AtTime):
        lines.append(f"for      {times.shown(resolved.point.time_ms)}")
    if restored.unfinished_ms:
        begun = shown_time(restored.unfinished_ms)
        lines.append(f"missing  what was written since: the snapshot of {begun} is not complete")
    for gap in resolved.gaps[:SHOWN_GAPS]:
        since, until = shown_time(gap.since_ms), shown_time(gap.until_ms)
        keys = "" if gap.keys is None else f"; {gap.keys} keys followed"
        lines.append(f"gap      {since} to {until}: nothing was archived{keys}")
        what = "accident" if accident and accident.base else "FLUSHALL"
        lines.append(f"         if the {what} was then, --to {since}")
    return lines


def text(restored: Restored, store: str, resolved: Resolved, program: str | None = None) -> str:
    """Describe a restore point, and where it goes."""
    lines = _point_lines(restored, resolved)
    for queue, states in list(restored.jobs.items())[:SHOWN]:
        counted = ", ".join(f"{count} {state}" for state, count in states.items())
        lines.append(f"queue    {units.printable(queue)}: {counted or 'no jobs'}")
    if len(restored.jobs) > SHOWN:
        lines.append(f"queue    and {len(restored.jobs) - SHOWN} more")
    functions = f", functions of {restored.libraries} libraries" if restored.libraries else ""
    lines.append(f"keys     {restored.keys}{functions}")
    if restored.idempotent_streams:
        streams = units.listed(restored.idempotent_streams, SHOWN)
        lines.append(f"without  the records of XADD IDMP, which only Redis keeps, in {streams}")
    if restored.place and restored.paused and restored.jobs:
        target = ("--target", restored.place) if "://" in restored.place else ()
        resume = PLAIN.sturdis("queues resume", "--restored", *target)
        lines.append(f"paused   all queues; `{resume}` resumes them")
    lines.append(f"from     {store}")
    if restored.place:
        lines.append(f"to       {restored.described or restored.place}")
    if "://" in restored.place:
        lines.append("without  users and settings: an archive has none")
    elif restored.place:
        named = () if restored.server else ("--server", program or "PATH")
        lines.append(f"next     {PLAIN.sturdis('up', '--data', restored.place, *named)}")
    return "\n".join(lines)
