"""Read and write the objects of an export-mode backup.

Every function raises `ArchiveError` with the code `archive.store` if the store fails.

Each export consists of a job file and a JSON metadata record. Jobs removed by a bulk deletion, such
as a flush, are stored the same way.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import BadLineError, QueueRecord
from sturdis.data.archive import layout, lease, segments
from sturdis.data.archive.exports.records import (
    DATA_SUFFIX,
    DELETION_SUFFIX,
    EXPORTS_PREFIX,
    RECORD_SUFFIX,
    VERSION,
    ExportListing,
    ExportRecord,
    RecordedLoss,
    object_name,
)
from sturdis.data.archive.layout import EXPORTS_MARKER
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.store import ExistsError, Store, list_backup_objects
from sturdis.errors import ArchiveError, OutputError, suppress_codes
from sturdis.model import formats
from sturdis.text import units

_LEFTOVER_OBJECTS = (layout.MARKER_FILENAME, layout.LEASE_FILENAME, stores.PROBE_NAME)
"""Objects that `archive run` leaves behind when the server refuses replication."""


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
            (EXPORTS_PREFIX, layout.RESTORE_TESTS_PREFIX, layout.RESTORES_PREFIX)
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


def write_marker(store: Store) -> None:
    """Write the marker that identifies an export-mode backup."""
    with suppress(ExistsError):
        store.create(EXPORTS_MARKER, msgspec.json.encode({"format": VERSION}))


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

    This avoids listing a large store. Sizes are 0, and only unrestored major losses are looked up.
    """
    names = [EXPORTS_MARKER, object_name(record.time_ms, RECORD_SUFFIX)]
    if not all(stores.exists(store, name) for name in names):
        return None
    for loss in record.losses:
        if len(loss.back) < len(loss.queues) and loss.is_major:
            names += [name for name, _size in store.objects(object_name(loss.export_ms, ""))]
        else:
            names.append(
                object_name(
                    loss.export_ms, (DELETION_SUFFIX if loss.noticed_ms else "") + RECORD_SUFFIX
                )
            )
    # The marker is read each time, since another exporter may have turned encryption on.
    return _require_readable(store, ExportListing.from_objects((name, 0) for name in names))


def _require_readable(store: Store, objects: ExportListing) -> ExportListing:
    marker = b"".join(store.read(EXPORTS_MARKER))
    formats.require_readable(str(store), marker, key_periods.get_supported_format(marker))
    if formats.version_of(marker) == key_periods.ENCRYPTED_FORMAT:
        encryption.require_key(store, EXPORTS_MARKER, marker)
    return replace(objects, expected=lease.read_queue_rules(store))


def upload(store: Store, time_ms: int, chunks: Iterable[bytes]) -> tuple[int, str]:
    """Upload an export file and return its size and hash. Call `write_record` to commit it."""
    encryption.adopt_keys(store, EXPORTS_MARKER, time_ms)
    stream = segments.SnapshotUpload(chunks)
    store.upload(object_name(time_ms, DATA_SUFFIX), stream)
    return stream.size, stream.sha256


def upload_deleted_jobs(store: Store, time_ms: int, chunks: Iterable[bytes]) -> tuple[int, str]:
    """Upload the jobs removed by a bulk deletion, and return the file's size and hash."""
    stream = segments.SnapshotUpload(chunks)
    store.upload(object_name(time_ms, DELETION_SUFFIX + DATA_SUFFIX), stream)
    return stream.size, stream.sha256


def write_record(store: Store, record: ExportRecord) -> None:
    """Write the metadata record for an uploaded export or bulk deletion."""
    store.upload(_build_object_name(record, RECORD_SUFFIX), (formats.encode(record),))


def _build_object_name(record: ExportRecord, suffix: str) -> str:
    return object_name(record.time_ms, DELETION_SUFFIX + suffix if record.accident else suffix)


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
    formats.require_readable(name, content, VERSION)
    try:
        record = formats.decode(content, ExportRecord)
    except ValueError as error:
        raise layout.corruption_error(name, str(error)) from error
    if record.time_ms != time_ms:
        raise layout.corruption_error(name, "it describes a different export")
    return record


def iter_newest_records(store: Store, times: Iterable[int]) -> Iterator[ExportRecord]:
    """Yield export records, newest first, skipping damaged ones."""
    for time_ms in sorted(times, reverse=True):
        with suppress_codes("archive.damaged"):
            yield read_record(store, time_ms)


def read(store: Store, record: ExportRecord) -> Iterator[bytes]:
    """Yield an export file's decompressed chunks, and verify its hash at the end.

    Raises:
        ArchiveError: `archive.damaged`.
    """
    name = _build_object_name(record, DATA_SUFFIX)
    digest = hashlib.sha256()
    for chunk in segments.decompress(name, store.read(name)):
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
    pending: list[bytes] = []
    for chunk in read(store, record):
        checkpoint()
        *line_ends, partial_line = chunk.split(b"\n")
        for end in line_ends:
            content = b"".join((*pending, end))
            pending = []
            try:
                line = export_format.decode(content, "the export")
            except BadLineError:
                continue
            if isinstance(line, QueueRecord):
                yield line, content
        pending.append(partial_line)


def write_file(path: Path, chunks: Iterable[bytes]) -> None:
    """Write a temporary file.

    Raises:
        OutputError: `output.file`.
    """
    try:
        with path.open("xb") as file:
            file.writelines(chunks)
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
