"""Checks on memory: whether the data fits, with room for copy-on-write during a rewrite."""

from collections.abc import Mapping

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
from sturdis.text.units import human_bytes

LARGEST_SHARE = 75
"""Percentage of the container's or host's memory above which a rewrite may run out of it.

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
"""Values of vm.overcommit_memory; 0 lets the kernel guess."""


LEAVE_CACHE = (
    "leave it so if this is a cache: with noeviction it would refuse writes as soon as it is full. "
    "Give BullMQ a server of its own"
)


def _policy(spec: Spec, facts: ServerFacts) -> Judgement:
    judgement = expect(
        facts, "maxmemory-policy", "noeviction", accept=lambda value: value == "noeviction"
    )
    if judgement.verdict is Verdict.FAIL and is_cache(facts):
        return failed(f"{judgement.seen}; {NO_QUEUE}", LEAVE_CACHE)
    if judgement.verdict is not Verdict.FAIL:
        return judgement
    return failed(judgement.seen, stop_evictions(spec, facts))


def stop_evictions(spec: Spec, facts: ServerFacts) -> str:
    """Return how to end evictions; a full server needs room first, or it would refuse writes."""
    info = facts.seen_info
    limit = replies.number(info, "maxmemory")
    used = replies.counted_memory(info)
    policy = {"maxmemory-policy": "noeviction"}
    if not limit or percent(used, limit) <= USED_WARN:
        return change(facts, policy)
    higher = _highest_limit(spec, facts)
    # A volatile-* policy evicts only keys with a TTL, that is, a cache. With noeviction the cache
    # would fill any higher limit, and then jobs would be refused.
    spares_jobs = info.get("maxmemory_policy", "").startswith("volatile-")
    has_room = higher > limit and percent(bytes_in_use(facts), higher) <= USED_WARN
    if has_room and not spares_jobs:
        return (
            f"{change(facts, {'maxmemory': str(higher)} | policy)}\n"
            "nothing removes cached keys then, and they fill this limit, too: give them a server "
            "of their own soon"
        )
    verify = facts.commands.sturdis("verify")
    grow = more_room(facts, restarting(facts, "give it more memory and raise maxmemory"))
    return (
        f"make room first: {human_bytes(used)} of {human_bytes(limit)} are in use, and a full "
        f"server that may not evict refuses writes. {grow[0].upper()}{grow[1:]}, or "
        f"move the cache to a server of its own; then {verify}    says how to change the policy"
    )


def _maxmemory(spec: Spec, facts: ServerFacts) -> Judgement:
    value = setting(facts, "maxmemory")
    if value == "0":
        fitting = round_limit(usable_memory(facts) * specs.MAXMEMORY_PERCENT // 100)
        wanted = specs.maxmemory(spec) if facts.has_spec else fitting
        return failed("maxmemory 0", limit_memory(facts, wanted))
    size = f" ({human_bytes(int(value))})" if value.isdecimal() else ""
    return passed(f"maxmemory {value}{size}")


def _used(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_queues(facts)
    limit = memory_limit(facts)
    if is_dragonfly(facts):
        share, evidence = _used_by_dragonfly(facts, limit)
    else:
        used = number(facts, "used_memory")
        # A provider's INFO may lack the field; counting those buffers errs on the safe side.
        if facts.provider is None or "mem_not_counted_for_evict" in known(facts.info, ""):
            used -= number(facts, "mem_not_counted_for_evict")
        share, evidence = _share_of(used, limit)
    if share <= USED_WARN:
        return passed(evidence)
    do = facts.commands.sturdis("doctor")
    do += "    shows what uses it, and how to free some; or "
    higher = f"raise {'memory.limit in the spec' if facts.has_spec else 'maxmemory'}"
    is_set_live = not (facts.has_spec or hidden_settings(facts))
    do += more_room(facts, higher if is_set_live else restarting(facts, higher))
    return failed(evidence, do) if share > USED_FAIL else warned(evidence, do)


def _share_of(used: int, limit: int) -> tuple[float, str]:
    share = percent(used, limit)
    return share, f"{human_bytes(used)} of {human_bytes(limit)}: {share:.0f}%"


def _used_by_dragonfly(facts: ServerFacts, limit: int) -> tuple[float, str]:
    """Return Dragonfly's memory use in percent, and the evidence.

    It refuses writes at maxmemory and also at an RSS limit, so a high RSS counts too.
    """
    share, evidence = _share_of(number(facts, "used_memory"), limit)
    config = facts.config if isinstance(facts.config, Mapping) else {}
    if (ratio := float(config.get(RESIDENT_RATIO, "0"))) > 0:
        resident, of_limit = _share_of(number(facts, "used_memory_rss"), int(limit * ratio))
        if resident > max(share, USED_WARN):
            share = resident
            evidence += f"; resident {of_limit} ({RESIDENT_RATIO} {ratio:g})"
    if refused := replies.number(known(facts.info, ""), "oom_rejections"):
        evidence += f"; writes refused since its start: {refused}"
    return share, evidence


def _room(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_forks(facts)
    maxmemory = memory_limit(facts)
    limit, limited_by = _limit(facts)
    peak = max(maxmemory, number(facts, "used_memory_rss"))
    share = percent(peak, limit)
    evidence = (
        f"maxmemory {human_bytes(maxmemory)}, resident "
        f"{human_bytes(number(facts, 'used_memory_rss'))}, limit {human_bytes(limit)} "
        f"({limited_by}): {share:.0f}%"
    )
    if share <= LARGEST_SHARE:
        # INFO shows the host's memory, not the container's limit: enough to fail, not to pass.
        known(
            facts.machine, f"compare {human_bytes(peak)} with the limit of the server's container"
        )
        return passed(evidence)
    wanted = limit * specs.MAXMEMORY_PERCENT // 100
    do = limit_memory(facts, wanted if facts.has_spec else round_limit(wanted))
    if maxmemory <= wanted:
        do = facts.commands.redis("memory", "purge")
        do += "; if that frees too little, it holds more memory than its data: "
        do += safe_restart(facts)
    return failed(evidence, do) if peak > limit else warned(evidence, do)


def raise_limit(spec: Spec, facts: ServerFacts) -> str:
    """Return advice to raise maxmemory as far as leaves room for a rewrite."""
    higher = _highest_limit(spec, facts)
    if higher <= number(facts, "maxmemory") or percent(bytes_in_use(facts), higher) > USED_FAIL:
        what = "memory.limit in the spec" if facts.has_spec else "maxmemory"
        return more_room(facts, restarting(facts, f"give the server more memory, and raise {what}"))
    return change(facts, {"maxmemory": str(higher)})


def _highest_limit(spec: Spec, facts: ServerFacts) -> int:
    """Return the highest maxmemory that leaves room for a rewrite; 0 if unknown.

    Without a spec it is at most twice the present one: other programs may need the machine's
    memory.
    """
    available = usable_memory(facts)
    if facts.has_spec:
        return min(available, specs.memory_limit(spec)) * LARGEST_SHARE // 100
    return min(round_limit(available * LARGEST_SHARE // 100), 2 * number(facts, "maxmemory"))


def _limit(facts: ServerFacts) -> tuple[int, str]:
    if isinstance(facts.machine, Machine):
        return known(facts.machine.memory_limit, "cat /proc/meminfo"), facts.machine.limited_by
    host_memory = number(facts, "total_system_memory")
    return host_memory, "all memory of the machine; a container's limit is not visible from here"


def _overcommit(_spec: Spec, facts: ServerFacts) -> Judgement:
    require_forks(facts)
    show = "sysctl vm.overcommit_memory, on the server's machine"
    machine = known(facts.machine, show)
    mode = known(machine.overcommit, show)
    if mode == ALWAYS_OVERCOMMIT:
        return passed("vm.overcommit_memory 1: a fork is never refused")
    available = known(machine.commit_room if mode == NEVER_OVERCOMMIT else machine.available, show)
    resident = number(facts, "used_memory_rss")
    peak = max(resident, number(facts, "maxmemory"))
    need = 2 * peak - resident  # growth up to maxmemory, plus a fork of that size
    evidence = f"vm.overcommit_memory {mode}; a fork at maxmemory needs {human_bytes(need)}, "
    evidence += f"{human_bytes(available)} is available"
    if need <= available:
        return passed(evidence)
    return warned(evidence, "sysctl -w vm.overcommit_memory=1")


def _huge_pages(_spec: Spec, facts: ServerFacts) -> Judgement:
    path = "/sys/kernel/mm/transparent_hugepage/enabled"
    show = f"cat {path}, on the server's machine"
    pages = known(known(facts.machine, show).huge_pages, show)
    if pages != "always":
        return passed(f"transparent huge pages: {pages}")
    if setting(facts, "disable-thp") == "yes":
        return passed("transparent huge pages: always, but the server disables them for itself")
    return warned("transparent huge pages: always", f"echo madvise > {path}")


MEMORY = (
    Check(
        "memory.policy",
        "at the memory limit, writes are refused and nothing is evicted",
        "Any other policy may silently delete BullMQ's keys, jobs and locks alike.",
        _policy,
        problem="keys may be evicted",
        fail=Severity.SERIOUS,
    ),
    Check(
        "memory.maxmemory",
        "a memory limit is set",
        "Without one the server grows until the kernel kills it.",
        _maxmemory,
        problem="no memory limit is set",
        fail=Severity.SERIOUS,
    ),
    Check(
        "memory.used",
        "memory use is well below the limit",
        "At the limit every new job is rejected, and starting workers loop on errors.",
        _used,
        problem="memory is full or nearly full",
        fail=Severity.CRITICAL,
        warn=Severity.SERIOUS,
        settings=(RESIDENT_RATIO,),
    ),
    Check(
        "memory.room",
        "a rewrite has room in memory beside the data",
        "A rewrite copies each page that is written meanwhile; without room, the server is killed.",
        _room,
        problem="a rewrite may run out of memory",
        fail=Severity.SERIOUS,
    ),
    Check(
        "memory.overcommit",
        "the kernel allows a full server to fork",
        "Without a fork there is no rewrite, and the append-only file keeps growing.",
        _overcommit,
        problem="the kernel may refuse a rewrite",
        fail=Severity.MINOR,
        warn=Severity.MINOR,
    ),
    Check(
        "memory.hugepages",
        "the server uses no transparent huge pages",
        "With them, a rewrite copies 2 MiB for every 4 KiB page that is written.",
        _huge_pages,
        problem="the server uses transparent huge pages",
        settings=("disable-thp",),
    ),
)
"""The memory checks, in display order."""
