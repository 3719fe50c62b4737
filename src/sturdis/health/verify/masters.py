"""Merges the reports for a Redis Cluster's masters. A check must pass on every master."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from msgspec import structs

from sturdis.health.verify.report import ServerReport
from sturdis.model.address import Address
from sturdis.model.bullmq.coverage import SearchCoverage, merge_node_coverage
from sturdis.model.commands import Commands
from sturdis.model.facts import ServerFacts
from sturdis.model.report import Finding, Verdict

MAX_MASTERS_SHOWN = 5
"""Maximum number of masters to show evidence for. The rest are listed by name only."""

VERDICTS_BY_SEVERITY = (
    Verdict.FAIL,
    Verdict.UNKNOWN,
    Verdict.WARN,
    Verdict.NOT_APPLICABLE,
    Verdict.PASS,
)
"""Verdicts from worst to best. The cluster gets the worst verdict of any master."""

UNREACHABLE_ADVICE = "see slots.reached"
"""The advice for a check that passed on all reachable masters while some were unreachable."""

CLUSTER_WIDE_CHECK_IDS = frozenset({"slots.served", "slots.reached"})
"""The cluster-wide checks, whose result is not listed per node."""


def get_master_commands(commands: Commands, master: Address) -> Commands:
    """Return a command builder that targets the given master."""
    return replace(commands, address=str(master))


def extract_host_port(address: str) -> str:
    """Extract HOST:PORT from an address, dropping any scheme and credentials."""
    return address.rpartition("://")[2].rpartition("@")[2]


def add_cluster_facts(
    nodes: Sequence[ServerFacts], unreached: Mapping[str, str]
) -> list[ServerFacts]:
    """Add the unreachable nodes and the cluster-wide cache flag to each master's facts."""
    may_be_cache = not unreached and all(
        facts.coverage.is_complete and not facts.queues for facts in nodes
    )
    return [
        structs.replace(facts, unreached=unreached, may_be_cache=may_be_cache) for facts in nodes
    ]


def sum_coverage(
    nodes: Mapping[str, SearchCoverage], unreached: Mapping[str, str]
) -> SearchCoverage:
    """Combine per-master coverage, keyed by address, into coverage for the cluster."""
    searched = [
        structs.replace(
            part, failures=tuple(f"{extract_host_port(address)}: {why}" for why in part.failures)
        )
        for address, part in nodes.items()
    ]
    failures = [f"{extract_host_port(name)}: {why}" for name, why in unreached.items()]
    # An entry without an address stands for unassigned slots, or for masters that could not be
    # listed.
    return merge_node_coverage(
        searched, failures, unlisted=sum("://" not in name for name in unreached)
    )


def merge_reports(
    target: str, nodes: Sequence[ServerReport], unreached: Mapping[str, str]
) -> ServerReport:
    """Return one finding for each check, with the worst verdict of any master."""
    by_check: dict[str, dict[str, Finding]] = {}
    for report in nodes:
        for finding in report.findings:
            by_check.setdefault(finding.check, {})[extract_host_port(report.target)] = finding
    findings = [_merge(by_node, is_partial=bool(unreached)) for by_node in by_check.values()]
    coverage = sum_coverage({report.target: report.coverage for report in nodes}, unreached)
    return ServerReport(target, tuple(findings), coverage, nodes=tuple(nodes))


def _merge(by_node: Mapping[str, Finding], *, is_partial: bool) -> Finding:
    ranked = sorted(by_node.items(), key=lambda item: VERDICTS_BY_SEVERITY.index(item[1].verdict))
    worst = ranked[0][1]
    if worst.check in CLUSTER_WIDE_CHECK_IDS:
        return worst
    if worst.verdict is Verdict.PASS and is_partial:
        summary = f"it passes on {', '.join(by_node)}, but the other masters could not be reached"
        return structs.replace(worst, verdict=Verdict.UNKNOWN, cause="slots.reached").revise(
            summary=summary, evidence=(), steps=UNREACHABLE_ADVICE
        )
    is_ok = worst.verdict in (Verdict.PASS, Verdict.NOT_APPLICABLE)
    entries = [
        (node, finding)
        for node, finding in ranked
        if finding.verdict is worst.verdict
        or not (is_ok or finding.verdict in (Verdict.PASS, Verdict.NOT_APPLICABLE))
    ]
    fixes = dict.fromkeys(
        finding.steps for _node, finding in entries[:MAX_MASTERS_SHOWN] if finding.steps
    )
    merged = structs.replace(
        worst.revise(steps=tuple(fixes)),
        cause=worst.cause if len(fixes) == 1 else "",
        loses_jobs=any(finding.loses_jobs for finding in by_node.values()),
    )
    if (
        is_ok
        and len(entries) == len(ranked)
        and len({result.explanation.revise(steps=()) for _node, result in entries}) == 1
    ):
        return merged
    lines = [
        f"{node}: {finding.explanation.seen}" for node, finding in entries[1:MAX_MASTERS_SHOWN]
    ]
    if remaining_nodes := [node for node, _finding in entries[MAX_MASTERS_SHOWN:]]:
        lines.append(f"and {', '.join(remaining_nodes)}")
    # Keep per-queue parts only if every master has some. Otherwise ignoring those queues would hide
    # a master on which the check is unknown.
    is_per_queue = all(finding.parts for _node, finding in entries)
    parts = tuple(part for _node, finding in entries for part in finding.parts if is_per_queue)
    return structs.replace(merged, parts=parts).revise(
        summary=f"{entries[0][0]}: {worst.explanation.summary}",
        listing=(*worst.explanation.listing, *lines),
    )
