"""Adapts checks and advice to managed services, and checks their storage quota."""

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

from msgspec.structs import replace

from sturdis.health.verify.checks.advice import AUTO_RESTORE, show_info, steps, try_without_password
from sturdis.health.verify.checks.check import (
    Check,
    Judgement,
    failed,
    info,
    known,
    not_applicable,
    number,
    passed,
    percent,
    require_queues,
    warned,
)
from sturdis.health.verify.checks.memory import USED_WARN
from sturdis.health.verify.checks.server_errors import free_storage
from sturdis.model import providers, replies, servers
from sturdis.model.facts import ServerFacts
from sturdis.model.precautions import may_empty
from sturdis.model.providers import Provider
from sturdis.model.report import Finding, Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.text.pasteable import COMMAND_INDENT
from sturdis.text.units import counted, human_bytes

OF_THE_MACHINE = frozenset(
    {
        "memory.hugepages", "memory.overcommit", "memory.room", "persistence.disk",
        "persistence.folder", "persistence.lasting", "persistence.loaded", "persistence.snapshots",
        "settings.lasting",
    }
)  # fmt: skip
"""Checks on the host, which customers of a managed service can neither see nor change."""

OF_THE_FILE = frozenset(
    {"persistence.appendfsync", "persistence.fsync", "persistence.rewrite", "persistence.write"}
)
"""Checks on the append-only file."""

OLDEST_FOR_BULLMQ = (6, 2, 0)

STORED, STORAGE_LIMIT = "total_data_size", "max_data_size"
"""Upstash INFO fields. Upstash's used_memory only measures a cache in front of the stored data."""


def judge(row: Check, spec: Spec, facts: ServerFacts) -> Judgement:
    """Run a check, applying provider-specific overrides for managed services.

    Raises:
        UndecidedError: A fact is missing.
    """
    provider = facts.provider
    if provider is None or provider.is_container:
        return row.judge(spec, facts)
    if row.id in OF_THE_MACHINE:
        return _left_to(provider, f"{provider.name} manages this")
    if row.id in OF_THE_FILE and provider.persistence != "file":
        return _left_to(provider, f"{provider.name} has no append-only file")
    override = _PROVIDER_JUDGES.get(row.id)
    result = (override and override(provider, facts)) or row.judge(spec, facts)
    if row.id in OF_THE_FILE and result.verdict in (Verdict.FAIL, Verdict.WARN):
        return replace(
            result, do=f"contact {provider.name} support, because the provider manages the disk"
        )
    return result


def _left_to(provider: Provider, reason: str) -> Judgement:
    return not_applicable(reason, f"see the {provider.name} documentation")


def _durability(provider: Provider, facts: ServerFacts) -> Judgement:
    require_queues(facts)
    no_aof = f"{provider.name} has no append-only file"
    if provider.persistence == "built in":
        return _left_to(
            provider, f"{no_aof}. According to its documentation, {provider.durability}"
        )
    if provider.persistence == "file":
        if info(facts, "aof_enabled") == "1":
            return passed("appendonly yes")
        no_aof = "appendonly no"
    replicas = number(facts, "connected_slaves")
    if not replicas:
        return failed(
            f"{no_aof}, and no replica is connected",
            steps(provider.persistence_advice, AUTO_RESTORE),
            problem="one node has the only copy of the jobs",
            why="If that node fails or is replaced, you lose every job since the last snapshot, "
            "or all jobs if there is no snapshot.",
        )
    evidence = f"{no_aof}. The data is copied to {counted(replicas, 'replica')}"
    if provider.persistence == "file":
        return warned(evidence, provider.persistence_advice)
    return not_applicable(
        evidence, "keep backups too, because a failover can lose the most recent writes"
    )


def _release(provider: Provider, facts: ServerFacts) -> Judgement:
    """Check a managed server's version. Providers version and patch their own builds.

    For example, Redis 7.1.0 exists only on ElastiCache.
    """
    product, _version = servers.told(known(facts.info, show_info(facts, "server")))
    version = info(facts, f"{product}_version")
    release = servers.release_of(product, version)
    if release is not None and release.version < OLDEST_FOR_BULLMQ:
        upgrade_advice = may_empty(f"choose a newer engine version at {provider.name}")
        return warned(f"{release} is older than BullMQ recommends", upgrade_advice)
    return not_applicable(
        f"{provider.name} reports {product} {version}, and applies its own patches",
        f"apply the updates that {provider.name} offers",
    )


