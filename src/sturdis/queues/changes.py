"""Export jobs and then modify them in small batches using `change.lua`."""

from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Literal

from msgspec import Struct

from sturdis.access.bullmq import history, lists, reader, scripts
from sturdis.access.bullmq.lists import MAX_WINDOW_SIZE, ListCursor
from sturdis.access.redis import budget
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline
from sturdis.errors import TargetError
from sturdis.model.bullmq import dialects, identity
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.replies import Reply, as_byte_strings, as_int, as_text
from sturdis.queues import lookup
from sturdis.queues.undo_file import UndoFile

BATCH_SIZE = 100
"""Number of jobs changed per script call. Kept small because scripts block the server."""

CLEAN_BATCH_SIZE = 250
"""Batch size for `clean`, which is cheaper because it emits no per-job events."""

EXPORT_BATCH_SIZE = 500
"""Number of sorted set jobs to export per fsync."""

INITIAL_OFFSET_MARGIN = 64
"""Initial margin around a job's list offset, since workers shift the list after it is read."""

MAX_LIST_COMPARISONS = 100_000
"""Maximum list entries searched per script call, unless a single job needs more."""

MAX_COMPARED_BYTES = 512 << 10
"""How much of the jobs' content one script call compares with the plan."""

Action = Literal["clean", "remove", "retry", "promote"]
"""These correspond to BullMQ's Queue.clean, Job.remove, Job.retry and Job.promote."""

SKIP_REASONS = {
    b"parent": "awaited by a parent",
    b"scheduler": "next job of a scheduler",
    b"data": "without data",
    b"reused": "ID may be reused by an unfinished job",
    b"changed": "changed or replaced since the plan",
    b"version": (
        "depends on the BullMQ version: call job.retry(), or pass --bullmq-version 6 if you use 6"
    ),
}
"""Maps the script's reason codes for leaving a job unchanged to readable text."""


class JobFingerprints(Struct):
    """What the jobs looked like in the plan. The script skips a job that differs."""

    fields: Sequence[bytes] = ()
    by_id: dict[bytes, bytes] = {}
    max_bytes: int = 1

    def add(self, job: reader.RawJob) -> None:
        """Record a job that was read with at least `fields`."""
        self.by_id[job.id] = identity.compute_fingerprint(job.fields, self.fields)
        self.max_bytes = max(self.max_bytes, sum(map(len, job.fields.values())))


class ChangeBatchResult(Struct, frozen=True):
    """The result of one script call."""

    changed: Sequence[bytes]
    """IDs of the changed jobs."""
    others: Sequence[bytes]
    """IDs that were skipped because their keys are not job hashes."""
    absent: Sequence[bytes] = ()
    """IDs that were not found in the expected state."""
    stayed: int = 0
    """Number of jobs left unchanged, for example because a parent or scheduler needs them."""
    reasons: Mapping[bytes, str] = {}
    """The reason each job was left unchanged, keyed by job ID."""
    error: str = ""
    """The error reply that aborted the script, or an empty string on success."""


def change_jobs(
    conn: RedisConnection,
    action: Action,
    queue: Queue,
    state: str,
    places: Mapping[bytes, bytes],
    *,
    export: UndoFile,
    release: int = 0,
) -> Generator[ChangeBatchResult, None, None]:
    """Export jobs, change the ones still in `state`, and yield the result of each batch.

    Args:
        conn: The connection, with the queue's database selected.
        action: The action to perform.
        queue: The queue containing the jobs.
        state: The state name.
        places: Job positions keyed by ID (see `RawJob.place`).
        export: The undo file to save the jobs to.
        release: The queue's BullMQ major version, or 0 if unknown.

    Raises:
        FormatError: `format.newer` if the queue's removal record was written by a
            newer Sturdis version.
        OutputError: The jobs could not be saved and were left unchanged.
        TargetError: `target.not_allowed` if the server rejects the script.
    """
    yield from JobChanger(
        conn=conn, action=action, queue=queue, export=export, release=release
    ).steps({state: places})


def preview(
    conn: RedisConnection,
    action: Action,
    queue: Queue,
    state: str,
    ids: Sequence[bytes],
    *,
    is_release_unknown: bool = False,
) -> ChangeBatchResult:
    """Run the script as a dry run on these jobs.

    If the server rejects the script, the result contains only the error.
    """
    part = lists.STATES_BY_NAME[state].part
    option = "preview?" if is_release_unknown else "preview"
    return _parse_batch_result(
        scripts.run(conn, "change", queue, 0, action, option, part, "", 0, 0, "", "", *ids)
    )


