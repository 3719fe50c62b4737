"""Keeps a restore from repeating an earlier one that neither the server nor the backup shows."""

import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, cached_property, partial

from msgspec.structs import replace

from sturdis.access.bullmq import history, rules
from sturdis.access.bullmq.export_format import JobLine, is_in_flow, to_bytes
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis import client, keyspace
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.access.redis.masters import Masters
from sturdis.data.archive import receipts
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.losses import RestoreMarkers
from sturdis.data.archive.receipts import QueueReceipt, RestoreReceipt
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore.queues.outcomes import QueueRestoreOutcome
from sturdis.errors import ArchiveError, SturdisError
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER, FINISHED_STATES, Queue
from sturdis.model.replies import as_int


class EarlierRestores:
    """Looks up lost jobs in the receipts of restores whose markers are not on the server.

    Args:
        store: The backup location.
        link: The server that is being restored to.
        target: That server's name, as returned by `get_target_name`.
    """

    def __init__(self, store: Store, link: RedisConnection, target: str) -> None:
        self._store = store
        self._link = link
        self._target = target
        self._is_still_written = cache(partial(segments.is_still_written, store))
        self._receipts: list[RestoreReceipt] = []
        self._by_queue: dict[Queue, list[tuple[RestoreReceipt, QueueReceipt]]] = {}
        self.other_targets: set[str] = set()
        """The other servers to which some of the jobs were restored."""

    def load(self, lost_ms: int) -> None:
        """Read the receipts for the jobs that were lost at or after a time."""
        self._receipts = [*receipts.iter_since(self._store, lost_ms)]
        self._by_queue = {}

    def has_queue(self, queue: Queue) -> bool:
        """Return whether `may_have_run` can be true for any job of a queue."""
        return bool(self._list_receipts(queue))

    def may_have_run(self, queue: Queue, job: JobLine, lost_ms: int) -> bool:
        """Return whether a job was restored to this server after its loss, and could run then."""
        if not self.has_queue(queue) or not _could_have_started(job, clock.now_ms()):
            return False
        timestamp = as_int(to_bytes(job.fields["timestamp"]))
        for receipt, part in self._list_receipts(queue):
            if part.has_job(to_bytes(job.id), timestamp, lost_ms):
                if self._is_same_server(receipt):
                    return True
                self.other_targets.add(receipt.target)
        return False

    def _list_receipts(self, queue: Queue) -> Sequence[tuple[RestoreReceipt, QueueReceipt]]:
        if queue not in self._by_queue:
            name = _resolve_database(self._link, queue)
            self._by_queue[queue] = [
                (receipt, part)
                for receipt in self._receipts
                for part in receipt.queues
                if part.queue == name and not self._has_evidence(receipt, queue)
            ]
        return self._by_queue[queue]

    def _has_evidence(self, receipt: RestoreReceipt, queue: Queue) -> bool:
        """Return whether the markers or the backup show what happened after a restore."""
        with Masters(self._link) as masters:
            if history.has_restore_token(masters.get_connection(queue), queue, receipt.token):
                return True
        return self._is_same_server(receipt) and self._is_still_written(receipt.last_segment)

    def _is_same_server(self, receipt: RestoreReceipt) -> bool:
        has_same_process = bool(receipt.run_id) and receipt.run_id == self._run_id
        return receipt.target == self._target or has_same_process

    @cached_property
    def _run_id(self) -> str:
        return _read_run_id(self._link)


def get_target_name(server: ConnectedServer) -> str:
    """Return the name that identifies a server in a receipt."""
    return server.without_db().name


@contextmanager
def recording_restore(
    store: Store,
    server: ConnectedServer,
    outcomes: Sequence[QueueRestoreOutcome],
    warn: Callable[[SturdisError], None],
    link: RedisConnection,
) -> Iterator[None]:
    """Store a receipt before the block writes jobs, and list those jobs in it afterwards.

    A backup that cannot be written does not stop the restore. `warn` is called with its error.
    """
    outcomes = [outcome for outcome in outcomes if outcome.lost_period]
    receipt = None
    try:
        if outcomes:
            receipt = _start_receipt(store, link, get_target_name(server), outcomes)
    except ArchiveError as error:
        warn(error)
    try:
        yield
    finally:
        # Without its list of jobs, the receipt applies to all jobs of the loss.
        if receipt:
            with suppress(SturdisError, RefusedError), server.link() as new_link:
                receipts.save(store, _add_written_jobs(new_link, receipt, outcomes))
                receipts.remove_oldest(store)


def _start_receipt(
    store: Store, link: RedisConnection, target: str, outcomes: Sequence[QueueRestoreOutcome]
) -> RestoreReceipt:
    token = secrets.token_hex(8)
    parts = []
    with Masters(link) as masters:
        for outcome in outcomes:
            history.record_restore_token(
                masters.get_connection(outcome.queue), outcome.queue, token
            )
            parts.append(
                QueueReceipt(
                    queue=_resolve_database(link, outcome.queue),
                    lost_since_ms=outcome.lost_period[0],
                    lost_until_ms=outcome.lost_period[-1],
                )
            )
    journal = segments.list_since(store, max(part.lost_until_ms for part in parts))
    receipt = RestoreReceipt(
        token=token,
        time_ms=clock.now_ms(),
        target=target,
        run_id=_read_run_id(link),
        last_segment=max(journal, default=""),
        queues=tuple(parts),
    )
    receipts.save(store, receipt)
    return receipt


def _add_written_jobs(
    link: RedisConnection, receipt: RestoreReceipt, outcomes: Sequence[QueueRestoreOutcome]
) -> RestoreReceipt:
    parts = []
    with Masters(link) as masters:
        for part, outcome in zip(receipt.queues, outcomes, strict=True):
            master = masters.get_connection(outcome.queue)
            jobs = frozenset(_iter_marked_jobs(master, outcome))
            has_all_markers = history.has_restore_token(master, outcome.queue, receipt.token)
            parts.append(replace(part, jobs=jobs) if has_all_markers else part)
    return replace(receipt, queues=tuple(parts))


def _iter_marked_jobs(link: RedisConnection, outcome: QueueRestoreOutcome) -> Iterator[str]:
    for file in outcome.files:
        with keyspace.using_database(link, outcome.queue.db):
            fields = history.read_restore_markers(link, outcome.queue, file)
        yield from (receipts.digest_job(*job) for job in RestoreMarkers().read(fields.items()))


def _could_have_started(job: JobLine, now_ms: int) -> bool:
    # A flow is restored or skipped as a whole.
    if job.state == "delayed" and not is_in_flow(job):
        return float(job.place) / DELAY_SCORE_MULTIPLIER <= now_ms + rules.MAX_CLOCK_SKEW_MS
    return job.state not in FINISHED_STATES


def _resolve_database(link: RedisConnection, queue: Queue) -> Queue:
    db = link.db if queue.db is None else queue.db
    return Queue(queue.prefix, queue.name, db or None)


def _read_run_id(link: RedisConnection) -> str:
    info = client.info(link, "server")
    return info.get("run_id", "") if isinstance(info, dict) else ""
