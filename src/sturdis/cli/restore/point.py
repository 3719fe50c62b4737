"""Select and format the restore point for a full restore."""

from collections.abc import Iterator

import click
import msgspec
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.cli.restore.counts import format_states_table
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.restore import plan, points, times
from sturdis.data.restore.points import AmbiguousError, ResolvedPoint
from sturdis.data.restore.run import RestoreResult
from sturdis.model.bullmq import n8n
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.running_command import get_commands, suggest_archive
from sturdis.text import units

MAX_QUEUES_SHOWN = 10
"""Maximum number of queues in the text output. JSON output is not truncated."""

MAX_FLUSHES_SHOWN = 3
"""Maximum number of flushes to list in addition to the selected flush."""

MAX_GAPS_SHOWN = 3
"""Maximum number of backup gaps to print."""


def to_dict(
    restored: RestoreResult, resolved: ResolvedPoint, store: str, *, is_server: bool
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
        "target": restored.destination if is_server and restored.destination else None,
        "other_flushes": other_flushes,
        "doubt": resolved.doubt,
        "store": store,
    }


def format_plan(restored: RestoreResult, store: str, resolved: ResolvedPoint) -> str:
    """Format the plan for a full restore."""
    headline = screen.format_headline(f"{_describe_contents(restored)} will be restored")
    pause_note = (
        f"{_name_paused_queues(restored)} will be paused, because jobs that have finished since "
        "would run again."
    )
    purpose = f"{pause_note} To resume them later, run:"
    pause_note = (
        screen.format_suggestion(purpose, _build_resume_command(restored))
        if restored.destination
        else screen.wrap_paragraph(pause_note)
    )
    return screen.join_sections(
        headline,
        format_details(restored, store, resolved),
        pause_note if restored.has_paused_queues else "",
    )


def format_result(restored: RestoreResult, program: str | None, *parts: str) -> str:
    """Format the result of a full restore, inserting `parts` before the next steps."""
    steps = []
    if "://" not in restored.destination:
        server_args = () if restored.server else ("--server", program or "PATH")
        start = DEFAULT_COMMANDS.sturdis("up", "--data", restored.destination, *server_args)
        steps.append(screen.format_suggestion("Start a server with this data:", start))
    headline = screen.format_headline(f"Restored {_describe_contents(restored)}", "green")
    return screen.join_sections(
        headline, *parts, screen.join_lines(*steps, format_resume_hint(restored))
    )


def format_resume_hint(restored: RestoreResult) -> str:
    """Return a hint on resuming the paused queues, or an empty string if none were paused."""
    if not restored.has_paused_queues:
        return ""
    purpose = f"{_name_paused_queues(restored)} are paused. To let workers continue, run:"
    return screen.format_suggestion(purpose, _build_resume_command(restored))


def _name_paused_queues(restored: RestoreResult) -> str:
    return "All queues except n8n's" if restored.n8n_queues else "All queues"


def _build_resume_command(restored: RestoreResult) -> str:
    login = get_commands().archive_options()
    target = ("--target", restored.destination, *login) if "://" in restored.destination else ()
    return DEFAULT_COMMANDS.sturdis("queues resume", "--restored", *target)


def _describe_contents(restored: RestoreResult) -> str:
    libraries = units.pluralize(restored.libraries, "function library", "function libraries")
    return units.pluralize(restored.keys, "key") + (
        f" and {libraries}" if restored.libraries else ""
    )


def format_details(restored: RestoreResult, store: str, resolved: ResolvedPoint) -> str:
    """Format a restore point, its queues, and notes on any data it lacks."""
    latest = " (the latest)" if restored.is_latest else ""
    requested_point = resolved.point
    requested = (
        times.format_utc_and_local(requested_point.time_ms)
        if isinstance(requested_point, plan.AtTime)
        else ""
    )
    fields = (
        ("Restore point", f"{times.format_utc_and_local(restored.time_ms)}{latest}"),
        ("Position", restored.position),
        ("Just before", str(resolved.accident or "")),
        ("Requested", "" if resolved.accident else requested),
        ("Backup", store),
        ("Destination", restored.described or restored.destination),
    )
    queues = {units.make_printable(queue): states for queue, states in restored.jobs.items()}
    return screen.join_sections(
        screen.format_fields(fields),
        format_states_table(queues, MAX_QUEUES_SHOWN),
        screen.join_lines(*map(screen.wrap_paragraph, _iter_caveats(restored, resolved))),
    )


