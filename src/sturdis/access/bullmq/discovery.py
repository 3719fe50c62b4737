"""Finds the queues to operate on, either by name or by scanning the server."""

from collections.abc import Collection, Container, Sequence
from contextlib import suppress

from sturdis.access.bullmq import queues, search
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.access.redis.masters import Masters
from sturdis.errors import UsageError
from sturdis.model import running_command
from sturdis.model.bullmq import suggest
from sturdis.model.bullmq.coverage import FULL_COVERAGE, SearchCoverage
from sturdis.model.bullmq.queues import Queue, QueueSnapshot, parse_queue_name
from sturdis.model.replies import ErrorReply


def find_queues(
    masters: Masters, names: Sequence[Queue] = (), *, progress: search.Progress | None = None
) -> tuple[list[QueueSnapshot], SearchCoverage]:
    """Return the requested queues (all by default) and the search coverage.

    If the address specifies a database, only that database is searched.

    Raises:
        UsageError: `usage` if a requested queue does not exist.
        RefusedError: The user lacks permission to list or read keys.
    """
    snapshots: list[QueueSnapshot] = []
    if names:
        for queue in dict.fromkeys(names):
            with keyspace.using_database(conn := masters.get_connection(queue), queue.db):
                snapshots.append(require_queue(conn, queue))
        return snapshots, FULL_COVERAGE
    search_result = search.search_names(
        masters,
        sample=search.SAMPLE_SIZE,
        own_db_only=masters.entry.has_explicit_db,
        progress=progress,
        any_bytes=True,
        least_step=budget.clamp_page_size(masters.entry, search.KEYS_PER_SCAN),
    )
    for db, candidates in search_result.databases.items():
        for _name, conn, local_names in masters.iter_queue_owners(candidates.names):
            with keyspace.using_database(conn, db):
                snapshots += _read_queues(conn, local_names, candidates.guessed)
    return snapshots, search.update_coverage(search_result.coverage, masters)


def rediscover_queues(
    masters: Masters, known: Collection[Queue], skipped: Container[Queue]
) -> tuple[list[QueueSnapshot], SearchCoverage]:
    """Find all queues except `skipped`, with fewer commands than `find_queues`.

    The queues in `known`, from an earlier search, are read directly instead of sampling keys.
    """
    search_result = search.search_names(
        masters,
        own_db_only=masters.entry.has_explicit_db,
        any_bytes=True,
        least_step=search.MAX_SCAN_COUNT,
    )
    snapshots: list[QueueSnapshot] = []
    for db, candidates in search_result.databases.items():
        names = dict.fromkeys((*(queue for queue in known if queue.db == db), *candidates.names))
        for _name, conn, local_names in masters.iter_queue_owners(
            queue for queue in names if queue not in skipped
        ):
            with keyspace.using_database(conn, db):
                guessed = candidates.guessed.difference(known)
                snapshots += _read_queues(conn, local_names, guessed, known)
    return snapshots, search.update_coverage(search_result.coverage, masters)


def _read_queues(
    conn: RedisConnection,
    names: Sequence[Queue],
    guessed: Container[Queue],
    known: Container[Queue] = (),
) -> list[QueueSnapshot]:
    """Read the candidate queues, skipping guessed names that the ACL denies."""
    try:
        return queues.snapshot_queues(conn, names, known=known)
    except RefusedError as error:
        if not ErrorReply(str(error)).is_forbidden:
            raise
    certain = [name for name in names if name not in guessed]
    snapshots = queues.snapshot_queues(conn, certain, known=known)
    guessed_names = [name for name in names if name in guessed]
    replies = conn.call_all([("EXISTS", name.key("id")) for name in guessed_names])
    pairs = zip(guessed_names, replies, strict=True)
    return snapshots + queues.snapshot_queues(
        conn, [name for name, reply in pairs if isinstance(reply, int)]
    )


def resolve_name(conn: RedisConnection, name: str) -> Queue:
    """Parse a queue's name. Without a prefix, it also finds the only queue that has another one.

    The search is quick and may miss a namesake, so commands that change jobs do not use it.
    """
    queue = parse_queue_name(name)
    if name == queue.name and not queues.snapshot_queues(conn, [queue]):
        with suppress(RefusedError):
            existing = (snapshot.queue for snapshot in search.quick_search(conn).queues)
            match [other for other in existing if other.name == name]:
                case [other] if other.db in (None, conn.db):
                    return Queue(other.prefix, name)
    return queue


def require_queue(conn: RedisConnection, queue: Queue) -> QueueSnapshot:
    """Read a snapshot of a queue that must exist.

    Raises:
        UsageError: `usage` if the queue does not exist.
        RefusedError: The user lacks permission to read the queue.
    """
    snapshots = queues.snapshot_queues(conn, [queue])
    if not snapshots:
        raise UsageError(
            "usage",
            f"queue {queue} not found",
            why="no BullMQ keys exist under that name",
            do=f"{_suggest_queue_name(conn, queue)}run `{running_command.suggest('queues')}` "
            "to list all queues.\n"
            "For a queue with a custom prefix, pass PREFIX:QUEUE as its name",
        )
    return snapshots[0]


def _suggest_queue_name(conn: RedisConnection, queue: Queue) -> str:
    try:
        snapshots = search.quick_search(conn).queues
    except RefusedError:
        return ""
    nearest = suggest.find_closest_queue(queue, (snapshot.queue for snapshot in snapshots))
    return f"check the name ({suggest.format_suggestion(nearest)}), or " if nearest else ""
