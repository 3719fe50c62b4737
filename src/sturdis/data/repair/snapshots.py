"""Verifies the RDB in an AOF base file, and corrects or salvages it if damaged.

Most of a damaged RDB is usually readable. Lost keys are reported, and records are left out if their
database is ambiguous. See docs/decisions/repair.md#snapshots.
"""

import mmap
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum

from sturdis.data.repair import regions
from sturdis.model import servers
from sturdis.model.aof.resp import Span
from sturdis.model.rdb import checksum, correction, placement, salvage, writer
from sturdis.model.rdb.checksum import RdbCheckResult
from sturdis.model.rdb.placement import DatabaseEvidence
from sturdis.model.rdb.salvage import LostRange, SalvageResult


class BaseState(Enum):
    """The condition of the base file."""

    NONE = "not present, and not needed"
    WHOLE = "whole"
    MENDED = "damaged, but its commands can be repaired"
    CORRECTED = "damaged, but can be corrected using its checksum"
    SALVAGED = "damaged, but the records around the damage can be recovered"
    DAMAGED = "damaged and will be dropped, because no record is readable"
    LOST = "lost"

    @property
    def is_whole(self) -> bool:
        """Whether the base file is intact or not needed."""
        return self in (BaseState.NONE, BaseState.WHOLE)

    @property
    def lacks_records(self) -> bool:
        """Whether keys may have been lost from the base file."""
        return self in (BaseState.SALVAGED, BaseState.DAMAGED, BaseState.LOST)


@dataclass(frozen=True)
class RepairedSnapshot:
    """An RDB after the repair."""

    state: BaseState
    end: int
    """End offset of the RDB in the file; commands may follow it."""
    found: SalvageResult | None = None
    """The salvaged records, or None if no salvage was needed."""

    def iter_chunks(self, text: bytes) -> Iterator[bytes]:
        """Yield the repaired content, given the original file."""
        if self.found is None:
            return regions.iter_slices(text, Span(0, self.end))
        return writer.write(text, self.found)

    @property
    def missing_key_counts(self) -> dict[int, int]:
        """The number of lost keys by database, according to the RDB's size hints."""
        if self.found is None:
            return {}
        return dict(self.found.announced - self.found.kept_key_counts)


_VERSION_AUX_FIELDS = (b"redis-ver", b"valkey-ver")
"""Valid names for the first AUX field in an RDB."""

_COMMAND_START_PATTERN = re.compile(rb"\*[0-9]+\r\n|#TS:")


def is_snapshot(name: str, head: bytes) -> bool:
    """Return whether a file begins with an RDB, even a damaged one."""
    if servers.parse_rdb_format(head) is not None:
        return True
    if _COMMAND_START_PATTERN.match(head):
        return False
    return name.endswith(".rdb") or (any(product in head[:64] for product in _VERSION_AUX_FIELDS))


def verify(text: bytes) -> RdbCheckResult:
    """Verify an RDB. Trailing commands are reported even if the checksum matches."""
    verdict = checksum.verify(text)
    if checksum.has_hidden_commands(text, verdict):
        return replace(verdict, problem="there are commands after the end of the RDB data")
    return verdict


def examine(text: bytes, verdict: RdbCheckResult) -> RepairedSnapshot:
    """Check an RDB for damage. If `text` is an mmap, fix it in place where possible."""
    if verdict.intact:
        return RepairedSnapshot(BaseState.WHOLE, verdict.end)
    mapped: object = text
    if isinstance(mapped, mmap.mmap) and correction.correct(mapped) is not None:
        return RepairedSnapshot(BaseState.CORRECTED, checksum.verify(text).end)
    return salvage_records(text)


def salvage_records(text: bytes) -> RepairedSnapshot:
    """Salvage the readable records from an RDB that cannot be loaded."""
    salvaged = salvage.salvage(text)
    if not len(text):
        return RepairedSnapshot(BaseState.LOST, 0, salvaged)
    state = BaseState.SALVAGED if salvaged.runs or salvaged.doubtful else BaseState.DAMAGED
    return RepairedSnapshot(state, salvaged.end, salvaged)


def assign_databases(
    text: bytes,
    snapshot: RepairedSnapshot,
    seen: Collection[int],
    *,
    evidence: DatabaseEvidence = placement.NO_EVIDENCE,
) -> RepairedSnapshot:
    """Assign a database to the keys whose SELECTDB was lost, or count them as lost.

    Args:
        text: The file contents.
        snapshot: The result of `examine`.
        seen: Databases selected by the incremental files.
        evidence: Keys written to those databases, plus any user-specified database.
    """
    if snapshot.found is None or not snapshot.found.doubtful:
        return snapshot
    written_keys = {
        database: keys for database, keys in evidence.written.items() if database in seen
    }
    salvaged = salvage.apply_evidence(text, snapshot.found, replace(evidence, written=written_keys))
    omitted = (
        LostRange(
            start=run.start,
            end=run.end,
            database=run.database,
            keys=(),
            why="its database is unknown",
        )
        for stretch in salvaged.unplaced
        for run in stretch.runs
    )
    losses = sorted((*salvaged.losses, *omitted), key=lambda loss: loss.start)
    return replace(snapshot, found=replace(salvaged, losses=tuple(losses)))


def collect_lost_keys(losses: Sequence[LostRange]) -> Counter[tuple[int, bytes]]:
    """Return the readable key names in lost regions, with their databases."""
    return Counter((loss.database, key) for loss in losses for key in loss.keys)
