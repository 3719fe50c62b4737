"""`archive prove`: a test restore, compared with the live server at the same offset."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import islice

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import queues
from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.access.redis.client import Link, RefusedError, ask
from sturdis.data.archive import layout, lease, segments, status
from sturdis.data.archive.layout import Chain, Place, Proof
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.primary import lost_master
from sturdis.data.restore.fetching import Tell
from sturdis.data.restore.plan import UpTo
from sturdis.data.restore.run import (
    RestoreRequest,
    Restoring,
    as_it_was,
    require_loaded,
    require_whole,
)
from sturdis.errors import ArchiveError, DataError, TargetError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.bullmq.keys import STATES
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import Command, Reply
from sturdis.model.target import TargetRequest
from sturdis.text.invocation import sturdis

MOST_QUEUES = 100
"""Maximum number of queues to count jobs in. The 800 commands block the server for 1 ms."""

STORED_SECONDS = 60.0
"""How long to wait for the backup to reach the measured offset, on top of `--every`."""

RIGHTS = ("+@read", "+@transaction", "+select", "+time", "~*")
"""The ACL rules that a test restore needs on the live server, beyond a replica's."""

LOOK_SECONDS = 0.1

DAMAGE = damage.CODES
"""Error codes that indicate a damaged backup object."""


class Counted(Struct, frozen=True):
    """A server's key and job counts at a given replication offset."""

    lasting: Mapping[str, int]
    """Keys without an expiry, by database; the others may expire between the two counts."""
    jobs: Sequence[int]
    """Jobs by queue, then by state."""


class Measured(Struct, frozen=True):
    """A live server's key and job counts, with the matching position in its backup."""

    queues: Sequence[Queue]
    place: UpTo
    counted: Counted
    problems: tuple[str, ...] = ()
    """Problems that fail the restore test even if the counts match."""
    losses: tuple[str, ...] = ()
    """Job losses on the server. These fail the test even though the backup is valid."""
    chains: tuple[Chain, ...] = ()
    """The backup's chains, listed after the backup process acknowledged this position."""

    def is_backup_valid(self, proof: Proof) -> bool:
        """Return whether the test restore passed, apart from the server's own losses."""
        return proof.differences == self.losses


def prove(
    target: TargetRequest, address: str, server: str | None, tell: Tell = lambda _step: None
) -> Proof:
    """Restore a backup to the server's current offset, compare them, and save the result.

    Args:
        target: The live server, which is not modified.
        address: The backup location.
        server: The temporary server's binary. Defaults to an installed or the embedded one.
        tell: Called with progress updates.

    Raises:
        ArchiveError: `archive.behind` if the backup is not receiving the server's writes.
        SturdisError: The server is unreachable, or the backup cannot be restored.
    """
    live_server = at_address(target, reads_only=True)
    live_server.require_one_server("archive prove", status.FOR_A_CLUSTER)
    encryption.require_key_early(open_store(address))
    return prove_at(live_server.address, address, server, tell)


def prove_at(
    source: Address, address: str, server: str | None, tell: Tell = lambda _step: None
) -> Proof:
    """Run a restore test against a server whose address and credentials are resolved.

    Raises:
        SturdisError: As for `prove`.
    """
    with Link(source) as link:
        measurement = measure(link, address)
    try:
        return restore_and_compare(measurement, address, server, tell)[0]
    except DataError as error:
        if error.code == "data.newer_server":  # `status` must not pass after that
            failed_result = replace(
                _proof(measurement, (f"{error.what}: {error.why}",)), lacks_server=True
            )
            with suppress(ArchiveError):
                _store(open_store(address), failed_result)
        raise


def restore_and_compare(
    live: Measured, address: str, server: str | None, tell: Tell = lambda _step: None
) -> tuple[Proof, Place]:
    """Finish a test restore after `measure`. Return its result and the snapshot it used.

    Raises:
        SturdisError: As for `prove`.
    """
    try:
        restore = Restoring(RestoreRequest(address, live.place, server), tell, chains=live.chains)
        with as_it_was(restore, for_any_user=True) as (fetched, temp_server):
            require_whole(fetched)
            require_loaded(temp_server)
            return compare(live, temp_server.link, restore.store), restore.selection.snapshot
    except ArchiveError as error:
        if advice := record_failure(live, open_store(address), error):
            error.do = f"{advice}\nTo restore in the meantime, {error.do}"
        raise


def record_failure(live: Measured, store: Store, error: ArchiveError) -> str:
    """Record a failed test if the damage is confirmed, and return advice or an empty string."""
    if (recheck := damage.recheck_after(store, error)) is None:
        return ""
    failed_result = replace(
        _proof(live, (str(recheck.damage),)), damaged_chain=recheck.damage.chain
    )
    with suppress(ArchiveError):
        _store(store, failed_result)
    return recheck.advice


