"""Turns BullMQ events into journal changes, and reads each new job."""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from sturdis.bullmq import layout
from sturdis.bullmq.events import ENDS, MOVES, Event
from sturdis.bullmq.queues import DELAY_UNIT, Queue
from sturdis.bullmq.text import to_bytes, to_text
from sturdis.exports.journal.segments import Change, Scheduler
from sturdis.jobs import reader
from sturdis.redis import budget
from sturdis.redis.client import Link, ask
from sturdis.redis.schedulers import due_times
from sturdis.replies import count, strings


def fold(events: Iterable[Event], *, is_bull: bool = False) -> list[Change]:
    """Merge events into one change per job. A new job that reuses an id gets its own change."""
    changes: list[Change] = []
    by_id: dict[bytes, Change] = {}
    for event in events:
        if event.job is None or not (event.kind in MOVES or event.kind in ("added", "stalled")):
            continue
        change = by_id.get(event.job)
        is_added = event.kind == "added"
        if is_bull and event.kind in ("waiting", "delayed"):
            is_added = change is None or change.state in ENDS
        # A restore writes no `added`, and may use the id of a job that has just completed.
        has_completed = change is not None and change.state == "completed"
        if change is None or is_added or (has_completed and event.kind != "removed"):
            change = Change(to_text(event.job), event.id, "waiting", event.id if is_added else "")
            by_id[event.job] = change
            changes.append(change)
        change.event = event.id
        if event.kind == "removed" and change.state == "completed":
            continue  # record that it ran, not that it was removed
        change.state = event.kind if event.kind in MOVES else "waiting"
        change.detail = to_text(event.detail)
    return changes


def cleaned(events: Iterable[Event]) -> int:
    """Return how many jobs `Queue.clean` has removed."""
    return sum(count(event.fields.get(b"count")) for event in events if event.kind == "cleaned")


def last_pause(events: Iterable[Event]) -> bool | None:
    """Return whether the events leave the queue paused; None if none pauses or resumes it."""
    kinds = [event.kind for event in events if event.kind in ("paused", "resumed")]
    return kinds[-1] == "paused" if kinds else None


def with_delayed_ids(link: Link, queue: Queue, events: Sequence[Event]) -> list[Event]:
    """Add job ids to Bull's `delayed` events, which carry only the due time."""
    by_time = {event.detail: event for event in events if event.job is None}
    times = [int(due) for due in by_time if due.isdigit()]
    key = queue.key("delayed")
    ranges = [
        ("ZRANGEBYSCORE", key, due * DELAY_UNIT, f"({(due + 1) * DELAY_UNIT}") for due in times
    ]
    named = [event for event in events if event.job is not None]
    # Append them last: a job that is delayed now became so after all its other events.
    for due, reply in zip(times, ask(link, ranges), strict=True):
        fields = by_time[b"%d" % due].fields
        named += [Event(events[-1].id, "delayed", job, fields) for job in strings(reply)]
    return named


def with_contents(
    link: Link, queue: Queue, changes: Sequence[Change], on_unread: Callable[[], None]
) -> Iterator[Sequence[Change]]:
    """Yield the changes in batches of about 1 MB, with the job data that a restore needs.

    `on_unread` is called for each job that the server has no room to send.

    Raises:
        RefusedError: The user may not read them.
    """
    budget.of(link).purpose = "save"
    positions: dict[bytes, list[int]] = defaultdict(list)
    for position, change in enumerate(changes):
        if _needs_content(change):
            positions[to_bytes(change.id)].append(position)
    parents = {to_bytes(change.id) for change in changes if change.state == "waiting-children"}
    read = partial(reader.read_new, link, queue, parents=parents)
    start = end = 0
    for jobs in filter(None, reader.skipping_large(read, [*positions], lambda _job: on_unread())):
        if end:
            yield changes[start:end]
        for job in jobs:
            for position in positions[job.id]:
                changes[position].fields, changes[position].parts = job.fields, job.parts or None
        start, end = end, positions[jobs[-1].id][0] + 1
    yield changes[start:]


def _needs_content(change: Change) -> bool:
    if change.added:
        return change.state not in ("completed", "removed")
    return change.state == "waiting-children"  # it has added children while it ran


def schedulers_of(link: Link, queue: Queue, changes: Sequence[Change]) -> list[Scheduler]:
    """Read the schedulers that added these jobs. Their hashes change with each run."""
    names = set()
    for change in changes:
        if change.fields and change.id.startswith("repeat:"):
            names.add(_scheduler_name(change.id, change.fields))
    due = due_times(link, queue, [*names])
    templates = ask(link, [("HGETALL", queue.key(layout.SCHEDULED + name)) for name in due])
    return [
        Scheduler(to_text(name), str(due[name]), reader.to_fields(template))
        for name, template in zip(due, templates, strict=True)
    ]


def _scheduler_name(job: str, fields: Mapping[str, str]) -> bytes:
    """Return a job's member in the `repeat` set. Legacy repeatable ids hold only a digest."""
    name = fields.get("rjk")
    with suppress(ValueError, TypeError, KeyError):
        name = name or json.loads(fields["opts"])["repeat"]["key"]
    return to_bytes(name) if isinstance(name, str) else layout.scheduler_of(to_bytes(job))
