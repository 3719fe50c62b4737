"""Job selection and validation for `queues retry`, `remove`, `promote` and `pause`."""

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from sturdis.access.bullmq import pausing, version_detection
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import UsageError
from sturdis.model.bullmq.applications import find_application
from sturdis.model.bullmq.queues import PAUSE_FIELD, PauseRecord, Queue, parse_pause
from sturdis.model.replies import as_text
from sturdis.model.running_command import suggest
from sturdis.queues import blocked_parents, find, log, lookup
from sturdis.queues.changes import Action, ChangeBatchResult, JobChanger
from sturdis.queues.find import JobSearch, JobSelection, UnevaluatedJobs
from sturdis.queues.undo_file import UndoFile
from sturdis.text.units import join_with_semicolons, make_printable

DEFAULT_STATES: Mapping[Action, Sequence[str]] = {
    "retry": ("failed",),
    "promote": ("delayed",),
    "remove": ("failed",),
}
"""The states to search when none is specified."""

REMOVABLE_STATES = ("waiting", "prioritized", "delayed", "failed", "completed")
"""States in which jobs can be removed without affecting a worker or child job."""

MAX_IDS_SHOWN = 10
"""Maximum number of job IDs shown in a message."""


def get_search_states(action: Action, wanted: JobSearch) -> Sequence[str]:
    """Return the job states to search for an action.

    Raises:
        UsageError: `usage` if `remove` is used without a state or filter.
    """
    if wanted.states:
        return wanted.states
    if action == "remove" and not wanted.has_filters:
        raise UsageError(
            "usage",
            "specify which jobs to remove",
            why="without a filter, all failed jobs would be removed",
            do="pass job IDs, or filter with --data, --contains, --where, --reason, --name or "
            "--since.\n"
            "To remove all failed jobs, pass --state failed",
        )
    return REMOVABLE_STATES if action == "remove" and wanted.ids else DEFAULT_STATES[action]


class JobChangePlan(Struct, frozen=True):
    """The jobs that an action will change once the user confirms."""

    action: Action
    queue: Queue
    selected: JobSelection
    release: int
    unevaluated: UnevaluatedJobs
    skipped: Mapping[bytes, str]
    """Jobs that were requested by ID but not selected, with the reason for each."""
    stayed: Mapping[bytes, str] = {}
    """Jobs that match the filters but cannot be changed, with the reason for each."""
    resets_attempts: bool = False
    """Whether to reset the attempt counter of retried jobs."""
    states: Sequence[str] = ()
    """The states that were searched."""
    is_release_unknown: bool = False
    blocked_parents: frozenset[bytes] = frozenset()
    """Parents with a failed or unfinished child. They are retried only if requested by ID."""


def plan_change(
    conn: RedisConnection,
    queue: Queue,
    action: Action,
    search: JobSearch,
    *,
    release: int | None = None,
    searched: Callable[[int], None] = lambda _total: None,
    resets_attempts: bool = False,
) -> JobChangePlan:
    """Select the jobs for an action, without changing anything.

    Args:
        conn: The Redis connection.
        queue: The queue to search.
        action: The action to perform.
        search: Job filters, applied to the states from `get_search_states`.
        release: The BullMQ major version, if specified by the user.
        searched: Called with the number of jobs read so far.
        resets_attempts: Whether to reset the attempt count of retried jobs. Some applications
            always need that.

    Raises:
        UsageError: `usage` if the queue does not exist or none of the specified jobs
            can be changed.
        RefusedError: The user lacks permission to read the queue.
    """
    major = version_detection.detect_version(conn, queue, release)
    is_unknown = action == "retry" and version_detection.is_release_unknown(conn, queue, release)
    unevaluated = UnevaluatedJobs()
    unchanged: dict[bytes, str] = {}
    matches = find.find_jobs(conn, queue, search, searched=searched, unevaluated=unevaluated)
    parents: set[bytes] = set()
    if action == "retry":
        matches = blocked_parents.record_blocked_parents(conn, queue, matches, parents)
        matches = (match for match in matches if search.ids or match.job.id not in parents)
    selected = find.build_selection(
        find.filter_changeable(
            conn, queue, action, found=matches, stayed=unchanged, is_release_unknown=is_unknown
        ),
        search,
    )
    if not search.ids:
        unchanged |= dict.fromkeys(sorted(parents), blocked_parents.SKIP_REASON)
    skipped = _find_skipped_jobs(conn, queue, search, [unchanged, *selected.places.values()])
    if skipped and not (selected.count or unchanged):
        raise UsageError(
            "usage",
            f"nothing to {action} in {queue}",
            why=describe_skipped_jobs(skipped),
            do=f"inspect the job with `{suggest('queues show', queue.base, 'ID')}`, or select a "
            "different "
            "state with --state",
        )
    return JobChangePlan(
        action=action,
        queue=queue,
        selected=selected,
        release=major,
        unevaluated=unevaluated,
        skipped=skipped,
        stayed=unchanged,
        resets_attempts=resets_attempts
        or (action == "retry" and find_application(queue).resets_attempts),
        states=search.states,
        is_release_unknown=is_unknown,
        blocked_parents=frozenset(parents),
    )


