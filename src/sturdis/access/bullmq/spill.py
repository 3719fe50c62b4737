"""A temporary SQLite database for job IDs, to bound memory use on large queues."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager

from sturdis.errors import OutputError

CACHE_KIB = 8 << 10


@contextmanager
def temporary_database(schema: str, *, is_shared: bool = False) -> Iterator[sqlite3.Connection]:
    """Yield a database with this schema, in an unnamed file that needs no cleanup.

    With `is_shared`, several threads may use it, one at a time.

    Raises:
        OutputError: `output.file` if the temporary directory is full or unwritable.
    """
    try:
        with closing(sqlite3.connect("", check_same_thread=not is_shared)) as database:
            database.executescript(
                f"PRAGMA journal_mode = OFF; PRAGMA cache_size = -{CACHE_KIB}; {schema}"
            )
            yield database
    except sqlite3.OperationalError as error:
        raise OutputError(
            "output.file",
            "cannot write the temporary file for job IDs",
            why=str(error),
            do="set TMPDIR to a directory with free space, then run the command again",
        ) from error
