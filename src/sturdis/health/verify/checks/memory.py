"""Checks that the data fits in memory, with headroom for copy-on-write during rewrites."""

from collections.abc import Mapping

from sturdis.health.verify.checks.advice import introduce_steps
from sturdis.health.verify.checks.check import (
    NO_QUEUE_MESSAGE,
    Check,
    CheckResult,
    fail_result,
    get_info_int,
    is_cache,
    is_dragonfly,
    pass_result,
    percent,
    require_fact,
    require_forks,
    require_known_limit,
    require_maxmemory,
    require_queues,
    warn_result,
)
from sturdis.health.verify.checks.settings import (
    add_restart_warning,
    check_setting,
    explain_hidden_settings,
    get_setting,
    get_usable_memory,
    get_used_bytes,
    round_limit,
    suggest_larger_plan,
    suggest_maxmemory,
    suggest_restart,
    suggest_setting_change,
)
from sturdis.model import replies
from sturdis.model import spec as specs
from sturdis.model.facts import HostFacts, ServerFacts
from sturdis.model.report import Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.model.steps import Steps, collect_steps, keep_together, make_step
from sturdis.text.units import human_bytes

MAX_SAFE_MEMORY_PERCENT = 75
"""Maximum percentage of container or host memory that leaves headroom for a rewrite.

See docs/decisions/checks.md#thresholds.
"""

MEMORY_WARN_PERCENT = 80
"""Warning threshold as a percentage of maxmemory. Matches the RedisMemoryHigh alert.

See docs/decisions/checks.md#thresholds.
"""

MEMORY_FAIL_PERCENT = 95
"""Failure threshold as a percentage of maxmemory. See docs/decisions/checks.md#thresholds."""

RSS_RATIO_SETTING = "rss_oom_deny_ratio"
"""Dragonfly setting for the RSS-to-maxmemory ratio at which writes are rejected."""

# Values of vm.overcommit_memory. The default, 0, uses a heuristic.
ALWAYS_OVERCOMMIT = "1"
NEVER_OVERCOMMIT = "2"


CACHE_SERVER_ADVICE = (
    "if this server is a cache, keep the policy and give BullMQ its own server. With noeviction, "
    "a cache rejects writes as soon as it is full"
)


def _check_eviction_policy(spec: Spec, facts: ServerFacts) -> CheckResult:
    result = check_setting(
        facts,
        "maxmemory-policy",
        "noeviction",
        accept=lambda value: value == "noeviction",
        consequence="the server can delete keys when it reaches maxmemory",
    )
    if result.verdict is Verdict.FAIL and is_cache(facts):
        return result.revise(evidence=(NO_QUEUE_MESSAGE,), steps=CACHE_SERVER_ADVICE)
    if result.verdict is not Verdict.FAIL:
        return result
    return result.revise(steps=suggest_noeviction(spec, facts))


def suggest_noeviction(spec: Spec, facts: ServerFacts) -> Steps:
    """Return advice on disabling eviction.

    A full server needs free memory first, or it would start rejecting writes.
    """
    info = facts.info_or_empty
    limit = replies.get_int_field(info, "maxmemory")
    used = replies.get_effective_memory_usage(info)
    policy = {"maxmemory-policy": "noeviction"}
    if not limit or percent(used, limit) <= MEMORY_WARN_PERCENT:
        return suggest_setting_change(facts, policy)
    new_limit = _compute_max_safe_limit(spec, facts)
    # A volatile-* policy evicts only keys with a TTL, that is, a cache. With noeviction the cache
    # would fill any higher limit, and then jobs would be refused.
    is_volatile_policy = info.get("maxmemory_policy", "").startswith("volatile-")
    has_headroom = (
        new_limit > limit and percent(get_used_bytes(facts), new_limit) <= MEMORY_WARN_PERCENT
    )
    if has_headroom and not is_volatile_policy:
        return collect_steps(
            suggest_setting_change(facts, {"maxmemory": str(new_limit)} | policy),
            (
                "move any cached keys to a separate server soon. Without eviction, they will "
                "fill the higher limit too"
            ),
        )
    resize_advice = suggest_larger_plan(
        facts, add_restart_warning(facts, "give the server more memory and raise maxmemory")
    )
    return keep_together(
        (
            f"make room before you change the policy. {human_bytes(used)} of "
            f"{human_bytes(limit)} is in use, and a full server rejects writes if it cannot "
            "evict keys"
        ),
        introduce_steps("either move the cache to a separate server, or", resize_advice),
        make_step(
            "then run the checks again to see how to change the policy",
            facts.commands.sturdis("verify"),
        ),
    )


