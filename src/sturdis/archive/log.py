"""`archive log`: the commands that an archive holds."""

import itertools
from collections.abc import Callable, Iterator

from msgspec import Struct

from sturdis.archive import layout, segments
from sturdis.archive.store import open_store
from sturdis.archive.stream_commands import StreamCommand, commands


class Logged(Struct, frozen=True):
    """A command that a server executed."""

    time_ms: int
    """When the segment that has it ended, about a second later at the most."""
    position: str
    """`restore --to` takes it: the moment before the command, or before its transaction."""
    command: StreamCommand


def log(address: str, wanted: Callable[[StreamCommand], bool]) -> Iterator[Logged]:
    """Yield the commands of an archive that are wanted, the oldest first.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.damaged`; `archive.store`.
    """
    store = open_store(address)
    for chain in segments.chains(store):
        found = itertools.chain.from_iterable(segments.read_objects(store, chain, chain.segments))
        for segment in found:
            for command in commands(segment.body):
                if command.start >= segment.prefix and wanted(command):
                    offset = segment.head.start + command.start - segment.prefix
                    position = layout.position(segment.head.history, offset)
                    yield Logged(segment.head.time_ms, position, command)
