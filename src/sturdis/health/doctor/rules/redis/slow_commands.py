"""Names the operation, queue and client behind SLOWLOG entries. Arguments are never shown."""

from collections.abc import Iterable, Sequence

from sturdis.health.doctor.facts import ServerActivity, ServerLoadSample, SlowCommand
from sturdis.health.doctor.rules.advice import format_ids
from sturdis.model.bullmq.queues import Queue, iter_candidate_queues
from sturdis.text.units import format_precise_duration, make_printable, pluralize


def find_queue(entry: SlowCommand, activity: ServerActivity) -> Queue | None:
    """Find the queue that owns an entry's key. SLOWLOG does not record the database."""
    if entry.command == "keys":  # the argument is a pattern
        return None
    candidates = [*iter_candidate_queues(entry.key.encode())]
    is_obliterated = candidates and entry.operation == "obliterate()" and not entry.is_nested
    deleted_queue = candidates[-1] if is_obliterated else None
    bases = {queue.base for queue in candidates}
    queues = (queue.queue for queue in activity.visible_queues)
    return next((queue for queue in queues if queue.base in bases), deleted_queue)


def get_sampled_entries(load: ServerLoadSample) -> list[SlowCommand]:
    """Return the entries of other clients from the sampling interval."""
    # SLOWLOG rounds its timestamps down to seconds.
    return [entry for entry in load.slow if entry.age <= load.seconds + 1 and not entry.is_own]


def find_costliest_calls(
    entries: Iterable[SlowCommand], activity: ServerActivity
) -> list[SlowCommand]:
    """Group entries by command or script and by queue, and return the group that took longest."""
    groups: dict[object, list[SlowCommand]] = {}
    for entry in entries:
        source = entry.command, entry.script, entry.operation, find_queue(entry, activity)
        groups.setdefault(source, []).append(entry)
    return max(groups.values(), key=lambda calls: sum(call.seconds for call in calls), default=[])


def format_command(entry: SlowCommand) -> str:
    """Return a label such as `KEYS`, `EVALSHA for clean()` or `EVALSHA (script 44522e23)`."""
    name = make_printable(entry.command.upper())
    if entry.operation:
        return f"{name} for {entry.operation}"
    return f"{name} (script {entry.script})" if entry.script else name


def describe_calls(calls: Sequence[SlowCommand], activity: ServerActivity) -> str:
    """Describe a group from `find_costliest_calls`, or return an empty string if it is empty."""
    if not calls:
        return ""
    queue = find_queue(calls[0], activity)
    hosts = format_ids({call.host for call in calls if call.host})
    return (
        f"the slow log shows {pluralize(len(calls), 'call')} of {format_command(calls[0])}"
        f"{f' on {queue}' if queue else ''}{f' from {hosts}' if hosts else ''}, taking up to "
        f"{format_precise_duration(max(call.seconds for call in calls))}"
    )


def describe_senders(command: str, activity: ServerActivity) -> str:
    """Name the hosts that just sent a command, for calls that are too fast for the slow log."""
    hosts = {
        client.host
        for client in activity.visible_clients
        if client.command == command and client.idle <= activity.seconds
    }
    name = make_printable(command.upper())
    return f"clients at {format_ids(hosts)} were sending {name}" if hosts else ""
