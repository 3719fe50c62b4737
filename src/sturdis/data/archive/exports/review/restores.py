"""Finds the restores that have written to a queue. Nothing else in export mode reads their records.

jobs.lua records each batch next to the jobs, so the two are always deleted or rolled back together.
A flush or a restart erases those records. Only the receipt in the backup then shows the restore.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import cached_property

from sturdis.access.bullmq import history
from sturdis.access.bullmq.export_format import ORPHANED
from sturdis.access.bullmq.history import RestoredBatch
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import ExportQueueState
from sturdis.data.archive.exports.review.open_losses import OpenLosses
from sturdis.data.archive.exports.review.period import Period
from sturdis.data.archive.records import receipts
from sturdis.data.archive.records.losses import RestoreMarkers, parse_restore_marker
from sturdis.data.archive.records.receipts import QueueReceipt, RestoreReceipt
from sturdis.data.archive.stores.store import Store
from sturdis.data.ledger.queues import QueueHistory
from sturdis.data.ledger.restores import (
    Restore,
    RestoredJob,
    enter_restore,
    reopen_empty_runs,
)
from sturdis.data.ledger.table import SUPERSEDED
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.identity import get_original_id
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.requeue_marks import parse_requeue_marks
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import as_int

_UNTIMED_MS = 1
"""The time of a restore that has none. It then applies only to jobs without any other restore."""

_Markers = Mapping[bytes, bytes]


def list_receipts(store: Store, since_ms: int, names: Collection[str]) -> list[RestoreReceipt]:
    """Return the receipts for jobs lost since a time, if their server has one of these names."""
    return [
        receipt
        for receipt in filter(None, receipts.iter_since(store, since_ms))
        if receipt.run_id in names or receipt.target.rpartition("://")[2] in names
    ]


class RestoreFinder:
    """Reads the restores of each queue, once.

    Args:
        period: The period, with its open losses loaded.
        losses: Those losses.
        server: The live server.
        receipts: The receipts of restores to that server, if it may have lost their records.
        census: The queues as the later export found them, or None if the server itself is read.
            A restore after that point belongs to the next period.
    """

    def __init__(
        self,
        period: Period,
        losses: OpenLosses,
        server: PairedServer,
        receipts: Sequence[RestoreReceipt],
        census: Mapping[Queue, ExportQueueState] | None,
    ) -> None:
        self._period = period
        self._losses = losses
        self._server = server
        self._receipts = receipts
        self._census = census
        self._records: dict[Queue, _QueueRecords] = {}

    def find(self, queue: QueueHistory) -> list[Restore]:
        """Return the restores whose place among a queue's events is known."""
        records = self._read(queue)
        last_ms, _is_complete = self._find_last_batch(queue, records)
        batches = self._iter_batches(queue, records, lambda time_ms: time_ms <= last_ms)
        restores = [*batches, *self._iter_repairs(records)]
        deletions = history.parse_deletions(records.markers, self._period.ledger.file)
        restores += (Restore(time_ms=time_ms, has_found_deletion=True) for time_ms, _ in deletions)
        self._period.was_eviction_restored |= any(kind == "eviction" for _, kind in deletions)
        for receipt in self._receipts:
            for part in receipt.queues:
                is_ours = part.queue == self._server.get_live_name(queue.name)
                if is_ours and not part.has_markers(records.get_stage(receipt.token)):
                    restores.append(self._convert_receipt(queue, receipt, part))

        exported = self._period.feeds[queue.name].exported
        start = event_sort_key(exported.before.last_event if exported else "")
        exported_ms = self._period.base.time_ms + self._period.base.took_ms
        for restore in restores:
            # The export lacks the jobs that ended while it ran, and Bull's receipts have no event.
            is_during_export = queue.is_bull and restore.is_erased and restore.time_ms < exported_ms
            if is_during_export or (restore.event and restore.position < start):
                restore.unseen_until_ms = exported_ms
        return restores

    def enter_untimed(self, queue: QueueHistory, now_ms: int) -> None:
        """Enter what the markers say without a time. Call this after the queue's last event."""
        records, ledger = self._read(queue), self._period.ledger
        last_ms, is_complete = self._find_last_batch(queue, records)
        # The next period enters these batches, but only has the jobs that were lost in this one.
        for restore in self._iter_batches(queue, records, lambda time_ms: time_ms > last_ms):
            reopen_empty_runs(ledger, queue, restore)
        for file, losses in self._list_files(queue).items():
            if is_complete and f"from@{file}".encode() in records.markers:
                self._losses.record_finished_restore(queue.name, losses)
            # Up to 0.7.0, a restore recorded no batches. Its jobs may have run at any time since.
            jobs = [*records.iter_untimed_jobs(file)]
            numbers = (int(job.id) for job in jobs if job.id.isdigit() and not job.state)
            restore = Restore(
                time_ms=_UNTIMED_MS,
                jobs=jobs,
                counter=min(max(numbers, default=0), self._losses.get_counter(queue, losses)),
                losses=losses,
                is_of_new_loss=file == ledger.file,
                has_found_deletion=file == ledger.file and bool(jobs),
                is_erased=history.has_obliterate(records.markers, ledger.file),
                unseen_until_ms=now_ms,
            )
            enter_restore(ledger, queue, restore)
        for job, timestamp in records.iter_corrected_jobs() if queue.is_bull else ():
            condition = "id = ? AND timestamp = ? AND NOT is_lost"
            ledger.update(queue, "is_removed = 1", condition, job, b"%d" % timestamp)

    def _read(self, queue: QueueHistory) -> "_QueueRecords":
        if queue.name not in self._records:
            markers: _Markers = {}
            if self._may_have_news(queue):
                with self._server.select(queue.name) as (conn, live_queue):
                    markers = history.read_all(conn, live_queue)
            self._records[queue.name] = _QueueRecords(markers)
        return self._records[queue.name]

    def _may_have_news(self, queue: QueueHistory) -> bool:
        exported = self._period.feeds[queue.name].exported
        now = self._census.get(queue.name) if self._census else None
        if now is None or self._receipts or self._losses.list_loaded(queue.name):
            return True
        # A restore since the start of the census can have overwritten a stub.
        may_have_stubs = now.counts.get(ORPHANED) or self._period.may_have_evicted_jobs
        if may_have_stubs or not now.progress.has_marks_of(now.before):
            return True
        return bool(now.before.marks) and not (
            exported and now.before.has_marks_of(exported.before)
        )

    def _list_files(self, queue: QueueHistory) -> dict[str, list[int]]:
        """Return the open losses for each file ID that a restore of this queue's jobs can have."""
        files: dict[str, list[int]] = defaultdict(list, {self._period.ledger.file: []})
        for loss in self._losses.list_loaded(queue.name):
            files[loss.file].append(loss.export_ms)
        return files

    def _iter_batches(
        self, queue: QueueHistory, records: "_QueueRecords", is_selected: Callable[[int], bool]
    ) -> Iterator[Restore]:
        files = self._list_files(queue)
        _last_ms, is_complete = self._find_last_batch(queue, records)
        exported = self._period.feeds[queue.name].exported
        exported_ms = exported.before.restored_ms if exported else self._period.base.time_ms
        overlap_end_ms = exported.progress.restored_ms if exported else 0
        for batch in (batch for batch in records.batches if is_selected(batch.time_ms)):
            is_recent = batch.time_ms > exported_ms
            if not (is_recent or batch.file in files):
                continue
            is_own_file = batch.file == self._period.ledger.file
            # A staged job has no place until its merge ends, which may be after the census.
            merged = records.find_restored_jobs(batch.file) if is_complete else ()
            jobs = [
                RestoredJob(job, timestamp, "waiting" if state == "staged" else state)
                for job, timestamp, state in batch.jobs
                if state != "staged" or _identify(job, timestamp) in merged
            ]
            yield Restore(
                time_ms=batch.time_ms,
                jobs=jobs,
                event=batch.event,
                counter=batch.counter,
                losses=files.get(batch.file, ()),
                is_of_new_loss=is_own_file,
                is_recent=is_recent,
                is_in_census=not is_own_file and batch.time_ms <= overlap_end_ms,
                knows_ids=True,
                shows_empty_runs=is_own_file,
            )

    def _find_last_batch(self, queue: QueueHistory, records: "_QueueRecords") -> tuple[float, bool]:
        """Return the time of the last batch before the census, and whether nothing followed it."""
        if self._census is None:
            return float("inf"), True
        if now := self._census.get(queue.name):
            return now.before.restored_ms, now.before.marks == len(records.markers)
        # Either an obliterate has left only the markers, or a restore has created the queue since.
        is_new = bool(records.batches) and bool(self._server.read_states([queue.name]))
        return (0, False) if is_new else (float("inf"), True)

    def _iter_repairs(self, records: "_QueueRecords") -> Iterator[Restore]:
        """Yield each orphan that `queues repair` has put back. In Bull, that has no event."""
        fields = ((to_text(name), to_text(value)) for name, value in records.markers.items())
        for (job, timestamp), mark in parse_requeue_marks(fields).items():
            if mark.time_ms >= self._period.base.time_ms:
                yield Restore(
                    time_ms=mark.time_ms,
                    jobs=[RestoredJob(to_bytes(job), to_bytes(timestamp), "waiting", mark.due_ms)],
                    knows_ids=True,
                    is_repair=True,
                )

    def _convert_receipt(
        self, queue: QueueHistory, receipt: RestoreReceipt, part: QueueReceipt
    ) -> Restore:
        period = range(part.lost_since_ms, part.lost_until_ms + 1)
        losses = self._losses.list_loaded(queue.name)
        return Restore(
            time_ms=receipt.time_ms,
            may_include=lambda job, timestamp: part.may_have_job(job, as_int(timestamp)),
            shows_empty_runs=part.jobs is not None,
            event=part.event,
            losses=[loss.export_ms for loss in losses if self._losses.get_base_ms(loss) in period],
            is_of_new_loss=self._period.base.time_ms in period,
            is_erased=True,
        )


