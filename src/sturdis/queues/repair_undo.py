"""Undoes the fixes in an export of `queues repair`, for `queues restore`."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, groupby, islice

from sturdis.bullmq.queues import Queue
from sturdis.jobs import scripts
from sturdis.jobs.export_format import FixLine, to_bytes
from sturdis.jobs.restore.destination import REPLY_SECONDS, Destination
from sturdis.jobs.restore_file import queue_of
from sturdis.queues.repair import cases_per_script
from sturdis.redis import queues


def undo(fixes: Iterable[FixLine], targets: Mapping[Queue, Destination]) -> int:
    """Undo fixes in the given order, and return how many; one whose job has moved on is left.

    Raises:
        TargetError: `target.not_allowed`: the server refused it.
    """
    undone = 0
    for (queue, action), same in groupby(fixes, key=lambda fix: (queue_of(fix), fix.action)):
        to = targets[queue]
        with queues.selected(to.link, to.queue.db), to.link.patient(REPLY_SECONDS):
            is_large = action in ("drop", "release", "collect")  # logs or children
            size = 5 if is_large else cases_per_script(to.link, to.queue)
            while some := [*islice(same, size)]:
                task = (action, *chain(*map(_arguments, some)))
                undone += sum(scripts.run_cases(to.link, "undo", to.queue, to.release, *task))
    return undone


def _arguments(fix: FixLine) -> Iterator[bytes | int | str]:
    yield from (to_bytes(fix.id), to_bytes(fix.stamp), fix.at, len(fix.details))
    yield from map(to_bytes, fix.details)
    yield len(fix.entries)
    yield from chain(*fix.entries)
    yield len(fix.keys)
    for key in fix.keys:
        yield from (to_bytes(key.suffix), key.type, len(key.values), *map(to_bytes, key.values))
