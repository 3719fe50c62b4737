"""`archive test`: restore a backup and compare it with the live server at the same offset."""

import textwrap
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import queues
from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.access.local.memory_guard import MemoryGuard
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, RestoreTestResult, StreamPosition
from sturdis.data.archive.process import lease, restore_memory
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage, status
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.primary import diagnose_master_link
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.plan import LiveOffset
from sturdis.data.restore.queue_fetching import QueueFetcher
from sturdis.data.restore.run import (
    OTHER_DATA_ERROR_CODES,
    RestoreRequest,
    RestoreSession,
    require_complete_data,
    require_loaded,
    temporary_server_at,
)
from sturdis.errors import ArchiveError, DataError, SturdisError, TargetError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.bullmq.keys import STATES
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import Command, Reply
from sturdis.model.running_command import suggest_archive
from sturdis.model.target import TargetRequest

MAX_QUEUES = 100
"""Maximum number of queues to count jobs in. The 800 commands block the server for 1 ms."""

CATCH_UP_TIMEOUT_SECONDS = 60.0
"""How long to wait for the backup to reach the measured offset, on top of `--every`."""

REQUIRED_ACL_RULES = ("+@read", "+@transaction", "+select", "+time", "~*")
"""ACL rules that a restore test needs on the live server, in addition to replication rules."""


MAX_REASON_CHARACTERS = 400

_NO_MEMORY_PREFIX = "there is not enough memory for a full test: "

DAMAGE_ERROR_CODES = damage.DAMAGE_ERROR_CODES
"""Error codes that indicate a damaged backup object."""


class KeyAndJobCounts(Struct, frozen=True):
    """A server's key and job counts at a given replication offset."""

    lasting: Mapping[str, int]
    """Per-database count of keys without a TTL. Other keys could expire between counts."""
    jobs: Sequence[int]
    """Job counts, ordered by queue and then by state."""


