"""Find evidence of whether a restart rolled back the queues that have no events.

See data/ledger/rollbacks.py for the rules that both backup modes share.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from sturdis.data.archive.layout import Chain
from sturdis.data.archive.records import segments
from sturdis.data.archive.records.losses import QueueGapComparison, StreamLoss
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.chain_start import ChainStartRecord
from sturdis.data.archive.stream.loss import job_inventory
from sturdis.data.archive.stream.loss.deletion_index import slice_chain
from sturdis.data.archive.stream.loss.job_inventory import JobInventory
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, parse_units
from sturdis.data.ledger import rollbacks
from sturdis.errors import suppress_codes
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
        inherited = record.get_inherited_offset(self.loss.position)
        self._mark_loaded_jobs(comparisons, before, inherited)
        has_all_writes = record.has_all_writes(self.loss.position, self.loss.offset)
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
            job_inventory.locate_missing_jobs(queue, before, after, comparison)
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
        elif record.loaded_keys != 0 or _has_unrestored_survivors(comparisons, after):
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

    def _mark_loaded_jobs(
        self,
        comparisons: Mapping[Queue, QueueGapComparison],
        before: JobInventory,
        offset: int | None,
    ) -> None:
        """Note the jobs that were in the snapshot. If they are gone, they ran or were cancelled."""
        queues = [
            queue
            for queue, comparison in comparisons.items()
            if comparison.events is None and comparison.gone and comparison.survivors
        ]
        new_keys = find_new_keys(self.store, self.previous, offset) if queues else None
        if new_keys is None:
            return
        for queue in queues:
            ids = (job.id for job in before.jobs(queue))
            comparisons[queue].loaded_ids = frozenset(
                job for job in ids if (queue.db or 0, queue.key(job)) not in new_keys
            )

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


def _has_unrestored_survivors(
    comparisons: Mapping[Queue, QueueGapComparison], after: JobInventory
) -> bool:
    """Return whether the server has older jobs, so its empty start was before the gap."""
    return any(other.survivors and not after.has_marks(name) for name, other in comparisons.items())


def find_new_keys(store: Store, chain: Chain, offset: int | None) -> set[tuple[int, bytes]] | None:
    """Return the jobs and Bull pauses that a chain creates after an offset, or None if unknown."""
    if offset is None or offset < chain.snapshots[0].offset or chain.find_missing_segments():
        return None
    keys: set[tuple[int, bytes]] = set()
    is_new_pause: dict[tuple[int, bytes], bool] = {}
    stream = segments.read_segments(store, chain, slice_chain(chain, offset).segments)
    units = (unit for segment in stream for unit in parse_units(segment) if unit.offset >= offset)
    with suppress_codes(*UNREADABLE_ERROR_CODES):
        for db, name, args in (write for unit in units for write in unit.writes):
            if name in (b"RESTORE", b"SWAPDB"):
                return None
            is_add = name in (b"HSET", b"HMSET") and b"timestamp" in args[2::2]
            if args[1:] and args[1].endswith(
                b":meta-paused"
            ):  # its first write shows if it existed
                is_new_pause.setdefault((db, args[1]), name == b"SET")
            elif is_add:
                keys.add((db, args[1]))
            elif name in DELETE_COMMANDS:
                keys.difference_update((db, key) for key in args[1:])
        return keys | {key for key, is_new in is_new_pause.items() if is_new}
    return None
