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
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive import layout
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.faults import BackupFault
from sturdis.data.archive.layout import Chain, RestoreTestResult
from sturdis.data.archive.process import lease
from sturdis.data.archive.process.lease import ArchiverRecord
from sturdis.data.archive.records import segments
from sturdis.data.archive.records.losses import QuietLoss, StoppedScheduler
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store, list_backup_objects
from sturdis.data.archive.stream import damage, limits, stale_snapshot
from sturdis.data.archive.stream.inventory import ArchivedChain, describe
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.loss.loss_detection import DetectedLoss
from sturdis.data.archive.stream.parsing import StreamError
from sturdis.data.archive.stream.primary import (
    PartialResync,
    ReplicationConnection,
    diagnose_master_link,
    suggest_export_mode,
)
from sturdis.data.archive.stream.wire import MAX_NON_WRITE_BYTES, ReplicationBuffer
from sturdis.data.archive.stream.writer import replicas, stamps
from sturdis.errors import ArchiveError, SturdisError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.closed_losses import ClosedLoss
from sturdis.model.facts import Unavailable
from sturdis.model.target import TargetRequest

MAX_STORE_DELAY_SECONDS = 5.0
"""A generous upper bound on the time to store a write. See `get_store_timeout`."""

MAX_FLUSH_INTERVAL_SECONDS = 60.0
"""The maximum time any backup process buffers a write before storing it."""

POLL_SECONDS = 0.2

PING_BYTES = len(b"*1\r\n$4\r\nPING\r\n")

_ALL_MASTERS_NOTE = "This backs up the queues of all masters"

NO_ARCHIVER_MESSAGE = (
    "no backup process is connected to the server, so its writes are not backed up"
)


class StreamStatus(Struct, frozen=True):
    """The status of a replication backup, including whether it is restorable and current."""

    chain: ArchivedChain | None
    """The newest chain."""
    behind: int | None
    """The backup lag in bytes, or None if unknown."""
    proof: RestoreTestResult | None
    """The latest restore test result."""
    problems: tuple[str, ...]
    """Reasons the check failed. Empty if the backup has no gaps and is up to date."""
    losses: tuple[DetectedLoss, ...] = ()
    """Data that exists only in the backup. Confirmed losses also appear in `problems`."""
    notes: tuple[str, ...] = ()
    """Informational messages that do not fail the check."""
    advice: BackupCommandBuilder | None = None
    faults: tuple[BackupFault, ...] = ()
    """The `problems` that concern the backup itself, with their error codes."""
    stopped_schedulers: tuple[StoppedScheduler, ...] = ()
    of_failed_jobs: tuple[QuietLoss, ...] = ()
    """Recent flushes and gaps in which only failed jobs were lost."""
    auto_restore: bool | None = None
    """Whether the backup process has `--auto-restore`, or None if unknown."""
    closed_losses: tuple[ClosedLoss, ...] = ()


class StreamCoverage(Struct, frozen=True):
    """Describes how much of a server's replication stream has been backed up."""

    chains: tuple[Chain, ...]
    newest: ArchivedChain | None
    acknowledged: int | None = None
    """The highest offset acknowledged by any backup process, or None if none is connected."""
    lacking: str = ""
    """The reason that acknowledged writes may be missing from this backup."""
    objects: Sequence[tuple[str, int]] = ()
    """The listing that the chains come from."""
    is_unverified: bool = False
    """Whether `lacking` only says that the server's backlog could not be read."""


def status(address: str, target: TargetRequest | None) -> StreamStatus:
    """Check whether a backup is restorable and up to date.

    Args:
        address: The backup location.
        target: The source server, or None to check only the backup.

    Raises:
        UsageError: An address is invalid.
        ArchiveError: `archive.none`, `archive.foreign` or `archive.store`.
        TargetError: The server is unreachable.
    """
    store = open_store(address)
    if target is None:
        return check_status(store, None)
    server = at_address(target, reads_only=True)
    server.require_one_server("archive status", suggest_cluster_backup())
    with RedisConnection(server.address) as conn:
        return check_status(
            store, conn, advice=BackupCommandBuilder.from_server(str(store), server)
        )


