"""Reports connections whose commands wait behind the application's own blocking read."""

from collections.abc import Iterator

from sturdis.health.doctor.facts import ClientConnection, ServerActivity
from sturdis.health.doctor.notes import Note
from sturdis.text.units import format_list, make_printable

APPLICATION_READS = frozenset(
    ("blmpop", "blpop", "brpop", "bzmpop", "bzpopmax", "xread", "xreadgroup")
)
"""Blocking reads that workers do not use."""

MAX_CLIENTS_SHOWN = 3


def is_congested(client: ClientConnection) -> bool:
    """Return whether a connection has commands that cannot run until its blocking read ends."""
    is_event_reader = client.name.endswith((":qe", ":qs"))  # BullMQ gives it its own connection
    is_reading = client.is_blocked and client.command in APPLICATION_READS
    return is_reading and client.queued > 0 and not is_event_reader


def iter_notes(activity: ServerActivity) -> Iterator[Note]:
    """Yield a note instead of a finding, because Redis does not show whose commands are waiting."""
    clients = filter(is_congested, (*activity.congested_clients, *activity.visible_clients))
    reads = {
        f"{client.command.upper()} from {make_printable(client.address)}" for client in clients
    }
    if not (reads and activity.visible_queues):
        return
    yield Note.create(
        "shared_connection",
        summary="commands are waiting behind a blocking read on the same connection: "
        f"{format_list(sorted(reads), MAX_CLIENTS_SHOWN)}",
        impact="If a Queue or Worker shares that connection, add() is slow and locks can expire.",
        steps="check whether the code that runs this command shares its Redis client with a Queue "
        "or Worker. If so, give it its own connection with duplicate()",
        is_urgent=True,
    )
