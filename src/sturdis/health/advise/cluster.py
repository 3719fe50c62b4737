"""Combine the measurements from all masters of a Redis Cluster."""

from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.advise.resource_headroom import Headroom
from sturdis.health.advise.tuning import TuningTip
from sturdis.health.advise.workload import CommandUsage, Workload


def combine_workloads(loads: Sequence[Workload]) -> Workload:
    """Sum the rates of all masters, taking CPU usage from the busiest one."""
    calls: Counter[str] = Counter()
    microseconds: Counter[str] = Counter()
    for usage in (usage for load in loads for usage in load.mix):
        calls[usage.name] += usage.calls
        microseconds[usage.name] += usage.microseconds
    return replace(
        max(loads, key=lambda load: load.processor or 0.0),
        queues=sum(load.queues for load in loads),
        added=sum(load.added for load in loads),
        finished=sum(load.finished for load in loads),
        waiting=sum(load.waiting for load in loads),
        kept=sum(load.kept for load in loads),
        commands=sum(load.commands for load in loads),
        growth=sum(load.growth for load in loads),
        mix=tuple(
            CommandUsage(name, calls[name], time) for name, time in microseconds.most_common()
        ),
    )


def find_lowest_headroom(rooms: Mapping[str, Sequence[Headroom]]) -> tuple[Headroom, ...]:
    """Return each resource's lowest headroom, since a queue cannot span masters."""
    labeled_headrooms = (
        replace(headroom, seen=f"{master}: {headroom.seen}")
        for master in rooms
        for headroom in rooms[master]
    )
    lowest_by_resource: dict[str, Headroom] = {}
    for headroom in sorted(
        labeled_headrooms, key=lambda headroom: (headroom.times is None, headroom.times or 0.0)
    ):
        lowest_by_resource.setdefault(headroom.name, headroom)
    return tuple(lowest_by_resource.values())


def merge_tips(tips: Mapping[str, Sequence[TuningTip]]) -> tuple[TuningTip, ...]:
    """Deduplicate the tips, labeling each with the masters it applies to."""
    masters: dict[TuningTip, list[str]] = {}
    for master, master_tips in tips.items():
        for tip in master_tips:
            masters.setdefault(tip, []).append(master)
    return tuple(
        replace(tip, seen=f"{', '.join(names)}: {tip.seen}") for tip, names in masters.items()
    )
