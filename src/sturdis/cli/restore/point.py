"""Select and format the restore point for a full restore."""

from collections.abc import Iterator

import click
import msgspec
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.cli.restore.counts import states_table
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.data.archive.layout import shown_time
from sturdis.data.restore import plan, points, times
from sturdis.data.restore.points import AmbiguousError, Resolved
from sturdis.data.restore.run import Restored
from sturdis.model.commands import PLAIN
from sturdis.text import units
from sturdis.text.invocation import sturdis

SHOWN = 10
"""Maximum number of queues in the text output. JSON output is not truncated."""

SHOWN_FLUSHES = 3
"""Maximum number of other flushes mentioned besides the chosen one."""

SHOWN_GAPS = 3
"""Maximum number of backup gaps to print."""


def values(
    restored: Restored, resolved: Resolved, store: str, *, is_server: bool
) -> dict[str, object]:
    """Convert a restore point to a JSON-serializable dict."""
    bulk_deletion = resolved.accident and resolved.accident.values()
    other_flushes = [
        flush.event.values() | {"deleted_jobs": flush.deleted_jobs}
        for flush in resolved.other_flushes
    ]
    return {
        **msgspec.to_builtins(replace(restored, gaps=resolved.gaps)),
        **msgspec.to_builtins({"accident": bulk_deletion, "earlier": resolved.earlier}),
        "target": restored.place if is_server and restored.place else None,
        "other_flushes": other_flushes,
        "doubt": resolved.doubt,
        "store": store,
    }


def text(restored: Restored, store: str, resolved: Resolved) -> str:
    """Return the plan of a full restore."""
    headline = screen.headline(f"{_content(restored)} will be restored")
    pause_note = "All queues will be paused, because jobs that have finished since would run again."
    purpose = f"{pause_note} To resume them later, run:"
    pause_note = (
        screen.suggestion(purpose, _resume(restored))
        if restored.place
        else screen.paragraph(pause_note)
    )
    return screen.sections(
        headline,
        details(restored, store, resolved),
        pause_note if restored.paused and restored.jobs else "",
    )


def result_text(restored: Restored, program: str | None, *parts: str) -> str:
    """Return the result of a full restore, with `parts` before the next steps."""
    steps = []
    if "://" not in restored.place:
        server_args = () if restored.server else ("--server", program or "PATH")
        start = PLAIN.sturdis("up", "--data", restored.place, *server_args)
        steps.append(screen.suggestion("Start a server with this data:", start))
    headline = screen.headline(f"Restored {_content(restored)}", "green")
    return screen.sections(headline, *parts, screen.lines(*steps, resume_text(restored)))


def resume_text(restored: Restored) -> str:
    """Return a hint on resuming the paused queues, or an empty string if none were paused."""
    if not (restored.paused and restored.jobs):
        return ""
    purpose = "All queues are paused. To let workers continue, run:"
    return screen.suggestion(purpose, _resume(restored))


def _resume(restored: Restored) -> str:
    target = ("--target", restored.place) if "://" in restored.place else ()
    return PLAIN.sturdis("queues resume", "--restored", *target)


def _content(restored: Restored) -> str:
    libraries = units.counted(restored.libraries, "function library", "function libraries")
    return units.counted(restored.keys, "key") + (f" and {libraries}" if restored.libraries else "")


def details(restored: Restored, store: str, resolved: Resolved) -> str:
    """Format a restore point, its queues, and notes on any data it lacks."""
    latest = " (the latest)" if restored.is_latest else ""
    requested_point = resolved.point
    requested = (
        times.shown(requested_point.time_ms) if isinstance(requested_point, plan.AtTime) else ""
    )
    fields = (
        ("Restore point", f"{times.shown(restored.time_ms)}{latest}"),
        ("Position", restored.position),
        ("Just before", str(resolved.accident or "")),
        ("Requested", "" if resolved.accident else requested),
        ("Backup", store),
        ("Destination", restored.described or restored.place),
    )
    queues = {units.printable(queue): states for queue, states in restored.jobs.items()}
    return screen.sections(
        screen.fields(fields),
        states_table(queues, SHOWN),
        screen.lines(*map(screen.paragraph, _limits(restored, resolved))),
    )


def _limits(restored: Restored, resolved: Resolved) -> Iterator[str]:
    if restored.unfinished_ms:
        started_at = shown_time(restored.unfinished_ms)
        yield f"Later writes are missing, because the snapshot from {started_at} is incomplete."
    for gap in resolved.gaps[:SHOWN_GAPS]:
        since, until = shown_time(gap.since_ms), shown_time(gap.until_ms)
        keys = "" if gap.keys is None else f" The server then had {units.counted(gap.keys, 'key')}."
        what = "deletion" if resolved.accident and resolved.accident.base else "FLUSHALL"
        yield f"Gap in the backup: {since} to {until}.{keys}"
        yield f"If the {what} happened during that gap, pass --to {since}"
    if restored.idempotent_streams:
        streams = units.listed(restored.idempotent_streams, SHOWN)
        yield f"The XADD IDMP records of {streams} are not restored, because only Redis keeps them."
    if "://" in restored.place:
        yield "Users and server settings are not restored, because a backup does not contain them."


def ask_which(output: Output, error: AmbiguousError, *, yes: bool) -> Resolved:
    """Ask the user to pick a bulk deletion, or raise `error` if not interactive."""
    if yes or output.json or not cli_output.can_ask():
        raise error
    choices = error.choices[-points.SHOWN :]
    last = f". These are the last {len(choices)}" if len(choices) < len(error.choices) else ""
    events = filter(None, (choice.accident for choice in choices))
    rows = (
        (str(number), times.shown(event.time_ms), str(event))
        for number, event in enumerate(events, start=1)
    )
    headline = screen.headline(f"{len(error.choices):,} bulk deletions match{last}")
    table = screen.table(("#", "time", "deletion"), rows, right={"#"})
    output.info(screen.sections(headline, table) + "\n")
    number: int = cli_output.prompt(
        "Restore to just before which?", type=click.IntRange(1, len(choices))
    )
    return choices[number - 1]


def warn_of_future(output: Output, wanted: plan.Wanted, effect: str) -> None:
    """Warn if `--to` is a time in the future."""
    if isinstance(wanted, plan.AtTime) and wanted.time_ms > clock.now_ms():
        output.warning(f"{times.shown(wanted.time_ms)} is in the future: {effect}")


def name_other_flushes(output: Output, resolved: Resolved) -> None:
    """Warn of the flushes that `--to` also matches."""
    # Sort flushes that may have deleted jobs last, since only the end of the list is shown.
    others = sorted(resolved.other_flushes, key=lambda flush: flush.deleted_jobs is None)
    for flush in others[-SHOWN_FLUSHES:]:
        effect = "it deleted no jobs" if flush.deleted_jobs is False else "it is earlier"
        output.warning(
            f"not chosen: the {flush.event} at {times.shown(flush.event.time_ms)}, "
            f"because {effect}",
            do=f"to restore the point before it, pass --to {flush.event.position}",
        )
    if hidden_count := len(others[:-SHOWN_FLUSHES]):
        output.warning(
            f"not chosen: {units.counted(hidden_count, 'more flush', 'more flushes')}. To list all, run "
            f"`{sturdis()} archive log --accidents`."
        )
