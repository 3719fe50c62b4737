"""Find evidence of whether a restart rolled back the queues that have no events.

See data/archive/rollbacks.py for the rules that both backup modes share.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from sturdis.data.archive import rollbacks, segments
from sturdis.data.archive.layout import Chain
from sturdis.data.archive.losses import QueueGapComparison, StreamLoss
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.chain_start import ChainStartRecord
from sturdis.data.archive.stream.loss import job_inventory
from sturdis.data.archive.stream.loss.deletion_index import slice_chain
from sturdis.data.archive.stream.loss.job_inventory import JobInventory
from sturdis.data.archive.stream.parsing import parse_units
from sturdis.model.bullmq.queues import Queue


@dataclass(frozen=True)
class RestartGap:
    """A restart or failover between the `previous` chain and the snapshot with this `record`."""

    store: Store
    previous: Chain
    loss: StreamLoss
    record: ChainStartRecord

    def evaluate_eventless_queues(
        self,
        comparisons: Mapping[Queue, QueueGapComparison],
        before: JobInventory,
        after: JobInventory,
    ) -> None:
        """Finish the comparisons of the queues that have no events, and lack jobs."""
        record = self.record
        increments = record.increments if isinstance(record.increments, int) else None
        history, _colon, offset = (record.inherited or "").partition(":")
        inherited = int(offset) if history and self.loss.position.startswith(history) else None
        has_all_writes = record.from_aof is True or (inherited or -1) >= self.loss.offset
        is_rollback_certain = any(
            comparison.was_rolled_back and comparison.survivors
            for comparison in comparisons.values()
        )
        total_growth = 0
        for queue, comparison in comparisons.items():
            growth = after.get_id_counter(queue) - before.get_id_counter(queue)
            total_growth += max(0, growth)
            if comparison.events is not None or not comparison.gone:
                continue
            job_inventory.locate_missing_jobs(
                queue, before, after, comparison=comparison, time_ms=record.time_ms
            )
            comparison.lacks_job_not_due = False  # it may have been cancelled
            has_kept_counter = increments is not None and growth >= increments
            # The server was not rolled back, so the jobs have run or were cancelled.
            if (has_all_writes or has_kept_counter) and not is_rollback_certain:
                comparison.lacks_newer_job = False

        suspects = [
            queue
            for queue, comparison in comparisons.items()
            if comparison.lacks_newer_job and not comparison.was_rolled_back
        ]
        if inherited is not None:
            suspects = self._find_queues_with_adds(suspects, inherited)
        elif record.loaded_keys != 0:
            cutoffs = [other.cutoff for other in comparisons.values() if other.cutoff]
            is_recent = record.time_ms - self.loss.time_ms <= rollbacks.MAX_KEY_COUNT_AGE_MS
            lacks_keys = rollbacks.has_loaded_too_few_keys(
                record.loaded_keys or None,
                before.count_keys(),
                increments=increments,
                growth=total_growth,
            )
            if not (is_recent and lacks_keys and rollbacks.is_consistent_snapshot(cutoffs)):
                return
        for queue in suspects:
            comparisons[queue].has_older_snapshot = True

    def _find_queues_with_adds(self, queues: Iterable[Queue], offset: int) -> list[Queue]:
        """Return the queues whose ID counters changed after an offset of the previous chain."""
        counters = {(queue.db or 0, queue.key(b"id")): queue for queue in queues}
        changed = []
        for segment in segments.read_intact(self.store, slice_chain(self.previous, offset)):
            if not counters:
                break
            for unit in parse_units(segment):
                for db, _name, args in unit.writes if unit.offset >= offset else ():
                    if args[1:] and (queue := counters.pop((db, args[1]), None)):
                        changed.append(queue)
        return changed
