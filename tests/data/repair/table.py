"""Results by kind of damage: as lines of JSON, and as rows of Markdown for the drill record."""

from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec
from bench.durability import tables

from tests.data.repair.judge import Outcome


class KindSummary(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The aggregated results for one damage kind on one server."""

    server: str
    """Product and version: `redis 7.0.15`."""
    kind: str
    seed: int
    cases: int
    acknowledged: int
    """Jobs that the folders held before the damage."""
    fix: int
    """Jobs kept by `redis-check-aof --fix`."""
    repair: int
    """Jobs kept by `sturdis repair`."""
    due: int
    """Cases in which `--fix` discarded intact jobs after the damage."""
    more: int
    """Cases in which `repair` kept strictly more."""
    fewer: int
    """Cases in which it kept fewer."""
    two_states: int
    """Cases that left a job in two states."""
    broken: int
    """Cases that broke any rule, those of `fewer` and `two_states` among them."""
    limits: int = 0
    """Cases that violated a rule because the damage was undetectable."""
    harm_bare: int = 0
    """Jobs that are missing, changed or would run again after a bare start."""
    harm_fix: int = 0
    harm_repair: int = 0
    worse: int = 0
    """Cases in which `repair` does more harm than a bare start, or than `--fix`."""
    day: str = ""
    """The date on which the cases ran."""


def encode(line: KindSummary) -> bytes:
    """Encode a summary as one line of JSON."""
    return msgspec.json.encode(line, order="deterministic") + b"\n"


def decode(text: bytes) -> list[KindSummary]:
    """Parse JSON lines, keeping the last entry for each server, kind and seed."""
    records = (msgspec.json.decode(line, type=KindSummary) for line in text.splitlines())
    return list({(line.server, line.kind, line.seed): line for line in records}.values())


def summarize_by_kind(server: str, outcomes: Iterable[Outcome]) -> list[KindSummary]:
    """Add up outcomes by kind."""
    by_kind: dict[str, list[Outcome]] = {}
    for outcome in outcomes:
        by_kind.setdefault(outcome.case.kind, []).append(outcome)
    return [_summarize(server, group) for group in by_kind.values()]


def _summarize(server: str, outcomes: Sequence[Outcome]) -> KindSummary:
    first = outcomes[0].case
    return KindSummary(
        server,
        first.kind,
        first.seed,
        cases=len(outcomes),
        acknowledged=sum(outcome.acknowledged for outcome in outcomes),
        fix=sum(len(outcome.by_fix) for outcome in outcomes),
        repair=sum(len(outcome.by_repair) for outcome in outcomes),
        due=sum(outcome.more_is_due and not outcome.limits for outcome in outcomes),
        more=sum(len(outcome.by_repair) > len(outcome.by_fix) for outcome in outcomes),
        fewer=sum(len(outcome.by_repair) < len(outcome.by_fix) for outcome in outcomes),
        two_states=sum(
            any("two states" in rule for rule in outcome.broken) for outcome in outcomes
        ),
        broken=sum(bool(outcome.broken) for outcome in outcomes),
        limits=sum(bool(outcome.limits) for outcome in outcomes),
        harm_bare=sum(outcome.harm["bare"] for outcome in outcomes),
        harm_fix=sum(outcome.harm["fix"] for outcome in outcomes),
        harm_repair=sum(outcome.harm["repair"] for outcome in outcomes),
        worse=sum(outcome.harm["repair"] > min(outcome.harm.values()) for outcome in outcomes),
    )


COLUMNS = (
    "cases", "jobs", "kept by `--fix`", "kept by `repair`", "harmed by a bare start", "by `--fix`",
    "by `repair`", "more harm", "strictly more", "due", "two states", "limits",
)  # fmt: skip

PAGE_COLUMNS = 8
"""How many of them the page shows; `make repair-record` prints all."""


def summary(results: Sequence[KindSummary]) -> str:
    """Return a one-line summary of all cases."""
    cases, jobs, fix, repair, *counts = _cells(results)
    bare, by_fix, by_repair, worse, more, due, two_states, limits = counts
    return (
        f"{cases} cases, {jobs} jobs: --fix keeps {fix}, repair {repair}; harmed are {bare} by a "
        f"bare start, {by_fix} by --fix, {by_repair} by repair, more in {worse} cases; strictly "
        f"more kept in {more} ({due} due), two states in {two_states}, limits in {limits}"
    )


def describe_record(results: Sequence[KindSummary]) -> str:
    """Describe the number and dates of the recorded cases, and how to rerun them."""
    servers: dict[int, set[str]] = {}
    for line in results:
        servers.setdefault(line.cases, set()).add(line.server)
    sizes = (
        f"{cases} cases of each kind on {' and '.join(sorted(server_names))} "
        f'(`make repair-record ARGS="--cases {cases}"`)'
        for cases, server_names in sorted(servers.items(), reverse=True)
    )
    seeds, days = ({getattr(line, name) for line in results} for name in ("seed", "day"))
    return (
        f"{', '.join(sizes)}: {sum(line.cases for line in results):,} in all, drawn from seed "
        f"{' and '.join(map(str, sorted(seeds)))}, judged {' and '.join(sorted(days))}."
    )


def format_kind_table(results: Sequence[KindSummary]) -> list[str]:
    """Return a row for each kind of damage, summed over all servers."""
    return tables.format_table(("damage", *COLUMNS), _groups(results, lambda line: line.kind))


def format_page_summary(results: Sequence[KindSummary]) -> list[str]:
    """Return the summary in the drill record: a row for each server, and the total."""
    rows = [
        ("server", *COLUMNS),
        *_groups(results, lambda line: line.server),
        ("all", *_cells(results)),
    ]
    head, *body = (row[: 1 + PAGE_COLUMNS] for row in rows)
    return [describe_record(results), "", *tables.format_table(head, body)]


def _groups(
    results: Iterable[KindSummary], name: Callable[[KindSummary], str]
) -> Iterator[Sequence[str]]:
    groups: dict[str, list[KindSummary]] = {}
    for line in results:
        groups.setdefault(name(line), []).append(line)
    for key, group in groups.items():
        yield (key, *_cells(group))


def _cells(group: Sequence[KindSummary]) -> Sequence[str]:
    jobs = sum(line.acknowledged for line in group)
    fields = (
        "harm_bare", "harm_fix", "harm_repair", "worse", "more", "due", "two_states", "limits",
    )  # fmt: skip
    counts = (sum(getattr(line, name) for line in group) for name in fields)
    return (
        f"{sum(line.cases for line in group):,}",
        f"{jobs:,}",
        _format_percent(sum(line.fix for line in group), jobs),
        _format_percent(sum(line.repair for line in group), jobs),
        *(f"{count:,}" for count in counts),
    )


def _format_percent(kept: int, all_: int) -> str:
    return f"{100 * kept / all_:.1f}%" if all_ else "0"
