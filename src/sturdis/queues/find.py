"""`queues find`: search for jobs in small batches."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, groupby, islice

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.access.bullmq import discovery, lists, reader
from sturdis.access.bullmq.failed import get_failed_reason
from sturdis.access.bullmq.reader import RawJob
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.interleaving import map_interleaved
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq.identity import IDENTITY_FIELDS
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.signature import compute_signature, extract_headline, signature_id
from sturdis.queues import changes, data_filter, lookup
from sturdis.queues.changes import Action, JobFingerprints
from sturdis.queues.data_filter import DataFilter, FilterEvaluationError
from sturdis.queues.reason_filter import matches_reason
from sturdis.queues.where import Condition

SEARCH_BATCH_SIZE = 200
"""Number of jobs read per batch.

Kept small to avoid delaying other clients. See `python -m bench.find`."""

BASE_FIELDS = (b"timestamp", b"finishedOn", b"name", b"failedReason", b"parentKey", b"processedOn")
"""Hash fields that are always read. `data` is read only if a filter needs it."""

PLANNED_FIELDS = (*IDENTITY_FIELDS, b"processedOn")
"""The fields that must not change between a plan and its execution, whatever the filters are."""


class JobSearch(Struct, frozen=True):
    """Job search filters. A job must match all of them."""

    states: Sequence[str]
    """The states to search, by their names in `STATES`."""
    where: Condition | None = None
    reason: str = ""
    """A case-insensitive substring of the job's error, as stored or as displayed."""
    name: str = ""
    since: float | None = None
    """Maximum age in seconds, measured from the finish time (creation time if unfinished)."""
    data: Sequence[DataFilter] = ()
    contains: Sequence[str] = ()
    """Substrings to look for in the keys and values of the job's data."""
    ids: Sequence[bytes] = ()
    """Job IDs to match. If empty, any ID matches."""
    signature: str = ""
    """The `signature_id` of the error."""
    failed_after: float | None = None
    failed_before: float | None = None
    """Inclusive bounds on the time of the job's last failed attempt, in Unix seconds."""
    result: str = ""
    """A substring of the job's return value, as JSON or in one of its keys and values."""

    @property
    def _has_time_range(self) -> bool:
        return self.failed_after is not None or self.failed_before is not None

    @property
    def has_filters(self) -> bool:
        """Whether there is any filter besides the states."""
        filters = (
            self.where,
            self.reason,
            self.name,
            self.data,
            self.contains,
            self.ids,
            self.result,
        )
        return (
            any(filters) or bool(self.signature) or self.since is not None or self._has_time_range
        )

    @property
    def states_to_read(self) -> Sequence[str]:
        """The states to read. `waiting` implies `paused`, the list that BullMQ 5 and older use."""
        is_missing = "waiting" in self.states and "paused" not in self.states
        return (*self.states, "paused") if is_missing else self.states

    @property
    def fields(self) -> tuple[bytes, ...]:
        """The job fields required by the search."""
        extra_fields = {b"data"} if self.data or self.contains else set()
        extra_fields |= {b"returnvalue"} if self.result else set()
        return (
            *BASE_FIELDS,
            *extra_fields.union(self.where.fields if self.where else ()) - {*BASE_FIELDS},
        )

    def matches(self, job: RawJob, state: str, now_ms: int) -> bool:
        """Return whether a job matches, treating evaluation errors as a mismatch."""
        try:
            return self.evaluate(job, state, now_ms)
        except FilterEvaluationError:
            return False

    def evaluate(self, job: RawJob, state: str, now_ms: int) -> bool:
        """Return whether a job matches all filters.

        Raises:
            FilterEvaluationError: A filter cannot be evaluated for this job.
        """
        get = job.fields.get
        if (self.reason or self.signature) and not self.matches_error(job):
            return False
        if self.name and get(b"name", b"") != self.name.encode(errors="surrogateescape"):
            return False
        if self.since is not None:
            time_ms = get(b"finishedOn") or get(b"timestamp") or b""
            if not time_ms.isdigit() or now_ms - int(time_ms) > 1000 * self.since:
                return False
        if self._has_time_range and not self._has_failed_in_time_range(job, state):
            return False
        if self.result and not data_filter.is_in_result(get(b"returnvalue", b""), self.result):
            return False
        raw_data = get(b"data") or b"{}"
        if self.data:
            decoded = data_filter.loads("data", raw_data)
            if not all(condition.matches(decoded) for condition in self.data):
                return False
        if not all(data_filter.contains(raw_data, text) for text in self.contains):
            return False
        return self.where is None or (self.where.evaluate or self.where)(job, state)

    def _has_failed_in_time_range(self, job: RawJob, state: str) -> bool:
        if state == "failed":
            time_ms = job.fields.get(b"finishedOn", b"")
        elif state not in ("active", "completed") and get_failed_reason(job):
            # For a job that will be retried, BullMQ stores only when the attempt started.
            time_ms = job.fields.get(b"processedOn", b"")
        else:
            return False
        if not time_ms.isdigit():
            return False
        if self.failed_after is not None and int(time_ms) < 1000 * self.failed_after:
            return False
        return self.failed_before is None or int(time_ms) <= 1000 * self.failed_before

    def matches_error(self, job: RawJob) -> bool:
        """Return whether a job's error matches `reason` and `signature`."""
        if not matches_reason(self.reason, job.fields.get(b"failedReason", b"")):
            return False
        return not self.signature or self.signature == signature_id(get_failed_reason(job))


