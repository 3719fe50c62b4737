"""Downloads a restore point through a `QueueFilter`, so that other data is never stored."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from itertools import chain
from pathlib import Path

import zstandard

from sturdis.access.local import memory_guard
from sturdis.data.archive.process import restore_memory
from sturdis.data.restore import fetching
from sturdis.data.restore.fetching import DownloadResult, PointContent, ProgressCallback
from sturdis.data.restore.queue_filter import QueueFilter, may_hold_other_data
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.rdb import streaming
from sturdis.model.rdb.records import RecordError

_CHUNK_BYTES = 1 << 20


class QueueFetcher:
    """Fetches the queues of restore points, and remembers what it has learned about the backup.

    Args:
        bases: As for `QueueFilter`.
        must_filter: Whether to filter even a backup that seems to hold only queues.
    """

    def __init__(self, bases: Iterable[bytes] = (), *, must_filter: bool = False) -> None:
        self._filter = QueueFilter(bases)
        self.must_filter = must_filter

    def fetch(
        self, open_point: Callable[[], PointContent], folder: Path, on_progress: ProgressCallback
    ) -> PointContent:
        """Return content that includes at least the queues. `folder` is for temporary files.

        Raises:
            ArchiveError, DataError: An object is damaged.
            OSError: The files cannot be written.
        """
        content = open_point()
        head = next(content.snapshot, b"")
        content = replace(content, snapshot=chain((head,), content.snapshot))
        budget = memory_guard.make_budget_reader()()
        self.must_filter = (
            self.must_filter
            or bool(restore_memory.describe_shortage(content.record.size, budget))
            or may_hold_other_data(head, content.record.keys)
        )
        if not self.must_filter:
            return content
        try:
            filtered = self._run_pass(content, folder, on_progress)
            while not self._filter.is_complete:
                content = open_point()
                filtered = self._run_pass(content, folder, on_progress)
        except RecordError:
            deque(content.snapshot, maxlen=0)  # raises if the cause is damage
            return open_point()  # an installed server may know the type
        return filtered

    def _run_pass(
        self, content: PointContent, folder: Path, on_progress: ProgressCallback
    ) -> PointContent:
        def iter_snapshot() -> Iterator[bytes]:
            completed = 0
            for chunk in fetching.iter_verified(content.snapshot):
                completed += len(chunk)
                on_progress(
                    CopyProgress("finding the queues", completed, content.record.size, "bytes")
                )
                yield chunk

        self._filter.start_pass()
        # The files are compressed, because the directory may count as memory.
        snapshot_path = folder / "queues.rdb.zst"
        stream_path = folder / "queues.aof.zst"
        with zstandard.open(snapshot_path, "wb") as file:
            streaming.filter_keys(iter_snapshot(), self._filter.keeps_record, file.write)
        sizes = []
        with zstandard.open(stream_path, "wb") as file:
            for body, fetched in content.stream:
                file.write(kept := self._filter.filter_stream(body))
                sizes.append(len(kept))
                on_progress(
                    CopyProgress(
                        "finding later jobs", fetched.segments, content.segments, "segments"
                    )
                )
        return replace(
            content,
            snapshot=_read_snapshot(snapshot_path),
            stream=_read_stream(stream_path, sizes, fetched),
        )


def _read_snapshot(path: Path) -> Iterator[bytes]:
    with zstandard.open(path) as file:
        path.unlink()
        while chunk := file.read(_CHUNK_BYTES):
            yield chunk


def _read_stream(
    path: Path, sizes: Iterable[int], end: DownloadResult
) -> Iterator[tuple[bytes, DownloadResult]]:
    with zstandard.open(path) as file:
        path.unlink()
        for size in sizes:
            yield file.read(size), end
