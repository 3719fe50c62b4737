"""Store batch results in a JSON Lines file that supports concurrent appends.

A batch that is on record is not run again, so a record of many hours can be taken in pieces.
"""

import fcntl
import os
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from sturdis.model.report import Verdict

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "docs/drill-record.jsonl"


class Host(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Where a batch ran."""

    cpus: int
    machine: str
    kernel: str
    load: float
    """The one-minute load average at the end of the batch."""


class Batch(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The combined result of several rounds of a drill on one server."""

    drill: str
    server: str
    """Product and version: `redis 7.0.15`."""
    seed: int
    rounds: int
    verdict: Verdict
    acknowledged: int
    lost: int
    """The number of acknowledged jobs that were lost unexpectedly."""
    rounds_lost: int
    """The number of rounds with an unexpected loss."""
    excused: int
    """Acknowledged jobs whose loss is explained by a pending fsync or destroyed data."""
    rounds_excused: int
    configuration: str = "deployment"
    guarded: bool = True
    oldest: int | None = None
    """Age of the oldest lost job when its fault came, in milliseconds."""
    duplicates: Mapping[str, int] = {}
    """The number of duplicate job runs, by cause."""
    figures: Mapping[str, float | None] = {}
    reasons: tuple[str, ...] = ()
    """Why the verdict is not a pass."""
    seconds: float = 0.0
    commit: str = ""
    day: str = ""
    host: Host | None = None

    @property
    def met(self) -> int:
        """The number of rounds that put data at risk. Only these count as trials."""
        return self.rounds - int(self.figures.get("unmet") or 0)

    @property
    def key(self) -> tuple[str, str, str, bool, int, int]:
        """The fields that identify this batch across runs."""
        where = self.drill, self.server, self.configuration, self.guarded
        return *where, self.seed, self.rounds


_DECODER = msgspec.json.Decoder(Batch)


def encode(batch: Batch) -> bytes:
    """Return a batch as one line."""
    return msgspec.json.encode(batch, order="deterministic") + b"\n"


def decode(lines: Iterable[bytes]) -> list[Batch]:
    """Parse batches, keeping the last for each key and skipping truncated lines."""
    batches: dict[tuple[object, ...], Batch] = {}
    for line in lines:
        try:
            batch = _DECODER.decode(line)
        except (msgspec.DecodeError, UnicodeDecodeError):
            continue
        batches[batch.key] = batch
    return list(batches.values())


def read(path: Path = RESULTS) -> list[Batch]:
    """Return the recorded batches, or an empty list if the file does not exist."""
    if not path.exists():
        return []
    return decode(path.read_bytes().splitlines(keepends=True))


def append(batch: Batch, path: Path = RESULTS) -> None:
    """Write a batch to disk, on a line of its own even where a killed writer left half a line."""
    with path.open("ab+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        size = file.seek(0, os.SEEK_END)
        torn = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"
        file.write((b"\n" if torn else b"") + encode(batch))
        file.flush()
        os.fsync(file.fileno())


def remove_batches(keys: "set[tuple[object, ...]]", path: Path = RESULTS) -> None:
    """Atomically remove the batches with these keys, so that they run again."""
    kept = [batch for batch in read(path) if batch.key not in keys]
    new = path.with_suffix(".new")
    new.write_bytes(b"".join(map(encode, kept)))
    new.replace(path)
