"""`queues restore`: put jobs back that were saved before they were deleted."""

import json
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from msgspec import Struct, field

from sturdis import formats
from sturdis.bullmq.queues import FINISHED, Queue
from sturdis.errors import UsageError
from sturdis.queues import history, jobs, scripts
from sturdis.queues.jobs import BY_NAME, DEDUPLICATION, MORE
from sturdis.redis import queues
from sturdis.redis.client import Link
from sturdis.replies import ErrorReply, Reply


class SavedJob(Struct, frozen=True):
    """A line of a file that `export` wrote."""

    queue: Queue
    state: str
    release: int
    id: bytes
    place: bytes
    keys: dict[bytes, list[bytes]]
    """The strings of each of its keys, by the end of the key's name, or `DEDUPLICATION`."""
    file: bytes
    """The name of the file, of `Export`."""

    @property
    def fields(self) -> dict[bytes, bytes]:
        """The job itself."""
        flat = self.keys[b""]
        return dict(zip(flat[::2], flat[1::2], strict=True))

    @property
    def priority(self) -> int:
        """Its priority; 0: none."""
        value = self.fields.get(b"priority", b"0")
        return int(value) if value.isdigit() else 0

    @property
    def mark(self) -> bytes:
        """By which a server knows it again if it would run once it is back; empty: it would not."""
        return b"" if self.state in FINISHED else self.id + b"@" + self.fields[b"timestamp"]


class KeptJobs(Struct, frozen=True):
    """A line that names jobs which were saved, but then not removed."""

    queue: Queue
    state: str
    ids: frozenset[bytes]


class Restored(Struct):
    """How many jobs a file's restore has come across."""

    back: int = 0
    """Put back into their places."""
    in_use: int = 0
    """Left out, since others have their ids."""
    before: int = 0
    """Left out, since they may be done: they were put back before, or never removed."""


class Saved(Struct):
    """What a file has."""

    jobs: Counter[tuple[Queue, str]] = field(default_factory=Counter)
    """How many are to be put back, by queue and state."""
    kept: set[tuple[Queue, bytes]] = field(default_factory=set)
    """Jobs that were not removed: a worker may have had them since."""
    releases: dict[Queue, int] = field(default_factory=dict)
    """The major releases of BullMQ; 0: not known."""
    in_turn: set[Queue] = field(default_factory=set)
    """Queues with waiting jobs that have a priority: BullMQ 3 keeps their order elsewhere."""
    damaged: list[int] = field(default_factory=list)
    """Numbers of lines that cannot be read."""
    is_cut: bool = False
    """Whether the last line lacks its end, as where the disk was full."""


def read(path: Path) -> Saved:
    """Return what a file has.

    Raises:
        UsageError: `usage`: the file cannot be read, or has no saved jobs.
        FormatError: `format.newer`: any of its lines has a newer format.
    """
    saved = Saved()
    try:
        with path.open("rb") as lines:
            for number, line in enumerate(lines, start=1):
                match _parsed(line, path):
                    case None if line.endswith(b"\n"):
                        saved.damaged.append(number)
                    case None:
                        saved.is_cut = True
                    case SavedJob() as job:
                        saved.jobs[job.queue, job.state] += 1
                        saved.releases[job.queue] = job.release
                        if job.priority and job.state in ("waiting", "paused"):
                            saved.in_turn.add(job.queue)
                    case KeptJobs(queue, state, ids):
                        saved.jobs[queue, state] -= len(ids)
                        saved.kept |= {(queue, job) for job in ids}
    except OSError as error:
        raise _unusable(f"{path} cannot be read", error.strerror or str(error)) from error
    if not saved.jobs:
        raise _unusable(f"{path} has no saved jobs", "none of its lines is one that Sturdis wrote")
    return saved


def _unusable(what: str, why: str) -> UsageError:
    do = "name a file that `sturdis queues clean` or `remove` wrote"
    return UsageError("usage", what, why=why, do=do)


