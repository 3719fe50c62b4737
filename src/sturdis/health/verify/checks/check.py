"""The `Check` type, and accessors that raise `InconclusiveCheckError` for a missing fact."""

from collections.abc import Callable
from typing import TypeVar

from msgspec import Struct

from sturdis.health.verify.checks.advice import format_step, suggest_config_get, suggest_info
from sturdis.model import servers
from sturdis.model.facts import (
    SKIPPED_WRITE_CHECK,
    ClusterFacts,
    LiveObject,
    NotVisible,
    ServerFacts,
    Unavailable,
)
from sturdis.model.manifests import Manifest, Ref
from sturdis.model.report import Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.text.invocation import sturdis

Fact = TypeVar("Fact")


WRITE_FLAG_ADVICE = (
    "pass --write to run this check. It only writes temporary keys (sturdis:verify:*), and "
    "deletes them again"
)
"""Advice shown when a write test is skipped."""


NO_QUEUE_MESSAGE = "no BullMQ queue was found on this server"


class CheckResult(Struct, frozen=True):
    """The result of a check: a verdict, the evidence and the suggested next steps."""

    verdict: Verdict
    seen: str
    do: str = ""
    problem: str = ""
    """Overrides the `Check.problem` headline if not empty."""
    why: str = ""
    """Overrides the `Check.why` explanation if not empty."""


class Check(Struct, frozen=True):
    """A server requirement and the function that evaluates it."""

    id: str
    promise: str
    why: str
    judge: Callable[[Spec, ServerFacts], CheckResult]
    problem: str
    """The headline of a warning or failure."""
    fail: Severity | None = None
    """Severity of a failure in `doctor`, or None if `doctor` does not report it."""
    warn: Severity | None = None
    """Severity of a warning in `doctor`, or None if `doctor` does not report it."""
    settings: tuple[str, ...] = ()
    """Settings required by `judge`. Only declared settings are fetched from the server."""


class InconclusiveCheckError(Exception):
    """A fact that the check needs is missing. `judgement` becomes the check's result."""

    def __init__(self, judgement: CheckResult) -> None:
        super().__init__(judgement.seen)
        self.judgement = judgement


def pass_result(seen: str) -> CheckResult:
    """Return a passing result."""
    return CheckResult(Verdict.PASS, seen)


def warn_result(seen: str, do: str, *, problem: str = "") -> CheckResult:
    """Return a warning: the requirement is met, but at risk."""
    return CheckResult(Verdict.WARN, seen, do, problem)


def fail_result(seen: str, do: str, *, problem: str = "", why: str = "") -> CheckResult:
    return CheckResult(verdict=Verdict.FAIL, seen=seen, do=do, problem=problem, why=why)


def unknown_result(reason: str, do: str) -> CheckResult:
    """Return an inconclusive result."""
    return CheckResult(Verdict.UNKNOWN, reason, do)


def unavailable_result(fact: Unavailable, do: str) -> CheckResult:
    """Return an unknown result for a missing fact, using `do` as the advice.

    A skipped write test is instead reported as "not applicable", with a hint to pass `--write`.
    """
    return (
        not_applicable(fact.reason, WRITE_FLAG_ADVICE)
        if fact == SKIPPED_WRITE_CHECK
        else unknown_result(fact.reason, do)
    )


def not_applicable(reason: str, do: str) -> CheckResult:
    """Return a "not applicable" result for something that is absent or inaccessible."""
    return CheckResult(Verdict.NOT_APPLICABLE, reason, do)


def require_fact(fact: Fact | Unavailable | NotVisible, do: str) -> Fact:
    """Return `fact` if it is available, or raise an error with `do` as the advice.

    Raises:
        InconclusiveCheckError: The fact is unavailable.
    """
    if isinstance(fact, NotVisible):
        raise InconclusiveCheckError(not_applicable(fact.reason, do))
    if isinstance(fact, Unavailable):
        raise InconclusiveCheckError(unavailable_result(fact, do))
    return fact


def require_cluster(facts: ServerFacts) -> ClusterFacts:
    """Return the facts about the Kubernetes deployment.

    Raises:
        InconclusiveCheckError: The target is not a Kubernetes deployment.
    """
    if facts.cluster is None:
        advice = format_step("pass the Kubernetes context", f"{sturdis()} verify --context CONTEXT")
        raise InconclusiveCheckError(
            not_applicable("the server was not reached through Kubernetes", advice)
        )
    return facts.cluster


def require_object(live: LiveObject, ref: Ref, do: str) -> Manifest:
    """Return the manifest of a live Kubernetes object.

    Raises:
        InconclusiveCheckError: The object is unreadable or missing. A missing object
            fails the check.
    """
    manifest = require_fact(
        live, "ask for permission to read this object, then run the command again"
    )
    if manifest is None:
        raise InconclusiveCheckError(fail_result(f"{ref} does not exist", do))
    return manifest


