"""Read and write the objects of an export-mode backup.

Every function raises `ArchiveError` with the code `archive.store` if the store fails.

Each export consists of a job file and a JSON metadata record. Jobs removed by a bulk deletion, such
as a flush, are stored the same way.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import BadLineError, QueueRecord
from sturdis.data.archive import layout
from sturdis.data.archive.exports import deltas
from sturdis.data.archive.exports.chain_reader import ChainReader
from sturdis.data.archive.exports.journal.history import HISTORY_PREFIX
from sturdis.data.archive.exports.journal.segments import JOURNAL_PREFIX
from sturdis.data.archive.exports.records import (
    ACCEPTED_SUFFIX,
    DAMAGED_SUFFIX,
    DATA_SUFFIX,
    DELETION_SUFFIX,
    DELTA_FORMAT,
    EXPORTS_PREFIX,
    RECORD_SUFFIX,
    VERSION,
    ExportListing,
    ExportRecord,
    ExportsMarker,
    RecordedLoss,
    get_accepted_suffix,
    object_name,
    parse_delta_name,
)
from sturdis.data.archive.layout import EXPORTS_MARKER
from sturdis.data.archive.process import lease
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.store import ExistsError, Store, list_backup_objects
from sturdis.errors import ArchiveError, OutputError, suppress_codes
from sturdis.model import formats
from sturdis.text import units

_LEFTOVER_OBJECTS = (layout.MARKER_FILENAME, layout.LEASE_FILENAME, stores.PROBE_NAME)
"""Objects that `archive run` leaves behind when the server refuses replication."""

_DELTA_MARKER = msgspec.structs.asdict(ExportsMarker(DELTA_FORMAT, deltas=True))

MAX_QUEUE_LOOKUPS = 10
"""For a loss in more queues, one listing costs less than looking up each acknowledgement."""


def require_usable(store: Store) -> ExportListing:
    """List the backup location, which must be empty or contain exports.

    Raises:
        ArchiveError: `archive.foreign` if the location contains other data.
        FormatError: `format.newer`.
    """
    objects = ExportListing.from_objects(list_backup_objects(store))
    if EXPORTS_MARKER in objects.sizes:
        return _require_readable(store, objects)
    own_prefixes = (
        f"{stores.PROBE_NAME}-",
        *(
            (
                EXPORTS_PREFIX,
                JOURNAL_PREFIX,
                HISTORY_PREFIX,
                layout.RESTORE_TESTS_PREFIX,
                layout.RESTORES_PREFIX,
            )
            if objects.times
            else ()
        ),
    )
    if foreign := [
        name
        for name in objects.sizes
        if not (name in _LEFTOVER_OBJECTS or name.startswith(own_prefixes))
    ]:
        is_archive = layout.MARKER_FILENAME in objects.sizes
        raise ArchiveError(
            "archive.foreign",
            (
                f"{store} already contains "
                f"{('a backup in replication mode' if is_archive else 'other data')}"
            ),
            why=f"found {units.format_list(foreign, 3)}, but no {EXPORTS_MARKER}",
            do="use an empty directory or bucket prefix for the exports",
        )
    return objects


def write_marker(store: Store, names: Iterable[str] = ()) -> None:
    """Write the marker that identifies an export-mode backup with these objects."""
    fields = _DELTA_MARKER if any(map(parse_delta_name, names)) else {"format": VERSION}
    with suppress(ExistsError):
        store.create(EXPORTS_MARKER, msgspec.json.encode(fields))


def allow_delta(store: Store, base_ms: int, on_upgrade: Callable[[], None]) -> bool:
    """Raise the marker's format, and return whether a delta may build on this whole export."""
    # Whole exports still work if the marker is damaged or may not be replaced.
    with suppress_codes("archive.damaged", "archive.store"):
        marker = _read_marker(store)
        periods = key_periods.parse_marker(EXPORTS_MARKER, marker)
        # After a rotation, the new key alone must restore new exports.
        if any(period.since_ms > base_ms for period in periods):
            return False
        if formats.version_of(marker) < DELTA_FORMAT:
            fields = msgspec.json.decode(marker) | _DELTA_MARKER
            store.upload(EXPORTS_MARKER, (msgspec.json.encode(fields),))
            on_upgrade()
        return True
    return False


def list_since(store: Store, time_ms: int) -> ExportListing:
    """List only the exports and bulk deletions at or after a time. It is never cached."""
    start = object_name(time_ms, "")
    return ExportListing.from_objects(stores.list_after(store, start, EXPORTS_PREFIX))