def check_status(
    store: Store,
    conn: RedisConnection | None,
    name: str = "TARGET",
    *,
    advice: BackupCommandBuilder | None = None,
) -> StreamStatus:
    """Like `status`, but use an open store and connection.

    `advice` or `name` identifies the server in messages.

    Raises:
        SturdisError: Same as `status`.
    """
    info = None if conn is None else client.info(conn, "replication")
    archiver = lease.read(store)
    lag_bytes = None
    faults = list[BackupFault]()
    if conn is not None and isinstance(info, Mapping):
        coverage = wait_for_coverage(store, conn, info, get_store_timeout(archiver))
        lag_bytes, faults = _compare(info, coverage, get_store_timeout(archiver))
        if coverage.acknowledged is None:
            faults += _check_backlog(conn)
    else:
        coverage = _read_coverage(store)
    if isinstance(info, Unavailable):
        faults.append(
            BackupFault("unknown", f"cannot check whether the backup is current: {info.reason}")
        )
    if advice is None:
        advice = BackupCommandBuilder(
            str(store), _find_source_address(store, coverage.chains) if name == "TARGET" else name
        )
    review = loss_detection.load_updated_review(store, dict(coverage.objects))
    losses = loss_detection.list_open_losses(store, coverage.chains, review)
    listings.follow(store, prefixes=loss_detection.list_acceptance_prefixes(losses))
    test_result, test_problems = check_restore_tests(store, archiver)
    unreadable = limits.find_restore_problems(store, coverage.chains, test_result)
    faults = [*_check_newest_chain(store, coverage, advice), *faults]
    faults += (
        BackupFault("unproven", problem, advice.suggest_restore_test()) for problem in test_problems
    )
    faults += (BackupFault("no_reader", problem) for problem in unreadable)
    problems = [str(fault) for fault in faults]
    advice_args = (advice.store, advice.target, advice.options)
    problems += (
        f"{loss}: {loss.format_advice(*advice_args)}" for loss in losses if not loss.unknown
    )
    notes = list(_iter_notes(coverage.newest, losses, archiver))
    if conn is not None and coverage.newest and isinstance(info, Mapping):
        was_written = stale_snapshot.was_file_written(store, coverage.chains, info)
        if risk := stale_snapshot.read_risk(conn.address, was_written=was_written):
            notes.append(f"{risk.what}: {risk.why}. To fix this {risk.fix}")
    return StreamStatus(
        chain=coverage.newest,
        behind=lag_bytes,
        proof=test_result,
        problems=tuple(problems),
        losses=tuple(losses),
        notes=tuple(notes),
        advice=advice,
        faults=tuple(faults),
        stopped_schedulers=tuple(review.stopped_schedulers),
        of_failed_jobs=tuple(review.of_failed_jobs),
        auto_restore=archiver.auto_restore if archiver else None,
        closed_losses=tuple(review.closed),
    )


def _check_backlog(conn: RedisConnection) -> Iterator[BackupFault]:
    """Yield a fault if the server lacks the memory for a backup process to attach."""
    info = client.info(conn)
    if not isinstance(info, Unavailable) and (shortfall := backlog.check_backlog_memory(info)):
        reason = f"the backup cannot attach: {shortfall.why}"
        yield BackupFault("no_archiver", f"{reason}. To resume the backup, {shortfall.fix}")


def _find_source_address(store: Store, chains: Sequence[Chain]) -> str:
    """Return the source server address from the newest readable snapshot record."""
    for chain in reversed(chains):
        for position in reversed(chain.snapshots):
            with suppress(ArchiveError):
                return segments.read_record(store, chain, position).address or "TARGET"
    return "TARGET"


def _check_newest_chain(
    store: Store, coverage: StreamCoverage, advice: BackupCommandBuilder
) -> list[BackupFault]:
    if coverage.newest is None:
        return [BackupFault("empty", "nothing is stored yet")]
    faults = [BackupFault("damaged", problem) for problem in coverage.newest.problems]
    if faults and damage.read_damage_record(store, coverage.chains[-1]):
        fix = "wait for the backup process to take a new snapshot"
        if coverage.acknowledged is None:
            fix += f". If it is not running, start it:\n  {advice.build_archive_command('run')}"
        faults[-1] = replace(faults[-1], fix=fix)
    return faults