def _defects(provider: Provider, _facts: ServerFacts) -> Judgement:
    return _left_to(provider, f"Sturdis cannot see which patches {provider.name} has applied")


def _limit(provider: Provider, facts: ServerFacts) -> Judgement | None:
    fields = known(facts.info, show_info(facts, "memory"))
    if STORAGE_LIMIT in fields or not replies.number(fields, "maxmemory"):
        return _left_to(provider, f"your {provider.name} plan sets the limit")
    return None


def _used(provider: Provider, facts: ServerFacts) -> Judgement | None:
    if has_quota(facts):
        return _left_to(provider, "storage use is covered by the quota check")
    return None


def _access(provider: Provider, facts: ServerFacts) -> Judgement | None:
    if known(facts.password_required, try_without_password(facts)):
        return None
    return warned(
        "no password is required",
        (
            f"turn on authentication at {provider.name}, unless the server is only reachable from "
            "your private network"
        ),
    )


_PROVIDER_JUDGES: Mapping[str, Callable[[Provider, ServerFacts], Judgement | None]] = {
    "access": _access,
    "memory.maxmemory": _limit,
    "memory.used": _used,
    "persistence.appendonly": _durability,
    "server.defects": _defects,
    "server.version": _release,
}
"""Overrides for managed services, by check id. If one returns None, the normal check runs."""


def offered(do: str, facts: ServerFacts) -> str:
    """Remove advice steps that use commands the provider does not allow."""
    provider = facts.provider
    if provider is None:
        return do
    lines, refused = do.splitlines(), []
    for command in provider.refuses:
        allowed = _without(lines, facts.commands.redis(*command.split()))
        if allowed != lines:
            is_partial = command == "config" and provider.shows_some_settings
            refused.append("CONFIG for most settings" if is_partial else command.upper())
            lines = allowed
    if not refused:
        return do
    if lines and lines[0][1:2].islower() and do[:1].islower():  # a later step may now be first
        lines[0] = lines[0][0].lower() + lines[0][1:]
    lines.append(
        f"{provider.name} does not allow {' or '.join(refused)}. Check its console and metrics, "
        f"or contact its support. You can change settings {provider.settings}"
    )
    return "\n".join(lines)


def _without(lines: Sequence[str], command: str) -> list[str]:
    """Remove the lines that run a command, and any heading left without commands."""
    kept_lines: list[str] = []
    for line, next_line in pairwise((*lines, "")):
        if command not in line:
            kept_lines.append(line)
            continue
        is_last = line.startswith(COMMAND_INDENT) and not next_line.startswith(COMMAND_INDENT)
        if is_last and kept_lines and not kept_lines[-1].startswith(COMMAND_INDENT):
            kept_lines.pop()
    return kept_lines


def has_quota(facts: ServerFacts) -> bool:
    """Return whether the server reports a storage quota."""
    return replies.number(facts.info_or_empty, STORAGE_LIMIT) > 0


def _storage(_spec: Spec, facts: ServerFacts) -> Judgement:
    stored, limit = number(facts, STORED), number(facts, STORAGE_LIMIT)
    used_percent = percent(stored, limit)
    evidence = f"{human_bytes(stored)} of {human_bytes(limit)} stored ({used_percent:.0f}%)"
    if stored >= limit:
        return failed(evidence, free_storage(facts.commands))
    if used_percent > USED_WARN:
        headline = "the plan's quota is nearly used up"
        return Judgement(Verdict.WARN, evidence, free_storage(facts.commands), headline)
    return passed(evidence)


QUOTA = Check(
    "quota",
    "the plan's quota is not used up",
    (
        "Once the quota is used up, the provider rejects commands, so jobs cannot be added or "
        "processed."
    ),
    _storage,
    problem="the plan's quota is used up",
    fail=Severity.CRITICAL,
    warn=Severity.SERIOUS,
)


def used_up(reply: str) -> Finding:
    """Return the only finding for a server that refuses commands because its quota is used up."""
    return Finding(
        check=QUOTA.id,
        promise=QUOTA.promise,
        seen=reply,
        verdict=Verdict.FAIL,
        why=QUOTA.why,
        do=providers.RAISE_QUOTA,
        problem=QUOTA.problem,
    )