def get_info_field(facts: ServerFacts, field: str) -> str:
    """Return the value of an INFO field.

    Raises:
        InconclusiveCheckError: INFO was rejected or the field is missing.
    """
    advice = suggest_info(facts)
    fields = require_fact(facts.info, advice)
    if field not in fields:
        if servers.is_dragonfly(fields):
            raise InconclusiveCheckError(
                not_applicable(f"Dragonfly does not report {field}", advice)
            )
        provider = facts.provider
        if provider is not None and not provider.is_container:
            # Suggesting INFO would not help, since the user would get the same output.
            make_result = not_applicable if field in provider.info_omits else unknown_result
            provider_advice = f"check the console and metrics of {provider.name}"
            raise InconclusiveCheckError(
                make_result(f"{provider.name} does not report {field}", provider_advice)
            )
        raise InconclusiveCheckError(unknown_result(f"INFO does not report {field}", advice))
    return fields[field]


def get_info_int(facts: ServerFacts, field: str) -> int:
    """Return an INFO field as an integer.

    Raises:
        InconclusiveCheckError: INFO was rejected, or the field is missing or is not
            a number.
    """
    value = get_info_field(facts, field)
    if not value.isascii() or not value.isdigit():
        raise InconclusiveCheckError(
            unknown_result(
                f"INFO shows {field}:{value}, which is not a number", suggest_info(facts)
            )
        )
    return int(value)


def is_dragonfly(facts: ServerFacts) -> bool:
    """Return whether the server is Dragonfly."""
    return not isinstance(facts.info, Unavailable) and servers.is_dragonfly(facts.info)


def require_forks(facts: ServerFacts) -> None:
    """Skip the check unless the server forks to persist its data.

    Raises:
        InconclusiveCheckError: The server is Dragonfly, which does not fork.
    """
    if is_dragonfly(facts):
        advice = suggest_info(facts, "memory")
        raise InconclusiveCheckError(not_applicable("Dragonfly does not fork", advice))


def require_maxmemory(facts: ServerFacts) -> int:
    """Return maxmemory, in bytes.

    Raises:
        InconclusiveCheckError: maxmemory is unset or unknown.
    """
    limit = get_info_int(facts, "maxmemory")
    if limit == 0:
        advice = suggest_config_get(facts, "maxmemory")
        raise InconclusiveCheckError(not_applicable("maxmemory is not set", advice))
    return limit


def is_cache(facts: ServerFacts) -> bool:
    """Return whether the server looks like a cache (eviction enabled and no queues).

    A server that is empty or has a config file is never considered a cache, since queues may be
    added later. Returns False if the queue search was incomplete.
    """
    if not (facts.may_be_cache and facts.coverage.is_complete):
        return False
    if (
        facts.has_spec
        or isinstance(facts.info, Unavailable)
        or isinstance(facts.sample, Unavailable)
    ):
        return False
    is_limited = facts.info.get("maxmemory", "0") != "0"
    evicts = is_limited and facts.info.get("maxmemory_policy", "noeviction") != "noeviction"
    return evicts and facts.sample.total > 0 and not facts.queues


def require_queues(facts: ServerFacts) -> None:
    """Skip the check if the server is only a cache.

    Raises:
        InconclusiveCheckError: The server has eviction enabled and no queues.
    """
    if is_cache(facts):
        evidence = f"{NO_QUEUE_MESSAGE}. It evicts keys, so it looks like a cache"
        raise InconclusiveCheckError(
            not_applicable(evidence, suggest_config_get(facts, "maxmemory-policy"))
        )


def require_all_queues(facts: ServerFacts) -> None:
    """Mark the check as unknown unless the queue search was complete.

    Raises:
        InconclusiveCheckError: Some queues may have been missed.
    """
    if not facts.coverage.is_complete:
        advice = format_step(
            (
                "run the checks from a machine closer to the server, or as a user with more "
                "permissions"
            ),
            facts.commands.sturdis("verify"),
        )
        raise InconclusiveCheckError(
            unknown_result(f"some queues may have been missed: {facts.coverage}", advice)
        )


def require_append_only(facts: ServerFacts) -> None:
    """Skip the check unless the AOF is enabled.

    Raises:
        InconclusiveCheckError: AOF is disabled or its status is unknown.
    """
    if get_info_field(facts, "aof_enabled") == "0":
        advice = suggest_config_get(facts, "appendonly")
        raise InconclusiveCheckError(not_applicable("the append-only file is off", advice))


def percent(part: int, whole: int) -> float:
    """Return `part` as a percentage of `whole`, or 100 if `whole` is 0."""
    return 100 * part / whole if whole else 100.0
