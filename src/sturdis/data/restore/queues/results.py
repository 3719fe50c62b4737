"""Recovers the results of child jobs with deleted parents from the replication stream.

Such children keep running. One that completes and is removed leaves only an event, so a restored
parent would wait for it forever.
"""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from sturdis.access.bullmq.export_format import JobLine, QueueRecord, to_bytes, to_text
from sturdis.data.archive.layout import StreamSegment
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, WriteUnit, parse_units

ChildKey = tuple[int, bytes]
"""A job's (database, key) pair."""

_EVENTS_SUFFIX = b":events"

MAX_SEARCHED_IDS = 100
"""Maximum number of IDs for which searching a segment is faster than parsing it."""


class ChildResults:
    """Collects the return values of child jobs."""

    def __init__(self, children: Collection[ChildKey]) -> None:
        self._awaited = set(children)
        self._deleted: set[ChildKey] = set()
        """Child jobs whose data was deleted, so any later return value is invalid."""
        self._values: dict[ChildKey, bytes] = {}

    @property
    def is_waiting(self) -> bool:
        """Whether any child job has yet to complete."""
        return bool(self._awaited)

    def read(self, segment: StreamSegment) -> None:
        """Scan the next segment for changes to the child jobs."""
        ids = (key.rpartition(b":")[2] for _db, key in self._awaited)
        if len(self._awaited) > MAX_SEARCHED_IDS or any(job in segment.body for job in ids):
            for unit in parse_units(segment):
                self._apply(unit)

    def add_to(self, line: QueueRecord) -> QueueRecord:
        """Return an export line with the results of its child jobs added.

        The children stay in its `dependencies`, since one may have been retried. The restore uses
        a result only if the child is gone.
        """
        if not (self._values and isinstance(line, JobLine)):
            return line
        processed = [*line.processed]
        for child in line.dependencies:
            if (value := self._values.get((line.db or 0, to_bytes(child)))) is not None:
                processed += (child, to_text(value))
        return replace(line, processed=processed)

    def _apply(self, unit: WriteUnit) -> None:
        # Events come first: the script that completes a job may also delete it.
        for db, name, args in unit.writes:
            if name == b"XADD" and args[1].endswith(_EVENTS_SUFFIX) and b"event" in args:
                self._apply_event(db, args)
        for db, name, args in unit.writes:
            if name in DELETE_COMMANDS:
                self._deleted |= self._awaited & {(db, key) for key in args[1:]}
            elif name in (b"HSET", b"HMSET") and b"timestamp" in args[2::2]:
                self._deleted.discard((db, args[1]))

    def _apply_event(self, db: int, args: Sequence[bytes]) -> None:
        start = args.index(b"event")
        fields = dict(zip(args[start::2], args[start + 1 :: 2], strict=False))
        job = fields.get(b"jobId", b"")
        child = db, args[1].removesuffix(_EVENTS_SUFFIX) + b":" + job
        if child not in self._awaited:
            return
        if fields[b"event"] == b"completed" and child not in self._deleted:
            self._values[child] = fields.get(b"returnvalue", b"null")
            self._awaited.remove(child)
        elif fields[b"event"] == b"added" and job.isdigit() and child in self._deleted:
            self._awaited.remove(child)  # another job has reused its generated ID
