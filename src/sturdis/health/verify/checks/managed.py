"""Adapts checks and advice to managed services, and checks their storage quota."""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from sturdis.health.verify.checks.advice import (
    AUTO_RESTORE_ADVICE,
    make_risky_step,
    suggest_auth_check,
    suggest_info,
)
from sturdis.health.verify.checks.check import (
    Check,
    CheckResult,
    fail_result,
    get_info_field,
    get_info_int,
    not_applicable,
    pass_result,
    percent,
    require_fact,
    require_queues,
    warn_result,
)
from sturdis.health.verify.checks.memory import MEMORY_WARN_PERCENT
from sturdis.health.verify.checks.persistence import describe_replicas_only
from sturdis.health.verify.checks.server_errors import suggest_freeing_storage
from sturdis.model import providers, replies, servers
from sturdis.model.facts import ServerFacts
from sturdis.model.providers import RedisProvider
from sturdis.model.report import Finding, Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.model.steps import Steps, StepsLike, collect_steps, make_step
from sturdis.text.units import human_bytes, pluralize

HOST_CHECK_IDS = frozenset(
    {
        "memory.hugepages", "memory.overcommit", "memory.room", "persistence.disk",
        "persistence.folder", "persistence.lasting", "persistence.loaded", "persistence.snapshots",
        "settings.lasting",
    }
)  # fmt: skip
"""IDs of the host-level checks. Managed services do not give customers access to the host."""

AOF_CHECK_IDS = frozenset(
    {"persistence.appendfsync", "persistence.fsync", "persistence.rewrite", "persistence.write"}
)
"""IDs of the AOF checks."""

MIN_RECOMMENDED_VERSION = (6, 2, 0)

# Upstash INFO fields. Upstash's used_memory only measures a cache in front of the stored data.
STORAGE_USED_FIELD = "total_data_size"
STORAGE_LIMIT_FIELD = "max_data_size"


def run_check(row: Check, spec: Spec, facts: ServerFacts) -> CheckResult:
    """Run a check, applying provider-specific overrides for managed services.

    Raises:
        InconclusiveCheckError: A required fact is missing.
    """
    provider = facts.provider
    if provider is None or provider.is_container:
        return row.judge(spec, facts)
    if row.id in HOST_CHECK_IDS:
        return _defer_to_provider(provider, f"{provider.name} manages this")
    if row.id in AOF_CHECK_IDS and provider.persistence != "file":
        return _defer_to_provider(provider, f"{provider.name} has no append-only file")
    override = _PROVIDER_OVERRIDES.get(row.id)
    result = (override and override(provider, facts)) or row.judge(spec, facts)
    if row.id in AOF_CHECK_IDS and result.verdict in (Verdict.FAIL, Verdict.WARN):
        return result.revise(
            steps=f"contact {provider.name} support, because the provider manages the disk"
        )
    return result


def _defer_to_provider(provider: RedisProvider, reason: str) -> CheckResult:
    return not_applicable(reason, f"see the {provider.name} documentation")


def _check_durability(provider: RedisProvider, facts: ServerFacts) -> CheckResult:
    require_queues(facts)
    no_aof = f"{provider.name} has no append-only file"
    if provider.persistence == "built in":
        return _defer_to_provider(
            provider, f"{no_aof}. According to its documentation, {provider.durability}"
        )
    if provider.persistence == "file":
        if get_info_field(facts, "aof_enabled") == "1":
            return pass_result("appendonly yes")
        no_aof = "the server runs with appendonly no"
    replicas = get_info_int(facts, "connected_slaves")
    if not replicas:
        return fail_result(
            f"{no_aof}, and no replica is connected",
            collect_steps(provider.persistence_step, AUTO_RESTORE_ADVICE),
            problem="one node has the only copy of the jobs",
            why="If that node fails or is replaced, you lose every job since the last snapshot, "
            "or all jobs if there is no snapshot.",
        )
    summary = f"{no_aof}. The data is copied to {pluralize(replicas, 'replica')}"
    if provider.persistence == "file":
        return warn_result(describe_replicas_only(replicas), provider.persistence_step)
    return not_applicable(
        summary, "keep backups too, because a failover can lose the most recent writes"
    )


def _check_version(provider: RedisProvider, facts: ServerFacts) -> CheckResult:
    """Check a managed server's version. Providers version and patch their own builds.

    For example, Redis 7.1.0 exists only on ElastiCache.
    """
    product, _version = servers.get_reported_version(
        require_fact(facts.info, suggest_info(facts, "server"))
    )
    version = get_info_field(facts, f"{product}_version")
    release = servers.parse_product_version(product, version)
    if release is not None and release.version < MIN_RECOMMENDED_VERSION:
        upgrade_advice = make_risky_step(f"choose a newer engine version at {provider.name}")
        return warn_result(f"{release} is older than BullMQ recommends", upgrade_advice)
    return not_applicable(
        f"{provider.name} reports {product} {version}, and applies its own patches",
        f"apply the updates that {provider.name} offers",
    )


