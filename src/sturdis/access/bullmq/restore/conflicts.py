"""Handles ID conflicts between saved and live jobs, including the affected flows."""

import json
from collections.abc import Iterable, Mapping
from operator import attrgetter

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.access.bullmq.export_format import LIST_STATES, JobLine, KeyLine
from sturdis.access.bullmq.restore_file import get_line_queue
from sturdis.model.bullmq import identity, layout
from sturdis.model.bullmq.queues import Queue

JobKey = tuple[int | None, str]
"""A job's database (None for 0 or unknown), and the key of its hash."""

_get_children = attrgetter("dependencies", *layout.FINISHED_CHILD_SUFFIXES)


class Conflict(Struct, frozen=True):
    """A saved job whose ID is in use by another job."""

    queue: Queue
    id: str
    new_id: str
    """The replacement ID, `ID-TIMESTAMP`. It is stable, so a repeated restore recognizes it."""
    state: str

    @classmethod
    def from_job(cls, job: JobLine) -> "Conflict":
        """Create a conflict record for a saved job."""
        return cls(get_line_queue(job), job.id, f"{job.id}-{job.fields['timestamp']}", job.state)

    @property
    def key(self) -> JobKey:
        """The job's key under its original ID."""
        return self.queue.db, self.queue.key(self.id)


def get_job_key(job: JobLine) -> JobKey:
    queue = get_line_queue(job)
    return queue.db, queue.key(job.id)


def has_generated_id(job: JobLine) -> bool:
    """Return whether a job's id came from the queue's counter, rather than from `jobId`."""
    return identity.is_generated(job.id, job.fields.get("opts"))


def find_conflicting_flow_jobs(
    conflicts: Iterable[Conflict], jobs: Iterable[JobLine]
) -> set[JobKey]:
    """Return all jobs in flows that contain an uncompleted job with an ID conflict.

    If these were restored, a parent could receive the result of an unrelated job that has its
    child's ID.
    """
    needed = {conflict.key for conflict in conflicts if conflict.state != "completed"}
    if not needed:
        return set()
    parents: dict[JobKey, JobKey] = {}
    for job in jobs:
        if parent := job.fields.get("parentKey"):
            key = get_job_key(job)
            parents[key] = (key[0], parent)

    def find_root(key: JobKey) -> JobKey:
        visited = set()
        while key in parents and key not in visited:
            visited.add(key)
            key = parents[key]
        return key

    roots = {*map(find_root, needed)}
    return {key for key in (*parents, *parents.values()) if find_root(key) in roots}


class JobIdMapper(Struct, frozen=True):
    """Replaces conflicting job IDs in every line that refers to them."""

    conflicts: Mapping[JobKey, Conflict] = field(default_factory=dict)

    def apply(self, job: JobLine) -> JobLine:
        """Return a job with each conflicting id replaced by its new id.

        That covers the job's own id, and its references to its parent, its children and the job
        ahead of it in a list.
        """
        if not self.conflicts:
            return job
        queue = get_line_queue(job)
        position = self._map_id(queue, job.place) if job.state in LIST_STATES else job.place
        job = replace(job, id=self._map_id(queue, job.id), place=position)
        if "parentKey" not in job.fields and not any(_get_children(job)):
            return job
        fields = dict(job.fields)
        if parent := self.conflicts.get((queue.db, fields.get("parentKey", ""))):
            fields["parentKey"] = parent.queue.key(parent.new_id)
            if "parent" in fields:
                fields["parent"] = _replace_parent_id(fields["parent"], parent.new_id)
        ended = {name: [*getattr(job, name)] for name in layout.FINISHED_CHILD_SUFFIXES}
        for pairs in ended.values():
            pairs[::2] = [self._map_key(queue, child) for child in pairs[::2]]
        return replace(
            job,
            fields=fields,
            dependencies=[self._map_key(queue, child) for child in job.dependencies],
            **ended,
        )

    def apply_to_key(self, line: KeyLine) -> KeyLine:
        """Point a deduplication key at its job's new id. Other keys are returned unchanged."""
        if not line.key.startswith("de:"):
            return line
        return replace(line, values=[self._map_id(get_line_queue(line), line.values[0])])

    def _map_id(self, queue: Queue, job: str) -> str:
        conflict = self.conflicts.get((queue.db, queue.key(job)))
        return conflict.new_id if conflict else job

    def _map_key(self, queue: Queue, key: str) -> str:
        conflict = self.conflicts.get((queue.db, key))
        return conflict.queue.key(conflict.new_id) if conflict else key


def _replace_parent_id(parent: str, new_id: str) -> str:
    try:
        return json.dumps(json.loads(parent) | {"id": new_id}, separators=(",", ":"))
    except (ValueError, TypeError, RecursionError):  # BullMQ cannot read it either
        return parent
