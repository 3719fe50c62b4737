"""Reports lost jobs that a restore skips because the Redis URL selects one database."""

from collections.abc import Callable, Collection, Sequence

from msgspec import Struct

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.records.losses import loss_command
from sturdis.data.archive.status.interface import Backup
from sturdis.data.restore.queues.outcomes import MAX_ITEMS_SHOWN, QueueRestoreRequest
from sturdis.errors import SturdisError
from sturdis.model.bullmq.queues import Queue, queue_to_dict
from sturdis.text import units


class OtherDatabaseLoss(Struct, frozen=True):
    """Lost jobs in databases other than the selected one."""

    queues: Sequence[Queue]
    command: str
    """The `restore` command for these queues."""

    def __str__(self) -> str:
        names = [str(Queue(queue.prefix, queue.name, queue.db or 0)) for queue in self.queues]
        return f"the lost jobs in {units.format_list(names, MAX_ITEMS_SHOWN)}"

    def to_dict(self) -> dict[str, object]:
        """Return the JSON fields."""
        return {"queues": [*map(queue_to_dict, self.queues)], "command": self.command}


def find_skipped_losses(
    backup: Backup,
    request: QueueRestoreRequest,
    server: ConnectedServer | None,
    warn: Callable[[str], None],
    restored: Collection[Queue],
) -> list[OtherDatabaseLoss]:
    """Return the requested queues' losses in databases other than the target's, newest first.

    Queues in `restored` are skipped, since the restore moves them into the target's database.
    """
    if server is None or not server.address.is_of_db:
        return []
    whole_server = server.without_db()
    advice = BackupCommandBuilder.from_server(request.store, whole_server)
    try:
        # Replication mode records every loss, but export mode needs the server for recent ones.
        status = backup.status(whole_server if backup.kind == "exports" else None, advice)
    except SturdisError as error:  # this should not block the restore
        warn(f"cannot check other databases for lost jobs: {error.what}")
        return []
    bases = {queue.base for queue in request.queues}
    parts = []
    # Restoring onto another server shows that it replaces the source.
    suspected = [status.suspected] if status.suspected and restored else []
    for loss in reversed([*status.losses, *suspected]):
        queues = [
            queue
            for queue in loss.queues
            if (queue.db or 0) != server.address.db
            and (not bases or queue.base in bases)
            and queue not in restored
        ]
        if queues:
            command = loss_command(advice.store, loss.point, (advice.target, *advice.options))
            parts.append(OtherDatabaseLoss(queues, command))
    return parts
