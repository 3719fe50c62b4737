"""Names the connection for which the server buffers replies or commands, and suggests a fix."""

from sturdis.health.doctor.facts import ClientConnection, ServerActivity
from sturdis.health.doctor.rules.clients.connections import REPLICA_FLAG, has_unique_address
from sturdis.model.commands import Commands
from sturdis.model.steps import Step, make_step
from sturdis.text.units import human_bytes, make_printable

MONITOR_FLAG = "O"
"""CLIENT LIST flag for a connection in MONITOR mode."""

SUBSCRIBER_FLAG = "P"

MIN_NAMED_BUFFER_BYTES = 1 << 20

MAX_DISCONNECTED_CLIENTS = 30


def find_largest_buffer(activity: ServerActivity) -> ClientConnection | None:
    """Return the connection with the largest buffers, unless all are small.

    Replicas are left out, because their buffers do not count toward maxmemory.
    """
    clients = (
        client
        for client in activity.visible_clients
        if REPLICA_FLAG not in client.flags and _count_bytes(client) >= MIN_NAMED_BUFFER_BYTES
    )
    return max(clients, key=_count_bytes, default=None)


def _count_bytes(client: ClientConnection) -> int:
    return client.pending + client.queued


def _is_like(other: ClientConnection, client: ClientConnection) -> bool:
    is_same_kind = (other.command, other.host) == (client.command, client.host)
    return is_same_kind and other.pending >= MIN_NAMED_BUFFER_BYTES and has_unique_address(other)


def describe_client(client: ClientConnection) -> str:
    """Describe a connection, and why the server buffers data for it."""
    name = f" ({make_printable(client.name)})" if client.name else ""
    location = f"at {client.address}{name}"
    if MONITOR_FLAG in client.flags:
        return f"the client {location} is running MONITOR"
    if REPLICA_FLAG in client.flags:
        return f"the replica {location} is not keeping up with the writes"
    if client.queued > client.pending:
        if client.is_blocked:
            command = make_printable(client.command.upper())
            return f"the client {location} has commands waiting behind a blocking {command}"
        return f"the client {location} is sending a large command or pipeline"
    if SUBSCRIBER_FLAG in client.flags:
        return f"the subscriber {location} is not reading its messages"
    role = "QueueEvents" if client.name.endswith(":qe") else "client"
    return f"the {role} {location} is not reading its replies"


def describe_buffer(client: ClientConnection) -> str:
    """Like `describe_client`, with the size of the buffers."""
    return f"{describe_client(client)} ({human_bytes(_count_bytes(client))} buffered)"


def suggest_fix(client: ClientConnection, activity: ServerActivity, commands: Commands) -> Step:
    """Return the step that stops the buffers of a connection, and of others like it."""
    if REPLICA_FLAG in client.flags:
        return make_step(
            "check the replica's network, CPU and disk. Disconnecting it can force a full sync"
        )
    if client.queued <= client.pending:
        if not has_unique_address(client):
            return make_step(
                "find the client's id by its flags and omem, and disconnect it with CLIENT KILL "
                "ID. All clients of a Unix socket have the same address",
                commands.redis("client", "list"),
            )
        addresses = dict.fromkeys(
            other.address
            for other in (client, *activity.visible_clients)
            if other is client or _is_like(other, client)
        )
        kills = [commands.redis("client", "kill", "addr", address) for address in addresses]
        clients = f"the {len(kills):,} such clients" if kills[1:] else "the client"
        return make_step(f"disconnect {clients}", *kills[:MAX_DISCONNECTED_CLIENTS])
    if client.is_blocked:
        return make_step(
            "give the blocking call its own connection in that application. The waiting commands "
            "may add jobs, and are lost if the application stops before the call returns"
        )
    return make_step("send smaller batches, and store large values outside Redis")
