"""`archive status`: compare a backup with the live server.

A chain is a snapshot and the unbroken replication stream after it.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from threading import Event

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.access.redis import backlog, client
from sturdis.access.redis.client import Link
from sturdis.data.archive import layout, lease, segments
from sturdis.data.archive.advice import Advice
from sturdis.data.archive.faults import Fault
from sturdis.data.archive.layout import Chain, Proof
from sturdis.data.archive.lease import ArchiverRecord
from sturdis.data.archive.losses import QuietLoss
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage, limits, stale_snapshot
from sturdis.data.archive.stream.inventory import ArchivedChain, describe
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.loss.loss_detection import Shrinkage
from sturdis.data.archive.stream.primary import USE_EXPORTS, Continued, Primary, lost_master
from sturdis.data.archive.stream.wire import NOISE_BYTES, Pending, StreamError
from sturdis.data.archive.stream.writer import replicas, stamps
from sturdis.errors import ArchiveError, SturdisError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.facts import Unseen
from sturdis.model.target import TargetRequest

STORED_WITHIN = 5.0
"""Seconds within which a healthy archiver stores a write, with a wide margin; see `patience`."""

LONGEST_EVERY = 60.0
"""The maximum time any backup process buffers a write before storing it."""

LOOK_SECONDS = 0.2

PING_BYTES = len(b"*1\r\n$4\r\nPING\r\n")

FOR_A_CLUSTER = f"{USE_EXPORTS}\nThis backs up the queues of all masters"

NO_ARCHIVER = "no backup process is connected to the server, so its writes are not backed up"


class Status(Struct, frozen=True):
    """Whether the archive of a server is restorable and current."""

    chain: ArchivedChain | None
    """The newest chain."""
    behind: int | None
    """Bytes that the server wrote and that are not stored; None if unknown."""
    proof: Proof | None
    """The last test restore."""
    problems: tuple[str, ...]
    """Why the check fails; empty if the archive has no gap and has the server's last write."""
    losses: tuple[Shrinkage, ...] = ()
    """Data that only the archive still holds. Certain losses are also in `problems`."""
    notes: tuple[str, ...] = ()
    """Remarks that do not fail the check."""
    advice: Advice | None = None
    faults: tuple[Fault, ...] = ()
    """The `problems` of the archive itself, with their codes."""
    of_failed_jobs: tuple[QuietLoss, ...] = ()
    """Recent flushes and restarts in which only failed jobs were lost."""


class Coverage(Struct, frozen=True):
    """How much of a server's replication stream a store had at some moment."""

    chains: tuple[Chain, ...]
    newest: ArchivedChain | None
    acknowledged: int | None = None
    """The highest offset acknowledged by an archiver of any store; None without an archiver."""
    lacking: str = ""
    """Why the store may lack writes although an archiver has acknowledged them."""