def _parsed(line: bytes, path: Path) -> SavedJob | KeptJobs | None:
    """Return what a line says; None: it is damaged.

    Raises:
        FormatError: `format.newer`.
    """
    try:
        values = json.loads(line)
        formats.require_known(str(path), values.get("format", formats.FIRST))
        return _read(values)
    except (ValueError, KeyError, TypeError, AttributeError):
        return None


def _read(values: dict[str, Any]) -> SavedJob | KeptJobs:
    queue, state = Queue(values["prefix"], values["queue"], values.get("db")), values["state"]
    if "kept" in values:
        return KeptJobs(queue, state, frozenset(map(_bytes, values["kept"])))
    if state not in BY_NAME or values["id"] == "meta" or "timestamp" not in values["fields"]:
        raise ValueError(values)
    keys = {b"": [_bytes(text) for pair in values["fields"].items() for text in pair]}
    parts = MORE | {DEDUPLICATION: DEDUPLICATION.encode()}
    keys |= {end: [*map(_bytes, values[name])] for name, end in parts.items() if name in values}
    job, place = _bytes(values["id"]), _bytes(values["place"])
    file = _bytes(values.get("file", ""))
    return SavedJob(queue, state, int(values["release"]), job, place, keys, file)


def _bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def restore(
    link: Link,
    path: Path,
    saved: Saved,
    done: Callable[[int], None],
    *,
    again: bool = False,
    release: int = 0,
) -> Restored:
    """Put the jobs of a file back into their places.

    A waiting job is again behind the one that was ahead of it; if that is done by now, it is next.
    The server remembers which jobs are back that have not run, so that each is put back once.

    Args:
        link: The connection.
        path: The file.
        saved: What `read` returned for it.
        done: Called after each job with the number of those that are back.
        again: Put back also what the server remembers.
        release: The major release of BullMQ; 0: as the queue says, or the file.

    Raises:
        UsageError: `usage`: a queue is of an unknown release.
        TargetError: `target.not_allowed`: the server refused it.
        FormatError: `format.newer`, of a queue's record of removed jobs; no job was put back.
    """
    for queue in saved.releases:
        with queues.selected(link, queue.db):
            history.require_readable(link, queue)
    releases = {queue: _release(link, queue, saved, release) for queue in saved.releases}
    found = Restored()
    with path.open("rb") as lines:
        for job in (_parsed(line, path) for line in lines):
            if not isinstance(job, SavedJob) or (job.queue, job.id) in saved.kept:
                continue
            with queues.selected(link, job.queue.db):
                match _put_back(link, job, releases[job.queue], again=again):
                    case b"back":
                        found.back += 1
                    case b"before":
                        found.before += 1
                    case _:
                        found.in_use += 1
            done(found.back)
    return found


def _release(link: Link, queue: Queue, saved: Saved, asked: int) -> int:
    """Return the release that works on a queue now, or did if the queue is gone or began anew."""
    with queues.selected(link, queue.db):
        found = queues.look(link, [queue])
        known = jobs.release_of(link, queue) if found and found[0].major else saved.releases[queue]
    release = asked or known
    if not release and found and found[0].is_paused:
        why = "some would lose what is put back in a paused queue when it is resumed"
        raise jobs.unknown_release(queue, why)
    if not release and queue in saved.in_turn:
        raise jobs.unknown_release(queue, "each keeps the order of jobs with a priority elsewhere")
    return release


def _put_back(link: Link, job: SavedJob, release: int, *, again: bool) -> Reply:
    part = "wait" if job.state == "paused" else BY_NAME[job.state].part
    keys: list[bytes | int] = []
    for end, texts in job.keys.items():
        keys += [end, len(texts), *texts]
    now = time.time_ns() // 1_000_000
    place = (part, job.place, job.id, job.priority, now, b"" if again else job.mark, job.file)
    reply = scripts.run(link, "restore", job.queue, release, *place, *keys)
    if isinstance(reply, ErrorReply):
        error = scripts.refused(link, f"put back jobs of {job.queue}", job.queue, reply)
        if "OOM" in error.why:  # cleaning might delete what has just come back
            error.do = "raise maxmemory, then run this again: it goes on where it ended"
        raise error
    return reply
