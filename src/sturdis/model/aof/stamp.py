"""The position stamp: how far along the replication history a server's data is.

An append-only file stores no replication offset. So the master is given a small function library
whose last line is a counter. The library is replicated, appended and rewritten like any data, and
is cut off where the file is. It is no key, and FLUSHALL leaves it.
docs/decisions/sentinel.md#positions.
"""

import re

from msgspec import Struct, structs

from sturdis.model import formats

LIBRARY_NAME = "sturdis_position"

LIBRARY_CODE = (
    f"#!lua name={LIBRARY_NAME}\nredis.register_function('{LIBRARY_NAME}', function() return 1 end)"
)
"""The library without its stamp; a server refuses one that has no function."""

STAMP_PREFIX = f"-- sturdis-position {formats.FIRST_VERSION}"
"""The prefix of the line that holds the stamp."""

SHORT_REPLID_LENGTH = 12
"""Length of the shortened replication ID."""

MAX_STAMP_SEARCH_BYTES = 256 << 10
"""How much of a base is searched for the stamp: function libraries precede all keys."""

NO_PARENT = "0"

READ_STAMP_COMMAND = ("FUNCTION", "LIST", "LIBRARYNAME", LIBRARY_NAME, "WITHCODE")

_STAMP_PATTERN = re.compile(
    rb"%b (\d+) (\d+) ([0-9a-f.]+) ([0-9a-f.]+) (\d+)" % STAMP_PREFIX.encode()
)


class PositionStamp(Struct, frozen=True, order=True):
    """A point in the replication history; the greater of two is further along."""

    term: int
    """Grows with each new master: the Unix time of its first stamp, or the last term plus 1."""
    sequence: int
    """Counts the stamps, across terms."""
    history: str
    """LINEAGE.ID: the shortened replication IDs of the first master ever, and of this one."""
    parent: str = NO_PARENT
    """The `history` that this one branched off."""
    branch: int = 0
    """The last `sequence` of the parent that this history contains."""

    @property
    def lineage(self) -> str:
        """Identifies the deployment; stamps of two lineages cannot be compared."""
        return self.history.rpartition(".")[0]

    @property
    def code(self) -> str:
        """The library with this stamp, for FUNCTION LOAD REPLACE."""
        return f"{LIBRARY_CODE}\n{STAMP_PREFIX} {' '.join(map(str, structs.astuple(self)))}"


def parse(text: bytes) -> PositionStamp | None:
    """Return the first stamp in `text`; None if there is none."""
    match = _STAMP_PATTERN.search(text)
    if match is None:
        return None
    return PositionStamp(
        term=int(match[1]),
        sequence=int(match[2]),
        history=match[3].decode(),
        parent=match[4].decode(),
        branch=int(match[5]),
    )


def advance(last: PositionStamp | None, replication_id: str, now: int) -> PositionStamp:
    """Return the stamp that a master writes after `last`; `now` is the Unix time."""
    short_id = replication_id[:SHORT_REPLID_LENGTH]
    history = f"{last.history.partition('.')[0] if last else short_id}.{short_id}"
    if last is None:
        return PositionStamp(now, 1, history)
    if last.history == history:
        return structs.replace(last, sequence=last.sequence + 1)
    return PositionStamp(
        term=max(now, last.term + 1),
        sequence=last.sequence + 1,
        history=history,
        parent=last.history,
        branch=last.sequence,
    )
