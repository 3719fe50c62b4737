"""Exports the queues at which a replay starts, and finds each queue's lines again."""

from array import array
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from msgspec import Struct

from sturdis.access.bullmq import export_format, queues, version_detection
from sturdis.access.bullmq.export_file import TMPDIR_ADVICE, translate_write_errors
from sturdis.access.bullmq.export_format import QueueRecord
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.errors import UsageError
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import export_run


class QueueExport(Struct, frozen=True):
    """One queue at one point. The default is a queue that does not exist."""

    offsets: Collection[int] = ()
    unwritable: Collection[bytes] = ()
    """The IDs of the jobs that could not be exported."""
    major: int = 0


class QueueExports:
    """A temporary file with any number of exports. A line's reference is its offset."""

    name = "replay"

    def __init__(self, folder: Path) -> None:
        self._path = folder / "replay.jsonl"
        self._size = 0
        self._offsets: dict[Queue, array[int]] = {}
        self._reader: BinaryIO | None = None

    def add(self, conn: RedisConnection, names: Iterable[Queue]) -> dict[Queue, QueueExport]:
        """Export those of the queues that exist, with one scan of each database."""
        selected = {Queue(queue.prefix, queue.name, queue.db or 0): queue for queue in names}
        layouts, majors = {}, {}
        self._offsets = defaultdict(lambda: array("q"))
        with Masters(conn) as masters:
            for master, db, group in masters.group_by_location(selected):
                with keyspace.using_database(master, db):
                    for snapshot in queues.snapshot_queues(master, [*group]):
                        majors[snapshot.queue] = export_run.get_major_version(snapshot)
                        # If the restore needs the version and it is unknown, it reports that.
                        with suppress(UsageError):
                            version = version_detection.detect_snapshot_version(master, snapshot)
                            layouts[snapshot.queue] = version
            stats = export_run.write_queues(masters, majors, self, lambda _jobs: None)
        return {
            name: QueueExport(
                self._offsets[name], stats.unwritable.get(queue, ()), layouts.get(queue, 0)
            )
            for queue, name in selected.items()
            if queue in majors
        }

    def write(self, lines: Iterable[QueueRecord]) -> None:
        """Append lines of the current export."""
        with (
            translate_write_errors(self._path, "nothing was restored", TMPDIR_ADVICE),
            self._path.open("ab") as file,
        ):
            for line in lines:
                self._offsets[get_line_queue(line)].append(self._size)
                self._size += file.write(export_format.encode(line))

    def iter_lines(self, export: QueueExport) -> Iterator[tuple[int, QueueRecord]]:
        """Yield the lines of an export, each with its reference."""
        return ((offset, self.load(offset)) for offset in export.offsets)

    def load(self, reference: int) -> QueueRecord:
        """Return a line."""
        self._reader = self._reader or self._path.open("rb")
        self._reader.seek(reference)
        line = export_format.decode(self._reader.readline(), self._path.name)
        assert isinstance(line, QueueRecord)  # noqa: S101  `write` has written it
        return line

    def close(self) -> None:
        """Close the file, until the next `load`."""
        if self._reader:
            self._reader.close()
        self._reader = None