def status(address: str, target: TargetRequest | None) -> Status:
    """Return whether an archive is restorable and current.

    Args:
        address: The store's address.
        target: The archived server; None checks only the store.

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
        return status_of(store, link, advice=Advice.from_server(str(store), server))


def status_of(
    store: Store, link: Link | None, name: str = "TARGET", *, advice: Advice | None = None
) -> Status:
    """Run `status` on an open store and connection. `advice` or `name` names the server.

    Raises:
        SturdisError: As for `status`.
    """
    info = None if link is None else client.info(link, "replication")
    archiver = lease.read(store)
    lag_bytes, faults = None, list[Fault]()
    if link is not None and isinstance(info, Mapping):
        coverage = await_coverage(store, link, info, patience(archiver))
        lag_bytes, faults = _compare(info, coverage, patience(archiver))
        if coverage.acknowledged is None:
            faults += _backlog_faults(link)
    else:
        coverage = _coverage(store)
    if isinstance(info, Unseen):
        faults.append(
            Fault("unknown", f"cannot check whether the backup is current: {info.reason}")
        )
    if advice is None:
        advice = Advice(str(store), _archived(store, coverage.chains) if name == "TARGET" else name)
    review = loss_detection.reviewed(store)
    losses = loss_detection.listed(store, coverage.chains, review)
    test_result, test_problems = proof_problems(store, archiver)
    unreadable = limits.restore_problems(store, coverage.chains, test_result)
    faults = [*_chain_faults(store, coverage, advice), *faults]
    faults += (
        Fault("unproven", problem, advice.suggest_restore_test()) for problem in test_problems
    )
    faults += (Fault("no_reader", problem) for problem in unreadable)
    problems = [str(fault) for fault in faults]
    advice_args = (advice.store, advice.target, advice.options)
    problems += (
        f"{loss}: {loss.format_advice(*advice_args)}" for loss in losses if not loss.unknown
    )
    notes = list(_notes(coverage.newest, losses, archiver))
    if link is not None and coverage.newest and (risk := stale_snapshot.read_risk(link.address)):
        notes.append(f"{risk.what}: {risk.why}. To fix this {risk.fix}")
    return Status(
        chain=coverage.newest, behind=lag_bytes, proof=test_result, problems=tuple(problems), losses=tuple(losses),
        notes=tuple(notes), advice=advice, faults=tuple(faults),
        of_failed_jobs=tuple(review.of_failed_jobs),
    )  # fmt: skip


def _backlog_faults(link: Link) -> Iterator[Fault]:
    """Yield a fault if the server lacks the memory for a backup process to attach."""
    info = client.info(link)
    if not isinstance(info, Unseen) and (shortfall := backlog.shortfall(info)):
        reason = f"the backup cannot attach: {shortfall.why}"
        yield Fault("no_archiver", f"{reason}. To resume the backup, {shortfall.fix}")


def _archived(store: Store, chains: Sequence[Chain]) -> str:
    """Return the address of the server that was archived last, if a record of it can be read."""
    for chain in reversed(chains):
        for position in reversed(chain.snapshots):
            with suppress(ArchiveError):
                return segments.read_record(store, chain, position).address or "TARGET"
    return "TARGET"


def _chain_faults(store: Store, coverage: Coverage, advice: Advice) -> list[Fault]:
    if coverage.newest is None:
        return [Fault("empty", "nothing is stored yet")]
    faults = [Fault("damaged", problem) for problem in coverage.newest.problems]
    if faults and damage.recorded(store, coverage.chains[-1]):
        fix = "wait for the backup process to take a new snapshot"
        if coverage.acknowledged is None:
            fix += f". If it is not running, start it:\n  {advice.build_archive_command('run')}"
        faults[-1] = replace(faults[-1], fix=fix)
    return faults


def proof_problems(store: Store, archiver: ArchiverRecord | None) -> tuple[Proof | None, list[str]]:
    """Return the last restore test, and any problems with its result or schedule.

    Raises:
        ArchiveError: `archive.store`.
    """
    test_result, problems = None, []
    try:
        test_result = segments.last_proof(store)
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        problems.append(f"cannot read the result of the last restore test: {error.what}")
    # damage is reported by its own record
    if test_result is not None and test_result.differences and not test_result.damaged_chain:
        headline = "the last restore test did not match the server"
        headline = "the last restore test could not run" if test_result.lacks_server else headline
        problems.append(f"{headline}: {test_result.differences[0]}")
    if archiver is not None and archiver.proofs is not None:
        problems += filter(None, [archiver.proofs.describe_problem(test_result, clock.now_ms())])
    return test_result, problems


def _notes(
    newest: ArchivedChain | None, losses: Sequence[Shrinkage], archiver: ArchiverRecord | None
) -> Iterator[str]:
    keep_ms = archiver.proofs.keep_ms if archiver and archiver.proofs else 0
    if losses and keep_ms and losses[0].time_ms < clock.now_ms() - keep_ms:
        since = layout.shown_time(losses[0].time_ms)
        yield (
            "restore points are kept beyond the retention period, until you restore or "
            f"acknowledge the loss at {since}"
        )
    if newest and newest.end_ms > clock.now_ms() + 5 * stamps.TOLERANCE_MS:
        yield (
            "the backup's last write is dated in the future, because the backup process's clock "
            "is or was ahead of this machine's. A restore warns you if this affects it"
        )


def patience(archiver: ArchiverRecord | None) -> float:
    """Return the seconds within which an archiver stores a write, given its `--every`."""
    return STORED_WITHIN + max(0.0, archiver.every_ms / 1000 - 1) if archiver else STORED_WITHIN


def _coverage(store: Store, acknowledged: int | None = None) -> Coverage:
    chains = segments.chains(store)
    return Coverage(chains, describe(store, chains[-1]) if chains else None, acknowledged)


def await_coverage(store: Store, link: Link, info: Mapping[str, str], seconds: float) -> Coverage:
    """Wait until a store has the writes up to the offset in `info`, or no archiver will add them.

    An acknowledgement does not say which store has the write. So the store is read each time that
    another archiver has acknowledged the offset.

    Raises:
        ArchiveError: `archive.none`, `archive.foreign`; `archive.store`.
    """
    end, deadline = replies.number(info, "master_repl_offset"), time.monotonic() + seconds
    checked = 0
    while True:
        offsets = _acknowledged(link, everywhere=checked > 0)
        done = sum(offset >= end for offset in offsets)
        is_last = not offsets or time.monotonic() > deadline or checked == done == len(offsets)
        if done > checked or is_last:
            coverage, checked = _coverage(store, max(offsets, default=None)), done
            if not done or coverage.newest is None or not is_of_server(coverage.newest, info):
                if is_last or done == len(offsets):
                    return coverage
                continue
            gap_reason = missing_tail(link.address, info, coverage.newest)
            if is_last or not gap_reason:
                return replace(coverage, lacking=gap_reason)
        else:
            checked = done  # an archiver may have disconnected
            clock.sleep(LOOK_SECONDS)


def count_archivers(link: Link) -> int:
    """Count the backup processes attached to a server or, if there are none, its replicas."""
    return len(_acknowledged(link))


def _acknowledged(link: Link, *, everywhere: bool = False) -> list[int]:
    """Return the offset that each archiver of a server or of its replicas has acknowledged."""
    info = client.info(link, "replication")
    if isinstance(info, Unseen):
        return []
    archivers = replicas.archivers(info, link.address, everywhere=everywhere)
    return [replies.number(archiver, "offset") for archiver in archivers]


def stored_offset(info: Mapping[str, str]) -> int | None:
    """Return the archiver's acknowledged offset in INFO replication; None if none follows."""
    return max(
        (replies.number(archiver, "offset") for archiver in replies.archivers(info)), default=None
    )