class _QueueRecords:
    """The contents of a queue's `sturdis:removed`."""

    def __init__(self, markers: _Markers) -> None:
        self.markers = markers
        self._restored: dict[str, set[tuple[bytes, int]]] = {}

    @cached_property
    def batches(self) -> list[RestoredBatch]:
        return history.parse_batches(self.markers)

    def get_stage(self, token: str) -> history.RestoreStage | None:
        return history.parse_restore_stage(self.markers.get(f"restore@{token}".encode()))

    def find_restored_jobs(self, file: str) -> set[tuple[bytes, int]]:
        if file not in self._restored:
            self._restored[file] = {
                *RestoreMarkers().read(history.filter_markers(self.markers, file))
            }
        return self._restored[file]

    def iter_untimed_jobs(self, file: str) -> Iterator[RestoredJob]:
        """Yield the marked jobs that no batch lists, and those that a newer job has replaced."""
        batches = (batch for batch in self.batches if batch.file == file)
        listed = {_identify(*job[:2]) for batch in batches for job in batch.jobs}
        for job, timestamp in self.find_restored_jobs(file):
            is_replaced = (
                self.markers.get(b"%b@%d@%b" % (job, timestamp, file.encode())) == b"replaced"
            )
            if is_replaced or _identify(job, b"%d" % timestamp) not in listed:
                yield RestoredJob(job, b"%d" % timestamp, SUPERSEDED if is_replaced else "")

    def iter_corrected_jobs(self) -> Iterator[tuple[bytes, int]]:
        """Yield the outdated jobs that were removed. In Bull, that has no event."""
        markers = history.filter_markers(self.markers, history.OUTDATED_FILE)
        names = (name for name, value in markers if value == b"removed")
        return filter(None, map(parse_restore_marker, names))


def _identify(job: bytes, timestamp: bytes) -> tuple[bytes, int]:
    return get_original_id(job, timestamp), as_int(timestamp)