class UnevaluatedJobs(Struct):
    """Jobs on which the filters could not be evaluated. They are never changed."""

    reasons: dict[bytes, str] = field(default_factory=dict)
    """Maps each job ID to the reason it could not be evaluated."""
    unread: int = 0
    """How many of these jobs were too large for the server to send."""

    def skip(self, job: bytes) -> None:
        """Record a job that is too large for the server to send."""
        self.reasons[job] = budget.REPLY_TOO_LARGE.text
        self.unread += 1


class JobMatch(Struct, frozen=True):
    """A matching job and its state. The job may have only the fields that the search needed."""

    state: str
    job: RawJob


def find_jobs(
    conn: RedisConnection,
    queue: Queue,
    search: JobSearch,
    searched: Callable[[int], None],
    unevaluated: UnevaluatedJobs | None = None,
) -> Iterator[JobMatch]:
    """Yield each matching job once.

    Args:
        conn: The Redis connection.
        queue: The queue to search.
        search: The filters to apply.
        searched: Called for each batch with the number of jobs read so far.
        unevaluated: Collects jobs for which filter evaluation failed.

    Raises:
        RefusedError: The user lacks permission to read the queue.
        UsageError: The queue does not exist or the condition is invalid.
    """
    discovery.require_queue(conn, queue)
    yield from _iter_matches(conn, queue, search, on_progress=searched, unevaluated=unevaluated)


class _LimitReachedError(Exception):
    """Ends the search of a queue once the other queues have supplied enough jobs."""


def find_jobs_in_queues(
    masters: Masters,
    names: Iterable[Queue],
    search: JobSearch,
    limit: int,
    *,
    searched: Callable[[int], None],
    unevaluated: UnevaluatedJobs,
) -> list[tuple[Queue, JobMatch]]:
    """Like `find_jobs`, but search several queues and return up to `limit` jobs with all fields.

    IDs are not unique across queues, so `unevaluated` identifies jobs by key.
    """
    matches: list[tuple[Queue, JobMatch]] = []
    searched_by_queue: dict[Queue, int] = {}
    total = selected = 0

    def report_progress(queue: Queue, in_queue: int) -> None:
        nonlocal total
        if selected >= limit:
            raise _LimitReachedError
        total += in_queue - searched_by_queue.get(queue, 0)
        searched_by_queue[queue] = in_queue
        searched(total)

    def search_queue(conn: RedisConnection, queue: Queue) -> None:
        nonlocal selected
        skipped = UnevaluatedJobs()
        candidates = _iter_matches(conn, queue, search, partial(report_progress, queue), skipped)
        batch = []
        with suppress(_LimitReachedError):
            # Other queues can reach the limit during any read.
            while selected < limit and (match := next(candidates, None)) and selected < limit:
                batch.append(match)
                selected += 1
        matches.extend((queue, match) for match in load_full_jobs(conn, queue, batch, skipped))
        unevaluated.unread += skipped.unread
        unevaluated.reasons |= {queue.key(job): why for job, why in skipped.reasons.items()}

    positions = {queue: position for position, queue in enumerate(names)}
    for conn, db, group in masters.group_by_location(positions):
        with keyspace.using_database(conn, db):
            map_interleaved(conn, partial(search_queue, conn), group)
    return sorted(matches, key=lambda match: positions[match[0]])


def _iter_matches(
    conn: RedisConnection,
    queue: Queue,
    search: JobSearch,
    on_progress: Callable[[int], None],
    unevaluated: UnevaluatedJobs | None,
) -> Iterator[JobMatch]:
    now_ms = time.time_ns() // 1_000_000
    total = 0
    yielded = set()
    read = partial(reader.read_fields, conn, queue, names=search.fields)
    unevaluated = unevaluated or UnevaluatedJobs()
    for state in search.states_to_read:
        for positions in _iter_candidates(conn, queue, state, search.ids):
            total += len(positions)
            on_progress(total)
            for job in chain.from_iterable(
                reader.read_skipping_oversized(read, [*positions], unevaluated.skip)
            ):
                if job.id in yielded or not job.is_genuine:
                    continue
                try:
                    if search.evaluate(
                        _fill_failure_time(job, state, positions[job.id]), state, now_ms
                    ):
                        yielded.add(job.id)
                        yield JobMatch(state, replace(job, place=positions[job.id]))
                except FilterEvaluationError as error:
                    unevaluated.reasons[job.id] = str(error)


