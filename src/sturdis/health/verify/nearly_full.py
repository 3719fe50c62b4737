"""Builds the report for a nearly full server, where further commands could evict jobs.

INFO is already read when connecting, so checks based on it need no extra commands. All other checks
are reported as unknown.
"""

from msgspec.structs import replace

from sturdis.access.redis.histograms import NearlyFullError
from sturdis.health.verify import checks
from sturdis.health.verify.report import ServerReport
from sturdis.model import providers
from sturdis.model.facts import ServerFacts, Unavailable, failed_search_coverage
from sturdis.model.report import Finding, Verdict
from sturdis.model.spec import Spec
from sturdis.model.target import ResolvedTarget

SKIPPED_LOW_MEMORY = Unavailable(
    "only INFO was read, because further commands could make Redis evict keys"
)

MEMORY_USED_CHECK_ID = "memory.used"
"""ID of the check that explains why the other results are unknown."""

FREE_MEMORY_ADVICE = (
    f"resolve {MEMORY_USED_CHECK_ID} first, then run this command again to see the steps"
)


def check_info(
    target: ResolvedTarget, error: NearlyFullError, *, restart_requested: bool = False
) -> ServerReport:
    """Report the problems visible in INFO and mark all other checks as unknown."""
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
        provider=providers.detect_provider(target.address, error.info),
        guarded=target.running is not None,
        has_spec=False,
        ping=SKIPPED_LOW_MEMORY,
        config=SKIPPED_LOW_MEMORY,
        machine=SKIPPED_LOW_MEMORY,
        password_required=SKIPPED_LOW_MEMORY,
        round_trip=SKIPPED_LOW_MEMORY,
        scrape=SKIPPED_LOW_MEMORY,
        job=SKIPPED_LOW_MEMORY,
        features=SKIPPED_LOW_MEMORY,
        sample=SKIPPED_LOW_MEMORY,
        queues=SKIPPED_LOW_MEMORY,
        restarted=SKIPPED_LOW_MEMORY if restart_requested else None,
        coverage=failed_search_coverage(SKIPPED_LOW_MEMORY),
    )


def _limit_to_info(finding: Finding, error: NearlyFullError) -> Finding:
    # Less than 1 MB is free, which is too little regardless of maxmemory.
    if finding.check == MEMORY_USED_CHECK_ID:
        return replace(finding, verdict=Verdict.FAIL).revise(
            evidence=(*finding.explanation.evidence, error.why),
            impact="At the limit, this server evicts keys. Further checks could push it over the "
            "limit, so they were not run.",
            steps=error.do,
        )
    # The usual fixes send further commands, which could evict keys too.
    if finding.verdict in (Verdict.FAIL, Verdict.WARN):
        return finding.revise(steps=FREE_MEMORY_ADVICE)
    # Don't report a pass, since this may be only one node of a Redis Cluster.
    return replace(finding, verdict=Verdict.UNKNOWN, cause=MEMORY_USED_CHECK_ID).revise(
        summary=SKIPPED_LOW_MEMORY.reason, evidence=(), listing=(), steps=error.do
    )
