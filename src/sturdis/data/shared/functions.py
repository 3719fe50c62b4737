"""Copies Redis function libraries. Replication carries them over, but copying keys does not.

Libraries are copied as source code, because the FUNCTION DUMP format is not portable between
versions.
"""

from collections.abc import Mapping

from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.errors import MigrateError
from sturdis.model.aof import stamp
from sturdis.model.facts import Unavailable
from sturdis.model.replies import ErrorReply

TEST_LIBRARY_NAME = b"sturdis_migrate_trial"
"""Temporary name used to test whether a library can be loaded."""

OFFSET_LIBRARY_NAME = stamp.LIBRARY_NAME.encode()
"""The library in which a Sentinel deployment records its replication offset. Never copied."""


def read_libraries(conn: RedisConnection) -> Mapping[bytes, bytes] | Unavailable:
    """Return a mapping of library names to source code."""
    reply = conn.call("FUNCTION", "LIST", "WITHCODE")
    if isinstance(reply, ErrorReply):
        return Unavailable(reply.text)
    entries = reply if isinstance(reply, tuple) else ()
    listing = [dict(zip(entry[::2], entry[1::2], strict=True)) for entry in entries]
    return {
        library[b"library_name"]: library[b"library_code"]
        for library in listing
        if library[b"library_name"] != OFFSET_LIBRARY_NAME
    }


def copy_libraries(source: RedisConnection, target: RedisConnection) -> None:
    """Copy all libraries from `source` to `target`, replacing any with the same name.

    Raises:
        RefusedError: The target rejected a library.
    """
    code_by_name = read_libraries(source)
    if not isinstance(code_by_name, Unavailable):
        execute_pipeline(
            target, (("FUNCTION", "LOAD", "REPLACE", code) for code in code_by_name.values())
        )


def require_loadable_libraries(source: RedisConnection, target: RedisConnection) -> None:
    """Check that `target` can load every library from `source`.

    Each library is loaded and then deleted in a single transaction.

    Raises:
        MigrateError: `migrate.not_suited` if the target cannot load a library.
    """
    code_by_name = read_libraries(source)
    for name, code in () if isinstance(code_by_name, Unavailable) else code_by_name.items():
        # The name may be quoted, and it is the only option in the first line.
        engine, body = code.split(maxsplit=1)[0], code.partition(b"\n")[2]
        renamed = b"%b name=%b\n%b" % (engine, TEST_LIBRARY_NAME, body)
        load = ("FUNCTION", "LOAD", renamed)
        delete = ("FUNCTION", "DELETE", TEST_LIBRARY_NAME)
        *queued, executed = target.call_all([("MULTI",), load, delete, ("EXEC",)])
        results = (*queued, *(executed if isinstance(executed, tuple) else (executed,)))
        error_text = next((result.text for result in results if isinstance(result, ErrorReply)), "")
        if error_text:
            raise MigrateError(
                "migrate.not_suited",
                f"the new server cannot load the function library {name.decode()}",
                why=error_text,
                do="fix the library, or delete it on the old server with FUNCTION DELETE if it "
                "is unused",
            )
