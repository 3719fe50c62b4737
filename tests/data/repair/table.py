"""Results by kind of damage: as lines of JSON, and as rows of Markdown for the drill record."""

from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec
from record import tables

from tests.data.repair.judge import Outcome


class Line(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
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


def encode(line: Line) -> bytes:
    """Encode a summary as one line of JSON."""
    return msgspec.json.encode(line, order="deterministic") + b"\n"


def decode(text: bytes) -> list[Line]:
    """Parse JSON lines, keeping the last entry for each server, kind and seed."""
    found = (msgspec.json.decode(one, type=Line) for one in text.splitlines())
    return list({(one.server, one.kind, one.seed): one for one in found}.values())


def lines(server: str, outcomes: Iterable[Outcome]) -> list[Line]:
    """Add up outcomes by kind."""
    by_kind: dict[str, list[Outcome]] = {}
    for outcome in outcomes:
        by_kind.setdefault(outcome.case.kind, []).append(outcome)
    return [_line(server, some) for some in by_kind.values()]


def _line(server: str, some: Sequence[Outcome]) -> Line:
    first = some[0].case
    return Line(
        server,
        first.kind,
        first.seed,
        cases=len(some),
        acknowledged=sum(one.acknowledged for one in some),
        fix=sum(len(one.by_fix) for one in some),
        repair=sum(len(one.by_repair) for one in some),
        due=sum(one.more_is_due and not one.limits for one in some),
        more=sum(len(one.by_repair) > len(one.by_fix) for one in some),
        fewer=sum(len(one.by_repair) < len(one.by_fix) for one in some),
        two_states=sum(any("two states" in rule for rule in one.broken) for one in some),
        broken=sum(bool(one.broken) for one in some),
        limits=sum(bool(one.limits) for one in some),
        harm_bare=sum(one.harm["bare"] for one in some),
        harm_fix=sum(one.harm["fix"] for one in some),
        harm_repair=sum(one.harm["repair"] for one in some),
        worse=sum(one.harm["repair"] > min(one.harm.values()) for one in some),
    )


COLUMNS = (
    "cases", "jobs", "kept by `--fix`", "kept by `repair`", "harmed by a bare start", "by `--fix`",
    "by `repair`", "more harm", "strictly more", "due", "two states", "limits",
)  # fmt: skip

PAGE_COLUMNS = 8
"""How many of them the page shows; `make repair-record` prints all."""


def summary(told: Sequence[Line]) -> str:
    """Return a one-line summary of all cases."""
    cases, jobs, fix, repair, *counts = _cells(told)
    bare, by_fix, by_repair, worse, more, due, two_states, limits = counts
    return (
        f"{cases} cases, {jobs} jobs: --fix keeps {fix}, repair {repair}; harmed are {bare} by a "
        f"bare start, {by_fix} by --fix, {by_repair} by repair, more in {worse} cases; strictly "
        f"more kept in {more} ({due} due), two states in {two_states}, limits in {limits}"
    )


def taken(told: Sequence[Line]) -> str:
    """Describe the number and dates of the recorded cases, and how to rerun them."""
    servers: dict[int, set[str]] = {}
    for one in told:
        servers.setdefault(one.cases, set()).add(one.server)
    sizes = (
        f"{cases} cases of each kind on {' and '.join(sorted(some))} "
        f'(`make repair-record ARGS="--cases {cases}"`)'
        for cases, some in sorted(servers.items(), reverse=True)
    )
    seeds, days = ({getattr(one, name) for one in told} for name in ("seed", "day"))
    return (
        f"{', '.join(sizes)}: {sum(one.cases for one in told):,} in all, drawn from seed "
        f"{' and '.join(map(str, sorted(seeds)))}, judged {' and '.join(sorted(days))}."
    )


def by_kind(told: Sequence[Line]) -> list[str]:
    """Return a row for each kind of damage, summed over all servers."""
    return tables.table(("damage", *COLUMNS), _groups(told, lambda one: one.kind))


def for_page(told: Sequence[Line]) -> list[str]:
    """Return the summary in the drill record: a row for each server, and the total."""
    rows = [("server", *COLUMNS), *_groups(told, lambda one: one.server), ("all", *_cells(told))]
    head, *body = (row[: 1 + PAGE_COLUMNS] for row in rows)
    return [taken(told), "", *tables.table(head, body)]


def _groups(told: Iterable[Line], name: Callable[[Line], str]) -> Iterator[Sequence[str]]:
    groups: dict[str, list[Line]] = {}
    for one in told:
        groups.setdefault(name(one), []).append(one)
    for key, some in groups.items():
        yield (key, *_cells(some))


def _cells(some: Sequence[Line]) -> Sequence[str]:
    jobs = sum(one.acknowledged for one in some)
    shown = (
        "harm_bare", "harm_fix", "harm_repair", "worse", "more", "due", "two_states", "limits",
    )  # fmt: skip
    counts = (sum(getattr(one, name) for one in some) for name in shown)
    return (
        f"{sum(one.cases for one in some):,}",
        f"{jobs:,}",
        _share(sum(one.fix for one in some), jobs),
        _share(sum(one.repair for one in some), jobs),
        *(f"{count:,}" for count in counts),
    )


def _share(kept: int, all_: int) -> str:
    return f"{100 * kept / all_:.1f}%" if all_ else "0"
