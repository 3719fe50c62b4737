"""Runs past jobs again, at most once each.

Each batch is recorded in the backup before it is sent, which covers a crash and a flush. Each job
is also marked in Redis, which covers a concurrent run.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import discovery, queues, reader, scripts, version_detection
from sturdis.access.local import clock, signals
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.data.archive.records import replays
from sturdis.data.archive.records.replays import Replay, ReplayRecord
from sturdis.data.archive.status.interface import Backup
from sturdis.data.archive.stores.store import Store
from sturdis.data.history.jobs import Coverage, PastJob
from sturdis.data.history.query import HistoryQuery
from sturdis.data.history.replay_rules import (
    JobCopy,
    ReplayOptions,
    ReplaySelection,
    ServerFacts,
    SkipReason,
    select_replays,
)
from sturdis.data.history.search import find_past_jobs
from sturdis.errors import TargetError, UsageError
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import as_array, as_byte_strings
from sturdis.queues import change_rules, find
from sturdis.queues.change_rules import JobChangePlan
from sturdis.queues.undo_file import UndoFile

MARKS_SUFFIX = "sturdis:replayed"
MARKS_TTL_SECONDS = 30 * 86_400

BATCH_SIZE = 100
MAX_BATCH_BYTES = 1 << 20
MAX_RECORD_JOBS = 5_000
"""A record is stored again for each batch, so a long run has several."""

_Batch = tuple[Sequence[PastJob], Callable[[], Iterator[Replay]]]
"""Some jobs, and the function that queues them."""

_CONFLICTS: dict[bytes, SkipReason] = {
    b"replayed": "replayed",
    b"id": "id",
    b"deduplication": "deduplication",
}


class ReplayPlan(Struct, frozen=True):
    """The jobs that will run again once the user confirms."""

    queue: Queue
    selection: ReplaySelection
    marks: dict[bytes, bytes]
    """The marks in Redis."""
    unstored: Sequence[Replay]
    """The marks that the backup lacks, because their run was killed."""
    release: int = 0
    retry: JobChangePlan | None = None
    """The plan for the jobs that are still in Redis."""

    @property
    def count(self) -> int:
        """The number of jobs that will run again."""
        return len(self.selection.copies) + len(self.selection.existing)


def plan_replay(
    conn: RedisConnection,
    backup: Backup,
    query: HistoryQuery,
    jobs: Sequence[PastJob],
    *,
    options: ReplayOptions,
    release: int | None,
) -> ReplayPlan:
    """Decide what happens to the jobs that match a query for one queue, without changing anything.

    Raises:
        UsageError: `usage` if there are jobs to add, but the queue or its version is unknown.
        ArchiveError: `archive.damaged` or `archive.store`.
        RefusedError: The user lacks permission to read the queue.
    """
    assert query.queue  # noqa: S101  the command requires one
    queue = query.queue
    located = Queue(queue.prefix, queue.name, conn.db or None)
    records = [*replays.iter_records(backup.store, located, query.since_ms)]
    stored = chain.from_iterable(record.replays for record in records)
    pairs = [(to_bytes(replay.job), to_bytes(replay.copy)) for replay in stored]
    (reply,) = execute_pipeline(conn, [("HGETALL", queue.key(MARKS_SUFFIX))])
    words = as_byte_strings(reply)
    marks = dict(zip(words[::2], words[1::2], strict=True))
    unstored = [
        Replay(to_text(job), to_text(copy), int(copy.rpartition(b"@")[2]))
        for job, copy in marks.items() - {*pairs}
    ]
    pairs += marks.items()
    pending = {to_bytes(job) for record in records for job in record.pending}
    lost_copies = _find_lost_copies(backup, query, jobs, dict(pairs))
    facts = replace(_read_facts(conn, queue, jobs, pairs), lost_copies=lost_copies, pending=pending)
    selection = select_replays(jobs, query.search.ids, facts, options)
    if not (selection.copies or selection.existing):
        return ReplayPlan(located, selection, marks, unstored)
    if not queues.snapshot_queues(conn, [queue]):
        raise UsageError(
            "usage",
            f"cannot add jobs to {queue}",
            why="the queue is in the backup, but not on the server, so its version is unknown",
            do="restore its lost jobs or start your application, and then try again",
        )
    major = version_detection.detect_version(conn, queue, release)
    has_priority = any(
        copy.job.first_fields.get(b"priority", b"0") != b"0" for copy in selection.copies
    )
    if not major and (has_priority or discovery.require_queue(conn, queue).is_paused):
        why = "each version stores prioritized jobs and the jobs of paused queues differently"
        raise version_detection.unknown_version_error(queue, why)
    return ReplayPlan(
        located, selection, marks, unstored, major, _plan_retry(conn, queue, selection, major)
    )


def _find_lost_copies(
    backup: Backup, query: HistoryQuery, jobs: Sequence[PastJob], copies: Mapping[bytes, bytes]
) -> set[bytes]:
    """Return the earlier copies of these jobs that a restore would bring back to run."""
    if not (references := [copies[job.reference] for job in jobs if job.reference in copies]):
        return set()
    search = find.JobSearch((), ids=references)
    copy_query = HistoryQuery(queue=query.queue, search=search, since_ms=query.since_ms)
    past_copies = [*find_past_jobs(backup, copy_query, Coverage())]
    return {copy.reference for copy in past_copies if copy.steps[-1].loss and not copy.is_finished}


def _read_facts(
    conn: RedisConnection, queue: Queue, jobs: Sequence[PastJob], pairs: list[tuple[bytes, bytes]]
) -> ServerFacts:
    ids = [*{name for job in jobs for name in (job.id, job.original_id)}]
    current = chain.from_iterable(reader.read_fields(conn, queue, ids, (b"timestamp",)))
    names = [*{job.first_fields[b"deid"] for job in jobs if b"deid" in job.first_fields}]
    counts = execute_pipeline(conn, [("EXISTS", queue.key(b"de:" + name)) for name in names])
    return ServerFacts(
        db=conn.db or 0,
        copies=dict(pairs),
        all_copies={copy for job, copy in pairs if copy != job},
        timestamps={job.id: job.fields[b"timestamp"] for job in current},
        held_ids={name for name, count in zip(names, counts, strict=True) if count},
    )


def _plan_retry(
    conn: RedisConnection, queue: Queue, selection: ReplaySelection, release: int
) -> JobChangePlan | None:
    """Plan the retry in place, and skip the jobs that have changed since the backup saw them."""
    planned = {job.id: job for job in selection.existing}
    if not planned:
        return None
    search = find.JobSearch(FINISHED_STATES, ids=[*planned])
    matches = [
        match
        for match in find.find_jobs(conn, queue, search, lambda _total: None)
        if match.state == planned[match.job.id].state
        and match.job.fields[b"timestamp"] == planned[match.job.id].fields[b"timestamp"]
    ]
    selection.existing[:] = [planned.pop(match.job.id) for match in matches]
    selection.skipped.update(dict.fromkeys(planned.values(), "changed"))
    selected = find.build_selection(matches, search)
    return JobChangePlan(
        "retry", queue, selected, release, find.UnevaluatedJobs(), {}, resets_attempts=True
    )


def execute(
    conn: RedisConnection, store: Store, plan: ReplayPlan, on_replay: Callable[[Replay], None]
) -> None:
    """Run the plan, and add the jobs that have changed meanwhile to its skipped ones.

    Raises:
        ArchiveError: `archive.store`. Nothing is changed if the backup is read-only.
        TargetError: `target.not_allowed`.
    """
    name, done, pending = replays.build_name(), [*plan.unstored], list[str]()

    def save() -> None:
        replays.save(store, name, ReplayRecord(queue=plan.queue, replays=done, pending=pending))

    try:
        for jobs, send in _iter_batches(conn, plan):
            with signals.defer_signals():
                if len(done) >= MAX_RECORD_JOBS:
                    save()
                    name, done = replays.build_name(), []
                pending = [to_text(job.reference) for job in jobs]
                save()
                try:
                    for replay in send():
                        done.append(replay)
                        on_replay(replay)
                except TargetError as error:
                    # After a lost connection, it is unknown how far the batch got.
                    pending = [] if error.code == "target.not_allowed" else pending
                    raise
                pending = []
    finally:
        with signals.suppress_signals():
            save()


def _iter_batches(conn: RedisConnection, plan: ReplayPlan) -> Iterator[_Batch]:
    copies = plan.selection.copies
    batch: list[JobCopy] = []
    size = 0
    for copy in copies:
        batch.append(copy)
        size += sum(map(len, copy.job.first_fields.values()))
        if len(batch) == BATCH_SIZE or size > MAX_BATCH_BYTES or copy is copies[-1]:
            yield [copy.job for copy in batch], partial(_add_copies, conn, plan, batch)
            batch, size = [], 0
    for start in range(0, len(plan.selection.existing), BATCH_SIZE):
        jobs = plan.selection.existing[start : start + BATCH_SIZE]
        yield jobs, partial(_retry_in_place, conn, plan, jobs)


def _add_copies(
    conn: RedisConnection, plan: ReplayPlan, batch: Sequence[JobCopy]
) -> Iterator[Replay]:
    now_ms = clock.now_ms()
    arguments = chain.from_iterable(_list_arguments(copy, plan, now_ms) for copy in batch)
    settings = (plan.release, MARKS_SUFFIX, MARKS_TTL_SECONDS, now_ms)
    reply = scripts.run(conn, "replay", plan.queue, *settings, *arguments)
    outcomes, *failures = reply if isinstance(reply, tuple) else ((), reply)
    for copy, outcome in zip(batch, as_array(outcomes), strict=False):
        verdict, detail = as_byte_strings(outcome)
        if verdict == b"added":
            yield Replay(to_text(copy.job.reference), f"{to_text(detail)}@{now_ms}", now_ms)
        else:
            plan.selection.skipped[copy.job] = _CONFLICTS[detail]
    if failures:
        action = f"add jobs to {plan.queue}"
        raise scripts.script_rejected_error(conn, action, plan.queue, failures[0])


def _list_arguments(copy: JobCopy, plan: ReplayPlan, now_ms: int) -> tuple[bytes, ...]:
    job, get = copy.job, copy.job.first_fields.get
    return (
        job.reference,
        plan.marks.get(job.reference, b""),
        job.original_id if copy.keeps_id else b"",
        get(b"name", b""),
        get(b"data", b"{}"),
        copy.build_options(now_ms),
        get(b"priority", b"0"),
        get(b"deid", b"") if copy.keeps_deduplication else b"",
    )


def _retry_in_place(
    conn: RedisConnection, plan: ReplayPlan, batch: Sequence[PastJob]
) -> Iterator[Replay]:
    assert plan.retry  # noqa: S101  there are jobs to retry
    key, selected = plan.queue.key(MARKS_SUFFIX), plan.retry.selected
    unchanged = {job.id: job for job in batch}
    places = {
        state: {job: places[job] for job in unchanged if job in places}
        for state, places in selected.places.items()
    }
    retry = replace(plan.retry, selected=replace(selected, places=places))
    with UndoFile(None, server="", db=conn.db, reason="retry") as no_file:
        for step in change_rules.iter_steps(conn, retry, no_file):
            references = [to_text(unchanged.pop(job).reference) for job in step.changed]
            yield from (Replay(name, name, clock.now_ms()) for name in references)
            marks = [("HSET", key, to_bytes(name), to_bytes(name)) for name in references]
            execute_pipeline(conn, [*marks, ("EXPIRE", key, MARKS_TTL_SECONDS)])
    plan.selection.skipped.update(dict.fromkeys(unchanged.values(), "changed"))
