"""Checks on memory: whether the data fits, with room for copy-on-write during a rewrite."""

from collections.abc import Mapping

from sturdis.health.verify.checks.advice import step, steps
from sturdis.health.verify.checks.check import (
    NO_QUEUE,
    Check,
    Judgement,
    failed,
    is_cache,
    is_dragonfly,
    known,
    memory_limit,
    number,
    passed,
    percent,
    require_forks,
    require_queues,
    warned,
)
from sturdis.health.verify.checks.settings import (
    bytes_in_use,
    change,
    expect,
    hidden_settings,
    limit_memory,
    more_room,
    restarting,
    round_limit,
    safe_restart,
    setting,
    usable_memory,
)
from sturdis.model import replies
from sturdis.model import spec as specs
from sturdis.model.facts import Machine, ServerFacts
from sturdis.model.report import Severity, Verdict
from sturdis.model.spec import Spec
from sturdis.text.units import capitalized, human_bytes

LARGEST_SHARE = 75
"""Above this percentage of container or host memory, a rewrite may run out of memory.

See docs/decisions/checks.md#thresholds.
"""

USED_WARN = 80
"""Percentage of maxmemory in use above which to warn, as the alert RedisMemoryHigh does.

See docs/decisions/checks.md#thresholds.
"""

USED_FAIL = 95
"""Percentage of maxmemory in use above which to fail: docs/decisions/checks.md#thresholds."""

RESIDENT_RATIO = "rss_oom_deny_ratio"
"""Dragonfly's setting: the multiple of maxmemory that may be resident before it refuses writes."""

ALWAYS_OVERCOMMIT, NEVER_OVERCOMMIT = "1", "2"
"""Values of vm.overcommit_memory. The default, 0, uses a heuristic."""


LEAVE_CACHE = (
    "if this server is a cache, keep the policy and give BullMQ its own server. With noeviction, "
    "a cache rejects writes as soon as it is full"
)


def _policy(spec: Spec, facts: ServerFacts) -> Judgement:
    result = expect(
        facts, "maxmemory-policy", "noeviction", accept=lambda value: value == "noeviction"
    )
    if result.verdict is Verdict.FAIL and is_cache(facts):
        return failed(f"{result.seen}. {capitalized(NO_QUEUE)}", LEAVE_CACHE)
    if result.verdict is not Verdict.FAIL:
        return result
    return failed(result.seen, stop_evictions(spec, facts))


def stop_evictions(spec: Spec, facts: ServerFacts) -> str:
    """Return advice on disabling eviction.

    A full server needs free memory first, or it would start rejecting writes.
    """
    info = facts.info_or_empty
    limit = replies.number(info, "maxmemory")
    used = replies.counted_memory(info)
    policy = {"maxmemory-policy": "noeviction"}
    if not limit or percent(used, limit) <= USED_WARN:
        return change(facts, policy)
    new_limit = _highest_limit(spec, facts)
    # A volatile-* policy evicts only keys with a TTL, that is, a cache. With noeviction the cache
    # would fill any higher limit, and then jobs would be refused.
    is_volatile_policy = info.get("maxmemory_policy", "").startswith("volatile-")
    has_headroom = new_limit > limit and percent(bytes_in_use(facts), new_limit) <= USED_WARN
    if has_headroom and not is_volatile_policy:
        return steps(
            change(facts, {"maxmemory": str(new_limit)} | policy),
            (
                "move any cached keys to a separate server soon. Without eviction, they will "
                "fill the higher limit too"
            ),
        )
    resize_advice = more_room(
        facts, restarting(facts, "give the server more memory and raise maxmemory")
    )
    return steps(
        (
            f"make room before you change the policy. {human_bytes(used)} of "
            f"{human_bytes(limit)} is in use, and a full server rejects writes if it cannot "
            "evict keys"
        ),
        f"either move the cache to a separate server, or {resize_advice}",
        step(
            "then run the checks again to see how to change the policy",
            facts.commands.sturdis("verify"),
        ),
    )