def list_objects(store: Store) -> ExportListing:
    """List the objects of an export-mode backup.

    Raises:
        FormatError: `format.newer`.
    """
    return _require_readable(store, ExportListing.from_objects(list_backup_objects(store)))


def filter_decryptable(store: Store, found: ExportListing) -> ExportListing:
    """Filter the listing to objects that can be decrypted with the available keys.

    Raises:
        ArchiveError: `archive.key` if the current key was not provided.
    """
    encryption.require_current_key(store)
    objects = (
        entry for entry in found.sizes.items() if not encryption.find_locked_period(store, entry[0])
    )
    return replace(ExportListing.from_objects(objects), expected=found.expected)


def list_required_objects(store: Store, record: ExportRecord) -> ExportListing | None:
    """List the objects the next export needs, or None if `record` or the marker is gone.

    This avoids listing a large store. Sizes are 0, and only open major losses are checked in full.
    """
    names = [EXPORTS_MARKER, object_name(record.time_ms, RECORD_SUFFIX)]
    if not all(stores.exists(store, name) for name in names):
        return None
    has_stored_loss = False
    for loss in record.losses:
        name = object_name(loss.export_ms, loss.record_suffix)
        is_prunable = loss.is_made_up or loss.is_finished
        if len(loss.restored_queues) < len(loss.queues) and loss.is_major:
            names += _list_loss_objects(store, loss)
        # Pruning removes the oldest first, so only those need a lookup.
        elif has_stored_loss or not is_prunable or stores.exists(store, name):
            names.append(name)
            has_stored_loss |= is_prunable
    # The marker is read each time, since another exporter may have turned encryption on.
    return _require_readable(store, ExportListing.from_objects((name, 0) for name in names))


def _list_loss_objects(store: Store, loss: RecordedLoss) -> list[str]:
    """Return the names of a loss's record and acknowledgements, if they exist."""
    if encryption.has_keys(store) or len(loss.queues) > MAX_QUEUE_LOOKUPS:
        return [
            name for name, _size in stores.list_after(store, "", object_name(loss.export_ms, ""))
        ]
    suffixes = (loss.record_suffix, ACCEPTED_SUFFIX, *map(get_accepted_suffix, loss.queues))
    names = (object_name(loss.export_ms, suffix) for suffix in suffixes)
    return [name for name in names if stores.exists(store, name)]


def _require_readable(store: Store, objects: ExportListing) -> ExportListing:
    _read_marker(store)
    return replace(objects, expected=lease.read_queue_rules(store))


def _read_marker(store: Store) -> bytes:
    marker = b"".join(store.read(EXPORTS_MARKER))
    newest = DELTA_FORMAT if b'"deltas"' in marker else key_periods.get_supported_format(marker)
    formats.require_readable(str(store), marker, newest)
    if formats.version_of(marker) >= key_periods.ENCRYPTED_FORMAT:
        encryption.require_key(store, EXPORTS_MARKER, marker)
    return marker


def upload_whole(store: Store, time_ms: int, chunks: Iterable[bytes]) -> segments.SnapshotUpload:
    """Like `upload`, but the result also has the compressed size."""
    encryption.adopt_keys(store, EXPORTS_MARKER, time_ms)
    stream = segments.SnapshotUpload(chunks)
    store.upload(object_name(time_ms, DATA_SUFFIX), stream)
    return stream


def upload_deleted_jobs(store: Store, time_ms: int, chunks: Iterable[bytes]) -> tuple[int, str]:
    """Upload the jobs removed by a bulk deletion, and return the file's size and hash."""
    stream = segments.SnapshotUpload(chunks)
    store.upload(object_name(time_ms, DELETION_SUFFIX + DATA_SUFFIX), stream)
    return stream.size, stream.sha256


def write_record(store: Store, record: ExportRecord) -> None:
    """Write the metadata record for an uploaded export or bulk deletion."""
    suffix = DELETION_SUFFIX + RECORD_SUFFIX if record.accident else RECORD_SUFFIX
    store.upload(object_name(record.time_ms, suffix), (formats.encode(record),))


def mark_damaged(store: Store, time_ms: int) -> None:
    """Mark an export as damaged, so that `status` fails and no delta builds on it."""
    with suppress(ArchiveError):  # the backup location may be read-only
        store.create(object_name(time_ms, DAMAGED_SUFFIX), b"")


