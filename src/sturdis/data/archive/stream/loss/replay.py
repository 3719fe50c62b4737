"""Replay a chain into a data model, to inspect its contents without a server."""

from collections.abc import Callable, Iterator
from itertools import chain as joined
from typing import Generic, Protocol, TypeVar

from sturdis.data.archive.layout import Chain, StreamPosition, StreamSegment
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.loss import snapshot_keys
from sturdis.data.archive.stream.loss.snapshot_keys import SnapshotKey
from sturdis.data.archive.stream.parsing import WriteCommand, WriteUnit, parse_units


class ReplayModel(Protocol):
    """A partial model of a server's data, built from a snapshot and the stream."""

    def load(self, db: int, name: bytes, key: SnapshotKey) -> None:
        """Add a key from a snapshot."""

    def apply(self, write: WriteCommand) -> None:
        """Apply a replicated command."""

    def close(self) -> None:
        """Release the model's memory and temporary files."""


_Model = TypeVar("_Model", bound=ReplayModel)


def find_snapshot_before(chain: Chain, offset: int) -> StreamPosition:
    """Return the last snapshot at or before an offset, or raise `IndexError`."""
    return [snapshot for snapshot in chain.snapshots if snapshot.offset <= offset][-1]


class ChainReplay(Generic[_Model]):
    """Replays a chain into an empty model, starting at the last snapshot up to an offset."""

    def __init__(
        self, store: Store, chain: Chain, offset: int, model: _Model, checkpoint: Callable[[], None]
    ) -> None:
        self._store = store
        self._chain = chain
        self._checkpoint = checkpoint
        self.position = find_snapshot_before(chain, offset)
        self._units: Iterator[WriteUnit] | None = None
        self.model = model

    def advance(self, offset: int) -> _Model:
        """Replay all writes before `offset` and return the model.

        Raises:
            ArchiveError: `archive.damaged` or `archive.store`.
            ValueError, IndexError: A key cannot be parsed.
        """
        if self._units is None:
            self._units = self._load()
        if offset > self.position.offset:
            for unit in self._units:
                if unit.offset >= offset:
                    self._units = joined((unit,), self._units)
                    break
                for write in unit.writes:
                    self.model.apply(write)
        return self.model

    def _load(self) -> Iterator[WriteUnit]:
        store = self._store
        chain = self._chain
        snapshot = self.position
        record = segments.read_record(store, chain, snapshot)
        for db, key in snapshot_keys.iter_keys(
            segments.read_snapshot(store, chain, snapshot, record)
        ):
            self._checkpoint()
            self.model.load(db, key.name, key)
        later_segments = [entry for entry in chain.segments if entry.next_number > snapshot.number]
        return _iter_units(
            segments.read_chained(
                store,
                chain,
                objects=later_segments,
                number=snapshot.number,
                before=record.chain_end,
            ),
            self._checkpoint,
        )


class ChainCursor(Generic[_Model]):
    """Provides a model at increasing offsets, replaying each from the last snapshot before it."""

    def __init__(
        self,
        store: Store,
        chain: Chain,
        create_model: Callable[[], _Model],
        checkpoint: Callable[[], None],
    ) -> None:
        self._store = store
        self._chain = chain
        self._create_model = create_model
        self._checkpoint = checkpoint
        self._replay: ChainReplay[_Model] | None = None

    def close(self) -> None:
        """Release the model. The next call of `seek` starts again from a snapshot."""
        if self._replay is not None:
            self._replay.model.close()
        self._replay = None

    def seek(self, offset: int) -> _Model:
        """Return the model just before `offset`. Raises like `ChainReplay.advance`."""
        if self._replay and self._replay.position != find_snapshot_before(self._chain, offset):
            self.close()
        if self._replay is None:
            model = self._create_model()
            self._replay = ChainReplay(self._store, self._chain, offset, model, self._checkpoint)
        return self._replay.advance(offset)


def _iter_units(
    stream: Iterator[StreamSegment], checkpoint: Callable[[], None]
) -> Iterator[WriteUnit]:
    # As a method, this would form a reference cycle that keeps the download threads alive.
    for segment in stream:
        checkpoint()
        yield from parse_units(segment)