def limit_insertions(conn: RedisConnection, queue: Queue, release: int, size: int) -> int:
    """Reduce a batch size for Bull and BullMQ 3, which search the list for each prioritized job."""
    if dialects.has_behavior(release, "prioritized_set"):
        return size
    reads = [
        ("EXISTS", queue.key("priority")),
        ("LLEN", queue.key("wait")),
        ("LLEN", queue.key("paused")),
    ]
    has_priorities, *lengths = map(as_int, execute_pipeline(conn, reads))
    return (
        max(1, min(size, MAX_LIST_COMPARISONS // max(1, sum(lengths)))) if has_priorities else size
    )


def clean_oldest(
    conn: RedisConnection, queue: Queue, state: str, before_ms: int, skipped: int
) -> ChangeBatchResult:
    """Delete one batch of the oldest finished jobs without saving them.

    The script selects the jobs on the server to avoid transferring their IDs.

    Args:
        conn: The connection, with the queue's database selected.
        queue: The queue to clean.
        state: `completed` or `failed`.
        before_ms: Only delete jobs that finished before this Unix time.
        skipped: Number of oldest entries to skip because earlier batches could not
            delete them.

    Raises:
        TargetError: `target.not_allowed` if the server rejects the script. If some
            jobs were already deleted, the error is returned in the result instead.
    """
    ranks = (skipped, skipped + CLEAN_BATCH_SIZE - 1)
    step = _parse_batch_result(
        scripts.run(conn, "change", queue, 0, "clean", "", state, f"({before_ms}", *ranks, "", "")
    )
    if not step.changed:
        require_success(conn, "clean", queue, step)
    return step


def require_success(
    conn: RedisConnection, action: Action, queue: Queue, step: ChangeBatchResult
) -> None:
    """Raise an error if the batch failed.

    Raises:
        TargetError: `target.not_allowed` if the script was aborted.
    """
    if step.error:
        raise scripts.script_rejected_error(
            conn, f"{action} jobs in {queue}", queue, step.error.encode()
        )


def _parse_batch_result(reply: Reply) -> ChangeBatchResult:
    if not isinstance(reply, tuple):
        return ChangeBatchResult((), (), error=as_text(reply))
    changed, others, absent, blocked = map(as_byte_strings, reply[:4])
    reasons = {job: SKIP_REASONS[why] for job, why in zip(blocked[::2], blocked[1::2], strict=True)}
    return ChangeBatchResult(
        changed=changed,
        others=others,
        absent=absent,
        stayed=len(reasons),
        reasons=reasons,
        error="".join(map(as_text, reply[4:])),
    )


@dataclass
class JobChanger:
    """Applies an action to a queue's jobs. See `change_jobs` for the meaning of the fields."""

    conn: RedisConnection
    action: Action
    queue: Queue
    export: UndoFile
    release: int = 0
    resets_attempts: bool = False
    """Whether to reset the attempt counter of retried jobs."""
    fingerprints: JobFingerprints = field(default_factory=JobFingerprints)
    is_release_unknown: bool = False
    _scores: Mapping[bytes, bytes] = field(default_factory=dict, init=False)
    _state: str = field(default="", init=False)
    _is_recorded: bool = field(default=False, init=False)
    """Whether the export ID has been added to the queue's removal record."""
    _saved: set[bytes] = field(default_factory=set, init=False)
    """IDs of exported jobs that are known to be unchanged."""

    def steps(self, places: Mapping[str, Mapping[bytes, bytes]]) -> Iterator[ChangeBatchResult]:
        """Change the jobs in each state and yield the result of each batch.

        Raises the same errors as `change_jobs`.
        """
        budget.get_budget(self.conn).purpose = "change"
        for state, jobs in places.items():
            self._state = state
            if self._export_id and not self._is_recorded:
                history.require_readable(self.conn, self.queue)
                self._run_script("begin", ())
                self._is_recorded = True
            is_list = lists.STATES_BY_NAME[self._state].count == "LLEN"
            self._scores = {} if is_list else jobs
            try:
                for step in (
                    self._change_list_jobs(jobs) if is_list else self._change_sorted_set_jobs(jobs)
                ):
                    yield step
                    require_success(self.conn, self.action, self.queue, step)
            finally:
                self._mark_unchanged([*self._saved])

    @property
    def _export_id(self) -> str:
        """The export ID when saving and removing unfinished jobs, otherwise an empty string.

        The ID is recorded on the server because restoring these jobs causes them to run.
        """
        would_run = self.action == "remove" and self._state not in FINISHED_STATES
        return self.export.name if would_run and self.export.path is not None else ""

    @property
    def _batch_size(self) -> int:
        limit = CLEAN_BATCH_SIZE if self.action == "clean" else BATCH_SIZE
        if self.action == "promote":
            limit = limit_insertions(self.conn, self.queue, self.release, limit)
        return max(1, min(limit, MAX_COMPARED_BYTES // self.fingerprints.max_bytes))

    def _change_sorted_set_jobs(
        self, positions: Mapping[bytes, bytes]
    ) -> Iterator[ChangeBatchResult]:
        """Change jobs in score order, so that retried jobs keep their order."""
        ordered = sorted(
            positions, key=lambda job: (float(positions[job] or 0), positions[job] and job)
        )
        for start in range(0, len(ordered), EXPORT_BATCH_SIZE):
            batch = {job: positions[job] for job in ordered[start : start + EXPORT_BATCH_SIZE]}
            self._save(batch)
            ids = iter(batch)
            while chunk := [*islice(ids, self._batch_size)]:
                step = self._run(chunk)
                self._mark_unchanged(chunk)
                yield step

    def _change_list_jobs(self, positions: Mapping[bytes, bytes]) -> Iterator[ChangeBatchResult]:
        """Change jobs in one pass from the list's tail.

        This ensures that each job is restored after its predecessor.
        """
        key = self.queue.key(lists.STATES_BY_NAME[self._state].part)
        cursor = ListCursor(self.conn, key)
        pending = set(positions)
        margin = INITIAL_OFFSET_MARGIN
        while pending:
            if not (offsets := cursor.read(pending, self._batch_size)):
                step = ChangeBatchResult((), ())
            else:
                self._save({job: positions[job] for job in offsets if job not in self._saved})
                first = min(offsets.values())
                last = max(offsets.values())
                step = self._run([*offsets], max(0, first - margin), last + margin)
                settled = offsets.keys() - set(step.absent)
                pending -= settled
                self._mark_unchanged(settled)
                yield step
            if step.absent:  # consumed by workers or outside the margin, so search again
                margin = min(4 * margin, MAX_WINDOW_SIZE)
            elif cursor.is_at_end:
                return
            else:
                cursor.advance(set(step.changed))

    def _mark_unchanged(self, ids: Iterable[bytes]) -> None:
        """Record in the export which of these jobs were saved but not changed."""
        unchanged_ids = self._saved.intersection(ids)
        self._saved -= unchanged_ids
        self.export.mark_unchanged(self.queue, self._state, unchanged_ids)

    def _save(self, positions: Mapping[bytes, bytes]) -> None:
        """Write the jobs that still exist to the export file and fsync it."""
        if self.export.path is None or not positions:
            return
        saved_ids: list[bytes] = []
        for jobs in reader.read_raw_jobs(self.conn, self.queue, positions):
            self.export.save(self.queue, self._state, jobs, self.release, self._read_counter(jobs))
            saved_ids += (job.id for job in jobs)
        self.export.sync()
        self._saved.update(saved_ids)

    def _read_counter(self, jobs: Sequence[reader.RawJob]) -> int:
        """Return the ID counter if a restore could not derive it from these jobs, otherwise 0."""
        numeric = (job for job in jobs if identity.may_be_generated(job.id))
        if all(identity.is_generated(job.id, job.fields.get(b"opts")) for job in numeric):
            return 0
        return max(0, as_int(self.conn.call("GET", self.queue.key("id"))))

    def _run(self, ids: Sequence[bytes], first: int = 0, last: int = 0) -> ChangeBatchResult:
        sent = self._saved.intersection(ids)
        self._saved -= sent  # if no reply arrives, we cannot know whether they were changed
        step = _parse_batch_result(
            self._run_script("reset" if self.resets_attempts else "", ids, first, last)
        )
        unchanged = sent.difference(step.changed)
        if step.error:  # an aborted script may have changed jobs that it did not report
            unchanged = unchanged.intersection(step.absent) | self._find_unchanged_ids(unchanged)
        self._saved |= unchanged
        return step

    def _run_script(
        self, option: str, ids: Sequence[bytes], first: int = 0, last: int = 0
    ) -> Reply:
        fingerprints = self.fingerprints.by_id
        planned = (
            b"%b/%b;" % (self._scores.get(job, b""), fingerprints.get(job, b"")) for job in ids
        )
        task = (
            self.action,
            f"{option}?" if self.is_release_unknown else option,
            lists.STATES_BY_NAME[self._state].part,
            self._export_id,
            first,
            last,
            b" ".join(self.fingerprints.fields),
            b"".join(planned),
        )
        return scripts.run(self.conn, "change", self.queue, self.release, *task, *ids)

    def _find_unchanged_ids(self, ids: set[bytes]) -> set[bytes]:
        """Return the IDs of jobs confirmed to still exist in the same state."""
        with suppress(RefusedError, TargetError):
            existing = lookup.find_existing_ids(self.conn, self.queue, [*ids])
            return {*lookup.find_positions(self.conn, self.queue, self._state, existing)}
        return set()
