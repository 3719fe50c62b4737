"""Attributes lost jobs to a flush that happened in the middle of a check."""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.alerting import events
from sturdis.health.watch.alerting.events import CounterBaseline, DetectedEvent
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.commands import Commands


def detect_events(
    before: CounterBaseline,
    round_: CheckRound,
    commands: Commands,
    read_info: Callable[[str], Mapping[str, str]],
    is_ignored: Callable[[Diagnosis], bool] = lambda _finding: False,
) -> tuple[CounterBaseline, list[DetectedEvent], set[str]]:
    """Like `events.detect_events`, but read the flush counters again if a loss has no cause.

    A check usually reads them before it counts the jobs, so the flush would be a second alert.
    """
    baseline, changes, emptied = events.detect_events(before, round_, commands, is_ignored)
    if all(change.cause for change in changes):
        return baseline, changes, emptied
    info = read_info("all")
    counters = {name: value for name, value in info.items() if name.startswith("cmdstat_flush")}
    masters = [
        replace(master, after={**master.after, **counters})
        if master.after.get("run_id") == info.get("run_id")
        else master
        for master in round_.masters
    ]
    return events.detect_events(before, replace(round_, masters=masters), commands, is_ignored)