def check_restore_tests(
    store: Store, archiver: ArchiverRecord | None
) -> tuple[RestoreTestResult | None, list[str]]:
    """Return the last restore test, and any problems with its result or schedule.

    Raises:
        ArchiveError: `archive.store`.
    """
    test_result, problems = segments.inspect_last_restore_test(store)
    # damage is reported by its own record
    if test_result is not None and test_result.differences and not test_result.damaged_chain:
        headline = "the last restore test did not match the server"
        headline = "the last restore test could not run" if test_result.lacks_server else headline
        problems.append(f"{headline}: {test_result.differences[0]}")
    if archiver is not None and archiver.proofs is not None:
        problems += filter(None, [archiver.proofs.describe_problem(test_result, clock.now_ms())])
    return test_result, problems


def _iter_notes(
    newest: ArchivedChain | None, losses: Sequence[DetectedLoss], archiver: ArchiverRecord | None
) -> Iterator[str]:
    keep_ms = archiver.proofs.keep_ms if archiver and archiver.proofs else 0
    if losses and keep_ms and losses[0].time_ms < clock.now_ms() - keep_ms:
        since = layout.format_time_ms(losses[0].time_ms)
        yield (
            "restore points are kept beyond the retention period, until you restore or "
            f"acknowledge the loss at {since}"
        )
    if newest and newest.end_ms > clock.now_ms() + 5 * stamps.TOLERANCE_MS:
        yield (
            "the backup's last write is dated in the future, because the backup process's clock "
            "is or was ahead of this machine's. A restore warns you if this affects it"
        )


def get_store_timeout(archiver: ArchiverRecord | None) -> float:
    """Return the timeout in seconds for storing a write, based on the `--every` setting."""
    return (
        MAX_STORE_DELAY_SECONDS + max(0.0, archiver.every_ms / 1000 - 1)
        if archiver
        else MAX_STORE_DELAY_SECONDS
    )


def _read_coverage(store: Store, acknowledged: int | None = None) -> StreamCoverage:
    objects = list_backup_objects(store)
    chains = segments.load_chains(store, objects)
    newest = describe(store, chains[-1]) if chains else None
    return StreamCoverage(chains, newest, acknowledged, objects=objects)


@listings.reusing_listings()
def wait_for_coverage(
    store: Store, conn: RedisConnection, info: Mapping[str, str], seconds: float
) -> StreamCoverage:
    """Wait until the backup reaches the offset in `info` or can make no more progress.

    An acknowledgement does not identify the backup location that received the write, so the store
    is rechecked each time another backup process acknowledges the offset.

    Raises:
        ArchiveError: `archive.none`, `archive.foreign` or `archive.store`.
    """
    end = replies.get_int_field(info, "master_repl_offset")
    deadline = time.monotonic() + seconds
    checked = 0
    while True:
        offsets = _read_acked_offsets(conn, everywhere=checked > 0)
        completed = sum(offset >= end for offset in offsets)
        is_last = not offsets or time.monotonic() > deadline or checked == completed == len(offsets)
        if completed > checked or is_last:
            coverage = _read_coverage(store, max(offsets, default=None))
            checked = completed
            if (
                not completed
                or coverage.newest is None
                or not belongs_to_server(coverage.newest, info)
            ):
                if is_last or completed == len(offsets):
                    return coverage
                continue
            gap_reason, is_unverified = _inspect_tail(conn.address, info, coverage.newest)
            if is_last or not gap_reason:
                return replace(coverage, lacking=gap_reason, is_unverified=is_unverified)
        else:
            checked = completed  # an archiver may have disconnected
            clock.sleep(POLL_SECONDS)


def count_archivers(conn: RedisConnection) -> int:
    """Count the backup processes attached to a server or, if there are none, its replicas."""
    return len(_read_acked_offsets(conn))


def _read_acked_offsets(conn: RedisConnection, *, everywhere: bool = False) -> list[int]:
    """Return the offsets acknowledged by backup processes on a server or its replicas."""
    info = client.info(conn, "replication")
    if isinstance(info, Unavailable):
        return []
    archivers = replicas.find_archivers(info, conn.address, everywhere=everywhere)
    return [replies.get_int_field(archiver, "offset") for archiver in archivers]


def wait_until_stored(conn: RedisConnection, offset: int, seconds: float) -> int | None:
    """Wait until a backup process on the server or its replicas acknowledges `offset`.

    Return the last acknowledged offset, which is lower than `offset` after a timeout, or None if no
    archiver is connected.
    """
    deadline = time.monotonic() + seconds
    while True:
        stored = max(_read_acked_offsets(conn), default=None)
        if stored is None or stored >= offset or time.monotonic() > deadline:
            return stored
        clock.sleep(POLL_SECONDS)


