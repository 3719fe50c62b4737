"""Recognizes a server by its jobs, which outlast the IDs that change at a restart."""

from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, suppress
from itertools import chain, islice

from sturdis.access.bullmq import events, queues
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.ownership.decision import Fingerprint
from sturdis.model.bullmq.queues import PAUSE_FIELD, Queue, parse_pause
from sturdis.model.replies import Reply, as_byte_strings, as_int

MAX_QUEUES = 4

MAX_CANDIDATES = 100
"""How many names are tried. Other applications can have many keys that look like queues."""


def take_sample(
    server: ConnectedServer, known_queues: Collection[Queue]
) -> tuple[Fingerprint, ...]:
    """Sample a few queues. Search the keys for others only if the known ones have nothing.

    Raises:
        SturdisError: The server is unreachable.
        RefusedError: It refuses a read.
    """
    with server.link() as conn, Masters(conn) as masters:
        for names in (known_queues, islice(_iter_queues(masters), MAX_CANDIDATES)):
            samples = filter(None, (_sample_queue(masters, queue) for queue in names))
            if sample := tuple(chain.from_iterable(islice(samples, MAX_QUEUES))):
                return sample
    return ()


def find_held(server: ConnectedServer, sample: Collection[Fingerprint]) -> tuple[Fingerprint, ...]:
    """Return the fingerprints that a server holds. Raises the same errors as `take_sample`."""
    with server.link() as conn, Masters(conn) as masters:
        return tuple(
            fingerprint
            for fingerprint in sample
            if _is_held(masters.get_connection(fingerprint.queue), fingerprint)
        )


def _iter_queues(masters: Masters) -> Iterator[Queue]:
    visited = set[Queue]()
    for conn in masters.conns.values():
        for db in keyspace.list_databases(conn):
            with keyspace.using_database(conn, db):
                for names in queues.scan_queue_names(conn, db):
                    yield from sorted(names - visited, key=str)
                    visited |= names


def _reading(conn: RedisConnection, queue: Queue) -> AbstractContextManager[None]:
    budget.get_budget(conn).script_commands = ()  # a replicating user may not run scripts
    return keyspace.using_database(conn, queue.db)


def _sample_queue(masters: Masters, queue: Queue) -> list[Fingerprint]:
    """Return the last event, and the job of each state that is likely to stay the longest."""
    commands = [
        *(("ZRANGE", queue.key(state), -1, -1) for state in ("failed", "completed", "delayed")),
        *(("LRANGE", queue.key(state), 0, 0) for state in ("wait", "paused")),
    ]
    jobs, times, event = list[bytes](), list[Reply](), ""
    with suppress(RefusedError), _reading(conn := masters.get_connection(queue), queue):
        # A scheduler's jobs have the same IDs and times in every environment.
        jobs = [
            job
            for job in chain.from_iterable(map(as_byte_strings, execute_pipeline(conn, commands)))
            if job.isascii() and not job.startswith(b"repeat:")
        ]
        times = execute_pipeline(conn, [("HGET", queue.key(job), "timestamp") for job in jobs])
        event = events.read_last_id(conn, queue)
    sample = [
        Fingerprint(queue, time_ms, job=job.decode())
        for job, time_ms in zip(jobs, map(as_int, times), strict=False)
        if time_ms
    ]
    if event:
        sample.append(Fingerprint(queue, int(event.partition("-")[0]), event=event))
    return sample


def _is_held(conn: RedisConnection, fingerprint: Fingerprint) -> bool:
    queue = fingerprint.queue
    with _reading(conn, queue):
        if fingerprint.event:
            return events.read_last_id(conn, queue, until=fingerprint.event) == fingerprint.event
        timestamp, note = execute_pipeline(
            conn,
            [
                ("HGET", queue.key(fingerprint.job.encode()), "timestamp"),
                ("HGET", queue.key("meta"), PAUSE_FIELD),
            ],
        )
    # A copy can have the jobs from a restore, which then left their queue paused.
    pause = parse_pause(note)
    return as_int(timestamp) == fingerprint.time_ms and not (pause and pause.by_restore)
