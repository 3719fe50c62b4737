"""Libraries of functions: replication brings them along, copying keys does not.

They are copied as source code, which every release reads; FUNCTION DUMP has a format of its own.
"""

from collections.abc import Mapping

from sturdis.aof import stamp
from sturdis.errors import MigrateError
from sturdis.facts import Unseen
from sturdis.redis.client import Link, ask
from sturdis.replies import ErrorReply

TRIAL = b"sturdis_migrate_trial"
"""Name under which a library is loaded to see whether that works."""

POSITION = stamp.LIBRARY.encode()
"""The library in which a Sentinel deployment records its replication offset. It is no data."""


def libraries(link: Link) -> Mapping[bytes, bytes] | Unseen:
    """Return the source code of each library by its name."""
    reply = link.call("FUNCTION", "LIST", "WITHCODE")
    if isinstance(reply, ErrorReply):
        return Unseen(reply.text)
    entries = reply if isinstance(reply, tuple) else ()
    found = [dict(zip(one[::2], one[1::2], strict=True)) for one in entries]
    return {
        one[b"library_name"]: one[b"library_code"]
        for one in found
        if one[b"library_name"] != POSITION
    }


def copy(source: Link, target: Link) -> None:
    """Load all libraries of a server into another one; those of the same name are replaced.

    Raises:
        RefusedError: The target refuses one.
    """
    found = libraries(source)
    if not isinstance(found, Unseen):
        ask(target, (("FUNCTION", "LOAD", "REPLACE", code) for code in found.values()))


def refuse_unloadable(source: Link, target: Link) -> None:
    """Load each library of a server into another one, and remove it in the same transaction.

    Raises:
        MigrateError: `migrate.not_suited`: one cannot be loaded there.
    """
    found = libraries(source)
    for name, code in () if isinstance(found, Unseen) else found.items():
        renamed = code.replace(b"name=" + name, b"name=" + TRIAL, 1)
        load, delete = ("FUNCTION", "LOAD", renamed), ("FUNCTION", "DELETE", TRIAL)
        *queued, ended = target.call_all([("MULTI",), load, delete, ("EXEC",)])
        results = (*queued, *(ended if isinstance(ended, tuple) else (ended,)))
        refused = next((one.text for one in results if isinstance(one, ErrorReply)), "")
        if refused:
            raise MigrateError(
                "migrate.not_suited",
                f"the target cannot load the functions of the library {name.decode()}",
                why=refused,
                do="change that library, or function delete    on the source if nobody calls it",
            )
