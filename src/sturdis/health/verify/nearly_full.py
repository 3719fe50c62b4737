"""The report for a server that is so full that any further command could make it evict jobs.

The login has already read INFO, so the problems that INFO shows are reported at no cost. Every
other check is unknown.
"""

from msgspec.structs import replace

from sturdis.access.redis.histograms import NearlyFullError
from sturdis.health.verify import checks
from sturdis.health.verify.report import ServerReport
from sturdis.model import providers
from sturdis.model.facts import ServerFacts, Unseen, not_searched
from sturdis.model.report import Finding, Verdict
from sturdis.model.spec import Spec
from sturdis.model.target import ResolvedTarget

NOT_READ = Unseen("only INFO was read, because further commands could make Redis evict keys")

MEMORY_USED = "memory.used"
"""The check that explains why the others are unknown."""

MAKE_ROOM_FIRST = f"resolve {MEMORY_USED} first, then run this command again to see the steps"


def check_info(
    target: ResolvedTarget, error: NearlyFullError, *, restart_requested: bool = False
) -> ServerReport:
    """Return the problems that INFO shows, and an unknown result for every other check."""
    facts = _build_facts(target, error, restart_requested=restart_requested)
    report = checks.check(Spec(), facts)
    findings = tuple(_limit_to_info(finding, error) for finding in report.findings)
    return replace(report, findings=findings)


def _build_facts(
    target: ResolvedTarget, error: NearlyFullError, *, restart_requested: bool
) -> ServerFacts:
    return ServerFacts(
        address=str(target.address),
        commands=target.commands,
        info=error.info,
        provider=providers.of(target.address, error.info),
        guarded=target.running is not None,
        has_spec=False,
        ping=NOT_READ,
        config=NOT_READ,
        machine=NOT_READ,
        password_required=NOT_READ,
        round_trip=NOT_READ,
        scrape=NOT_READ,
        job=NOT_READ,
        features=NOT_READ,
        sample=NOT_READ,
        queues=NOT_READ,
        restarted=NOT_READ if restart_requested else None,
        coverage=not_searched(NOT_READ),
    )


def _limit_to_info(finding: Finding, error: NearlyFullError) -> Finding:
    # Less than 1 MB is free, which is too little whatever its share of maxmemory.
    if finding.check == MEMORY_USED:
        return replace(
            finding,
            verdict=Verdict.FAIL,
            seen=f"{finding.seen}. {error.why}",
            why="At the limit, this server evicts keys. Further checks could push it over the "
            "limit, so they were not run.",
            do=error.do,
        )
    # The usual fixes send further commands, which could evict keys too.
    if finding.verdict in (Verdict.FAIL, Verdict.WARN):
        return replace(finding, do=MAKE_ROOM_FIRST)
    # Don't report a pass, since this may be only one node of a Redis Cluster.
    return replace(
        finding, verdict=Verdict.UNKNOWN, seen=NOT_READ.reason, do=error.do, cause=MEMORY_USED
    )
