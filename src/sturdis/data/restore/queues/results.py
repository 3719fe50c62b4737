"""Recovers the results of child jobs with deleted parents from the replication stream.

Such children keep running. One that completes and is removed leaves only an event, so a restored
parent would wait for it forever.
"""

from collections.abc import Collection, Sequence
from itertools import chain

from msgspec.structs import replace

from sturdis.access.bullmq.export_format import JobLine, QueueRecord
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.data.archive.layout import StreamSegment
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, WriteUnit, parse_units
from sturdis.model.bullmq.identity import get_original_id
from sturdis.model.bullmq.text import to_bytes, to_text

ChildKey = tuple[int, bytes]
"""A job's (database, key) pair."""

_Parent = tuple[bytes, bytes]
"""A parent's original key, and its timestamp unless it was added before the stream begins."""

_EVENTS_SUFFIX = b":events"

MAX_SEARCHED_IDS = 100
"""Maximum number of IDs for which searching a segment is faster than parsing it."""


class ChildResults:
    """Collects the return values of child jobs, by parent, since other jobs may reuse their IDs."""

    def __init__(self, children: Collection[ChildKey], parents: Collection[ChildKey] = ()) -> None:
        self._awaited = set(children)
        self._timestamps = dict.fromkeys(parents, b"")
        self._parents: dict[ChildKey, _Parent | None] = dict.fromkeys(children)
        """The parent of each running job, or None if the job is older than the stream."""
        self._values: dict[tuple[ChildKey, _Parent | None], bytes | None] = {}

    @property
    def is_waiting(self) -> bool:
        """Whether there are any child jobs to follow."""
        return bool(self._awaited)

    def read(self, segment: StreamSegment) -> None:
        """Scan the next segment for changes to the child jobs."""
        ids = (key.rpartition(b":")[2] for _db, key in chain(self._awaited, self._timestamps))
        if len(self._awaited) + len(self._timestamps) > MAX_SEARCHED_IDS or any(
            job in segment.body for job in ids
        ):
            for unit in parse_units(segment):
                self._apply(unit)

    def add_to(self, line: QueueRecord) -> QueueRecord:
        """Return an export line with the results of its child jobs added.

        The children stay in its `dependencies`, since one may have been retried. The restore uses
        a result only if the child is gone.
        """
        if not (self._values and isinstance(line, JobLine) and line.dependencies):
            return line
        processed = [*line.processed]
        timestamp = to_bytes(line.fields["timestamp"])
        key = get_line_queue(line).key(to_bytes(line.id))
        original_key = get_original_id(key, timestamp)
        parents = ((original_key, timestamp), (key, b""), (original_key, b""), None)
        for child in line.dependencies:
            links = (((line.db or 0, to_bytes(child)), parent) for parent in parents)
            value = next((self._values[link] for link in links if link in self._values), None)
            if value is not None:
                processed += (child, to_text(value))
        return replace(line, processed=processed)

    def _apply(self, unit: WriteUnit) -> None:
        # Events come first: the script that completes a job may also delete it.
        for db, name, args in unit.writes:
            if name == b"XADD" and args[1].endswith(_EVENTS_SUFFIX) and b"event" in args:
                self._apply_event(db, args)
        for db, name, args in unit.writes:
            if name in DELETE_COMMANDS:
                for key in args[1:]:  # without its data, a job's return value is invalid
                    self._parents.pop((db, key), None)
            elif name in (b"HSET", b"HMSET"):
                self._apply_fields((db, args[1]), args)

    def _apply_fields(self, job: ChildKey, args: Sequence[bytes]) -> None:
        if job not in self._awaited and job not in self._timestamps:
            return
        fields = dict(zip(args[2::2], args[3::2], strict=True))
        if job in self._timestamps and b"timestamp" in fields:
            self._timestamps[job] = fields[b"timestamp"]
        if job in self._awaited and (b"timestamp" in fields or b"parentKey" in fields):
            key = fields.get(b"parentKey", b"")
            timestamp = self._timestamps.get((job[0], key), b"")
            parent = (get_original_id(key, timestamp) if timestamp else key), timestamp
            self._parents[job] = parent
            self._values[job, parent] = None

    def _apply_event(self, db: int, args: Sequence[bytes]) -> None:
        start = args.index(b"event")
        fields = dict(zip(args[start::2], args[start + 1 :: 2], strict=False))
        job = fields.get(b"jobId", b"")
        child = db, args[1].removesuffix(_EVENTS_SUFFIX) + b":" + job
        if fields[b"event"] == b"completed" and child in self._parents:
            self._values[child, self._parents.pop(child)] = fields.get(b"returnvalue", b"null")
