"""Read-only sampling of a server's statistics and queues."""

import statistics
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from sturdis.access.bullmq.search import search_queues
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link, ask, ask_each
from sturdis.errors import TargetError
from sturdis.health.advise.workload import QueueSize, Sample
from sturdis.model.address import Address
from sturdis.model.bullmq import queues
from sturdis.model.bullmq.coverage import Coverage
from sturdis.model.bullmq.queues import FINISHED, Queue, QueueSnapshot
from sturdis.model.replies import count, parse, text, texts

SEARCH_SECONDS = 5.0
"""Time limit for finding queues, enough for about ten million keys."""

LOOK_SECONDS = 15.0
"""Approximate time limit for reading the queues that were found."""

MEASURED = 100
"""Maximum number of queues to sample a job from when estimating payload size."""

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
        TargetError: The server restarted in between (`target.lost`), or does not respond.
        RefusedError: The user is not allowed to read the queues.
    """
    with Link(address) as conn:
        search = search_queues(
            conn, seconds=SEARCH_SECONDS, look_seconds=LOOK_SECONDS, one_node=True
        )
        snapshots = search.queues
        data_bytes = _data_bytes(conn, snapshots)
        sizes = _sizes(conn, snapshots)
        first = Sample(time.monotonic(), _statistics(conn), sizes)
    pause()
    with Link(address) as conn:  # Reconnect, as the server may close idle connections.
        # INFO comes first, so that it does not count our reads.
        sampled_at, info = time.monotonic(), _statistics(conn)
        last = Sample(sampled_at, info, _sizes(conn, snapshots))
    if first.info.get("run_id") != last.info.get("run_id"):
        raise TargetError(
            "target.lost",
            f"{address} restarted during the measurement",
            why="a different server process is now answering at this address",
            do="run the command again when the server is stable",
        )
    return Observed(
        first=first,
        last=last,
        data_bytes=data_bytes,
        complete=search.coverage.is_complete,
        coverage=search.coverage,
    )


def _statistics(conn: Link) -> Mapping[str, str]:
    return parse(text(ask(conn, [("INFO", "all")])[0]))


def _by_database(
    snapshots: Iterable[QueueSnapshot],
) -> Iterable[tuple[int | None, Sequence[QueueSnapshot]]]:
    for db, group in groupby(snapshots, key=lambda snapshot: snapshot.queue.db):
        yield db, tuple(group)


def _sizes(conn: Link, snapshots: Sequence[QueueSnapshot]) -> dict[Queue, QueueSize]:
    sizes = {}
    for db, db_snapshots in _by_database(snapshots):
        with keyspace.selected(conn, db):
            commands = (
                (("GET", snapshot.queue.key("id")), *snapshot.queue.build_count_commands())
                for snapshot in db_snapshots
            )
            replies = ask_each(conn, commands)
        for snapshot, (counter, *counts) in zip(db_snapshots, replies, strict=True):
            is_held = snapshot.is_paused or snapshot.is_limited
            sizes[snapshot.queue] = QueueSize(count(counter), queues.counted(counts)[0], is_held)
    return sizes


def _data_bytes(conn: Link, snapshots: Sequence[QueueSnapshot]) -> int:
    sizes: list[int] = []
    for db, db_snapshots in _by_database(snapshots[:MEASURED]):
        with keyspace.selected(conn, db):
            commands = (
                [("ZRANGE", snapshot.queue.key(part), -1, -1) for part in FINISHED]
                for snapshot in db_snapshots
            )
            jobs = []
            for snapshot, replies in zip(db_snapshots, ask_each(conn, commands), strict=True):
                last_finished = [job for reply in replies for job in texts(reply)]
                if snapshot.next_jobs:
                    jobs.append(snapshot.queue.key(snapshot.next_jobs[0]))
                elif last_finished:
                    jobs.append(snapshot.queue.key(last_finished[0]))
            sizes += map(count, ask(conn, (("HSTRLEN", job, "data") for job in jobs)))
    return round(statistics.median(sizes)) if sizes else USUAL_BYTES