def _compare(
    info: Mapping[str, str], coverage: StreamCoverage, seconds: float
) -> tuple[int | None, list[BackupFault]]:
    """Return the lag in bytes (or None if unknown) and any faults."""
    end = replies.get_int_field(info, "master_repl_offset")
    newest = coverage.newest
    acknowledged = coverage.acknowledged
    faults = []
    if cause := diagnose_master_link(info):
        faults.append(BackupFault("behind", f"{cause}, so the master's writes are not backed up"))
    if newest is not None and not belongs_to_server(newest, info):
        message = (
            "the backup's last write is from another server, or from before this one restarted"
        )
        faults.append(BackupFault("other_server", message))
    if acknowledged is None:
        faults.append(BackupFault("no_archiver", NO_ARCHIVER_MESSAGE))
    if faults or acknowledged is None or newest is None or newest.problems:
        return None, faults
    if acknowledged < end:
        return end - acknowledged, [
            BackupFault("behind", f"a write was not backed up within {seconds:.0f}s")
        ]
    if coverage.lacking:
        return end - _end_offset(newest), [BackupFault("behind", coverage.lacking)]
    return 0, []


def belongs_to_server(chain: ArchivedChain, info: Mapping[str, str]) -> bool:
    """Return whether a chain ends within the replication history of the server."""
    if info.get("master_replid", "").startswith(chain.history):
        return True
    promoted_at = replies.get_int_field(info, "second_repl_offset")
    is_previous = info.get("master_replid2", "").startswith(chain.history)
    return is_previous and _end_offset(chain) < promoted_at


def _inspect_tail(
    server: Address, info: Mapping[str, str], chain: ArchivedChain
) -> tuple[str, bool]:
    """Return why a chain may be missing writes, and whether that is only for lack of permission.

    An archiver acknowledges PINGs without storing them, and it may write to another store. So the
    bytes between the end of the chain and that offset are read from the server's backlog.
    """
    start = _end_offset(chain)
    end = replies.get_int_field(info, "master_repl_offset")
    if start >= end:
        return "", False
    end_message = f"the backup ends at {layout.format_time_ms(chain.end_ms)}"
    has_writes = _has_writes(server, info, start, end)
    if has_writes is None and end - start <= MAX_NON_WRITE_BYTES:
        if (end - start) % PING_BYTES == 0:
            return "", False
        return f"{end_message}. Checking for later writes requires the PSYNC permission", True
    if has_writes is False:
        return "", False
    reason = (
        f"{end_message}, {end - start} bytes behind the server. It is an old copy, its last "
        "segments are missing, or the backup process writes to another location"
    )
    return reason, False


def _end_offset(chain: ArchivedChain) -> int:
    return int(chain.positions[1].rpartition(":")[2])


def _has_writes(server: Address, info: Mapping[str, str], start: int, end: int) -> bool | None:
    """Return whether the backlog has writes between two offsets, or None if unreadable."""
    # Leave a wide margin, since a PSYNC that misses the backlog makes the server fork.
    max_bytes = min(replies.get_int_field(info, "repl_backlog_size") // 2, 4 * MAX_NON_WRITE_BYTES)
    if end - start > max_bytes or start + 1 < replies.get_int_field(
        info, "repl_backlog_first_byte_offset"
    ):
        return None
    if not replies.find_archivers(
        info
    ):  # backups must not connect to this master, so query its replica
        server = next(iter(replicas.list_synced_replicas(info, server)), server)
    with suppress(SturdisError, StreamError), ReplicationConnection(server, Event()) as source:
        first = replies.get_int_field(source.info, "repl_backlog_first_byte_offset")
        history = info.get("master_replid", "")
        is_held = first <= start + 1 <= replies.get_int_field(source.info, "master_repl_offset") + 1
        if not is_held or source.info.get("master_replid") != history:
            return None
        if not isinstance(source.send_psync(history, start), PartialResync):
            return None
        pending = ReplicationBuffer(start, 0)
        while remaining := end - start - len(pending):
            if not (received := source.receive(MAX_STORE_DELAY_SECONDS)):
                return None
            pending.feed(received[:remaining])
        return pending.has_data
    return None


def suggest_cluster_backup() -> str:
    """Return the advice for a Redis Cluster, which cannot be backed up through replication."""
    return f"{suggest_export_mode()}\n{_ALL_MASTERS_NOTE}"
