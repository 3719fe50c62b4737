"""Removes duplicate keys from a damaged RDB, since servers refuse to load them.

After a lost write, a disk can return stale data, such as a readable page from an older RDB.
Duplicates also occur if part of the file was written twice or a corrupt byte changed a key name.
"""

from array import array
from collections import Counter
from collections.abc import Sequence

from sturdis.model.rdb import databases
from sturdis.model.rdb.databases import RecordRun, iter_key_records
from sturdis.model.rdb.encoding import Data
from sturdis.model.rdb.records import RdbRecord

_PARTITION_COUNT = 64
"""Number of hash partitions. Keys are compared one partition at a time to limit memory use."""

_STALE_DUPLICATE_RATIO = 0.5
"""A run is considered stale if other runs have this fraction of its keys."""


def drop_duplicates(
    data: Data, runs: Sequence[RecordRun]
) -> tuple[list[RecordRun], list[RecordRun]]:
    """Return runs without duplicate keys, and the parts that were dropped.

    Stale runs are dropped entirely, starting with those whose database is uncertain and then the
    shortest. For individual duplicates, one record is kept if they are identical. Otherwise all are
    dropped, since any of them could be corrupt.
    """
    counts = _count_duplicates(data, runs)
    if not counts:
        return list(runs), []
    current = []
    stale = []
    for run in sorted(runs, key=lambda run: (run.certain, run.end - run.start)):
        hashes = [_hash_key(run, record) for record in iter_key_records(data, run)]
        duplicates = [key for key in hashes if counts[key] > 1]
        # If both copies are in this run, dropping the run would lose the key.
        in_run = Counter(duplicates)
        in_other_runs = sum(counts[key] > in_run[key] for key in duplicates)
        if in_other_runs >= _STALE_DUPLICATE_RATIO * run.keys:
            counts.subtract(duplicates)
            stale.append(run)
        else:
            current.append(run)
    current.sort(key=lambda run: run.start)
    unique, dropped = databases.split_out_records(
        data, current, _find_records_to_drop(data, current, counts)
    )
    return unique, stale + dropped


def _find_records_to_drop(data: Data, runs: Sequence[RecordRun], counts: Counter[int]) -> set[int]:
    """Return the offsets of the records to drop so that every key is unique."""
    occurrences: dict[int, list[tuple[bytes, int]]] = {}
    offsets_to_drop: set[int] = set()
    certain: set[int] = set()
    for run in sorted(runs, key=lambda run: not run.certain):
        for record in iter_key_records(data, run):
            key = _hash_key(run, record)
            if key in certain and not run.certain:
                offsets_to_drop.add(record.start)
            elif counts[key] > 1:
                content = data[record.start : record.end]
                occurrences.setdefault(key, []).append((content, record.start))
                if run.certain:
                    certain.add(key)
    for records in occurrences.values():
        identical = len({content for content, _start in records}) == 1
        offsets_to_drop.update(start for _content, start in records[identical:])
    return offsets_to_drop


def _hash_key(run: RecordRun, record: RdbRecord) -> int:
    return hash((run.database, record.key))


def _count_duplicates(data: Data, runs: Sequence[RecordRun]) -> Counter[int]:
    """Count the occurrences of each duplicate key, by key hash."""
    partitions = [array("q") for _ in range(_PARTITION_COUNT)]
    for run in runs:
        for record in iter_key_records(data, run):
            key = _hash_key(run, record)
            partitions[key % _PARTITION_COUNT].append(key)
    duplicates: Counter[int] = Counter()
    for hashes in partitions:
        if len(set(hashes)) < len(hashes):
            duplicates.update({key: count for key, count in Counter(hashes).items() if count > 1})
    return duplicates
