"""Reads an export file and checks it for corrupt lines and completeness."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, TypeVar

from msgspec import Struct, field

from sturdis.access.bullmq import export_format
from sturdis.access.bullmq.export_format import (
    FIX_KIND,
    FULL_EXPORT_REASON,
    LIST_STATES,
    MAX_LINE_BYTES,
    PRIORITY_UNIT,
    BadLineError,
    ExportFooter,
    ExportHeader,
    ExportLine,
    FixLine,
    JobLine,
    QueueLine,
    QueueRecord,
    SchedulerLine,
    UnchangedJobsLine,
    get_parent_base,
    get_priority,
)
from sturdis.access.bullmq.gzipped import open_decompressed
from sturdis.errors import UsageError
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.queues import Queue, queue_from_base
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.text.units import human_bytes

_L = TypeVar("_L")

CHUNK_BYTES = 1 << 20

MAX_LEADING_JUNK_BYTES = 64 << 20
"""A file that starts with a longer line that is not a JSON object is not an export."""

MAX_LINE_ERRORS = 100
"""Maximum number of invalid lines for which the error is recorded."""


class KeptJobs(Struct, frozen=True):
    """A record listing jobs that were saved but not removed."""

    queue: Queue
    state: str
    ids: frozenset[bytes]


class ExportSummary(Struct):
    """A summary of an export file. A queue's `db` is None for database 0, or if not recorded."""

    jobs: Counter[tuple[Queue, str]] = field(default_factory=Counter)
    """The number of jobs to restore, by queue and state."""
    kept: set[tuple[Queue, bytes]] = field(default_factory=set)
    """Jobs that were saved but not removed, so a worker may have run them since."""
    releases: dict[Queue, int] = field(default_factory=dict)
    """Each queue's BullMQ major version, or 0 if unknown."""
    in_turn: set[Queue] = field(default_factory=set)
    """Queues with prioritized waiting jobs, whose order BullMQ 3 stores separately."""
    damaged: list[int] = field(default_factory=list)
    """Line numbers of the unreadable lines."""
    is_cut: bool = False
    """Whether the last line is truncated, for example because the disk was full."""
    causes: dict[int, str] = field(default_factory=dict)
    """Error messages for the first `MAX_LINE_ERRORS` bad lines, keyed by line number."""
    gaps: list[str] = field(default_factory=list)
    """Messages explaining why a `queues export` file is incomplete."""
    servers: set[str] = field(default_factory=set)
    databases: set[int] = field(default_factory=set)
    """The source databases. Empty if not recorded, as in files written by Sturdis 109b777."""
    reasons: set[str] = field(default_factory=set)
    """The `reason` values in the file, which identify the commands that wrote it."""
    is_from_server: bool = False
    """Whether the file has whole queues, and not only the jobs that a backup has found lost."""
    started: str = ""
    """The time at which `queues export` started."""
    settings: dict[Queue, QueueLine] = field(default_factory=dict)
    last_events: dict[Queue, str] = field(default_factory=dict)
    """The event at which each queue was exported, or empty if the file has several exports."""
    schedulers: int = 0
    parent_queues: set[Queue] = field(default_factory=set)
    """The queues of the saved jobs' parents."""
    last_ids: Counter[Queue] = field(default_factory=Counter)
    """The highest auto-generated job ID in each queue."""
    last_priorities: Counter[Queue] = field(default_factory=Counter)
    """The highest value of a queue's `pc` counter, which orders jobs of equal priority."""
    fixes: int = 0
    """The number of `queues repair` changes, excluding job deletions."""
    unmade: set[tuple[Queue, str, str]] = field(default_factory=set)
    """The queue, action and ID of each fix that was saved but not applied."""
    kept_at: dict[tuple[Queue, bytes], int] = field(default_factory=dict)
    """The `UnchangedJobsLine` offset for each job in `kept`.

    The same job may be saved again later in the file."""


def get_source_db(line: QueueRecord) -> int | None:
    """Return a record's source database, or None if it was not recorded."""
    if line.reason == FULL_EXPORT_REASON:
        return line.db
    if line.source is None or line.source.db is None:
        return None
    return line.source.db if line.db is None else line.db


def get_line_queue(line: QueueRecord) -> Queue:
    """Return a line's queue. As in `ExportSummary`, `db` is None for database 0."""
    db = get_source_db(line)
    return Queue(line.prefix, line.queue, line.db if db is None else db or None)


