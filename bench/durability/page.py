"""Generate the tables in docs/drill-record.md from the recorded batches."""

from collections.abc import Sequence
from pathlib import Path

from bench.durability import plan, results, tables
from bench.durability.results import ROOT, Batch
from sturdis.drill.configurations import CONFIGURATIONS, DEFAULT_CONFIGURATION
from sturdis.model.report import Verdict

PAGE = ROOT / "docs/drill-record.md"


def render(page: str, batches: Sequence[Batch]) -> str:
    """Return the page with its tables regenerated.

    Raises:
        ValueError: It lacks a pair of markers.
    """
    ours = [
        batch for batch in batches if batch.configuration == DEFAULT_CONFIGURATION and batch.guarded
    ]
    names = {many.drill for many in plan.RECORD}
    many = [batch for batch in ours if batch.drill in names and is_main_batch(batch)]
    failovers = [batch for batch in ours if batch.drill.startswith("failover")]
    others = [batch for batch in ours if batch.drill not in names and batch not in failovers]
    compared = [batch for batch in batches if is_compared(batch)]
    page = replace_section(page, "record", tables.summary_rows(many, tables.RECORD_COLUMNS))
    page = replace_section(
        page, "failovers", tables.summary_rows(failovers, tables.FAILOVER_COLUMNS)
    )
    page = replace_section(page, "others", tables.summary_rows(others, tables.OTHER_COLUMNS))
    page = replace_section(
        page, "comparison", tables.comparison_rows(compared, list(CONFIGURATIONS))
    )
    page = replace_section(page, "host", [host_line(ours)])
    return replace_section(page, "reasons", format_failures(batches))


def is_main_batch(batch: Batch) -> bool:
    """Return whether a batch belongs to the main series rather than the comparison."""
    return any(many.drill == batch.drill and many.rounds == batch.rounds for many in plan.RECORD)


def is_compared(batch: Batch) -> bool:
    """Return whether a batch belongs to the configuration comparison."""
    known = {(many.drill, many.rounds) for many in plan.COMPARISON_DRILLS}
    where = tables.to_server_id(batch.server)
    return where == plan.COMPARISON_SERVER and (batch.drill, batch.rounds) in known


def replace_section(page: str, name: str, lines: Sequence[str]) -> str:
    """Put lines between the markers of `name`.

    Raises:
        ValueError: The page lacks them.
    """
    begin = f"<!-- {name}:begin -->\n"
    end = f"<!-- {name}:end -->"
    before, begin_marker, rest = page.partition(begin)
    _old, end_marker, after = rest.partition(end)
    if not begin_marker or not end_marker:
        raise ValueError(f"no {begin.strip()} … {end} in the page")
    return before + begin + "".join(f"{line}\n" for line in lines) + end + after


def format_failures(batches: Sequence[Batch]) -> list[str]:
    """List our own batches that did not pass: a failure with its seed and its reason."""
    lines = []
    for batch in sorted(batches, key=lambda batch: batch.key):
        if batch.configuration != DEFAULT_CONFIGURATION or not batch.reasons:
            continue
        line = f"- {batch.verdict.value}: {batch.drill} on {batch.server}"
        if batch.verdict is Verdict.FAIL:
            line += f", seed {batch.seed}: {batch.reasons[0]}"
        lines.append(line)
    return lines or ["None."]


def host_line(batches: Sequence[Batch]) -> str:
    """Describe the dates, host and server versions of the recorded batches."""
    hosts = [batch.host for batch in batches if batch.host]
    if not hosts:
        return "Nothing is on record yet."
    loads = [entry.load for entry in hosts]
    days = sorted({entry.day for entry in batches if entry.day})
    servers = ", ".join(sorted({batch.server for batch in batches}))
    return (
        f"Taken {days[0]} to {days[-1]} on {hosts[0].cpus} cores ({hosts[0].machine}), at load "
        f"averages of {min(loads):.1f} to {max(loads):.1f}, with {servers}."
    )


def write(page: Path = PAGE) -> None:
    """Update the page's tables from the recorded results."""
    page.write_text(render(page.read_text(), results.read()))
