"""Samples the statistics and queues of a server. It only reads."""

import statistics
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from sturdis.address import Address
from sturdis.advise.workload import QueueSize, Sample
from sturdis.bullmq import queues
from sturdis.bullmq.coverage import Coverage
from sturdis.bullmq.queues import FINISHED, Queue, QueueSnapshot
from sturdis.errors import TargetError
from sturdis.redis import queues as queue_reader
from sturdis.redis.client import Link, ask, ask_each
from sturdis.redis.search import search_queues
from sturdis.replies import count, parse, text, texts

SEARCH_SECONDS = 5.0
"""Longest search for queues: enough for about ten million keys."""

LOOK_SECONDS = 15.0
"""About how long its queues are looked at."""

MEASURED = 100
"""Queues of which a job's data is measured."""

USUAL_BYTES = 150
"""Assumed size of a job's data if there is no job to measure."""


class Observed(NamedTuple):
    """Two samples of a server."""

    first: Sample
    last: Sample
    data_bytes: int
    """Size of a job's data: the median of one job from each queue."""
    complete: bool
    """Whether all queues were found."""
    coverage: Coverage = Coverage()


def observe(address: Address, pause: Callable[[], object]) -> Observed:
    """Sample a server, or one node of a cluster, twice: before and after `pause`.

    Raises:
        TargetError: `target.lost`: it was restarted meanwhile; or it does not answer.
        RefusedError: The user may not read its queues.
    """
    with Link(address) as link:
        search = search_queues(
            link, seconds=SEARCH_SECONDS, look_seconds=LOOK_SECONDS, one_node=True
        )
        found = search.queues
        data_bytes = _data_bytes(link, found)
        sizes = _sizes(link, found)
        first = Sample(time.monotonic(), _statistics(link), sizes)
    pause()
    with Link(address) as link:  # a new one: the server may close idle connections
        at, info = time.monotonic(), _statistics(link)  # first: the statistics count our commands
        last = Sample(at, info, _sizes(link, found))
    if first.info.get("run_id") != last.info.get("run_id"):
        raise TargetError(
            "target.lost",
            f"{address} was restarted while it was measured",
            why="another process answers now",
            do="run this again when it is stable",
        )
    return Observed(first, last, data_bytes, search.coverage.is_complete, search.coverage)


def _statistics(link: Link) -> Mapping[str, str]:
    return parse(text(ask(link, [("INFO", "all")])[0]))


def _by_database(
    found: Iterable[QueueSnapshot],
) -> Iterable[tuple[int | None, Sequence[QueueSnapshot]]]:
    for db, group in groupby(found, key=lambda one: one.queue.db):
        yield db, tuple(group)


def _sizes(link: Link, found: Sequence[QueueSnapshot]) -> dict[Queue, QueueSize]:
    sizes = {}
    for db, own in _by_database(found):
        with queue_reader.selected(link, db):
            asked = ((("GET", one.queue.key("id")), *one.queue.counting()) for one in own)
            replies = ask_each(link, asked)
        for one, (counter, *counts) in zip(own, replies, strict=True):
            is_held = one.is_paused or one.is_limited
            sizes[one.queue] = QueueSize(count(counter), queues.counted(counts)[0], is_held)
    return sizes


def _data_bytes(link: Link, found: Sequence[QueueSnapshot]) -> int:
    sizes: list[int] = []
    for db, own in _by_database(found[:MEASURED]):
        with queue_reader.selected(link, db):
            ended = ask_each(
                link,
                ([("ZRANGE", one.queue.key(part), -1, -1) for part in FINISHED] for one in own),
            )
            jobs = [
                one.queue.key(job)
                for one, replies in zip(own, ended, strict=True)
                for job in (*one.next_jobs, *(id_ for reply in replies for id_ in texts(reply)))[:1]
            ]
            sizes += map(count, ask(link, (("HSTRLEN", job, "data") for job in jobs)))
    return round(statistics.median(sizes)) if sizes else USUAL_BYTES
