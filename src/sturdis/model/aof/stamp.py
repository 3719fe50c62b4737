"""Position stamps, which record a server's replication progress in its data.

An AOF does not store a replication offset, so a small function library ending in a counter is
loaded on the master. The library is replicated, appended, rewritten and truncated along with the
rest of the data. It is not a key, so it survives FLUSHALL. See
docs/decisions/sentinel.md#positions.
"""

import re

from msgspec import Struct, structs

from sturdis.model import formats

LIBRARY_NAME = "sturdis_position"

LIBRARY_CODE = (
    f"#!lua name={LIBRARY_NAME}\nredis.register_function('{LIBRARY_NAME}', function() return 1 end)"
)
"""The library source without the stamp. Redis requires a library to define at least one function.
"""

STAMP_PREFIX = f"-- sturdis-position {formats.FIRST_VERSION}"
"""The prefix of the line that holds the stamp."""

SHORT_REPLID_LENGTH = 12
"""Length of the shortened replication ID."""

MAX_STAMP_SEARCH_BYTES = 256 << 10
"""Number of bytes to search for the stamp in a base file. Function libraries are stored before any
keys."""

NO_PARENT = "0"

READ_STAMP_COMMAND = ("FUNCTION", "LIST", "LIBRARYNAME", LIBRARY_NAME, "WITHCODE")

_STAMP_PATTERN = re.compile(
    rb"%b (\d+) (\d+) ([0-9a-f.]+) ([0-9a-f.]+) (\d+)" % STAMP_PREFIX.encode()
)


class PositionStamp(Struct, frozen=True, order=True):
    """A position in the replication history. Later positions compare greater."""

    term: int
    """Increases with each new master. Set to the Unix time of its first stamp, or the previous term
    plus 1."""
    sequence: int
    """Stamp counter that keeps increasing across terms."""
    history: str
    """The short replication IDs of the original and current masters, as LINEAGE.ID."""
    parent: str = NO_PARENT
    """The `history` that this one branched off."""
    branch: int = 0
    """The last `sequence` of the parent that this history contains."""

    @property
    def lineage(self) -> str:
        """The deployment identifier. Stamps from different lineages are not comparable."""
        return self.history.rpartition(".")[0]

    @property
    def code(self) -> str:
        """The library source including this stamp, for FUNCTION LOAD REPLACE."""
        return f"{LIBRARY_CODE}\n{STAMP_PREFIX} {' '.join(map(str, structs.astuple(self)))}"


def parse(text: bytes) -> PositionStamp | None:
    """Return the first stamp in `text`, or None if not found."""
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
