"""Saves jobs as JSON lines before they are changed."""

import contextlib
import os
import secrets
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from sturdis.access.bullmq.export_file import LineFile, translate_write_errors
from sturdis.access.bullmq.export_format import (
    FIX_KIND,
    FULL_EXPORT_FORMAT,
    NON_REMOVING_REASONS,
    encode,
)
from sturdis.access.bullmq.reader import RawJob
from sturdis.access.local.files import sync_folder
from sturdis.model import formats
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_text

IGNORED_DIRECTORY = Path("sturdis-undo")
"""The default directory in a Git work tree. Its own `.gitignore` keeps job data out of commits."""


def choose_directory() -> Path:
    """Return the default directory for undo files, relative to the current one."""
    with contextlib.suppress(OSError):
        if any((folder / ".git").exists() for folder in (Path.cwd(), *Path.cwd().parents)):
            return IGNORED_DIRECTORY
    return Path()


class UndoFile(contextlib.AbstractContextManager["UndoFile"]):
    """A new file with one line per job, readable only by its owner.

    Every line has the format version, source and reason, so that they survive `grep` and `cat`.

    Args:
        path: The output path, or None to disable saving.
        server: The source server name, without credentials.
        db: The connection's database number, or None if unknown. Applies to queues
            that do not specify a `db`.
        reason: The operation writing the file: `clean`, `remove`, `retry`, `promote`,
            `repair` or `missing`.

    Raises:
        OutputError: `output.file` if the file already exists or cannot be written.
    """

    def __init__(
        self, path: Path | None, *, server: str = "", db: int | None = None, reason: str = ""
    ) -> None:
        self.path = path
        self._is_undoable = reason not in NON_REMOVING_REASONS
        self._origin: dict[str, object] = {
            "format": formats.FIRST_VERSION if self._is_undoable else FULL_EXPORT_FORMAT,
            "source": {"server": server, "db": db},
            "reason": reason,
        }
        self.name = secrets.token_hex(6)
        """Random ID that identifies this file on the server, even if the file is renamed."""
        self._file: LineFile | None = None
        self._committed_size = 0
        """The file is truncated to this size on exit. Any later lines describe jobs that were not
        changed."""
        self._is_folder_synced = False
        """Whether the new file's directory entry has been fsynced."""
        if path is not None:
            with _translate_file_errors(path):
                if path.parent == IGNORED_DIRECTORY:
                    path.parent.mkdir(exist_ok=True)
                    (path.parent / ".gitignore").write_text("*\n")
                    sync_folder(Path.cwd())
                self._file = LineFile(path)

    def save(
        self, queue: Queue, state: str, jobs: Sequence[RawJob], release: int, last_id: int = 0
    ) -> None:
        """Write jobs to the file. Call `sync` to make them durable.

        Args:
            queue: The queue containing the jobs.
            state: The jobs' current state.
            jobs: The jobs to save, including their positions.
            release: The queue's BullMQ major version, or 0 if unknown.
            last_id: The queue's ID counter, if it has to be saved.

        Raises:
            OutputError: `output.file` if the write fails.
        """
        common_fields = {"release" if self._is_undoable else "major": release, "file": self.name}
        if last_id:
            common_fields["last_id"] = last_id
        self._write(
            serialize_job(queue, state, job) | {"place": to_text(job.place)} | common_fields
            for job in jobs
        )

    def save_fixes(self, queue: Queue, fixes: Iterable[dict[str, object]], release: int) -> None:
        """Write `FixLine` records to the file. Call `sync` to make them durable.

        Raises:
            OutputError: `output.file` if the write fails.
        """
        common_fields = {
            "format": FULL_EXPORT_FORMAT,
            "kind": FIX_KIND,
            "major": release,
            "file": self.name,
        }
        self._write(common_fields | _queue_fields(queue) | fix for fix in fixes)

    def mark_unchanged(self, queue: Queue, state: str, ids: Collection[bytes]) -> None:
        """Record which saved jobs were left unchanged, so that a restore skips them.

        Raises:
            OutputError: `output.file` if the write fails.
        """
        if ids:
            self._write([_queue_fields(queue) | {"state": state, "kept": [*map(to_text, ids)]}])
            self._commit()

    def _write(self, values: Iterable[dict[str, object]]) -> None:
        if self._file is None or self.path is None:
            return
        with _translate_file_errors(self.path):
            self._file.append(encode(self._origin | value) for value in values)

    def sync(self) -> None:
        """Fsync the file and its directory. Must be called before modifying the saved jobs.

        Raises:
            OutputError: `output.file` if the sync fails.
        """
        if self._file is None or self.path is None:
            return
        with _translate_file_errors(self.path):
            os.fsync(self._file.fileno())
            if not self._is_folder_synced:
                sync_folder(self.path.absolute().parent)
                self._is_folder_synced = True
            self._commit()

    def _commit(self) -> None:
        if self._file is not None:
            self._committed_size = self._file.tell()

    def __exit__(self, *_error: object) -> None:
        if self._file is None or self.path is None:
            return
        with self._file:
            self._file.truncate(self._committed_size)
        if not self._committed_size:
            self.path.unlink(missing_ok=True)


def _queue_fields(queue: Queue) -> dict[str, object]:
    database = {} if queue.db is None else {"db": queue.db}
    return {"prefix": queue.prefix, "queue": queue.name, **database}


def serialize_job(queue: Queue, state: str, job: RawJob) -> dict[str, object]:
    """Convert a job to a JSON-serializable dict, escaping invalid UTF-8 as surrogates."""
    line: dict[str, object] = {
        **_queue_fields(queue),
        "state": state,
        "id": to_text(job.id),
        "fields": {to_text(name): to_text(value) for name, value in job.fields.items()},
    }
    for name, strings in job.more.items():
        line[name] = [*map(to_text, strings)]
    return line


def _translate_file_errors(path: Path) -> contextlib.AbstractContextManager[None]:
    return translate_write_errors(
        path, "no further jobs were changed", "choose a different file with --export FILE"
    )
