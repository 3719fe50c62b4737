"""Upload exports, and keep the last one locally to compare the next one with it."""

import hashlib
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from sturdis.access.bullmq.export_format import QueueRecord
from sturdis.access.bullmq.spill import temporary_database
from sturdis.data.archive.exports import chains, deltas, records, storage
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.records.segments import CHUNK_SIZE, SnapshotUpload
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError
from sturdis.text.logs import Logger

logger = Logger(__name__)

Checkpoint = Callable[[], None]


class UploadedExport(NamedTuple):
    """The data of an export whose record is yet to be written."""

    size: int
    sha256: str
    ancestors: tuple[int, ...]
    sizes: dict[str, int]
    """The compressed size of each object that it needs, oldest first."""


class LastExport:
    """This process's last export. Its file is only used while it has the recorded hash."""

    def __init__(self) -> None:
        self._file: BinaryIO | None = None
        self._record: ExportRecord | None = None
        self._sizes: dict[str, int] = {}
        self.on_upgrade: Callable[[], None] = lambda: None
        """Called when the backup gets the format for deltas."""

    def close(self) -> None:
        """Drop the file, so that the next export is stored whole."""
        if self._file is not None:
            self._file.close()
        self._file = None
        self._record = None

    def read_lines(
        self, store: Store, record: ExportRecord, checkpoint: Checkpoint
    ) -> Iterator[tuple[QueueRecord, bytes]]:
        """Like `storage.read_lines`, but without a download if this is the last export."""
        file = self._get_intact_file(record, checkpoint)
        chunks = _read_chunks(file, checkpoint) if file else storage.read(store, record)
        yield from storage.parse_lines(chunks, checkpoint)

    def upload(
        self, store: Store, time_ms: int, path: Path, checkpoint: Checkpoint = lambda: None
    ) -> UploadedExport:
        """Upload an export file, as a delta if possible. Call `commit` to complete the export."""
        with path.open("rb") as file:
            if delta := self._upload_delta(store, time_ms, file, checkpoint):
                return delta
            stream = storage.upload_whole(store, time_ms, _read_chunks(file, checkpoint))
        sizes = {records.object_name(time_ms, records.DATA_SUFFIX): stream.compressed_size}
        return UploadedExport(stream.size, stream.sha256, (), sizes)

    def commit(
        self, store: Store, record: ExportRecord, uploaded: UploadedExport, path: Path
    ) -> None:
        """Write an export's record. Its file is held open, so the caller may delete it."""
        storage.write_record(store, record)
        self.close()
        self._file = path.open("rb")
        self._record = record
        self._sizes = uploaded.sizes

    def _upload_delta(
        self, store: Store, time_ms: int, file: BinaryIO, checkpoint: Checkpoint
    ) -> UploadedExport | None:
        parent = self._record
        if parent is None or not chains.has_room(self._sizes.values(), parent.every_ms):
            return None
        parent_file = self._get_intact_file(parent, checkpoint)
        if parent_file is None or not storage.allow_delta(store, parent.chain[0], self.on_upgrade):
            return None
        name = records.build_delta_name(time_ms, parent.time_ms)
        with temporary_database(deltas.INDEX_SCHEMA) as database:
            deltas.index_export(database, _read_chunks(parent_file, checkpoint))
            # Finish the comparison first, so that the upload never waits for it.
            with storage.translate_file_errors(), tempfile.TemporaryFile() as compressed:
                stream = SnapshotUpload(deltas.encode(database, _read_chunks(file, checkpoint)))
                compressed.writelines(stream)
                store.upload(name, _read_chunks(compressed, checkpoint))
        # Check only now: from here on, pruning sees that the ancestors are needed.
        if not chains.can_extend(parent, self._sizes, storage.list_since(store, parent.chain[0])):
            logger.debug("storing a whole export: the last one is damaged or not the newest")
            with suppress(ArchiveError):  # backups do not require delete permission
                store.remove(name)
            return None
        sha256 = _hash_file(file, checkpoint)
        sizes = self._sizes | {name: stream.compressed_size}
        return UploadedExport(file.tell(), sha256, parent.chain, sizes)

    def _get_intact_file(self, record: ExportRecord, checkpoint: Checkpoint) -> BinaryIO | None:
        file = self._file
        return file if file and _hash_file(file, checkpoint) == record.sha256 else None


def _hash_file(file: BinaryIO, checkpoint: Checkpoint) -> str:
    digest = hashlib.sha256()
    for chunk in _read_chunks(file, checkpoint):
        digest.update(chunk)
    return digest.hexdigest()


def _read_chunks(file: BinaryIO, checkpoint: Checkpoint) -> Iterator[bytes]:
    file.seek(0)
    while chunk := file.read(CHUNK_SIZE):
        checkpoint()
        yield chunk
