"""Look up jobs by ID, and read the details shown by `queues show QUEUE ID`."""

from collections.abc import Collection, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import discovery, events, lists, reader
from sturdis.access.bullmq.reader import RawJob
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.errors import UsageError
from sturdis.model.bullmq.keys import STATES
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_text
from sturdis.model.replies import as_text
from sturdis.model.running_command import suggest
from sturdis.text.iso_times import format_utc
from sturdis.text.redaction import redact_stored_value
from sturdis.text.units import make_printable

LIST_PAGE_SIZE = 2_000
"""Number of list entries per page. LPOS is avoided because a full scan blocks Redis."""

MAX_SEARCH_PASSES = 3
"""Maximum number of search passes. A job can move to a state that was already searched."""


MAX_EVENTS_SHOWN = 10

_EVENT_TEXTS = {
    "added": "added",
    "active": "started",
    "stalled": "stalled",
    "completed": "completed",
    "failed": "failed",
    "removed": "removed",
}


def find_positions(
    conn: RedisConnection, queue: Queue, state: str, ids: Collection[bytes]
) -> dict[bytes, bytes]:
    """Return the position (see `RawJob.place`) of each given job found in `state`.

    Raises:
        RefusedError: The user lacks permission to read the queue.
    """
    kind = lists.STATES_BY_NAME[state]
    if kind.count == "ZCARD":
        scores = execute_pipeline(conn, (("ZSCORE", queue.key(kind.part), job) for job in ids))
        pairs = zip(ids, scores, strict=True)
        return {job: score for job, score in pairs if isinstance(score, bytes)}
    requested_ids = set(ids)
    locations = dict[bytes, bytes]()
    for positions in lists.iter_job_positions(conn, queue, state, LIST_PAGE_SIZE) if ids else ():
        locations |= {job: position for job, position in positions.items() if job in requested_ids}
        if len(locations) == len(requested_ids):
            break
    return locations


def find_states(
    conn: RedisConnection, queue: Queue, ids: Collection[bytes]
) -> dict[bytes, tuple[str, bytes]]:
    """Return the state and position of each job that is in a state.

    Raises the same errors as `find_positions`.
    """
    locations: dict[bytes, tuple[str, bytes]] = {}
    for state in sorted(STATES, key=lambda state: state.count == "LLEN") * MAX_SEARCH_PASSES:
        positions = find_positions(
            conn, queue, state.name, [job for job in ids if job not in locations]
        )
        locations |= {job: (state.name, position) for job, position in positions.items()}
    return locations


def find_existing_ids(conn: RedisConnection, queue: Queue, ids: Sequence[bytes]) -> set[bytes]:
    """Return the IDs that have a job hash. Raises the same errors as `find_positions`."""
    batches = reader.read_fields(conn, queue, ids, (b"timestamp",))
    return {job.id for batch in batches for job in batch if job.is_genuine}


class ChildJob(Struct, frozen=True):
    """A child job in a flow."""

    key: bytes
    status: str
    """One of `CHILD_STATUS_BY_SUFFIX`."""
    result: bytes = b""
    """The child's return value or error message."""


CHILD_STATUS_BY_SUFFIX: Mapping[str, str] = {
    "dependencies": "pending",
    "unsuccessful": "failed",
    "failed": "ignored",
    "processed": "completed",
}
"""Maps the suffix of a parent's key to the status of the children listed in that key."""


class JobDetail(Struct, frozen=True):
    """A detailed snapshot of a job."""

    queue: Queue
    state: str | None
    """The job's state, or None if it is not in any state."""
    job: RawJob

    @property
    def children(self) -> list[ChildJob]:
        """The job's children, with pending children first."""
        children: list[ChildJob] = []
        for part, status in CHILD_STATUS_BY_SUFFIX.items():
            entries = self.job.more.get(part, ())
            if part in {"failed", "processed"}:
                pairs = sorted(zip(entries[::2], entries[1::2], strict=True))
                children += (ChildJob(key, status, result) for key, result in pairs)
            else:
                keys = entries if part == "dependencies" else entries[::2]
                children += (ChildJob(key, status) for key in sorted(keys))
        return children


def inspect_job(conn: RedisConnection, queue: Queue, job: bytes) -> JobDetail:
    """Return a job with its state, logs and children.

    Raises:
        UsageError: `usage` if the queue or job does not exist.
        RefusedError: The user lacks permission to read the job.
    """
    discovery.require_queue(conn, queue)
    if find_existing_ids(conn, queue, [job]):
        state, position = find_states(conn, queue, [job]).get(job, (None, b""))
        for jobs in reader.read_raw_jobs(conn, queue, {job: position}):
            if jobs:
                return JobDetail(queue, state, replace(jobs[0], place=position))
    raise UsageError(
        "usage",
        f"job {make_printable(as_text(job))} not found in {queue}",
        why=_explain_absence(conn, queue, job),
        do=f"run `{suggest('queues find', queue.base)}` to list its jobs.\n"
        "If you have a backup, add --history to see this job's data and attempts",
    )


def _explain_absence(conn: RedisConnection, queue: Queue, job: bytes) -> str:
    """Describe the last job with an ID from the queue's events."""
    steps: list[str] = []
    for event in events.read(conn, queue):
        if event.job == job and event.kind in _EVENT_TEXTS:
            steps = [] if event.kind == "added" else steps
            has_outcome = event.kind in FINISHED_STATES and event.detail
            outcome = f": {make_printable(to_text(redact_stored_value(event.detail)))}"
            when = f"{format_utc(event.time_ms / 1000)} UTC"
            steps.append(f"{when}  {_EVENT_TEXTS[event.kind]}{outcome if has_outcome else ''}")
    removal = "removed, for example by removeOnComplete or removeOnFail"
    if not steps:
        return f"the queue has no recent events for it. The ID is wrong, or the job was {removal}"
    lines = (f"  {step}" for step in steps[-MAX_EVENTS_SHOWN:])
    return "\n".join((f"it has been {removal}. The queue's events show:", *lines))