def await_stored(link: Link, offset: int, seconds: float) -> int | None:
    """Wait until an archiver of the server or its replicas acknowledges `offset`.

    Return the last acknowledged offset, which is lower than `offset` after a timeout, or None if no
    archiver is connected.
    """
    deadline = time.monotonic() + seconds
    while True:
        stored = max(_acknowledged(link), default=None)
        if stored is None or stored >= offset or time.monotonic() > deadline:
            return stored
        clock.sleep(LOOK_SECONDS)


def _compare(
    info: Mapping[str, str], coverage: Coverage, seconds: float
) -> tuple[int | None, list[Fault]]:
    """Return the lag in bytes, if it is known, and the faults."""
    end = replies.number(info, "master_repl_offset")
    newest, acknowledged, faults = coverage.newest, coverage.acknowledged, []
    if cause := lost_master(info):
        faults.append(Fault("behind", f"{cause}, so the master's writes are not backed up"))
    if newest is not None and not is_of_server(newest, info):
        message = (
            "the backup's last write is from another server, or from before this one restarted"
        )
        faults.append(Fault("other_server", message))
    if acknowledged is None:
        faults.append(Fault("no_archiver", NO_ARCHIVER))
    if faults or acknowledged is None or newest is None or newest.problems:
        return None, faults
    if acknowledged < end:
        return end - acknowledged, [
            Fault("behind", f"a write was not backed up within {seconds:.0f}s")
        ]
    if coverage.lacking:
        return end - _end_offset(newest), [Fault("behind", coverage.lacking)]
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
    end_message = f"the backup ends at {layout.shown_time(chain.end_ms)}"
    has_writes = _has_writes(server, info, start, end)
    if has_writes is None and end - start <= NOISE_BYTES:
        if (end - start) % PING_BYTES == 0:
            return ""
        return f"{end_message}. Checking for later writes requires the PSYNC permission"
    if has_writes is False:
        return ""
    return (
        f"{end_message}, {end - start} bytes behind the server. It is an old copy, its last segments "
        "are missing, or the backup process writes to another location"
    )


def _end_offset(chain: ArchivedChain) -> int:
    return int(chain.positions[1].rpartition(":")[2])


def _has_writes(server: Address, info: Mapping[str, str], start: int, end: int) -> bool | None:
    """Return whether the backlog has writes between two offsets; None if it is unreadable."""
    # With a wide margin, since a PSYNC that misses the backlog makes the server fork.
    max_bytes = min(replies.number(info, "repl_backlog_size") // 2, 4 * NOISE_BYTES)
    if end - start > max_bytes or start + 1 < replies.number(
        info, "repl_backlog_first_byte_offset"
    ):
        return None
    if not replies.archivers(info):  # an archiver must not connect to this master: ask its replica
        server = next(iter(replicas.in_sync(info, server)), server)
    with suppress(SturdisError, StreamError), Primary(server, Event()) as source:
        first = replies.number(source.info, "repl_backlog_first_byte_offset")
        history = info.get("master_replid", "")
        is_held = first <= start + 1 <= replies.number(source.info, "master_repl_offset") + 1
        if not is_held or source.info.get("master_replid") != history:
            return None
        if not isinstance(source.send_psync(history, start), Continued):
            return None
        pending = Pending(start, 0)
        while remaining := end - start - len(pending):
            if not (received := source.receive(STORED_WITHIN)):
                return None
            pending.feed(received[:remaining])
        return pending.has_data
    return None
