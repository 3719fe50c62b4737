"""Reads the connections of BullMQ workers from CLIENT LIST."""

from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import as_text, parse_subfields
from tests.support.servers import Server, wait_until


def worker_connections(server: Server, queue: str) -> list[dict[str, str]]:
    """Return the fields of the named connection of each of a queue's workers."""
    clients = (
        parse_subfields(line, " ") for line in as_text(server.call("CLIENT", "LIST")).splitlines()
    )
    return [client for client in clients if client["name"] in Queue("bull", queue).worker_names]


def wait_for_disconnects(server: Server, queue: str, count: int) -> None:
    """Return once `count` connections of a queue's workers were listed and have closed."""
    seen_ids: set[str] = set()

    def have_closed() -> bool:
        open_ids = {client["id"] for client in worker_connections(server, queue)}
        seen_ids.update(open_ids)
        return len(seen_ids - open_ids) >= count

    wait_until(have_closed, f"{count} disconnects of the workers of {queue}")
