"""Groups connections by their BullMQ role and queue."""

from collections import Counter

from sturdis.health.doctor.facts import ClientConnection, ServerActivity
from sturdis.health.doctor.rules.clients.connections import WRITE_COMMANDS
from sturdis.text.units import make_printable, pluralize

MAX_GROUPS_SHOWN = 5

_ROLES_BY_SUFFIX = {"": "Queue", ":qe": "QueueEvents", ":qs": "QueueScheduler"}
"""Some versions of Bull give every connection of a Queue the same name as a worker's."""


def describe_roles(activity: ServerActivity) -> list[str]:
    """Return a line for each of the largest groups, such as `3 connections: Worker of bull:a`."""
    roles: dict[ClientConnection, str] = {}
    for queue in (*activity.queues_with_workers, *(each.queue for each in activity.visible_queues)):
        label = make_printable(str(queue))
        for name in queue.worker_names:
            for suffix, role in _ROLES_BY_SUFFIX.items():
                named = activity.workers.get(name + suffix, ())
                roles |= {client: f"{role} of {label}" for client in named if client.db == queue.db}
        roles |= dict.fromkeys(activity.get_workers(queue), f"Worker of {label}")
    clients = activity.visible_clients
    groups = Counter(roles.get(client) or _infer_role(client) for client in clients).most_common()
    if remaining := sum(count for _role, count in groups[MAX_GROUPS_SHOWN:]):
        groups[MAX_GROUPS_SHOWN:] = [("in smaller groups", remaining)]
    return [f"{pluralize(count, 'connection')}: {role}" for role, count in groups]


def _infer_role(client: ClientConnection) -> str:
    if client.has_fetched:
        return "Worker, queue unknown"
    if client.name.endswith(":qe"):
        return "QueueEvents, queue unknown"
    if client.command in WRITE_COMMANDS:
        return "probably a Queue (producer) or a Worker's second connection, queue unknown"
    return f"role unknown, last command {make_printable(client.command.upper())}"