def read_summary(path: Path) -> ExportSummary:
    """Read and validate a file, and return its summary.

    Raises:
        UsageError: `usage` if the file is unreadable, has an oversized line, or has nothing to
            restore.
        FormatError: `format.newer` if any line uses a newer format.
    """
    saved = ExportSummary()
    exports = _CompletenessChecker()
    with open_export(path) as file:
        for number, (offset, content) in enumerate(_iter_raw_lines(file, path), start=1):
            try:
                if line := _decode(content, path):
                    exports.add(line)
                    add_to_summary(saved, line, offset)
            except BadLineError as error:
                if isinstance(content, bytes) and not content.endswith(b"\n"):
                    saved.is_cut = True
                else:
                    saved.damaged.append(number)
                if len(saved.causes) < MAX_LINE_ERRORS:
                    saved.causes[number] = str(error)
    saved.gaps = [*exports.iter_gaps()]
    if not (saved.releases or (exports.ends and not saved.causes)):
        causes = (f"line {number}: {cause}" for number, cause in saved.causes.items())
        raise _invalid_file_error(
            f"{path} contains no saved jobs", next(causes, "the file is empty or truncated")
        )
    return saved


def add_to_summary(saved: ExportSummary, line: ExportLine | QueueRecord, offset: int) -> None:
    """Count the line at a file offset."""
    if isinstance(line, ExportHeader):
        saved.servers.add(line.source.server)
        saved.started = line.started
        saved.is_from_server |= line.source.db is not None
    if not isinstance(line, QueueRecord):
        return
    queue = get_line_queue(line)
    saved.releases.setdefault(queue, 0)
    saved.reasons.add(line.reason)
    if line.source:
        saved.servers.add(line.source.server)
    if (db := get_source_db(line)) is not None:
        saved.databases.add(db)
    match line:
        case JobLine():
            _add_job(saved, queue, line)
        case FixLine():
            saved.fixes += 1
            saved.releases[queue] = line.major
        case UnchangedJobsLine():
            _add_kept(saved, queue, line, offset)
        case QueueLine():
            saved.settings[queue], saved.releases[queue] = line, line.major
            if saved.last_events.setdefault(queue, line.last_event) != line.last_event:
                saved.last_events[queue] = ""
            saved.last_ids[queue] = max(saved.last_ids[queue], line.last_id)
        case SchedulerLine():
            saved.schedulers += 1


def _add_kept(saved: ExportSummary, queue: Queue, line: UnchangedJobsLine, offset: int) -> None:
    kind, _space, action = line.state.partition(" ")
    if kind == FIX_KIND:
        saved.fixes -= len(line.kept)
        saved.unmade |= {(queue, action, name) for name in line.kept}
        return
    unchanged = KeptJobs(queue, line.state, frozenset(map(to_bytes, line.kept)))
    saved.jobs[queue, unchanged.state] -= len(unchanged.ids)
    saved.kept |= {(queue, job) for job in unchanged.ids}
    saved.kept_at |= {(queue, job): offset for job in unchanged.ids}


def _add_job(saved: ExportSummary, queue: Queue, job: JobLine) -> None:
    saved.jobs[queue, job.state] += 1
    saved.releases[queue] = job.major or job.release or 0
    if job.state in LIST_STATES and get_priority(job):
        saved.in_turn.add(queue)
    _update_last_id(saved, queue, job.id, job.fields.get("opts"))
    if job.reason != FULL_EXPORT_REASON and identity.may_be_generated(job.id):
        # Older undo files lack the counter, but every add raises it, even with a custom ID.
        counter = job.last_id or min(int(job.id), saved.jobs[queue, job.state])
        saved.last_ids[queue] = max(saved.last_ids[queue], counter)
    if "parentKey" in job.fields and (parents := _find_parent_queue(job)):
        saved.parent_queues.add(parents)
    if job.deduplication:  # a job deferred behind this one has already been assigned an ID
        held = dict(zip(job.deduplication[2::2], job.deduplication[3::2], strict=False))
        _update_last_id(saved, queue, held.get("jid", ""), held.get("opts"))
    if job.state == "prioritized" and not job.place.endswith("inf"):
        counter = int(float(job.place)) % PRIORITY_UNIT
        saved.last_priorities[queue] = max(saved.last_priorities[queue], counter)


def _find_parent_queue(child: JobLine) -> Queue | None:
    return queue_from_base(to_bytes(get_parent_base(child).removesuffix(":")), child.db)