def _maxmemory(spec: Spec, facts: ServerFacts) -> Judgement:
    value = setting(facts, "maxmemory")
    if value == "0":
        safe_limit = round_limit(usable_memory(facts) * specs.MAXMEMORY_PERCENT // 100)
        desired_limit = specs.maxmemory(spec) if facts.has_spec else safe_limit
        return failed("maxmemory 0", limit_memory(facts, desired_limit))
    size = f" ({human_bytes(int(value))})" if value.isdecimal() else ""
    return passed(f"maxmemory {value}{size}")


def _used(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_queues(facts)
    limit = memory_limit(facts)
    if is_dragonfly(facts):
        used_percent, evidence = _used_by_dragonfly(facts, limit)
    else:
        used = number(facts, "used_memory")
        # A provider's INFO may lack the field; counting those buffers errs on the safe side.
        if facts.provider is None or "mem_not_counted_for_evict" in known(facts.info, ""):
            used -= number(facts, "mem_not_counted_for_evict")
        used_percent, evidence = _share_of(used, limit)
    if used_percent <= USED_WARN:
        return passed(evidence)
    doctor = facts.commands.sturdis("doctor")
    raise_step = f"raise {_limit_name(facts)}"
    is_set_live = not (facts.has_spec or hidden_settings(facts))
    advice = steps(
        step("find out what uses the memory, and how to free some", doctor),
        f"or {more_room(facts, raise_step if is_set_live else restarting(facts, raise_step))}",
    )
    return failed(evidence, advice) if used_percent > USED_FAIL else warned(evidence, advice)


def _limit_name(facts: ServerFacts) -> str:
    return "memory.limit in sturdis.yaml" if facts.has_spec else "maxmemory"


def _share_of(used: int, limit: int) -> tuple[float, str]:
    used_percent = percent(used, limit)
    return used_percent, f"{human_bytes(used)} of {human_bytes(limit)} used ({used_percent:.0f}%)"


def _used_by_dragonfly(facts: ServerFacts, limit: int) -> tuple[float, str]:
    """Return Dragonfly's memory use in percent, and the evidence.

    It refuses writes at maxmemory and also at an RSS limit, so a high RSS counts too.
    """
    used_percent, evidence = _share_of(number(facts, "used_memory"), limit)
    config = facts.config if isinstance(facts.config, Mapping) else {}
    if (ratio := float(config.get(RESIDENT_RATIO, "0"))) > 0:
        resident, rss_evidence = _share_of(number(facts, "used_memory_rss"), int(limit * ratio))
        if resident > max(used_percent, USED_WARN):
            used_percent = resident
            evidence += f". Resident memory: {rss_evidence}, with {RESIDENT_RATIO} {ratio:g}"
    if rejected_writes := replies.number(known(facts.info, ""), "oom_rejections"):
        evidence += f". Writes rejected since the server started: {rejected_writes}"
    return used_percent, evidence


def _room(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_forks(facts)
    maxmemory = memory_limit(facts)
    limit, limited_by = _limit(facts)
    peak = max(maxmemory, number(facts, "used_memory_rss"))
    used_percent = percent(peak, limit)
    evidence = (
        f"maxmemory is {human_bytes(maxmemory)} and resident memory is "
        f"{human_bytes(number(facts, 'used_memory_rss'))}. The larger value is {used_percent:.0f}% of "
        f"the {human_bytes(limit)} available ({limited_by})"
    )
    if used_percent <= LARGEST_SHARE:
        # INFO shows host memory, not the container limit, so passing needs the machine facts.
        known(
            facts.machine,
            (
                "check that the memory limit of the server's container is well above "
                f"{human_bytes(peak)}"
            ),
        )
        return passed(evidence)
    desired_limit = limit * specs.MAXMEMORY_PERCENT // 100
    advice = limit_memory(facts, desired_limit if facts.has_spec else round_limit(desired_limit))
    if maxmemory <= desired_limit:
        advice = steps(
            step(
                "the server holds more memory than its data needs. Release it",
                facts.commands.redis("memory", "purge"),
            ),
            f"if that does not free enough, {safe_restart(facts)}",
        )
    return failed(evidence, advice) if peak > limit else warned(evidence, advice)


def raise_limit(spec: Spec, facts: ServerFacts) -> str:
    """Return advice to raise maxmemory while leaving headroom for a rewrite."""
    new_limit = _highest_limit(spec, facts)
    if (
        new_limit <= number(facts, "maxmemory")
        or percent(bytes_in_use(facts), new_limit) > USED_FAIL
    ):
        resize_advice = f"give the server more memory, and raise {_limit_name(facts)}"
        return more_room(facts, restarting(facts, resize_advice))
    return change(facts, {"maxmemory": str(new_limit)})


def _highest_limit(spec: Spec, facts: ServerFacts) -> int:
    """Return the highest maxmemory that leaves room for a rewrite; 0 if unknown.

    Without a config file, the result is capped at twice the current limit, because other programs
    may need the memory.
    """
    available = usable_memory(facts)
    if facts.has_spec:
        return min(available, specs.memory_limit(spec)) * LARGEST_SHARE // 100
    return min(round_limit(available * LARGEST_SHARE // 100), 2 * number(facts, "maxmemory"))


def _limit(facts: ServerFacts) -> tuple[int, str]:
    if isinstance(facts.machine, Machine):
        inspect_step = step("check the memory on the server's machine", "cat /proc/meminfo")
        return known(facts.machine.memory_limit, inspect_step), facts.machine.limited_by
    host_memory = number(facts, "total_system_memory")
    return (
        host_memory,
        "the host's total memory, because container limits are not visible from here",
    )


def _overcommit(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_forks(facts)
    inspect_step = step("check the setting on the server's machine", "sysctl vm.overcommit_memory")
    machine = known(facts.machine, inspect_step)
    mode = known(machine.overcommit, inspect_step)
    if mode == ALWAYS_OVERCOMMIT:
        return passed("vm.overcommit_memory 1, so the kernel never refuses a fork")
    available = known(
        machine.commit_room if mode == NEVER_OVERCOMMIT else machine.available, inspect_step
    )
    resident = number(facts, "used_memory_rss")
    peak = max(resident, number(facts, "maxmemory"))
    required_bytes = 2 * peak - resident  # growth up to maxmemory, plus a fork of that size
    evidence = (
        f"vm.overcommit_memory {mode}. A fork at maxmemory needs {human_bytes(required_bytes)}, "
    )
    evidence += f"and {human_bytes(available)} is available"
    if required_bytes <= available:
        return passed(evidence)
    allow = "sysctl -w vm.overcommit_memory=1"
    return warned(evidence, step("allow memory overcommit on the server's machine", allow))


def _huge_pages(_spec: Spec, facts: ServerFacts) -> Judgement:
    path = "/sys/kernel/mm/transparent_hugepage/enabled"
    inspect_step = step("check the setting on the server's machine", f"cat {path}")
    pages = known(known(facts.machine, inspect_step).huge_pages, inspect_step)
    if pages != "always":
        return passed(f"transparent huge pages: {pages}")
    if setting(facts, "disable-thp") == "yes":
        return passed("transparent huge pages: always, but the server opts out with disable-thp")
    advice = step("change the setting on the server's machine, as root", f"echo madvise > {path}")
    return warned("transparent huge pages: always", advice)


MEMORY = (
    Check(
        "memory.policy",
        "keys are never evicted when memory is full",
        (
            "Any policy except noeviction can silently delete BullMQ's keys, including jobs and "
            "locks."
        ),
        _policy,
        problem="keys may be evicted",
        fail=Severity.SERIOUS,
    ),
    Check(
        "memory.maxmemory",
        "a memory limit is set",
        "Without a limit, the server can grow until the kernel kills it.",
        _maxmemory,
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
        _used,
        problem="memory is full or nearly full",
        fail=Severity.CRITICAL,
        warn=Severity.SERIOUS,
        settings=(RESIDENT_RATIO,),
    ),
    Check(
        "memory.room",
        "there is enough spare memory for an AOF rewrite",
        (
            "During a rewrite, every memory page that changes is copied. If memory runs out, the "
            "kernel kills the server."
        ),
        _room,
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
        _overcommit,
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
        _huge_pages,
        problem="the server uses transparent huge pages",
        settings=("disable-thp",),
    ),
)
"""The memory checks, in display order."""