def _find_skipped_jobs(
    conn: RedisConnection, queue: Queue, search: JobSearch, matched: Sequence[Container[bytes]]
) -> dict[bytes, str]:
    missing = [job for job in search.ids if not any(job in ids for ids in matched)]
    if not missing:
        return {}
    existing = lookup.find_existing_ids(conn, queue, missing)
    states = {job: state for job, (state, _) in lookup.find_states(conn, queue, existing).items()}

    def get_reason(job: bytes) -> str:
        if job not in existing:
            return "does not exist"
        if states.get(job) in search.states_to_read:
            return "does not match the filters"
        return f"is {states.get(job, 'not in any state')}"

    return {job: get_reason(job) for job in missing}


def describe_skipped_jobs(skipped: Mapping[bytes, str]) -> str:
    """Describe why each job was skipped, in one line."""
    return join_with_semicolons(
        (f"job {make_printable(as_text(job))} {why}" for job, why in skipped.items()), MAX_IDS_SHOWN
    )


def require_known_version(conn: RedisConnection, wanted: JobChangePlan) -> None:
    """Reject a plan that depends on the BullMQ version if the version is unknown.

    Raises:
        UsageError: `usage` if the version is required but unknown.
    """
    if wanted.action == "remove" or wanted.release:
        return
    if find.is_version_dependent(conn, wanted.queue, wanted.selected):
        why = (
            "each version stores prioritized jobs, child jobs and the jobs of paused queues "
            "differently"
        )
        raise version_detection.unknown_version_error(wanted.queue, why)


def apply_plan(
    conn: RedisConnection,
    wanted: JobChangePlan,
    export: UndoFile,
    stayed: dict[bytes, str] | None = None,
) -> Iterator[int]:
    """Apply a plan and yield the running count of changed jobs.

    `stayed` collects the jobs that were not changed, with the reason for each.
    """
    positions = wanted.selected.places
    stayed = {} if stayed is None else stayed
    pending = {job: state for state, jobs in positions.items() for job in jobs}
    total = 0
    for step in iter_steps(conn, wanted, export):
        for job in (*step.changed, *step.reasons):
            pending.pop(job, None)
        stayed |= step.reasons
        total += len(step.changed)
        yield total
    stayed |= {job: f"no longer {state}" for job, state in pending.items()}


def iter_steps(
    conn: RedisConnection, wanted: JobChangePlan, export: UndoFile
) -> Iterator[ChangeBatchResult]:
    """Apply a plan, and yield the outcome of each batch."""
    change = JobChanger(
        conn=conn,
        action=wanted.action,
        queue=wanted.queue,
        export=export,
        release=wanted.release,
        resets_attempts=wanted.resets_attempts,
        fingerprints=wanted.selected.fingerprints,
        is_release_unknown=wanted.is_release_unknown,
    )
    return change.steps(wanted.selected.places)


def should_export(action: Action, *, is_requested: bool) -> bool:
    """Return whether jobs are exported first: always for `remove`, otherwise only on request."""
    return action == "remove" or is_requested


def execute(
    conn: RedisConnection,
    wanted: JobChangePlan,
    file: Path | None,
    *,
    server: str,
    changed: Callable[[int], None] = lambda _total: None,
    warn: Callable[[str], None] = lambda _message: None,
    stayed: dict[bytes, str] | None = None,
) -> int:
    """Export a plan's jobs to `file`, apply and log the change, and return the job count.

    Skipped jobs are added to `stayed`, along with the reason.

    Raises:
        SturdisError: Propagated from `require_known_version` or `JobChanger`.
    """
    require_known_version(conn, wanted)
    total = 0
    export_path = file and str(file.absolute())
    entry: dict[str, object] = {"queue": wanted.queue.base, "jobs": 0, "export": export_path}
    with (
        log.record_change(wanted.action, server, entry, warn),
        UndoFile(file, server=server, db=conn.db, reason=wanted.action) as export,
    ):
        for total in apply_plan(conn, wanted, export, stayed):
            entry["jobs"] = total
            changed(total)
    return total


def pause(conn: RedisConnection, queue: Queue, why: str, release: int | None = None) -> bool:
    """Pause a queue, and record who did it and why. Return False if it was already paused.

    Raises:
        UsageError: `usage` if the queue does not exist or its pause mechanism cannot
            be determined.
        SturdisError: Propagated from `pausing.pause`.
    """
    major = version_detection.detect_pause_version(conn, queue, release)
    if not major:
        raise version_detection.unknown_version_error(
            queue, "pausing works differently depending on the version"
        )
    return pausing.pause(
        conn, queue, major, PauseRecord(log.get_username(), why, log.format_current_time())
    )


def resume(conn: RedisConnection, queue: Queue, *, force: bool = False) -> bool:
    """Resume a queue, or return False if it was not paused.

    Raises the same errors as `pause`, and `usage` for a migrated queue unless `force` is set.
    """
    note = parse_pause(conn.call("HGET", queue.key("meta"), PAUSE_FIELD))
    if note and note.migrated_to and not force:
        raise UsageError(
            "usage",
            f"{queue} was not resumed",
            why=f"its jobs were moved to {make_printable(note.migrated_to)}, and would run twice",
            do="point your application to that server. If it has lost the jobs, add --force",
        )
    return pausing.resume(conn, queue, version_detection.detect_version(conn, queue))