def _update_last_id(saved: ExportSummary, queue: Queue, job_id: str, options: str | None) -> None:
    if identity.is_generated(job_id, options) and saved.last_ids[queue] < int(job_id):
        saved.last_ids[queue] = int(job_id)


class _CompletenessChecker:
    """Checks each full export against its footer. A file may hold several concatenated exports."""

    def __init__(self) -> None:
        self.ends: dict[str, ExportFooter] = {}
        self._lines: Counter[str] = Counter()

    def add(self, line: ExportLine) -> None:
        if isinstance(line, ExportFooter):
            self.ends[line.file] = line
        elif line.reason == FULL_EXPORT_REASON:
            self._lines[line.file] += not isinstance(line, ExportHeader)

    def iter_gaps(self) -> Iterator[str]:
        for name in {**self._lines, **self.ends}:
            if (end := self.ends.get(name)) is None:
                yield (
                    "the last line is missing: the export was interrupted or the file was truncated"
                )
                continue
            if self._lines[name] < end.lines:
                yield (
                    f"it contains only {self._lines[name]:,} of the {end.lines:,} lines that "
                    "were written"
                )
            yield from end.gaps


@contextmanager
def open_export(path: Path) -> Iterator[BinaryIO]:
    """Open an export file for repeated reading, decompressing it if it is gzipped.

    Raises:
        UsageError: `usage` if the file is unreadable or is a pipe.
        OutputError: `output.file` if there is not enough space to decompress it.
    """
    try:
        file = path.open("rb")
    except OSError as error:
        raise _invalid_file_error(f"cannot read {path}", error.strerror or str(error)) from error
    with file:
        if not file.seekable():
            why = "it is a pipe, but the file is read twice: to check it, and then to restore it"
            raise _invalid_file_error(f"cannot read {path}", why)
        with open_decompressed(file, path) as plain:
            yield plain


def iter_queue_lines(path: Path) -> Iterator[tuple[int, QueueRecord]]:
    """Yield each valid queue line with its offset. Raises the same errors as `read_summary`."""
    with open_export(path) as file:
        for offset, content in _iter_raw_lines(file, path):
            try:
                line = _decode(content, path)
            except BadLineError:
                continue  # already reported by `read_summary`
            if isinstance(line, QueueRecord):
                yield offset, line


def read_job_at(file: BinaryIO, offset: int, path: Path) -> JobLine:
    """Read the job at an offset returned by `iter_queue_lines`.

    Raises:
        UsageError: `usage` if the file has changed since it was scanned.
    """
    return read_line_at(file, offset, path, JobLine)


def read_line_at(file: BinaryIO, offset: int, path: Path, kind: type[_L]) -> _L:
    """Read the line at an offset returned by `iter_queue_lines`. Raises like `read_job_at`."""
    file.seek(offset)
    try:
        if isinstance(line := _decode(file.readline(), path), kind):
            return line
    except BadLineError:
        pass
    raise _invalid_file_error(
        f"{path} changed during the restore", f"there is no job at byte {offset:,}"
    )


def _decode(content: bytes | BadLineError, path: Path) -> ExportLine | None:
    if isinstance(content, BadLineError):
        raise content
    return None if content.isspace() else export_format.decode(content, str(path))


def _iter_raw_lines(file: BinaryIO, path: Path) -> Iterator[tuple[int, bytes | BadLineError]]:
    """Yield each line with its offset, checking the size of long lines before loading them."""
    offset = 0
    while start := file.readline(CHUNK_BYTES):
        is_object = b"{" in start[:8]
        limit = MAX_LINE_BYTES if is_object or offset else MAX_LEADING_JUNK_BYTES
        size = len(start)
        chunk = start
        while not chunk.endswith(b"\n") and (chunk := file.readline(CHUNK_BYTES)):
            size += len(chunk)
            if size > limit:
                why = f"the line at byte {offset:,} is longer than {human_bytes(limit)}"
                raise _invalid_file_error(f"cannot read {path}", why)
        if size == len(start):
            yield offset, start
        elif not is_object:
            yield offset, BadLineError("it is not a JSON object")
        else:
            file.seek(offset)
            yield offset, file.read(size)
        offset += size


def _invalid_file_error(headline: str, why: str) -> UsageError:
    advice = (
        f"pass a file written by `{DEFAULT_COMMANDS.sturdis('queues export')}`, `clean`, "
        "`remove` or `repair`"
    )
    return UsageError("usage", headline, why=why, do=advice)
