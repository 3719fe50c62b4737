"""Keeps a restore from repeating an earlier one that neither the server nor the backup shows."""

import secrets
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Literal

from msgspec.structs import replace

from sturdis.access.bullmq import history
from sturdis.access.bullmq.export_format import JobLine, is_in_flow
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import live
from sturdis.data.archive.exports.records import ServerCounters
from sturdis.data.archive.records import receipts
from sturdis.data.archive.records.losses import RestoreMarkers
from sturdis.data.archive.records.receipts import QueueReceipt, RestoreReceipt
from sturdis.data.archive.stores.store import Store
from sturdis.data.ledger import rollbacks
from sturdis.data.ledger.verdict import MissingJob
from sturdis.data.restore.queues import pauses
from sturdis.data.restore.queues.flush_baseline import FlushBaseline
from sturdis.data.restore.queues.outcomes import BlindSpot, QueueRestoreOutcome, RestoreDoubts
from sturdis.errors import ArchiveError, SturdisError, TargetError
from sturdis.model import address
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import as_int

EarlierRestore = Literal["none", "possible", "here"]
"""Whether a job could run after a restore. `here` means that it was written to this server."""


class EarlierRestores:
    """Looks up lost jobs in the receipts of restores whose markers are not on the server.

    Args:
        store: The backup location.
        conn: The server that is being restored to.
        target: That server's name, as returned by `get_target_name`.
        is_read_only: Whether the backup location refuses receipts.
    """

    def __init__(
        self, store: Store, conn: RedisConnection, target: str, *, is_read_only: bool
    ) -> None:
        self._store = store
        self._conn = conn
        self._target = target
        self._is_read_only = is_read_only
        info = _read_server_info(conn)
        self._run_id = info.get("run_id", "")
        self._started_ms = rollbacks.find_start_ms(info, clock.now_ms()) or 0
        self._receipts: list[RestoreReceipt] = []
        self._by_queue: dict[Queue, list[tuple[RestoreReceipt, QueueReceipt]]] = {}
        self._has_unreadable_receipt = False
        self.doubts = RestoreDoubts()

    def load(self, lost_ms: int) -> None:
        """Read the receipts for the jobs that were lost at or after a time."""
        stored = [*receipts.iter_since(self._store, lost_ms)]
        self._receipts = [*filter(None, stored)]
        self._by_queue = {}
        self._has_unreadable_receipt = None in stored

    def has_restarted_since(self, time_ms: int) -> bool:
        """Return whether the server's uptime shows that it started after a time."""
        return self._started_ms - rollbacks.UPTIME_ERROR_MS > time_ms

    def may_be_wiped(self, noticed_ms: int, known: FlushBaseline) -> bool:
        """Return whether the server may have been restarted or flushed since a time."""
        return self.has_restarted_since(noticed_ms) or known.may_lack_flush(self._counters)

    def find_blind_spot(self, *, was_wiped: bool) -> BlindSpot | None:
        """Return why a restore may have left no trace, if the backup missed it."""
        # A restore by 0.6.0 has stored no receipt, and a restart or a flush erases the markers.
        if was_wiped:
            return "wiped"
        return "no_receipt" if self._is_read_only or self._has_unreadable_receipt else None

    @cached_property
    def _counters(self) -> ServerCounters:
        # This is read late, since an unrecorded loss takes its baseline from the live server.
        with Masters(self._conn) as masters:
            return live.read_counters(masters)

    def has_queue(self, queue: Queue) -> bool:
        """Return whether there is a receipt that can apply to a queue."""
        return bool(self._list_receipts(queue))

    def find(
        self, queue: Queue, job: JobLine, lost_ms: int, blind_spot: BlindSpot | None
    ) -> EarlierRestore:
        """Return whether a job was restored after its loss, and could run then."""
        is_in_doubt = blind_spot or self.has_queue(queue)
        if not (is_in_doubt and could_have_started(job, clock.now_ms())):
            return "none"
        timestamp = as_int(to_bytes(job.fields["timestamp"]))
        matches = [
            receipt
            for receipt, part in self._list_receipts(queue)
            # The ledger has already judged the job by the restores up to `restored_ms`.
            if part.has_job(to_bytes(job.id), timestamp, lost_ms)
            and receipt.time_ms > job.restored_ms
        ]
        if not (matches or blind_spot):
            return "none"
        self.doubts.queues.add(queue)
        if any(map(self._is_same_server, matches)):
            return "here"
        # After a restart, this server cannot be recognized under another address.
        self.doubts.other_targets.update(receipt.target for receipt in matches)
        self.doubts.blind_spots.update(filter(None, [blind_spot]))
        return "possible"

    def _list_receipts(self, queue: Queue) -> Sequence[tuple[RestoreReceipt, QueueReceipt]]:
        if queue not in self._by_queue:
            name = _resolve_database(self._conn, queue)
            self._by_queue[queue] = [
                (receipt, part)
                for receipt in self._receipts
                for part in receipt.queues
                if part.queue == name and not self._has_markers(receipt, part, queue)
            ]
        return self._by_queue[queue]

    def _has_markers(self, receipt: RestoreReceipt, part: QueueReceipt, queue: Queue) -> bool:
        with Masters(self._conn) as masters:
            stage = history.read_restore_stage(masters.get_connection(queue), queue, receipt.token)
        return part.has_markers(stage)

    def _is_same_server(self, receipt: RestoreReceipt) -> bool:
        has_same_process = bool(receipt.run_id) and receipt.run_id == self._run_id
        return receipt.target == self._target or has_same_process


