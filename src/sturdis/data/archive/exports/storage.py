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
from sturdis.access.bullmq.export_format import BadLineError, QueuePart
from sturdis.data.archive import layout, lease, segments
from sturdis.data.archive.exports.records import (
    DATA,
    FOLDER,
    GONE,
    RECORD,
    VERSION,
    Listing,
    Loss,
    Record,
    object_name,
)
from sturdis.data.archive.layout import EXPORTS_MARKER
from sturdis.data.archive.stores import encryption, key_periods
from sturdis.data.archive.stores import store as stores
from sturdis.data.archive.stores.store import ExistsError, Store
from sturdis.errors import ArchiveError, OutputError, suppress_codes
from sturdis.model import formats
from sturdis.text import units

_LEFTOVERS = (layout.MARKER, layout.ARCHIVER, stores.PROBE)
"""Objects that `archive run` leaves behind when the server refuses replication."""


def require_usable(store: Store) -> Listing:
    """List the backup location, which must be empty or contain exports.

    Raises:
        ArchiveError: `archive.foreign`: it holds something else.
        FormatError: `format.newer`.
    """
    objects = Listing.from_objects(store.objects())
    if EXPORTS_MARKER in objects.sizes:
        return _readable(store, objects)
    own_prefixes = (
        f"{stores.PROBE}-",
        *((FOLDER, layout.PROOFS, layout.RESTORES) if objects.times else ()),
    )
    if foreign := [
        name for name in objects.sizes if not (name in _LEFTOVERS or name.startswith(own_prefixes))
    ]:
        is_archive = layout.MARKER in objects.sizes
        raise ArchiveError(
            "archive.foreign",
            (
                f"{store} already contains "
                f"{('a backup in replication mode' if is_archive else 'other data')}"
            ),
            why=f"found {units.listed(foreign, 3)}, but no {EXPORTS_MARKER}",
            do="use an empty directory or bucket prefix for the exports",
        )
    return objects


def mark(store: Store) -> None:
    """Write the marker that identifies a store of exports."""
    with suppress(ExistsError):
        store.create(EXPORTS_MARKER, msgspec.json.encode({"format": VERSION}))


def listing(store: Store) -> Listing:
    """List the objects of an export-mode backup.

    Raises:
        FormatError: `format.newer`.
    """
    return _readable(store, Listing.from_objects(store.objects()))


def openable(store: Store, found: Listing) -> Listing:
    """Return the listing without the objects that the given keys cannot decrypt.

    Raises:
        ArchiveError: `archive.key`: the current key is not among them.
    """
    encryption.require_current_key(store)
    objects = (entry for entry in found.sizes.items() if not encryption.locked(store, entry[0]))
    return replace(Listing.from_objects(objects), expected=found.expected)


def listing_for(store: Store, record: Record) -> Listing | None:
    """List only the objects that the next export needs; None if `record` or the marker is gone.

    This avoids listing a large store. Sizes are 0, and only unrestored major losses are looked up.
    """
    names = [EXPORTS_MARKER, object_name(record.time_ms, RECORD)]
    if not all(stores.exists(store, name) for name in names):
        return None
    for loss in record.losses:
        if len(loss.back) < len(loss.queues) and loss.is_major:
            names += [name for name, _size in store.objects(object_name(loss.export_ms, ""))]
        else:
            names.append(object_name(loss.export_ms, GONE * bool(loss.noticed_ms) + RECORD))
    # The marker is read each time, since another exporter may have turned encryption on.
    return _readable(store, Listing.from_objects((name, 0) for name in names))


def _readable(store: Store, objects: Listing) -> Listing:
    marker = b"".join(store.read(EXPORTS_MARKER))
    formats.require_readable(str(store), marker, key_periods.known_format(marker))
    if formats.version_of(marker) == key_periods.ENCRYPTED:
        encryption.require_key(store, EXPORTS_MARKER, marker)
    return replace(objects, expected=lease.expected(store))


def upload(store: Store, time_ms: int, chunks: Iterable[bytes]) -> tuple[int, str]:
    """Upload an export file and return its size and hash. Call `complete` to commit it."""
    encryption.adopt_keys(store, EXPORTS_MARKER, time_ms)
    stream = segments.SnapshotUpload(chunks)
    store.upload(object_name(time_ms, DATA), stream)
    return stream.size, stream.sha256


def upload_accident(store: Store, time_ms: int, chunks: Iterable[bytes]) -> tuple[int, str]:
    """Upload the jobs removed by a bulk deletion, and return the file's size and hash."""
    stream = segments.SnapshotUpload(chunks)
    store.upload(object_name(time_ms, GONE + DATA), stream)
    return stream.size, stream.sha256


def complete(store: Store, record: Record) -> None:
    """Write the metadata record for an uploaded export or bulk deletion."""
    store.upload(_name(record, RECORD), (formats.encode(record),))


def _name(record: Record, suffix: str) -> str:
    return object_name(record.time_ms, GONE + suffix if record.accident else suffix)


def record_of(store: Store, loss: Loss) -> Record:
    """Read the record for a loss's job file. Raises the same errors as `read_record`."""
    return read_record(store, loss.export_ms, of_accident=bool(loss.noticed_ms))


def read_record(store: Store, time_ms: int, *, of_accident: bool = False) -> Record:
    """Read the record of an export or a bulk deletion.

    Raises:
        ArchiveError: `archive.damaged`.
        FormatError: `format.newer`.
    """
    name = object_name(time_ms, GONE + RECORD if of_accident else RECORD)
    content = b"".join(store.read(name))
    encryption.refuse_encrypted(name, content)
    formats.require_readable(name, content, VERSION)
    try:
        record = formats.decode(content, Record)
    except ValueError as error:
        raise layout.damaged(name, str(error)) from error
    if record.time_ms != time_ms:
        raise layout.damaged(name, "it describes a different export")
    return record


def newest_first(store: Store, times: Iterable[int]) -> Iterator[Record]:
    """Yield export records, newest first, skipping damaged ones."""
    for time_ms in sorted(times, reverse=True):
        with suppress_codes("archive.damaged"):
            yield read_record(store, time_ms)


def read(store: Store, record: Record) -> Iterator[bytes]:
    """Yield an export file's decompressed chunks, and verify its hash at the end.

    Raises:
        ArchiveError: `archive.damaged`.
    """
    name, digest = _name(record, DATA), hashlib.sha256()
    for chunk in segments.decompress(name, store.read(name)):
        digest.update(chunk)
        yield chunk
    if digest.hexdigest() != record.sha256:
        raise layout.damaged(name, "its checksum does not match the recorded one")


def lines(
    store: Store, record: Record, checkpoint: Callable[[], None] = lambda: None
) -> Iterator[tuple[QueuePart, bytes]]:
    """Yield the job, scheduler, key and queue lines of a stored file, decoded and raw.

    A line that cannot be restored is left out. Errors as for `read`; `checkpoint` raises to cancel.
    """
    pending: list[bytes] = []
    for chunk in read(store, record):
        checkpoint()
        *line_ends, partial_line = chunk.split(b"\n")
        for end in line_ends:
            content, pending = b"".join((*pending, end)), []
            try:
                line = export_format.decode(content, "the export")
            except BadLineError:
                continue
            if isinstance(line, QueuePart):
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
        raise no_room(error.strerror or str(error)) from error


def no_room(why: str) -> OutputError:
    """Build the error raised when an export's temporary file cannot be written."""
    return OutputError(
        "output.file",
        "cannot write the temporary file for an export",
        why=why,
        do="set TMPDIR to a directory with enough space for all jobs, and try again",
    )