def read_loss_record(store: Store, loss: RecordedLoss) -> ExportRecord:
    """Read the record for a loss's job file. Raises the same errors as `read_record`."""
    return read_record(store, loss.export_ms, of_accident=bool(loss.noticed_ms))


def read_record(store: Store, time_ms: int, *, of_accident: bool = False) -> ExportRecord:
    """Read the record of an export or a bulk deletion.

    Raises:
        ArchiveError: `archive.damaged`.
        FormatError: `format.newer`.
    """
    name = object_name(time_ms, DELETION_SUFFIX + RECORD_SUFFIX if of_accident else RECORD_SUFFIX)
    content = b"".join(store.read(name))
    encryption.reject_encrypted(name, content)
    if (version := formats.version_of(content)) != DELTA_FORMAT:
        formats.require_known(name, version, DELTA_FORMAT if version > DELTA_FORMAT else VERSION)
    try:
        record = formats.decode(content, ExportRecord)
    except ValueError as error:
        raise layout.corruption_error(name, str(error)) from error
    if record.time_ms != time_ms:
        raise layout.corruption_error(name, "it describes a different export")
    if not all(0 <= ancestor_ms < time_ms for ancestor_ms in record.ancestors):
        raise layout.corruption_error(name, "it lists an invalid ancestor")
    return record


def iter_newest_records(store: Store, times: Iterable[int]) -> Iterator[ExportRecord]:
    """Yield export records, newest first, skipping damaged ones."""
    for time_ms in sorted(times, reverse=True):
        with suppress_codes("archive.damaged"):
            yield read_record(store, time_ms)


def read(store: Store, record: ExportRecord, reader: ChainReader | None = None) -> Iterator[bytes]:
    """Yield an export file's decompressed chunks, and verify its hash at the end.

    To read many exports, pass the same `reader`, and start with the oldest.

    Raises:
        ArchiveError: `archive.damaged`.
        OutputError: `output.file`.
    """
    names = record.data_names
    name = names[-1]
    digest = hashlib.sha256()
    with translate_file_errors(), closing(ChainReader(store)) as own_reader:
        if record.ancestors:
            chunks = (reader or own_reader).read(names)
        else:
            chunks = segments.decompress(name, store.read(name))
        for chunk in chunks:
            digest.update(chunk)
            yield chunk
    if digest.hexdigest() != record.sha256:
        raise layout.corruption_error(name, "its checksum does not match the recorded one")


def read_lines(
    store: Store, record: ExportRecord, checkpoint: Callable[[], None] = lambda: None
) -> Iterator[tuple[QueueRecord, bytes]]:
    """Yield the job, scheduler, key and queue lines of a stored file, decoded and raw.

    Lines that cannot be restored are skipped. Raises the same errors as `read`. `checkpoint` can
    raise an exception to cancel.
    """
    return parse_lines(read(store, record), checkpoint)


def parse_lines(
    chunks: Iterable[bytes], checkpoint: Callable[[], None]
) -> Iterator[tuple[QueueRecord, bytes]]:
    """Like `read_lines`, for the content of a file."""
    for raw_line in deltas.split_lines(iter_with_checkpoints(chunks, checkpoint)):
        content = raw_line.removesuffix(b"\n")
        try:
            line = export_format.decode(content, "the export")
        except BadLineError:
            continue
        if isinstance(line, QueueRecord):
            yield line, content


def iter_with_checkpoints(
    chunks: Iterable[bytes], checkpoint: Callable[[], None]
) -> Iterator[bytes]:
    """Call `checkpoint` before yielding each chunk."""
    for chunk in chunks:
        checkpoint()
        yield chunk


def write_file(path: Path, chunks: Iterable[bytes]) -> None:
    """Write a temporary file.

    Raises:
        OutputError: `output.file`.
    """
    with translate_file_errors(), path.open("xb") as file:
        file.writelines(chunks)


@contextmanager
def translate_file_errors() -> Iterator[None]:
    """Convert a failure of a temporary file into an `output.file` error."""
    try:
        yield
    except OSError as error:
        raise temp_file_error(error.strerror or str(error)) from error


def temp_file_error(why: str) -> OutputError:
    """Build the error raised when an export's temporary file cannot be written."""
    return OutputError(
        "output.file",
        "cannot write the temporary file for an export",
        why=why,
        do="set TMPDIR to a directory with enough space for all jobs, and try again",
    )
