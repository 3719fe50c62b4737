"""Simulate a power failure by discarding a random amount of unsynced data."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from random import Random

from sturdis.drill.faults.rig_fault import extract_job_uuids, find_last_complete_offset
from sturdis.drill.local.shim import DirectoryChange, DirectoryChangeKind, FsyncRecord, Shim
from sturdis.model.aof import guard, manifest

ZERO_FILL_PROBABILITY = 1 / 3
"""Probability of leaving trailing zeros, as on file systems that sync the size before the data."""

INCREMENTAL_AOF_SUFFIX = ".incr.aof"
"""File name suffix of incremental AOFs."""


@dataclass(frozen=True)
class SurvivingData:
    """The content of a file after a power cut."""

    kept: int
    """Length of the file's intact prefix, in bytes."""
    zeros: int
    """Number of zero bytes after the intact part."""


def compute_surviving_data(
    synced: int, size: int, rolls: tuple[float, float, float]
) -> SurvivingData:
    """Return how much of a file survives a power cut.

    Args:
        synced: File size at the start of the last completed fsync, or 0 if none.
        size: The current file size.
        rolls: Three random numbers in [0, 1) that determine how much unsynced data is
            kept, whether zeros follow it, and how many.
    """
    if size <= synced:
        return SurvivingData(size, 0)
    intact = synced + round(rolls[0] * (size - synced))
    zeros = round(rolls[2] * (size - intact)) if rolls[1] < ZERO_FILL_PROBABILITY else 0
    return SurvivingData(intact, zeros)


@dataclass(frozen=True)
class PowerCutLoss:
    """The data that a power cut removed from the incremental AOFs."""

    lost: int
    """The number of bytes lost."""
    unsynced: int
    """Number of bytes not made durable by a file or directory fsync."""
    jobs: tuple[str, ...]
    """UUIDs of jobs whose data is in the lost bytes, or in the torn transaction before them."""
    at_stake: int
    """Number of jobs whose data was not yet fsynced."""


def simulate_power_cut(data: Path, shim: Shim, dice: Random) -> PowerCutLoss:
    """Simulate a power cut on a data directory whose server is stopped.

    File creations, renames and deletions since the directory's last fsync are rolled back from a
    random point onward, because file systems persist them in order. Each file keeps its fsynced
    part and a random amount of the rest, possibly followed by zeros. Missing pages in the middle of
    a file are not simulated.
    """
    records = shim.read_fsync_records()
    before = {
        path: path.read_bytes()
        for path in _list_aof_files(data)
        if path.name.endswith(INCREMENTAL_AOF_SUFFIX)
    }
    synced = {path: _get_synced_size(path, records) for path in before}
    changes = shim.read_unsynced_changes()
    for change in reversed(changes[dice.randint(0, len(changes)) :]):
        _undo_name_change(change, data)
    intact_sizes = {}
    for path in (*_list_aof_files(data), *data.glob("temp-*")):
        synced_size = _get_synced_size(path, records)
        if synced_size is None:
            continue
        rolls = (dice.random(), dice.random(), dice.random())
        remainder = compute_surviving_data(synced_size, path.stat().st_size, rolls)
        intact_sizes[path] = remainder.kept
        os.truncate(path, remainder.kept)
        os.truncate(path, remainder.kept + remainder.zeros)
    shim.refresh_records(durable=True)
    for path in before:
        if not _would_be_loaded(path):
            intact_sizes[path] = 0  # no longer listed in the manifest
    return _measure_loss(before, synced, intact_sizes)


def _measure_loss(
    before: Mapping[Path, bytes],
    synced: Mapping[Path, int | None],
    intact_sizes: Mapping[Path, int],
) -> PowerCutLoss:
    """Compare the incremental AOFs before and after the cut. An unlinked file is lost entirely."""
    lost = unsynced = 0
    lost_jobs = set[str]()
    unsynced_jobs = set[str]()
    for path, content in before.items():
        intact = intact_sizes.get(path, len(content) if path.exists() else 0)
        synced_size = synced[path]
        durable_size = min(intact, len(content) if synced_size is None else synced_size)
        lost += len(content) - intact
        unsynced += max(0, len(content) - durable_size)
        unsynced_jobs.update(extract_job_uuids(content[durable_size:]))
        lost_jobs.update(extract_job_uuids(content[find_last_complete_offset(content[:intact]) :]))
    return PowerCutLoss(lost, unsynced, tuple(sorted(lost_jobs)), len(unsynced_jobs))


def _would_be_loaded(path: Path) -> bool:
    """Return whether the manifest lists the file, or True if there is no manifest."""
    try:
        parsed = manifest.parse(path.with_name(guard.MANIFEST_FILENAME).read_bytes())
    except FileNotFoundError:
        return True
    return os.fsencode(path.name) in {increment.name for increment in parsed.increments}


def _get_synced_size(path: Path, records: Mapping[tuple[int, int], FsyncRecord]) -> int | None:
    """Return the number of fsynced bytes in a file, or None if the shim did not track it."""
    stat = path.stat()
    record = records.get((stat.st_dev, stat.st_ino))
    return record.synced if record else None


def _undo_name_change(change: DirectoryChange, data: Path) -> None:
    """Undo a file creation, rename or deletion, unless it was logged but never happened."""
    before = data / change.before
    after = data / change.after
    match change.kind:
        case DirectoryChangeKind.MADE:
            before.unlink(missing_ok=True)
        case DirectoryChangeKind.RENAMED if not before.exists() and after.exists():
            after.rename(before)
            _restore(change, after)
        case DirectoryChangeKind.REMOVED if not before.exists():
            _restore(change, before)


def _restore(change: DirectoryChange, path: Path) -> None:
    if change.kept is not None and change.kept.exists():
        path.hardlink_to(change.kept)


def _list_aof_files(data: Path) -> list[Path]:
    """Return the files in the AOF directory, or an empty list if the AOF is disabled."""
    return sorted(path for path in (data / guard.AOF_DIRNAME).glob("*") if path.is_file())