def _fill_failure_time(job: RawJob, state: str, position: bytes) -> RawJob:
    """Fill in a failed job's missing `finishedOn` from its score in the sorted set."""
    if state != "failed" or job.fields.get(b"finishedOn"):
        return job
    return replace(job, fields={**job.fields, b"finishedOn": lists.format_finished_on(position)})


def _iter_candidates(
    conn: RedisConnection, queue: Queue, state: str, ids: Sequence[bytes]
) -> Iterable[Mapping[bytes, bytes]]:
    if ids:
        return [lookup.find_positions(conn, queue, state, ids)]
    return lists.iter_job_positions(conn, queue, state, SEARCH_BATCH_SIZE)


def load_full_jobs(
    conn: RedisConnection,
    queue: Queue,
    found: Sequence[JobMatch],
    unevaluated: UnevaluatedJobs | None = None,
) -> list[JobMatch]:
    """Load all fields of the jobs, skipping any that were deleted or are too large to read.

    Raises:
        RefusedError: The user lacks permission to read the jobs.
    """
    read = partial(reader.read_fields, conn, queue)
    ids = [match.job.id for match in found]
    batches = (
        reader.read_skipping_oversized(read, ids, unevaluated.skip) if unevaluated else read(ids)
    )
    by_id = {job.id: job for job in chain.from_iterable(batches)}
    return [JobMatch(match.state, by_id[match.job.id]) for match in found if match.job.id in by_id]


class JobSelection(Struct, frozen=True):
    """The matching jobs, to be changed once the user confirms."""

    places: dict[str, dict[bytes, bytes]]
    """Each job's position (see `RawJob.place`), by state and then by id."""
    reasons: Counter[str]
    """Number of jobs per error signature, keyed by the headline of the first such error."""
    fingerprints: JobFingerprints = field(default_factory=JobFingerprints)

    @property
    def count(self) -> int:
        """The number of selected jobs."""
        return sum(map(len, self.places.values()))


def build_selection(found: Iterable[JobMatch], search: JobSearch | None = None) -> JobSelection:
    """Collect the matching jobs. With `search`, the fields that it filters must not change."""
    filtered_fields = search.fields[len(BASE_FIELDS) :] if search else ()
    fingerprints = JobFingerprints((*PLANNED_FIELDS, *filtered_fields))
    positions: dict[str, dict[bytes, bytes]] = {}
    reasons: Counter[str] = Counter()
    examples: dict[str, str] = {}
    for match in found:
        positions.setdefault(match.state, {})[match.job.id] = match.job.place
        if match.job.is_genuine:
            fingerprints.add(match.job)
        if error := get_failed_reason(match.job):
            reasons[examples.setdefault(compute_signature(error), extract_headline(error))] += 1
    return JobSelection(positions, reasons, fingerprints)


def is_version_dependent(conn: RedisConnection, queue: Queue, selected: JobSelection) -> bool:
    """Return whether retrying or promoting any of these jobs depends on the BullMQ version.

    Raises:
        RefusedError: The user lacks permission to read the jobs.
    """
    if discovery.require_queue(conn, queue).is_paused:
        return True
    ids = [job for positions in selected.places.values() for job in positions]
    batches = reader.read_fields(conn, queue, ids, (b"priority", b"parentKey"))
    return any(
        job.fields.get(b"parentKey") or job.fields.get(b"priority", b"0") != b"0"
        for job in chain.from_iterable(batches)
    )


def filter_changeable(
    conn: RedisConnection,
    queue: Queue,
    action: Action,
    found: Iterable[JobMatch],
    stayed: dict[bytes, str],
    *,
    is_release_unknown: bool = False,
) -> Iterator[JobMatch]:
    """Yield the jobs that can be changed, and record skip reasons in `stayed`."""
    for state, state_matches in groupby(found, key=lambda match: match.state):
        while batch := [*islice(state_matches, changes.BATCH_SIZE)]:
            # Only a flow's child or a scheduler's job can be blocked, and most jobs are neither.
            ids = [
                match.job.id
                for match in batch
                if b"parentKey" in match.job.fields or match.job.id.startswith(b"repeat:")
            ]
            if ids:
                stayed |= changes.preview(
                    conn, action, queue, state=state, ids=ids, is_release_unknown=is_release_unknown
                ).reasons
            yield from (match for match in batch if match.job.id not in stayed)
