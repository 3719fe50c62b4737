"""The registry of checks, one module per topic. A test compares docs/checks.md with it."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.verify.checks import (
    access,
    bullmq,
    cluster,
    lost_node,
    managed,
    memory,
    persistence,
    restart_safety,
    sentinel,
    server,
    slots,
)
from sturdis.health.verify.checks.check import Check, InconclusiveCheckError
from sturdis.health.verify.checks.data_loss import implies_loss
from sturdis.health.verify.checks.server_errors import link_to_causes
from sturdis.health.verify.checks.settings import STANDARD_SETTINGS
from sturdis.health.verify.report import ServerReport
from sturdis.model.facts import FeatureSupport, ServerFacts, Unavailable
from sturdis.model.precautions import protect_steps
from sturdis.model.report import Finding, Verdict
from sturdis.model.spec import Spec
from sturdis.text.logs import Logger

logger = Logger(__name__)

LOGGED_SETTINGS = (
    "appendonly", "appendfsync", "save", "maxmemory", "maxmemory-policy", "min-replicas-to-write",
    "no-appendfsync-on-rewrite", "tcp-keepalive", "timeout",
)  # fmt: skip
"""Settings that are safe to log. Others can contain passwords."""

CHECKS: Sequence[Check] = (
    *access.AVAILABILITY_CHECKS,
    managed.QUOTA_CHECK,
    *server.SERVER_CHECKS,
    *persistence.PERSISTENCE_CHECKS,
    *restart_safety.RESTART_SAFETY_CHECKS,
    *memory.MEMORY_CHECKS,
    *access.METRICS_AND_ACCESS_CHECKS,
    *bullmq.BULLMQ_CHECKS,
    *slots.SLOT_CHECKS,
    *sentinel.SENTINEL_CHECKS,
    *cluster.KUBERNETES_CHECKS,
    cluster.PLACEMENT_CHECK,
    lost_node.LOST_NODE_CHECK,
)
"""All checks, in the order they are shown."""

RESTART_CHECK_ID = "persistence.restart"
"""ID of the check that only applies with `--restart`."""

KUBERNETES_CHECK_IDS = frozenset(row.id for row in cluster.KUBERNETES_CHECKS)
"""IDs of the checks that only apply with `--context`."""


SLOT_CHECK_IDS = frozenset(row.id for row in slots.SLOT_CHECKS)
"""IDs of the checks that only apply when a queue's keys must share a hash slot."""

SENTINEL_CHECK_IDS = frozenset(row.id for row in sentinel.SENTINEL_CHECKS)
"""IDs of the checks that only apply when sentinels are known."""

PER_QUEUE_CHECK_IDS = frozenset(
    {"bullmq.retention", "bullmq.events", "bullmq.formats", "bullmq.release", "slots.names"}
)
"""Checks that evaluate each queue separately."""


def settings_to_read(rows: Sequence[Check] = CHECKS) -> tuple[str, ...]:
    """Return the names of the settings needed by the checks and their advice."""
    declared = (name for row in rows for name in row.settings)
    return tuple(sorted({*declared, *STANDARD_SETTINGS}))


def check(spec: Spec, facts: ServerFacts) -> ServerReport:
    """Run all applicable checks against `facts` and return a report."""
    applicable = [row for row in CHECKS if _is_applicable(row, spec, facts)]
    findings = link_to_causes([_evaluate_per_queue(row, spec, facts) for row in applicable])
    return ServerReport(facts.address, findings, facts.coverage)


def check_and_log(spec: Spec, facts: ServerFacts) -> ServerReport:
    """Run the checks and log the verdicts at debug level. Call once per server."""
    report = check(spec, facts)
    if isinstance(facts.config, Mapping):
        logger.debug("settings: %s", {name: facts.config.get(name) for name in LOGGED_SETTINGS})
    for verdict in Verdict:
        if ids := [finding.check for finding in report.findings if finding.verdict is verdict]:
            logger.debug("%s: %s", verdict.value, " ".join(ids))
    return report


def _is_applicable(row: Check, spec: Spec, facts: ServerFacts) -> bool:
    if row.id == RESTART_CHECK_ID:
        return facts.restarted is not None
    if row is managed.QUOTA_CHECK:
        return managed.has_quota(facts)
    if row.id in SLOT_CHECK_IDS:
        failed_without_tags = (
            isinstance(facts.features, FeatureSupport) and facts.features.needs_tags
        )
        return facts.slots is not None or facts.needs_tags or failed_without_tags
    if row.id in SENTINEL_CHECK_IDS:
        return facts.sentinels is not None
    enabled_by_spec = {
        cluster.PLACEMENT_CHECK.id: spec.topology == "sentinel",
        lost_node.LOST_NODE_CHECK.id: spec.pod.lost_node_seconds is not None,
    }
    if row.id in enabled_by_spec:
        return facts.cluster is not None and enabled_by_spec[row.id]
    return row.id not in KUBERNETES_CHECK_IDS or facts.cluster is not None


def _evaluate_per_queue(row: Check, spec: Spec, facts: ServerFacts) -> Finding:
    """Evaluate a check, adding a sub-finding to `parts` for each affected queue."""
    overall = _evaluate_check(row, spec, facts)
    is_problem = overall.verdict in (Verdict.WARN, Verdict.FAIL)
    if row.id not in PER_QUEUE_CHECK_IDS or not is_problem or isinstance(facts.queues, Unavailable):
        return overall
    parts = []
    for snapshot in facts.queues:
        part = _evaluate_check(row, spec, replace(facts, queues=(snapshot,)))
        queue = snapshot.queue
        if part.verdict is overall.verdict:
            parts.append(replace(part, queue=queue.name, prefix=queue.prefix, db=queue.db))
    return replace(overall, parts=tuple(parts))


def _evaluate_check(row: Check, spec: Spec, facts: ServerFacts) -> Finding:
    try:
        result = managed.run_check(row, spec, facts)
    except InconclusiveCheckError as error:
        result = error.judgement
    steps = managed.drop_unsupported_steps(result.explanation.steps, facts)
    steps = protect_steps(cluster.adapt_for_gitops(steps, spec, facts), facts.commands)
    loses_jobs = result.verdict is Verdict.FAIL and implies_loss(row.id, facts)
    return replace(row.make_finding(result.revise(steps=steps)), loses_jobs=loses_jobs)
