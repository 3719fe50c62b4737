"""Undo the fixes recorded in a `queues repair` export. Used by `queues restore`."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, groupby, islice

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.export_format import FixLine
from sturdis.access.bullmq.restore.destination import SCRIPT_TIMEOUT_SECONDS, DestinationQueue
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.redis import keyspace
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import escape_unprintable, to_bytes
from sturdis.queues.repair.run import compute_batch_size

_UNDO_FAILURE_REASONS = dict.fromkeys(
    ("drop", "forget", "move", "unlist", "unschedule"), "its keys have changed since the repair"
)


def undo(
    fixes: Iterable[FixLine],
    targets: Mapping[Queue, DestinationQueue],
    failed: list[str] | None = None,
) -> int:
    """Undo fixes in order, skipping any that are not in effect, and return the count.

    Args:
        fixes: The fixes to undo.
        targets: The restore destination for each queue.
        failed: Collects a message for each fix that could not be fully undone.

    Raises:
        TargetError: `target.not_allowed` if the server rejects the change.
    """
    undone = 0
    for (queue, action), group in groupby(fixes, key=lambda fix: (get_line_queue(fix), fix.action)):
        target = targets[queue]
        with (
            keyspace.using_database(target.conn, target.queue.db),
            target.conn.override_timeout(SCRIPT_TIMEOUT_SECONDS),
        ):
            is_large = action in ("drop", "release", "collect")  # logs or children
            size = 5 if is_large else compute_batch_size(target.conn, target.queue)
            while batch := [*islice(group, size)]:
                args = (action, *chain(*map(_iter_script_args, batch)))
                flags = iter(
                    scripts.run_repair_script(
                        target.conn, "undo", target.queue, target.release, *args
                    )
                )
                for fix, has_written, is_complete in zip(batch, flags, flags, strict=True):
                    undone += has_written and is_complete
                    if not is_complete and failed is not None:
                        why = _UNDO_FAILURE_REASONS.get(
                            action, "the job has run or was removed since the repair"
                        )
                        failed.append(
                            f"cannot undo {action} of {escape_unprintable(fix.id)} in "
                            f"{target.queue}: {why}"
                        )
    return undone


def _iter_script_args(fix: FixLine) -> Iterator[bytes | int | str]:
    yield from (to_bytes(fix.id), to_bytes(fix.stamp), fix.at, len(fix.details))
    yield from map(to_bytes, fix.details)
    yield len(fix.entries)
    yield from chain(*fix.entries)
    yield len(fix.keys)
    for key in fix.keys:
        yield from (to_bytes(key.suffix), key.type, key.expires or "", len(key.values))
        yield from map(to_bytes, key.values)
