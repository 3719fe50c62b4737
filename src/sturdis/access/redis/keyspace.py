"""Lists the databases of a server, and switches between them."""

from collections.abc import Iterator
from contextlib import contextmanager

from sturdis.access.redis.client import RedisConnection, execute_pipeline, info
from sturdis.model.facts import Unavailable


def list_databases(link: RedisConnection) -> list[int | None]:
    """Return the databases with keys. The connection's own comes first, as None.

    If INFO is rejected, only the connection's own database is returned.
    """
    keyspace_info = info(link, "keyspace")
    names = () if isinstance(keyspace_info, Unavailable) else keyspace_info
    numbers = (int(name.removeprefix("db")) for name in names if name.startswith("db"))
    return [None, *(number for number in numbers if number != link.db)]


@contextmanager
def using_database(link: RedisConnection, db: int | None) -> Iterator[None]:
    """Select a database within the block; None keeps the connection's own.

    Raises:
        RefusedError: The user may not select it.
    """
    if db is None:
        yield
        return
    execute_pipeline(link, [("SELECT", db)])
    try:
        yield
    finally:
        link.call("SELECT", link.db)