def _check_maxmemory(spec: Spec, facts: ServerFacts) -> CheckResult:
    if not (isinstance(facts.config, Mapping) and "maxmemory" in facts.config):
        require_known_limit(facts)
    value = get_setting(facts, "maxmemory")
    if value == "0":
        safe_limit = round_limit(get_usable_memory(facts) * specs.MAXMEMORY_PERCENT // 100)
        desired_limit = specs.maxmemory(spec) if facts.has_spec else safe_limit
        return fail_result(
            "with maxmemory 0, the server can grow until the kernel kills it",
            suggest_maxmemory(facts, desired_limit),
        )
    size = f" ({human_bytes(int(value))})" if value.isdecimal() else ""
    return pass_result(f"maxmemory {value}{size}", evidence=_describe_limit_source(facts))


def _describe_limit_source(facts: ServerFacts) -> list[str]:
    source = facts.maxmemory_source
    return [f"the limit comes from {source}, because INFO does not report it"] if source else []


def _check_memory_usage(_spec: Spec, facts: ServerFacts) -> CheckResult:
    require_queues(facts)
    limit = require_maxmemory(facts)
    evidence: list[str] = []
    if is_dragonfly(facts):
        used_percent, summary, evidence = _get_dragonfly_usage(facts, limit)
    else:
        used = get_info_int(facts, "used_memory")
        # A provider's INFO may lack the field; counting those buffers errs on the safe side.
        if facts.provider is None or "mem_not_counted_for_evict" in require_fact(facts.info, ""):
            used -= get_info_int(facts, "mem_not_counted_for_evict")
        used_percent, summary = _summarize_usage(used, limit)
    evidence += _describe_limit_source(facts)
    if used_percent <= MEMORY_WARN_PERCENT:
        return pass_result(summary, evidence=evidence)
    doctor = facts.commands.sturdis("doctor")
    raise_step = make_step(f"raise {_get_limit_setting_name(facts)}")
    is_set_live = not (facts.has_spec or explain_hidden_settings(facts))
    if not is_set_live:
        raise_step = add_restart_warning(facts, raise_step.text)
    advice = collect_steps(
        make_step("find out what uses the memory, and how to free some", doctor),
        introduce_steps("or", suggest_larger_plan(facts, raise_step)),
    )
    make_result = fail_result if used_percent > MEMORY_FAIL_PERCENT else warn_result
    return make_result(summary, advice, evidence=evidence)


def _get_limit_setting_name(facts: ServerFacts) -> str:
    return "memory.limit in sturdis.yaml" if facts.has_spec else "maxmemory"


def _summarize_usage(used: int, limit: int) -> tuple[float, str]:
    used_percent = percent(used, limit)
    return used_percent, f"{human_bytes(used)} of {human_bytes(limit)} used ({used_percent:.0f}%)"


def _get_dragonfly_usage(facts: ServerFacts, limit: int) -> tuple[float, str, list[str]]:
    """Return Dragonfly's memory usage as (percentage, summary, evidence).

    Dragonfly rejects writes at either maxmemory or an RSS limit, so both are considered.
    """
    used_percent, summary = _summarize_usage(get_info_int(facts, "used_memory"), limit)
    config = facts.config if isinstance(facts.config, Mapping) else {}
    if (ratio := float(config.get(RSS_RATIO_SETTING, "0"))) > 0:
        resident, rss_evidence = _summarize_usage(
            get_info_int(facts, "used_memory_rss"), int(limit * ratio)
        )
        if resident > max(used_percent, MEMORY_WARN_PERCENT):
            used_percent = resident
            summary += f" (resident memory: {rss_evidence}, with {RSS_RATIO_SETTING} {ratio:g})"
    evidence = []
    if rejected_writes := replies.get_int_field(require_fact(facts.info, ""), "oom_rejections"):
        evidence.append(f"writes rejected since the server started: {rejected_writes}")
    return used_percent, summary, evidence


def _check_rewrite_headroom(spec: Spec, facts: ServerFacts) -> CheckResult:
    require_forks(facts)
    maxmemory = require_maxmemory(facts)
    limit, limited_by = _get_available_memory(facts)
    peak = max(maxmemory, get_info_int(facts, "used_memory_rss"))
    used_percent = percent(peak, limit)
    summary = (
        f"maxmemory is {human_bytes(maxmemory)} and resident memory is "
        f"{human_bytes(get_info_int(facts, 'used_memory_rss'))}. "
        f"The larger value is {used_percent:.0f}% of "
        f"the {human_bytes(limit)} available ({limited_by})"
    )
    if used_percent <= MAX_SAFE_MEMORY_PERCENT:
        # INFO shows host memory, not the container limit, so passing needs the machine facts.
        require_fact(
            facts.machine,
            (
                "check that the memory limit of the server's container is well above "
                f"{human_bytes(peak)}"
            ),
        )
        return pass_result(summary)
    desired_limit = limit * specs.MAXMEMORY_PERCENT // 100
    if _can_restore_configured_limit(spec, facts):
        desired_limit = specs.maxmemory(spec)
    advice = suggest_maxmemory(
        facts, desired_limit if facts.has_spec else round_limit(desired_limit)
    )
    if maxmemory <= desired_limit:
        advice = collect_steps(
            make_step(
                "the server holds more memory than its data needs. Release it",
                facts.commands.redis("memory", "purge"),
            ),
            introduce_steps("if that does not free enough,", suggest_restart(facts)),
        )
    summary = (
        f"with maxmemory at {human_bytes(maxmemory)} and resident memory at "
        f"{human_bytes(get_info_int(facts, 'used_memory_rss'))}, the server can use "
        f"{used_percent:.0f}% of the {human_bytes(limit)} available ({limited_by})"
    )
    return fail_result(summary, advice) if peak > limit else warn_result(summary, advice)


def leaves_rewrite_headroom(facts: ServerFacts, size: int) -> bool:
    """Return False if a server of this size is known to have too little memory for a rewrite."""
    host_memory = replies.get_int_field(facts.info_or_empty, "total_system_memory")
    available = get_usable_memory(facts) or host_memory
    return not available or percent(size, available) <= MAX_SAFE_MEMORY_PERCENT


def _can_restore_configured_limit(spec: Spec, facts: ServerFacts) -> bool:
    """Return whether `configuration` advises the maxmemory from sturdis.yaml.

    The other checks must then advise the same value.
    """
    configured = specs.maxmemory(spec)
    return (
        facts.has_spec
        and configured != get_info_int(facts, "maxmemory")
        and leaves_rewrite_headroom(facts, configured)
        and percent(get_used_bytes(facts), configured) <= MEMORY_WARN_PERCENT
    )


def may_need_new_limit(spec: Spec, facts: ServerFacts) -> bool:
    """Return whether a check may advise changing the current maxmemory."""
    info = facts.info_or_empty
    limit = replies.get_int_field(info, "maxmemory")
    peak = max(limit, replies.get_int_field(info, "used_memory_rss"))
    return (
        (facts.has_spec and limit != specs.maxmemory(spec))
        or percent(replies.get_effective_memory_usage(info), limit) > MEMORY_WARN_PERCENT
        or not leaves_rewrite_headroom(facts, peak)
    )


def suggest_higher_limit(spec: Spec, facts: ServerFacts) -> Steps:
    """Return advice to raise maxmemory while leaving headroom for a rewrite."""
    new_limit = _compute_max_safe_limit(spec, facts)
    if (
        new_limit <= get_info_int(facts, "maxmemory")
        or percent(get_used_bytes(facts), new_limit) > MEMORY_FAIL_PERCENT
    ):
        resize_advice = f"give the server more memory, and raise {_get_limit_setting_name(facts)}"
        return suggest_larger_plan(facts, add_restart_warning(facts, resize_advice))
    return suggest_setting_change(facts, {"maxmemory": str(new_limit)})


def _compute_max_safe_limit(spec: Spec, facts: ServerFacts) -> int:
    """Return the highest maxmemory that leaves headroom for a rewrite, or 0 if unknown.

    Without a config file, the result is capped at twice the current limit, because other programs
    may need the memory. The limit from the config file is preferred if it is enough.
    """
    if _can_restore_configured_limit(spec, facts):
        return specs.maxmemory(spec)
    available = get_usable_memory(facts)
    if facts.has_spec:
        return min(available, specs.memory_limit(spec)) * MAX_SAFE_MEMORY_PERCENT // 100
    return min(
        round_limit(available * MAX_SAFE_MEMORY_PERCENT // 100),
        2 * get_info_int(facts, "maxmemory"),
    )


def _get_available_memory(facts: ServerFacts) -> tuple[int, str]:
    if isinstance(facts.machine, HostFacts):
        inspect_step = make_step("check the memory on the server's machine", "cat /proc/meminfo")
        return require_fact(facts.machine.memory_limit, inspect_step), facts.machine.limited_by
    host_memory = get_info_int(facts, "total_system_memory")
    return (
        host_memory,
        "the host's total memory, because container limits are not visible from here",
    )


def _check_overcommit(_spec: Spec, facts: ServerFacts) -> CheckResult:
    require_forks(facts)
    inspect_step = make_step(
        "check the setting on the server's machine", "sysctl vm.overcommit_memory"
    )
    machine = require_fact(facts.machine, inspect_step)
    mode = require_fact(machine.overcommit, inspect_step)
    if mode == ALWAYS_OVERCOMMIT:
        return pass_result("vm.overcommit_memory 1, so the kernel never refuses a fork")
    available = require_fact(
        machine.commit_room if mode == NEVER_OVERCOMMIT else machine.available, inspect_step
    )
    resident = get_info_int(facts, "used_memory_rss")
    peak = max(resident, get_info_int(facts, "maxmemory"))
    required_bytes = 2 * peak - resident  # growth up to maxmemory, plus a fork of that size
    need = (
        f"fork at maxmemory needs {human_bytes(required_bytes)}, "
        f"and {human_bytes(available)} is available"
    )
    if required_bytes <= available:
        return pass_result(f"vm.overcommit_memory {mode}", evidence=(f"a {need}",))
    summary = f"with vm.overcommit_memory {mode}, a {need}"
    allow = "sysctl -w vm.overcommit_memory=1"
    return warn_result(summary, make_step("allow memory overcommit on the server's machine", allow))


def _check_huge_pages(_spec: Spec, facts: ServerFacts) -> CheckResult:
    path = "/sys/kernel/mm/transparent_hugepage/enabled"
    inspect_step = make_step("check the setting on the server's machine", f"cat {path}")
    pages = require_fact(require_fact(facts.machine, inspect_step).huge_pages, inspect_step)
    if pages != "always":
        return pass_result(f"transparent huge pages: {pages}")
    if get_setting(facts, "disable-thp") == "yes":
        return pass_result(
            "transparent huge pages: always, but the server opts out with disable-thp"
        )
    advice = make_step(
        "change the setting on the server's machine, as root", f"echo madvise > {path}"
    )
    return warn_result(
        "with transparent huge pages set to always, an AOF rewrite can need much more memory",
        advice,
    )


MEMORY_CHECKS = (
    Check(
        "memory.policy",
        "keys are never evicted when memory is full",
        (
            "Any policy except noeviction can silently delete BullMQ's keys, including jobs and "
            "locks."
        ),
        _check_eviction_policy,
        problem="keys may be evicted",
        fail=Severity.SERIOUS,
    ),
    Check(
        "memory.maxmemory",
        "a memory limit is set",
        "A server that reaches its limit rejects new jobs, instead of crashing.",
        _check_maxmemory,
        problem="no memory limit is set",
        fail=Severity.SERIOUS,
    ),
    Check(
        "memory.used",
        "memory use is well below the limit",
        (
            "At the limit, the server rejects every new job, and workers that start up get "
            "stuck in an error loop."
        ),
        _check_memory_usage,
        problem="memory is full or nearly full",
        fail=Severity.CRITICAL,
        warn=Severity.SERIOUS,
        settings=(RSS_RATIO_SETTING,),
    ),
    Check(
        "memory.room",
        "there is enough spare memory for an AOF rewrite",
        (
            "During a rewrite, every memory page that changes is copied. If memory runs out, the "
            "kernel kills the server."
        ),
        _check_rewrite_headroom,
        problem="an AOF rewrite may run out of memory",
        fail=Severity.SERIOUS,
    ),
    Check(
        "memory.overcommit",
        "the kernel allows the server to fork when its memory is full",
        (
            "If the server cannot fork, it cannot rewrite the append-only file, and the file keeps "
            "growing."
        ),
        _check_overcommit,
        problem="the kernel may refuse the fork for an AOF rewrite",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
    ),
    Check(
        "memory.hugepages",
        "the server does not use transparent huge pages",
        (
            "With huge pages, each change during an AOF rewrite copies a 2 MiB page instead of a 4 "
            "KiB page."
        ),
        _check_huge_pages,
        problem="the server uses transparent huge pages",
        settings=("disable-thp",),
    ),
)
"""The memory checks, in display order."""
