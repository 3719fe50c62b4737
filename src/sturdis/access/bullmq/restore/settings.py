"""Raises the counters of restored queues, and adds their missing settings."""

from collections.abc import Mapping
from typing import NamedTuple

from sturdis.access.bullmq.restore.destination import DestinationQueue, flatten_pairs
from sturdis.access.bullmq.restore.pipelines import ScriptCall, run_scripts
from sturdis.access.bullmq.restore_file import ExportSummary
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import as_array, as_int


class SettingsResult(NamedTuple):
    """What settings.lua has found and done in one queue."""

    was_incomplete: bool
    pauses: bool
    was_resumed: bool
    """Whether the queue was saved as paused, but is left running."""
    counter: int
    """The ID counter before it was raised. Adding any job changes it."""


def restore_settings(
    targets: Mapping[Queue, DestinationQueue], saved: ExportSummary
) -> dict[Queue, SettingsResult]:
    """Restore what each queue lacks. For a plan, nothing is written."""
    calls = (_build_call(to, queue, saved) for queue, to in targets.items())
    results = {}
    for queue, reply in zip(targets, run_scripts("restore_queue", calls), strict=True):
        writes, pauses, was_resumed, counter = map(as_int, as_array(reply))
        results[queue] = SettingsResult(bool(writes), bool(pauses), bool(was_resumed), counter)
    return results


def _build_call(to: DestinationQueue, queue: Queue, saved: ExportSummary) -> ScriptCall:
    line = saved.settings.get(queue)
    pause = ""
    if line is not None and line.is_paused:
        pause = "lost" if line.must_pause else "saved"
    counters = saved.last_ids[queue], saved.last_priorities[queue]
    fields = flatten_pairs(line.settings.items()) if line else []
    return ScriptCall(to, (to.format_action("settings"), *counters, pause, *fields))