def _check_known_bugs(provider: RedisProvider, _facts: ServerFacts) -> CheckResult:
    return _defer_to_provider(
        provider, f"Sturdis cannot see which patches {provider.name} has applied"
    )


def _check_memory_limit(provider: RedisProvider, facts: ServerFacts) -> CheckResult | None:
    fields = require_fact(facts.info, suggest_info(facts, "memory"))
    if STORAGE_LIMIT_FIELD in fields or not replies.get_int_field(fields, "maxmemory"):
        return _defer_to_provider(provider, f"your {provider.name} plan sets the limit")
    return None


def _check_memory_usage(provider: RedisProvider, facts: ServerFacts) -> CheckResult | None:
    if has_quota(facts):
        return _defer_to_provider(provider, "storage use is covered by the quota check")
    return None


def _check_access(provider: RedisProvider, facts: ServerFacts) -> CheckResult | None:
    if require_fact(facts.password_required, suggest_auth_check(facts)):
        return None
    return warn_result(
        "no password is required",
        (
            f"turn on authentication at {provider.name}, unless the server is only reachable from "
            "your private network"
        ),
    )


_PROVIDER_OVERRIDES: Mapping[str, Callable[[RedisProvider, ServerFacts], CheckResult | None]] = {
    "access": _check_access,
    "memory.maxmemory": _check_memory_limit,
    "memory.used": _check_memory_usage,
    "persistence.appendonly": _check_durability,
    "server.defects": _check_known_bugs,
    "server.version": _check_version,
}
"""Managed service overrides by check ID. An override can return None to run the normal check."""


def drop_unsupported_steps(do: StepsLike, facts: ServerFacts) -> Steps:
    """Remove advice steps that use commands the provider does not allow."""
    steps = original = collect_steps(do)
    provider = facts.provider
    if provider is None:
        return steps
    refused = []
    for command in provider.refuses:
        allowed = _remove_command(steps, facts.commands.redis(*command.split()))
        if allowed != steps:
            is_partial = command == "config" and provider.shows_some_settings
            refused.append("CONFIG for most settings" if is_partial else command.upper())
            steps = allowed
    if not refused:
        return steps
    referral = make_step(
        f"{provider.name} does not allow {' or '.join(refused)}. Check its console and metrics, "
        f"or contact its support. You can change settings {provider.settings}"
    )
    # A warning such as "do not restart" still applies if all of its steps were removed.
    return (*steps, referral) if steps else (referral.with_precautions(*original[0].precautions),)


def _remove_command(steps: Steps, command: str) -> Steps:
    """Remove a command from the steps, and any step that is left without commands."""
    kept_steps = []
    for step in steps:
        allowed = tuple(line for line in step.commands if command not in line)
        if allowed or not step.commands:
            kept_steps.append(replace(step, commands=allowed))
    return tuple(kept_steps)


def has_quota(facts: ServerFacts) -> bool:
    """Return whether the server reports a storage quota."""
    return replies.get_int_field(facts.info_or_empty, STORAGE_LIMIT_FIELD) > 0


def _check_storage_quota(_spec: Spec, facts: ServerFacts) -> CheckResult:
    stored = get_info_int(facts, STORAGE_USED_FIELD)
    limit = get_info_int(facts, STORAGE_LIMIT_FIELD)
    used_percent = percent(stored, limit)
    summary = f"{human_bytes(stored)} of {human_bytes(limit)} stored ({used_percent:.0f}%)"
    if stored >= limit:
        return fail_result(summary, suggest_freeing_storage(facts.commands))
    if used_percent > MEMORY_WARN_PERCENT:
        headline = "the plan's quota is nearly used up"
        return warn_result(summary, suggest_freeing_storage(facts.commands), problem=headline)
    return pass_result(summary)


QUOTA_CHECK = Check(
    "quota",
    "the plan's quota is not used up",
    (
        "Once the quota is used up, the provider rejects commands, so jobs cannot be added or "
        "processed."
    ),
    _check_storage_quota,
    problem="the plan's quota is used up",
    fail=Severity.CRITICAL,
    warn=Severity.SERIOUS,
)


def report_exhausted_quota(reply: str) -> Finding:
    """Return the finding for a server that is rejecting commands due to its quota."""
    return QUOTA_CHECK.make_finding(fail_result(reply, providers.RAISE_QUOTA_ADVICE))