def _iter_caveats(restored: RestoreResult, resolved: ResolvedPoint) -> Iterator[str]:
    if restored.unfinished_ms:
        started_at = format_time_ms(restored.unfinished_ms)
        yield f"Later writes are missing, because the snapshot from {started_at} is incomplete."
    for gap in resolved.gaps[:MAX_GAPS_SHOWN]:
        since = format_time_ms(gap.since_ms)
        until = format_time_ms(gap.until_ms)
        keys = (
            "" if gap.keys is None else f" The server then had {units.pluralize(gap.keys, 'key')}."
        )
        what = "deletion" if resolved.accident and resolved.accident.base else "FLUSHALL"
        yield f"Gap in the backup: {since} to {until}.{keys}"
        yield f"If the {what} happened during that gap, pass --to {since}"
    if restored.idempotent_streams:
        streams = units.format_list(restored.idempotent_streams, MAX_QUEUES_SHOWN)
        yield f"The XADD IDMP records of {streams} are not restored, because only Redis keeps them."
    if restored.n8n_queues:
        queues = units.format_list(restored.n8n_queues, MAX_QUEUES_SHOWN)
        yield f"Not paused: {queues}, because {n8n.PAUSE_HAZARD}."
    if "://" in restored.destination:
        yield "Users and server settings are not restored, because a backup does not contain them."


def prompt_for_deletion(output: Output, error: AmbiguousError, *, yes: bool) -> ResolvedPoint:
    """Ask the user to pick a bulk deletion, or raise `error` if not interactive."""
    if yes or output.json or not cli_output.can_prompt():
        raise error
    choices = error.choices[-points.MAX_DELETIONS_SHOWN :]
    last = f". These are the last {len(choices)}" if len(choices) < len(error.choices) else ""
    events = filter(None, (choice.accident for choice in choices))
    rows = (
        (str(number), times.format_utc_and_local(event.time_ms), str(event))
        for number, event in enumerate(events, start=1)
    )
    headline = screen.format_headline(f"{len(error.choices):,} bulk deletions match{last}")
    table = screen.format_table(("#", "time", "deletion"), rows, right={"#"})
    output.info(screen.join_sections(headline, table) + "\n")
    number: int = cli_output.prompt(
        "Restore to just before which?", type=click.IntRange(1, len(choices))
    )
    return choices[number - 1]


def warn_if_in_future(output: Output, wanted: plan.RequestedPoint, effect: str) -> None:
    """Warn if `--to` is a time in the future."""
    if isinstance(wanted, plan.AtTime) and wanted.time_ms > clock.now_ms():
        output.warning(f"{times.format_utc_and_local(wanted.time_ms)} is in the future: {effect}")


def warn_about_other_flushes(output: Output, resolved: ResolvedPoint) -> None:
    """Warn about other flushes that also match `--to`."""
    # Sort flushes that may have deleted jobs last, since only the end of the list is shown.
    others = sorted(resolved.other_flushes, key=lambda flush: flush.deleted_jobs is None)
    for flush in others[-MAX_FLUSHES_SHOWN:]:
        effect = "it deleted no jobs" if flush.deleted_jobs is False else "it is earlier"
        output.warning(
            f"not chosen: the {flush.event} at {times.format_utc_and_local(flush.event.time_ms)}, "
            f"because {effect}",
            do=f"to restore the point before it, pass --to {flush.event.position}",
        )
    if hidden_count := len(others[:-MAX_FLUSHES_SHOWN]):
        output.warning(
            f"not chosen: {units.pluralize(hidden_count, 'more flush', 'more flushes')}. "
            "To list all, run "
            f"`{suggest_archive('log', '--losses')}`."
        )