def measure(link: Link, address: str, *, with_losses: bool = True) -> Measured:
    """Count a server's keys and jobs, and wait for the backup to reach that offset.

    If `with_losses` is false, job losses on the server do not fail the restore test.

    Raises:
        ArchiveError: `archive.behind`; `archive.none`, `archive.store`.
        TargetError: `target.not_allowed`.
    """
    try:
        counted_queues = _queues(link)
        position, counts, info = _count(link, counted_queues)
    except RefusedError as error:
        raise TargetError(
            "target.not_allowed",
            "cannot count the server's keys and jobs for the restore test",
            why=str(error),
            do=f"give the backup's Redis user these permissions: {' '.join(RIGHTS)}",
        ) from error
    if cause := lost_master(info):
        raise _behind(address, cause, "fix the replica, or back up the master instead")
    if status.await_stored(link, 0, 0) is None:
        raise _behind(address, "no backup process is connected to the server")
    store = open_store(address)
    seconds = STORED_SECONDS + status.patience(lease.read(store)) - status.STORED_WITHIN
    coverage = status.await_coverage(store, link, info, seconds)
    if (lag_bytes := position.offset - (coverage.acknowledged or 0)) > 0:
        raise _behind(address, f"{lag_bytes} bytes were not backed up within {seconds:.0f}s")
    # Matching counts alone would miss a truncated backup or a server that has lost its keys.
    key_loss = loss_detection.find(store, coverage.chains) if with_losses else None
    losses = (
        (f"{key_loss}: {key_loss.format_advice(str(store), str(link.address))}",)
        if key_loss
        else ()
    )
    problems = (coverage.lacking,) if coverage.lacking else ()
    return Measured(
        queues=counted_queues,
        place=position,
        counted=counts,
        problems=problems,
        losses=losses,
        chains=coverage.chains,
    )


def _behind(address: str, why: str, do: str = "") -> ArchiveError:
    return ArchiveError(
        "archive.behind",
        f"the backup at {address} is not receiving the server's writes",
        why=why,
        do=do
        or (
            "start the backup process, and check its output:\n"
            f"  {sturdis()} archive run TARGET STORE"
        ),
    )


def earlier_clock(live: Link) -> int:
    """Return the earlier of the local and server clocks, as Unix milliseconds.

    A clock that runs ahead would prune restore points that are within the retention.
    """
    local_ms, reply = clock.now_ms(), live.call("TIME")
    match reply:
        case (bytes() as seconds, _microseconds):
            return min(local_ms, 1000 * int(seconds))
    return local_ms


def compare(live: Measured, restored: Link, store: Store) -> Proof:
    """Compare a server that was restored to the measured offset, and store the result."""
    _position, counts, _info = _count(restored, live.queues)
    result = _proof(live, _differences(live.queues, live.counted, counts))
    if result.differences or not live.problems:  # `status` detects these problems directly
        result = _store(store, result)
    return replace(result, differences=(*result.differences, *live.problems, *live.losses))


def _store(store: Store, result: Proof) -> Proof:
    """Store a result so that it sorts last, even if the previous one has a future time."""
    with suppress(ArchiveError):
        if (last := segments.last_proof(store)) and last.time_ms >= result.time_ms:
            result = replace(result, time_ms=last.time_ms + 1)
    segments.store_proof(store, result)
    return result


def _proof(live: Measured, differences: Sequence[str]) -> Proof:
    position = layout.position(live.place.histories[0], live.place.offset)
    keys, jobs = sum(live.counted.lasting.values()), sum(live.counted.jobs)
    return Proof(
        time_ms=clock.now_ms(),
        position=position,
        keys=keys,
        jobs=jobs,
        queues=len(live.queues),
        differences=tuple(differences),
    )


def _queues(link: Link) -> list[Queue]:
    """Return up to `MOST_QUEUES` queues of all databases."""
    all_queues = (queue for _db, names in queues.every_queue(link) for queue in names)
    return list(islice(all_queues, MOST_QUEUES))


def _count(link: Link, counted_queues: Sequence[Queue]) -> tuple[UpTo, Counted, Mapping[str, str]]:
    """Return the offset, the counts and INFO replication, all from one transaction."""
    count_commands: list[Command] = []
    for queue in counted_queues:
        count_commands.append(("SELECT", queue.db or 0))
        count_commands += [(state.count, queue.key(state.part)) for state in STATES]
    infos: list[Command] = [("INFO", "replication"), ("INFO", "keyspace")]
    *_queued, results = ask(link, [("MULTI",), *infos, *count_commands, ("EXEC",)])
    replication, keyspace, *counts = results if isinstance(results, tuple) else ()
    ask(link, [("SELECT", link.db)])
    parts = {name: replies.parts(value) for name, value in _fields(keyspace).items()}
    persistent_keys = {
        name: replies.number(fields, "keys") - replies.number(fields, "expires")
        for name, fields in parts.items()
    }
    jobs = tuple(count for count in counts if isinstance(count, int))
    info = _fields(replication)
    histories = info.get("master_replid", ""), info.get("master_replid2", "")
    position = UpTo(replies.number(info, "master_repl_offset"), histories)
    return (
        position,
        Counted({name: count for name, count in persistent_keys.items() if count}, jobs),
        info,
    )


def _fields(reply: Reply) -> Mapping[str, str]:
    return replies.parse(replies.text(reply))


def _differences(counted_queues: Sequence[Queue], live: Counted, restored: Counted) -> list[str]:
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
