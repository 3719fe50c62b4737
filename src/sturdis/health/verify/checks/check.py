"""The `Check` type, and accessors that raise `InconclusiveCheckError` for a missing fact."""

from collections.abc import Callable, Iterable
from typing import TypeVar

from msgspec import Struct

from sturdis.health.verify.checks.advice import suggest_config_get, suggest_info
from sturdis.model import servers
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.explanation import Explained
from sturdis.model.facts import (
    SKIPPED_WRITE_CHECK,
    ClusterFacts,
    LiveObject,
    NotVisible,
    ServerFacts,
    Unavailable,
)
from sturdis.model.manifests import Manifest, Ref
from sturdis.model.providers import MAXMEMORY_ENV_VAR
from sturdis.model.report import Finding, Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.model.steps import StepsLike, make_step

Fact = TypeVar("Fact")


WRITE_FLAG_ADVICE = (
    "pass --write to run this check. It only writes temporary keys (sturdis:verify:*), and "
    "deletes them again"
)
"""Advice shown when a write test is skipped."""


NO_QUEUE_MESSAGE = "no BullMQ queue was found on this server"


SKIPPED_DURING_PAUSE = Unavailable("not tested, because writes are paused")
"""The result of a write test that was skipped because it would hang during a pause."""

# Variants of the result of a skipped write test.
NEEDS_WRITE_VARIANT = "needs_write"
PAUSED_VARIANT = "paused"


class CheckResult(Explained, frozen=True):
    """The result of a check. The explanation's impact overrides `Check.why`."""

    verdict: Verdict
    problem: str = ""
    """Overrides the `Check.problem` headline if not empty."""
    variant: str = ""
    """See `Finding.variant`."""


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

    def make_finding(self, result: CheckResult) -> Finding:
        """Return the finding for a result of this check."""
        explanation = result.explanation.revise(impact=result.explanation.impact or self.why)
        return Finding(
            check=self.id,
            promise=self.promise,
            verdict=result.verdict,
            problem=result.problem or self.problem,
            variant=result.variant,
            explanation=explanation,
        )


class InconclusiveCheckError(Exception):
    """A fact that the check needs is missing. `judgement` becomes the check's result."""

    def __init__(self, judgement: CheckResult) -> None:
        super().__init__(judgement.explanation.summary)
        self.judgement = judgement


def pass_result(seen: str, *, evidence: Iterable[str] = ()) -> CheckResult:
    """Return a passing result."""
    return CheckResult(Verdict.PASS).revise(summary=seen, evidence=evidence)


def warn_result(
    seen: str,
    do: StepsLike,
    *,
    problem: str = "",
    evidence: Iterable[str] = (),
    listing: Iterable[str] = (),
) -> CheckResult:
    """Return a warning: the requirement is met, but at risk."""
    result = CheckResult(Verdict.WARN, problem=problem)
    return result.revise(summary=seen, evidence=evidence, listing=listing, steps=do)


def fail_result(
    seen: str,
    do: StepsLike,
    *,
    problem: str = "",
    why: str = "",
    evidence: Iterable[str] = (),
    listing: Iterable[str] = (),
    variant: str = "",
) -> CheckResult:
    """Return a failure. `seen` is its one-sentence summary."""
    result = CheckResult(Verdict.FAIL, problem=problem, variant=variant)
    return result.revise(summary=seen, evidence=evidence, listing=listing, impact=why, steps=do)


def unknown_result(reason: str, do: StepsLike, *, variant: str = "") -> CheckResult:
    """Return an inconclusive result."""
    return CheckResult(Verdict.UNKNOWN, variant=variant).revise(summary=reason, steps=do)


def unavailable_result(fact: Unavailable, do: StepsLike) -> CheckResult:
    """Return an unknown result for a missing fact, using `do` as the advice.

    A skipped write test is instead reported as "not applicable", with a hint to pass `--write`.
    """
    if fact == SKIPPED_WRITE_CHECK:
        return not_applicable(fact.reason, WRITE_FLAG_ADVICE, variant=NEEDS_WRITE_VARIANT)
    variant = PAUSED_VARIANT if fact == SKIPPED_DURING_PAUSE else ""
    return unknown_result(fact.reason, do, variant=variant)


def not_applicable(reason: str, do: StepsLike, *, variant: str = "") -> CheckResult:
    """Return a "not applicable" result for something that is absent or inaccessible."""
    return CheckResult(Verdict.NOT_APPLICABLE, variant=variant).revise(summary=reason, steps=do)


def require_fact(fact: Fact | Unavailable | NotVisible, do: StepsLike) -> Fact:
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
        advice = make_step(
            "pass the Kubernetes context",
            DEFAULT_COMMANDS.sturdis("verify", "--context", "CONTEXT"),
        )
        raise InconclusiveCheckError(
            not_applicable("the server was not reached through Kubernetes", advice)
        )
    return facts.cluster


def require_object(live: LiveObject, ref: Ref, do: StepsLike) -> Manifest:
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


def require_known_limit(facts: ServerFacts) -> None:
    """Make the check unknown if INFO hides maxmemory, and no limit is configured.

    Raises:
        InconclusiveCheckError: The limit is unknown.
    """
    if not isinstance(facts.info, Unavailable) and "maxmemory" not in facts.info:
        reporter = facts.provider.name if facts.provider else "INFO"
        raise InconclusiveCheckError(
            unknown_result(
                f"{reporter} does not report maxmemory, and {MAXMEMORY_ENV_VAR} is not set",
                f"set {MAXMEMORY_ENV_VAR} to your plan's memory limit, such as 250mb",
            )
        )


def require_maxmemory(facts: ServerFacts) -> int:
    """Return maxmemory, in bytes.

    Raises:
        InconclusiveCheckError: maxmemory is unset or unknown.
    """
    require_known_limit(facts)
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
        summary = f"{NO_QUEUE_MESSAGE}. It evicts keys, so it looks like a cache"
        raise InconclusiveCheckError(
            not_applicable(summary, suggest_config_get(facts, "maxmemory-policy"))
        )


def require_all_queues(facts: ServerFacts) -> None:
    """Mark the check as unknown unless the queue search was complete.

    Raises:
        InconclusiveCheckError: Some queues may have been missed.
    """
    if not facts.coverage.is_complete:
        advice = make_step(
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
