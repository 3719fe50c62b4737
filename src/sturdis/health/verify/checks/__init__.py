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
from sturdis.health.verify.checks.check import Check, UndecidedError
from sturdis.health.verify.checks.data_loss import implies_loss
from sturdis.health.verify.checks.server_errors import link_to_causes
from sturdis.health.verify.checks.settings import UNIVERSAL
from sturdis.health.verify.report import ServerReport
from sturdis.model.facts import Features, ServerFacts, Unseen
from sturdis.model.precautions import saving_first
from sturdis.model.report import Finding, Verdict
from sturdis.model.spec import Spec
from sturdis.text.logs import Logger

logger = Logger(__name__)

LOGGED_SETTINGS = (
    "appendonly", "appendfsync", "save", "maxmemory", "maxmemory-policy", "min-replicas-to-write",
    "no-appendfsync-on-rewrite", "tcp-keepalive", "timeout",
)  # fmt: skip
"""Only these are logged, because other settings can hold passwords."""

CHECKS: Sequence[Check] = (
    *access.ANSWERING,
    managed.QUOTA,
    *server.SERVER,
    *persistence.PERSISTENCE,
    *restart_safety.LASTING,
    *memory.MEMORY,
    *access.AROUND,
    *bullmq.BULLMQ,
    *slots.SLOT_CHECKS,
    *sentinel.SENTINEL,
    *cluster.CLUSTER,
    cluster.PLACEMENT,
    lost_node.LOST_NODE,
)
"""All checks, in the order they are shown."""

ON_REQUEST = "persistence.restart"
"""The check that runs, and is listed, only with `--restart`."""

IN_CLUSTER = frozenset(row.id for row in cluster.CLUSTER)
"""The checks that run, and are listed, only with `--context`."""


WITH_SLOTS = frozenset(row.id for row in slots.SLOT_CHECKS)
"""The checks that run, and are listed, only where a queue's keys must share a hash slot."""

OF_SENTINELS = frozenset(row.id for row in sentinel.SENTINEL)
"""The checks that run, and are listed, only if sentinels are known."""

OF_QUEUES = frozenset(
    {"bullmq.retention", "bullmq.events", "bullmq.formats", "bullmq.release", "slots.names"}
)
"""Checks that evaluate each queue separately."""


def settings_to_read(rows: Sequence[Check] = CHECKS) -> tuple[str, ...]:
    """Return the names of the settings needed by the checks and their advice."""
    declared = (name for row in rows for name in row.settings)
    return tuple(sorted({*declared, *UNIVERSAL}))


def check(spec: Spec, facts: ServerFacts) -> ServerReport:
    """Return the result of every check that applies to the server of `facts`."""
    applicable = [row for row in CHECKS if _applies(row, spec, facts)]
    findings = link_to_causes([_with_parts(row, spec, facts) for row in applicable])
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


def _applies(row: Check, spec: Spec, facts: ServerFacts) -> bool:
    if row.id == ON_REQUEST:
        return facts.restarted is not None
    if row is managed.QUOTA:
        return managed.has_quota(facts)
    if row.id in WITH_SLOTS:
        failed_without_tags = isinstance(facts.features, Features) and facts.features.needs_tags
        return facts.slots is not None or facts.needs_tags or failed_without_tags
    if row.id in OF_SENTINELS:
        return facts.sentinels is not None
    enabled_by_spec = {
        cluster.PLACEMENT.id: spec.topology == "sentinel",
        lost_node.LOST_NODE.id: spec.pod.lost_node_seconds is not None,
    }
    if row.id in enabled_by_spec:
        return facts.cluster is not None and enabled_by_spec[row.id]
    return row.id not in IN_CLUSTER or facts.cluster is not None


def _with_parts(row: Check, spec: Spec, facts: ServerFacts) -> Finding:
    """Return a check's finding, with a sub-finding in `parts` for each queue that causes it."""
    overall = _finding(row, spec, facts)
    is_problem = overall.verdict in (Verdict.WARN, Verdict.FAIL)
    if row.id not in OF_QUEUES or not is_problem or isinstance(facts.queues, Unseen):
        return overall
    parts = []
    for snapshot in facts.queues:
        part, queue = _finding(row, spec, replace(facts, queues=(snapshot,))), snapshot.queue
        if part.verdict is overall.verdict:
            parts.append(replace(part, queue=queue.name, prefix=queue.prefix, db=queue.db))
    return replace(overall, parts=tuple(parts))


def _finding(row: Check, spec: Spec, facts: ServerFacts) -> Finding:
    try:
        result = managed.judge(row, spec, facts)
    except UndecidedError as error:
        result = error.judgement
    why, problem = result.why or row.why, result.problem or row.problem
    next_steps = cluster.by_git(managed.offered(result.do, facts), spec, facts)
    next_steps = saving_first(next_steps, facts.commands)
    loses_jobs = result.verdict is Verdict.FAIL and implies_loss(row.id, facts)
    return Finding(
        check=row.id,
        promise=row.promise,
        seen=result.seen,
        verdict=result.verdict,
        why=why,
        do=next_steps,
        problem=problem,
        loses_jobs=loses_jobs,
    )
