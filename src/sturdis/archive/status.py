"""`archive status`: compares what is in the store with the server that takes the writes."""

import time
from collections.abc import Mapping
from contextlib import suppress
from threading import Event

from msgspec import Struct

from sturdis import replies
from sturdis.address import Address
from sturdis.archive import damage, layout, replicas, segments, shrinkage
from sturdis.archive.inventory import ArchivedChain, describe
from sturdis.archive.layout import Proof
from sturdis.archive.primary import USE_EXPORTS, Continued, Primary, lost_master
from sturdis.archive.shrinkage import Shrinkage
from sturdis.archive.store import Store, open_store
from sturdis.archive.stream import NOISE_BYTES, Pending, StreamError
from sturdis.errors import SturdisError
from sturdis.facts import Unseen
from sturdis.local import clock
from sturdis.reach.server import at_address
from sturdis.redis import client
from sturdis.redis.client import Link
from sturdis.target import TargetRequest

STORED_WITHIN = 5.0
"""Seconds within which a healthy archiver stores a write, with a wide margin."""

LOOK_SECONDS = 0.2

PING_BYTES = len(b"*1\r\n$4\r\nPING\r\n")

FOR_A_CLUSTER = f"{USE_EXPORTS} of all masters"

NO_ARCHIVER = "no archiver follows the server: its writes are not stored"


class Status(Struct, frozen=True):
    """Whether the archive of a server is restorable and current."""

    chain: ArchivedChain | None
    """The newest chain."""
    behind: int | None
    """Bytes that the server wrote and that are not stored; None: unknown."""
    proof: Proof | None
    """The last test restore."""
    problems: tuple[str, ...]
    """Empty: the listing shows no gap, and the server, if one was named, has no later write."""
    losses: tuple[Shrinkage, ...] = ()
    """What only the archive holds. Those that are certain are among the problems too."""


def status(address: str, target: TargetRequest | None) -> Status:
    """Return whether an archive is restorable and current.

    Args:
        address: The store's address.
        target: The archived server; None: only the store is checked.

    Raises:
        UsageError: An address is not valid.
        ArchiveError: `archive.none`, `archive.foreign`; `archive.store`.
        TargetError: The server cannot be reached.
    """
    store = open_store(address)
    if target is None:
        return status_of(store, None)
    server = at_address(target, reads_only=True)
    server.require_one_server("archive status", FOR_A_CLUSTER)
    with Link(server.address) as link:
        return status_of(store, link, server.name)


def status_of(store: Store, link: Link | None, name: str = "TARGET") -> Status:
    """Do the same for an open store and connection; `name` is that of the server in advice.

    Raises:
        SturdisError: As for `status`.
    """
    info = None if link is None else client.info(link, "replication")
    acknowledged = None
    if link is not None and isinstance(info, Mapping):  # first, so that the listing has it all
        end = replies.number(info, "master_repl_offset")
        acknowledged = await_stored(link, end, STORED_WITHIN)
    chains = segments.chains(store)
    newest = describe(store, chains[-1]) if chains else None
    problems = list(newest.problems) if newest else ["nothing is stored yet"]
    if chains and problems and damage.recorded(store, chains[-1]):
        problems[-1] += f"; {damage.RECORDED}"
    behind = None
    if isinstance(info, Unseen):
        problems.append(f"whether it is up to date is not known: {info.reason}")
    elif link is not None and info is not None:
        behind, found = _compare(link.address, info, acknowledged, newest)
        problems += found
    losses = shrinkage.listed(store, chains, shrinkage.reviewed(store))
    problems += [f"{one}: {one.advice(str(store), name)}" for one in losses if not one.unknown]
    proof = segments.last_proof(store)
    if proof is not None and proof.differences and not proof.damaged_chain:  # that has its record
        problems.append(f"the last restore was not what the server had: {proof.differences[0]}")
    return Status(newest, behind, proof, tuple(problems), tuple(losses))


def stored_offset(info: Mapping[str, str]) -> int | None:
    """Return the archiver's acknowledged offset in INFO replication; None: no archiver."""
    return max((replies.number(one, "offset") for one in replies.archivers(info)), default=None)