def get_target_name(server: ConnectedServer) -> str:
    """Return the name that identifies a server in a receipt."""
    name = server.name
    return str(address.parse(name).without_login()) if address.has_scheme(name) else name


@contextmanager
def recording_restore(
    store: Store,
    server: ConnectedServer,
    outcomes: Sequence[QueueRestoreOutcome],
    warn: Callable[[SturdisError], None],
    conn: RedisConnection,
) -> Iterator[Callable[[], None]]:
    """Store a receipt before the block writes jobs, and list those jobs in it afterwards.

    Yields a function that raises `target.changed` if a queue has been deleted since the receipt.
    A backup that cannot be written does not stop the restore. `warn` is called with its error.
    """
    with Masters(conn) as masters:  # raising the ID counter may erase the only proof of a loss
        files = {outcome.queue: outcome.unrecorded_files for outcome in outcomes}
        history.record_deletions(masters, files, clock.now_ms())
    writer = _ReceiptWriter(store, [outcome for outcome in outcomes if outcome.lost_period])
    try:
        writer.start(conn, get_target_name(server))
    except ArchiveError as error:
        warn(error)
    try:
        yield partial(writer.require_token, conn)
    finally:
        # Without its list of jobs, the receipt applies to all jobs of the loss.
        with suppress(SturdisError, RefusedError):
            writer.finish(server)


class _ReceiptWriter:
    """Writes one restore's receipt to the backup, and its token to the server."""

    def __init__(self, store: Store, outcomes: Sequence[QueueRestoreOutcome]) -> None:
        self._store = store
        self._outcomes = outcomes
        self._token = secrets.token_hex(8)
        self._queues_with_token: set[Queue] = set()
        self._receipt: RestoreReceipt | None = None

    def start(self, conn: RedisConnection, target: str) -> None:
        if not self._outcomes:
            return
        with Masters(conn) as masters:
            queues = (outcome.queue for outcome in self._outcomes)
            self._queues_with_token = history.record_restore_stage(
                masters, queues, self._token, "begun"
            )
            publishers = (outcome.queue for outcome in self._outcomes if outcome.publishes_event)
            events = history.publish_restore(masters, publishers)
        parts = (
            QueueReceipt(
                queue=_resolve_database(conn, outcome.queue),
                lost_since_ms=outcome.lost_period[0],
                lost_until_ms=outcome.lost_period[-1],
                event=events.get(outcome.queue, ""),
            )
            for outcome in self._outcomes
        )
        receipt = RestoreReceipt(
            token=self._token,
            time_ms=clock.now_ms(),
            target=target,
            run_id=_read_server_info(conn).get("run_id", ""),
            queues=tuple(parts),
        )
        receipts.save(self._store, receipt)
        self._receipt = receipt

    def require_token(self, conn: RedisConnection) -> None:
        with Masters(conn) as masters:
            erased = history.find_erased_restores(masters, self._queues_with_token, self._token)
            erased += pauses.find_resumed_bull_queues(masters, self._outcomes)
        if erased:
            raise TargetError(
                "target.changed",
                f"{erased[0]} was deleted again, so no job was restored",
                why="the deletion has erased this restore's records and pauses",
                do="run the command again to see the new plan",
            )

    def finish(self, server: ConnectedServer) -> None:
        if self._receipt is None:
            return
        # After Ctrl-C, the restore's own connection may have unread replies.
        with server.link() as conn, Masters(conn) as masters:
            files = {outcome.queue: outcome.files for outcome in self._outcomes}
            written = {}
            intact, rewritten = [], set()
            for queue, fields in history.iter_records(masters, files):
                has_token = f"restore@{self._token}".encode() in fields
                if has_token:
                    intact.append(queue)
                elif fields:
                    rewritten.add(queue)
                # Otherwise, the server has lost the markers.
                if has_token or queue not in self._queues_with_token:
                    marked = _iter_marked_jobs(fields, files[queue])
                    written[queue] = frozenset(receipts.digest_job(*job) for job in marked)
            history.record_restore_stage(masters, intact, self._token, "ended")
            # A deletion has taken the restore's event. Without one, a later gap would not show.
            publishers = (outcome.queue for outcome in self._outcomes if outcome.publishes_event)
            history.publish_restore(masters, rewritten.intersection(publishers))
        pairs = zip(self._receipt.queues, self._outcomes, strict=True)
        parts = (replace(part, jobs=written.get(outcome.queue)) for part, outcome in pairs)
        receipts.save(self._store, replace(self._receipt, queues=tuple(parts)))
        receipts.remove_oldest(self._store)


def _iter_marked_jobs(
    fields: Mapping[bytes, bytes], files: Collection[str]
) -> Iterator[tuple[bytes, int]]:
    """Yield the ID and timestamp of each job that the server has restored from these files."""
    for file in files:
        yield from RestoreMarkers().read(history.filter_markers(fields, file))
    # A job that was restored as failed has no marker.
    for batch in (batch for batch in history.parse_batches(fields) if batch.file in files):
        yield from ((job, as_int(added)) for job, added, state in batch.jobs if state == "failed")


def could_have_started(job: JobLine, now_ms: int) -> bool:
    """Return whether a worker can have started a job since an earlier restore."""
    # A flow is restored or skipped as a whole.
    if is_in_flow(job):
        return job.state not in FINISHED_STATES
    return MissingJob.from_line(job).could_start_by(now_ms)


def _resolve_database(conn: RedisConnection, queue: Queue) -> Queue:
    db = conn.db if queue.db is None else queue.db
    return Queue(queue.prefix, queue.name, db or None)


def _read_server_info(conn: RedisConnection) -> Mapping[str, str]:
    info = client.info(conn, "server")
    return info if isinstance(info, dict) else {}
