"""Lists the databases of a server, and switches between them."""

from collections.abc import Iterator
from contextlib import contextmanager

from sturdis.access.redis.client import RedisConnection, execute_pipeline, info
from sturdis.model.facts import Unavailable


def list_databases(conn: RedisConnection) -> list[int | None]:
    """List the non-empty databases, starting with None for the connection's default.

    If INFO is rejected, only the connection's own database is returned.
    """
    keyspace_info = info(conn, "keyspace")
    names = () if isinstance(keyspace_info, Unavailable) else keyspace_info
    numbers = (int(name.removeprefix("db")) for name in names if name.startswith("db"))
    return [None, *(number for number in numbers if number != conn.db)]


@contextmanager
def using_database(conn: RedisConnection, db: int | None) -> Iterator[None]:
    """Temporarily select a database. If `db` is None, keep the current database.

    Blocks can be nested. An inner block returns to the database of the enclosing one.

    Raises:
        RefusedError: The user lacks permission to select the database.
    """
    if db is None:
        yield
        return
    execute_pipeline(conn, [("SELECT", db)])
    # Blocks in generators can end in any order.
    block = object()
    conn.temporary_dbs[block] = db
    try:
        yield
    finally:
        del conn.temporary_dbs[block]
        conn.call("SELECT", next(reversed(conn.temporary_dbs.values()), conn.db))