def await_stored(link: Link, offset: int, seconds: float) -> int | None:
    """Wait until an archiver of the server or its replicas acknowledges `offset`.

    Return the last acknowledged offset, which is lower after a timeout; None: there is no archiver.
    """
    deadline = time.monotonic() + seconds
    while True:
        info = client.info(link, "replication")
        found = () if isinstance(info, Unseen) else replicas.archivers(info, link.address)
        stored = max((replies.number(one, "offset") for one in found), default=None)
        if stored is None or stored >= offset or time.monotonic() > deadline:
            return stored
        clock.sleep(LOOK_SECONDS)


def _compare(
    server: Address, info: Mapping[str, str], acknowledged: int | None, newest: ArchivedChain | None
) -> tuple[int | None, list[str]]:
    """Return the lag in bytes, if it is known, and the problems."""
    end = replies.number(info, "master_repl_offset")
    problems = []
    if cause := lost_master(info):
        problems.append(f"{cause}: the master's writes are not stored")
    if newest is not None and not is_of_server(newest, info):
        problems.append("the last stored write is not of this server, or from before its restart")
    if acknowledged is None:
        problems.append(NO_ARCHIVER)
    if problems or acknowledged is None or newest is None or newest.problems:
        return None, problems
    if acknowledged < end:
        return end - acknowledged, [f"a write is not stored after {STORED_WITHIN:.0f} s"]
    if lacking := missing_tail(server, info, newest):
        return end - _end_offset(newest), [lacking]
    return 0, []


def is_of_server(chain: ArchivedChain, info: Mapping[str, str]) -> bool:
    """Return whether a chain ends within the replication history of the server."""
    if info.get("master_replid", "").startswith(chain.history):
        return True
    promoted_at = replies.number(info, "second_repl_offset")
    is_previous = info.get("master_replid2", "").startswith(chain.history)
    return is_previous and _end_offset(chain) < promoted_at


def missing_tail(server: Address, info: Mapping[str, str], chain: ArchivedChain) -> str:
    """Return why a chain may lack writes up to the offset in `info`; empty if it lacks none.

    An archiver acknowledges PINGs without storing them, and it may write to another store. So the
    bytes between the end of the chain and that offset are read from the server's backlog.
    """
    start, end = _end_offset(chain), replies.number(info, "master_repl_offset")
    if start >= end:
        return ""
    ends = f"the store ends at {layout.shown_time(chain.end_ms)}"
    has_writes = _has_writes(server, info, start, end)
    if has_writes is None and end - start <= NOISE_BYTES:
        if (end - start) % PING_BYTES == 0:
            return ""
        return f"{ends}; whether the server wrote since is not known: that needs PSYNC"
    if has_writes is False:
        return ""
    return (
        f"{ends}, {end - start} bytes before the server: it is an old copy, or has lost its last "
        "segments"
    )


def _end_offset(chain: ArchivedChain) -> int:
    return int(chain.positions[1].rpartition(":")[2])


def _has_writes(server: Address, info: Mapping[str, str], start: int, end: int) -> bool | None:
    """Return whether the stream changes data between two offsets; None: it cannot be read."""
    # With a wide margin, since a PSYNC that misses the backlog makes the server fork.
    room = min(replies.number(info, "repl_backlog_size") // 2, 4 * NOISE_BYTES)
    if end - start > room or start + 1 < replies.number(info, "repl_backlog_first_byte_offset"):
        return None
    if not replies.archivers(info):  # the master is not meant to see one: ask its replica
        server = next(iter(replicas.in_sync(info, server)), server)
    with suppress(SturdisError, StreamError), Primary(server, Event()) as source:
        first = replies.number(source.info, "repl_backlog_first_byte_offset")
        history = info.get("master_replid", "")
        is_held = first <= start + 1 <= replies.number(source.info, "master_repl_offset") + 1
        if not is_held or source.info.get("master_replid") != history:
            return None
        if not isinstance(source.follow(history, start), Continued):
            return None
        pending = Pending(start, 0)
        while left := end - start - len(pending):
            if not (received := source.receive(STORED_WITHIN)):
                return None
            pending.feed(received[:left])
        return pending.has_data
    return None