class LiveMeasurement(Struct, frozen=True):
    """A live server's key and job counts, with the matching position in its backup."""

    queues: Sequence[Queue]
    position: LiveOffset
    counted: KeyAndJobCounts
    problems: tuple[str, ...] = ()
    """Problems that fail the restore test even if the counts match."""
    losses: tuple[str, ...] = ()
    """Job losses on the server. These fail the test even though the backup is valid."""
    chains: tuple[Chain, ...] = ()
    """The backup's chains, listed after the backup process acknowledged this position."""

    def list_bases_with_jobs(self) -> set[bytes]:
        """Return the key prefixes of the queues that have jobs. Others may be mere lookalikes."""
        counts = enumerate(self.counted.jobs)
        return {self.queues[index // len(STATES)].base_bytes for index, jobs in counts if jobs}

    def is_backup_valid(self, proof: RestoreTestResult) -> bool:
        """Return whether the restore test passed, ignoring data loss on the server itself."""
        return proof.differences == self.losses


def run_restore_test(
    target: TargetRequest,
    address: str,
    server: str | None,
    on_progress: ProgressCallback = lambda _step: None,
) -> RestoreTestResult:
    """Restore a backup to the server's current offset, compare them, and save the result.

    Args:
        target: The live server, which is not modified.
        address: The backup location.
        server: The temporary server's binary. Defaults to an installed or the embedded one.
        on_progress: Called with progress updates.

    Raises:
        ArchiveError: `archive.behind` if the backup is not receiving the server's writes.
        SturdisError: The server is unreachable, or the backup cannot be restored.
    """
    live_server = at_address(target, reads_only=True)
    live_server.require_one_server("archive test", status.suggest_cluster_backup())
    encryption.require_key_early(open_store(address))
    return run_restore_test_at(live_server.address, address, server, on_progress)


def run_restore_test_at(
    source: Address,
    address: str,
    server: str | None,
    on_progress: ProgressCallback = lambda _step: None,
) -> RestoreTestResult:
    """Run a restore test against a server whose address and credentials are resolved.

    Raises:
        SturdisError: Same as `run_restore_test`.
    """
    with RedisConnection(source) as conn:
        measurement = measure(conn, address)
    try:
        return restore_and_compare(measurement, address, server, on_progress)[0]
    except DataError as error:
        if error.code == "data.newer_server":  # make `status` fail too
            failed_result = replace(
                _build_result(measurement, (f"{error.what}: {error.why}",)), lacks_server=True
            )
            with suppress(ArchiveError):
                segments.append_restore_test(open_store(address), failed_result)
        raise


def restore_and_compare(
    live: LiveMeasurement,
    address: str,
    server: str | None,
    on_progress: ProgressCallback = lambda _step: None,
    *,
    shortage: str = "",
) -> tuple[RestoreTestResult, StreamPosition]:
    """Finish a test restore after `measure`. Return its result and the snapshot it used.

    Only the queues are restored if the whole dataset cannot be loaded, or if `shortage` says why it
    would not fit in memory.

    Raises:
        SturdisError: Same as `run_restore_test`.
    """
    try:
        request = RestoreRequest(address, live.position, server)
        session = RestoreSession(request, on_progress, chains=live.chains)
        left_out = shortage and _NO_MEMORY_PREFIX + shortage
        try:
            return _load_and_compare(live, session, left_out), session.selection.snapshot
        except SturdisError as error:
            if left_out or error.code not in OTHER_DATA_ERROR_CODES:
                raise
            prefix = _NO_MEMORY_PREFIX if error.code == "server.no_memory" else ""
            left_out = prefix + textwrap.shorten(error.why, MAX_REASON_CHARACTERS)
        return _load_and_compare(live, session, left_out), session.selection.snapshot
    except ArchiveError as error:
        if advice := record_failure(live, open_store(address), error):
            error.do = f"{advice}\nTo restore in the meantime, {error.do}"
        raise


def _load_and_compare(
    live: LiveMeasurement, session: RestoreSession, left_out: str
) -> RestoreTestResult:
    fetcher = QueueFetcher(live.list_bases_with_jobs(), must_filter=True) if left_out else None
    with (
        MemoryGuard(restore_memory.build_memory_error).running(),
        temporary_server_at(session, for_any_user=True, fetcher=fetcher) as (fetched, temp_server),
    ):
        require_complete_data(fetched)
        require_loaded(temp_server)
        return compare(live, temp_server.conn, session.store, left_out)


def record_failure(live: LiveMeasurement, store: Store, error: ArchiveError) -> str:
    """Record a failed test if the damage is confirmed, and return advice or an empty string."""
    if (recheck := damage.recheck_after_error(store, error)) is None:
        return ""
    failed_result = replace(
        _build_result(live, (str(recheck.damage),)), damaged_chain=recheck.damage.chain
    )
    with suppress(ArchiveError):
        segments.append_restore_test(store, failed_result)
    return recheck.advice


def measure(conn: RedisConnection, address: str, *, with_losses: bool = True) -> LiveMeasurement:
    """Count a server's keys and jobs, and wait for the backup to reach that offset.

    If `with_losses` is false, job losses on the server do not fail the restore test.

    Raises:
        ArchiveError: `archive.behind`, `archive.none` or `archive.store`.
        TargetError: `target.not_allowed`.
    """
    try:
        counted_queues = _list_queues(conn)
        position, counts, info = _read_counts(conn, counted_queues)
    except RefusedError as error:
        raise TargetError(
            "target.not_allowed",
            "cannot count the server's keys and jobs for the restore test",
            why=str(error),
            do=f"give the backup's Redis user these permissions: {' '.join(REQUIRED_ACL_RULES)}",
        ) from error
    if cause := diagnose_master_link(info):
        raise _backup_behind_error(address, cause, "fix the replica, or back up the master instead")
    if status.wait_until_stored(conn, 0, 0) is None:
        raise _backup_behind_error(address, "no backup process is connected to the server")
    store = open_store(address)
    seconds = (
        CATCH_UP_TIMEOUT_SECONDS
        + status.get_store_timeout(lease.read(store))
        - status.MAX_STORE_DELAY_SECONDS
    )
    coverage = status.wait_for_coverage(store, conn, info, seconds)
    if (lag_bytes := position.offset - (coverage.acknowledged or 0)) > 0:
        raise _backup_behind_error(
            address, f"{lag_bytes} bytes were not backed up within {seconds:.0f}s"
        )
    # Matching counts alone would miss a truncated backup or a server that has lost its keys.
    key_loss = (
        loss_detection.find_last_restart_loss(store, coverage.chains) if with_losses else None
    )
    losses = (
        (f"{key_loss}: {key_loss.format_advice(str(store), str(conn.address))}",)
        if key_loss
        else ()
    )
    problems = (coverage.lacking,) if coverage.lacking else ()
    return LiveMeasurement(
        queues=counted_queues,
        position=position,
        counted=counts,
        problems=problems,
        losses=losses,
        chains=coverage.chains,
    )


def _backup_behind_error(address: str, why: str, do: str = "") -> ArchiveError:
    return ArchiveError(
        "archive.behind",
        f"the backup at {address} is not receiving the server's writes",
        why=why,
        do=do
        or (
            "start the backup process, and check its output:\n"
            f"  {suggest_archive('run', with_server=True)}"
        ),
    )


def get_conservative_now_ms(live: RedisConnection) -> int:
    """Return the earlier of the local and server clocks, as Unix milliseconds.

    A clock that runs ahead would prune restore points that are within the retention.
    """
    local_ms = clock.now_ms()
    reply = live.call("TIME")
    match reply:
        case (bytes() as seconds, _microseconds):
            return min(local_ms, 1000 * int(seconds))
    return local_ms


def compare(
    live: LiveMeasurement, restored: RedisConnection, store: Store, left_out: str = ""
) -> RestoreTestResult:
    """Compare the restored server with the live measurement and save the result.

    If `left_out` says why only the queues were restored, only the jobs are compared.
    """
    _position, counts, _info = _read_counts(restored, live.queues)
    if left_out:
        live = replace(live, counted=replace(live.counted, lasting={}))
        counts = replace(counts, lasting={})
    differences = _compare_counts(live.queues, live.counted, counts)
    result = replace(_build_result(live, differences), left_out=left_out)
    if result.differences or not live.problems:  # `status` detects these problems directly
        result = segments.append_restore_test(store, result)
    return replace(result, differences=(*result.differences, *live.problems, *live.losses))


def _build_result(live: LiveMeasurement, differences: Sequence[str]) -> RestoreTestResult:
    position = layout.format_position(live.position.histories[0], live.position.offset)
    keys = sum(live.counted.lasting.values())
    jobs = sum(live.counted.jobs)
    return RestoreTestResult(
        time_ms=clock.now_ms(),
        position=position,
        keys=keys,
        jobs=jobs,
        queues=len(live.queues),
        differences=tuple(differences),
    )


def _list_queues(conn: RedisConnection) -> list[Queue]:
    """Return up to `MAX_QUEUES` queues across all databases."""
    all_queues = (queue for _db, names in queues.iter_queues_by_db(conn) for queue in names)
    return list(islice(all_queues, MAX_QUEUES))


def _read_counts(
    conn: RedisConnection, counted_queues: Sequence[Queue]
) -> tuple[LiveOffset, KeyAndJobCounts, Mapping[str, str]]:
    """Return the offset, the counts and INFO replication, all from one transaction."""
    count_commands: list[Command] = []
    for queue in counted_queues:
        count_commands.append(("SELECT", queue.db or 0))
        count_commands += [(state.count, queue.key(state.part)) for state in STATES]
    infos: list[Command] = [("INFO", "replication"), ("INFO", "keyspace")]
    *_queued, results = execute_pipeline(conn, [("MULTI",), *infos, *count_commands, ("EXEC",)])
    replication, keyspace, *counts = results if isinstance(results, tuple) else ()
    execute_pipeline(conn, [("SELECT", conn.db)])
    parts = {name: replies.parse_subfields(value) for name, value in _parse_info(keyspace).items()}
    persistent_keys = {
        name: replies.get_int_field(fields, "keys") - replies.get_int_field(fields, "expires")
        for name, fields in parts.items()
    }
    # SELECT answers with a string. A key of the wrong type answers with an error, and has no jobs.
    jobs = tuple(n if isinstance(n, int) else 0 for n in counts if not isinstance(n, bytes))
    info = _parse_info(replication)
    histories = info.get("master_replid", ""), info.get("master_replid2", "")
    position = LiveOffset(replies.get_int_field(info, "master_repl_offset"), histories)
    return (
        position,
        KeyAndJobCounts({name: count for name, count in persistent_keys.items() if count}, jobs),
        info,
    )


def _parse_info(reply: Reply) -> Mapping[str, str]:
    return replies.parse(replies.as_text(reply))


def _compare_counts(
    counted_queues: Sequence[Queue], live: KeyAndJobCounts, restored: KeyAndJobCounts
) -> list[str]:
    names = sorted({*live.lasting, *restored.lasting})
    differences = [
        f"{name}: {live.lasting.get(name, 0)} keys on the server, {restored.lasting.get(name, 0)} "
        "restored"
        for name in names
        if live.lasting.get(name) != restored.lasting.get(name)
    ]
    queue_states = [(queue, state) for queue in counted_queues for state in STATES]
    pairs = zip(queue_states, live.jobs, restored.jobs, strict=True)
    return differences + [
        f"{queue}: {live_jobs} jobs {state.name} on the server, {restored_jobs} restored"
        for (queue, state), live_jobs, restored_jobs in pairs
        if live_jobs != restored_jobs
    ]
