"""Decides which server may start the next backup chain.

See docs/decisions/archive.md#one-server.

A chain is a full resync with the segments of the replication stream after it. Its end marker is an
empty segment that takes the next segment's name, so that nobody can extend the chain.
"""

from collections.abc import Callable, Sequence
from threading import Event

from msgspec import Struct
from msgspec.structs import replace

from sturdis.data.archive.layout import (
    SEGMENT_SUFFIX,
    Chain,
    SegmentObject,
    StreamPosition,
    StreamSegmentHeader,
)
from sturdis.data.archive.notices import ResumePosition
from sturdis.data.archive.process.lease import WATCH_SECONDS, other_writer_error
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import ExistsError, Store, list_after
from sturdis.data.archive.stream import wire
from sturdis.errors import ArchiveError, suppress_codes
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.running_command import get_commands


class Successor(Struct, frozen=True):
    """A server to back up, with the details that tie it to an existing backup."""

    address: str
    histories: tuple[str, ...]
    """The server's current and previous replication IDs."""
    known: str = ""
    """The last backup chain that this server is known to have written."""
    claimed: str = ""
    """The last backup chain of the server that this one claims to replace."""
    ended: ResumePosition | None = None
    """The position after an end marker from an earlier attempt, to avoid a duplicate."""


def find_resume_position(store: Store, chains: tuple[Chain, ...]) -> ResumePosition | None:
    """Return the position to resume from, or None if a full resync is needed.

    Raises:
        ArchiveError: `archive.store`.
    """
    if not chains or chains[-1].find_missing_segments():
        return None
    chain = chains[-1]
    chain_end = None
    with suppress_codes("archive.damaged"):  # keep the damaged chain and start a new one
        chain_end = segments.read_chain_end(store, chain)
    if chain_end is None:
        return None
    last, link = chain_end
    number = (
        last.number + 1 if isinstance(last, StreamSegmentHeader) else chain.snapshots[-1].number
    )
    return ResumePosition(
        chain=chain.name,
        history=last.history,
        number=number,
        offset=link.offset,
        db=last.db,
        time_ms=last.time_ms,
        previous=link.sha256,
    )


def require_successor(
    store: Store, server: Successor, stop: Event, chains: Sequence[Chain] | None = None
) -> tuple[str, ResumePosition | None]:
    """Check that a server may start the next chain. Return the last chain's name and its end.

    Raises:
        ArchiveError: `archive.other_writer`.
    """
    chains = segments.load_chains(store) if chains is None else chains
    complete_chains = tuple(chain for chain in chains if chain.snapshots)
    if not complete_chains:
        return "", None
    position = find_resume_position(store, complete_chains)
    if server.known != complete_chains[-1].name:
        require_same_server(store, complete_chains[-1], position, server)
        require_no_active_writer(store, stop)
    return complete_chains[-1].name, position


def has_grown(store: Store, chains: Sequence[Chain]) -> bool:
    """Return whether the last complete chain has gained a segment since it was listed."""
    for chain in [chain for chain in chains if chain.snapshots][-1:]:
        last_numbers = (stored.next_number for stored in chain.segments[-1:])
        number = max((chain.snapshots[-1].number, *last_numbers))
        objects = list_after(store, "", f"{chain.name}/{number:08}-")
        return any(name.endswith(SEGMENT_SUFFIX) for name, _size in objects)
    return False


def close_last_chain(
    store: Store,
    server: Successor,
    stop: Event,
    confirm: Callable[[], None] = lambda: None,
    chains: Sequence[Chain] | None = None,
) -> ResumePosition | None:
    """Write an end marker so that no other backup process can extend the last chain.

    Return the position after the marker, or None if there is no chain to close. `confirm` is called
    just before writing, and can cancel by raising an exception.

    Raises:
        ArchiveError: `archive.other_writer` if another server or process is writing
            to the backup.
    """
    last_chain, position = require_successor(store, server, stop, chains)
    if not last_chain:
        return None
    confirm()
    return (
        position
        if position is None or position == server.ended
        else _write_end_marker(store, position)
    )


def require_sole_writer(store: Store, chain: Chain, before: frozenset[str]) -> None:
    """Raise an error if another backup process has created a chain in the meantime.

    Raises:
        ArchiveError: `archive.other_writer`.
    """
    competing_chains = (
        {
            stored_chain.name
            for stored_chain in segments.load_chains(store)
            if stored_chain.snapshots
        }
        - before
        - {chain.name}
    )
    if competing_chains:
        raise other_writer_error(
            store, f"another process saved {min(competing_chains)} in the meantime"
        )


def require_same_server(
    store: Store, last_chain: Chain, position: ResumePosition | None, server: Successor
) -> None:
    """Raise `archive.other_writer` if the backup belongs to another server."""
    history = last_chain.history if position is None else position.history
    is_promoted = any(server_history.startswith(history) for server_history in server.histories)
    previous_address = "a server whose record is damaged"
    with suppress_codes("archive.damaged"):
        previous_address = segments.read_record(store, last_chain, last_chain.snapshots[-1]).address
    if not (is_promoted or previous_address == server.address or server.claimed == last_chain.name):
        raise _wrong_server_error(store, previous_address, server.address)


def require_no_active_writer(store: Store, stop: Event) -> None:
    """Raise an error if another process is writing to the backup.

    Raises:
        ArchiveError: `archive.other_writer`.
    """
    before = _read_chain_ends(store)
    stop.wait(WATCH_SECONDS)
    if _read_chain_ends(store) - before:
        raise other_writer_error(store, "the backup grew, although this process saved nothing")


def _read_chain_ends(store: Store) -> set[tuple[str, bool, int]]:
    """Return how far each chain has got, regardless of how its segments are merged."""
    return {
        (chain.name, bool(chain.snapshots), chain.segments[-1].next_number if chain.segments else 0)
        for chain in segments.load_chains(store)
    }


def _write_end_marker(store: Store, position: ResumePosition) -> ResumePosition:
    """Close a chain by writing an empty segment at the next position."""
    body = wire.encode_select(position.db)
    head = StreamSegmentHeader(
        number=position.number,
        history=position.history,
        start=position.offset,
        end=position.offset,
        db=position.db,
        time_ms=position.time_ms,
        previous=position.previous,
        size=len(body),
    )
    content, sha256 = segments.pack_segment(head, body)
    name = (
        f"{position.chain}/"
        f"{SegmentObject(StreamPosition(position.number, position.offset, position.time_ms))}"
    )
    try:
        store.create(name, content)
    except ExistsError as error:
        raise other_writer_error(store, f"{name} already exists with different content") from error
    return replace(position, number=position.number + 1, previous=sha256)


def _wrong_server_error(store: Store, old_address: str, new_address: str) -> ArchiveError:
    adopt_command = DEFAULT_COMMANDS.sturdis(
        "archive", "run", "--adopt", *get_commands().archive_options(), new_address, str(store)
    )
    return ArchiveError(
        "archive.other_writer",
        f"the backup at {store} belongs to another server",
        why=f"it was last written for {old_address}, "
        f"and {new_address} does not share that server's "
        "replication history",
        do="use a separate directory or bucket prefix. If this server has replaced the old one, "
        "run:\n"
        f"  {adopt_command}",
    )
