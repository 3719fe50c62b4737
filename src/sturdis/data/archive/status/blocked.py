"""Checks whether parents and schedulers can run after a restore, or after a gap in the backup.

A restore checks its queues like `queues check` and records any stuck jobs in the backup. `archive
status` then rechecks only those jobs, and fails while any of them is still stuck.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice

from msgspec import Struct

from sturdis.access.bullmq import flows, reader, schedulers
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis import client, keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.records import restores
from sturdis.data.archive.records.losses import StoppedScheduler
from sturdis.data.archive.records.restores import StuckItem
from sturdis.data.archive.stores.store import Store
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.schedulers import ScheduledJob, Scheduler, diagnose_scheduler, has_end
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.commands import Commands
from sturdis.text import units

CHECK_TIMEOUT_SECONDS = 30.0

MAX_RECORDED = 100
"""Maximum number of parents or schedulers recorded per problem and queue."""

MAX_IDS_SHOWN = 5

_CHECKED_KINDS = (
    *flows.BLOCKING_KINDS,
    ProblemKind.SCHEDULER_DEAD,
    ProblemKind.SCHEDULER_STOPPED,
    ProblemKind.JOB_LOST,
)

_STOPPED_REASON = (
    "had no next job. Unless a `limit` was reached, have your application add the schedulers again"
)


class StuckCheckResult(Struct, frozen=True):
    """The result of checking restored queues for stuck jobs."""

    stuck: Sequence[StuckItem] = ()
    gaps: Sequence[str] = ()
    """Reasons why the check was incomplete."""
    suspects: Sequence[StuckItem] = ()
    """Schedulers whose job has started, and that stop unless its worker adds the next one."""


def check(conn: RedisConnection, queues: Collection[Queue]) -> StuckCheckResult:
    """Find parents and schedulers that can never run, without modifying the queues.

    Raises:
        SturdisError: Same as `queues.check.run.check`.
    """
    from sturdis.queues.check.database import CheckBudget
    from sturdis.queues.check.run import open_check_session

    with Masters(conn) as masters:
        parts = ("waiting-children", "repeat")
        counts = {queue: [("ZCARD", queue.key(part)) for part in parts] for queue in queues}
        names = [queue for queue, sizes in masters.execute_per_queue(counts).items() if any(sizes)]
    if not names:
        return StuckCheckResult()
    queue_keys = {(queue.base, _resolve_db(conn, queue)) for queue in names}
    stuck: dict[StuckItem, None] = {}
    gaps = []
    budget = CheckBudget(seconds=CHECK_TIMEOUT_SECONDS, samples_references=False)
    with open_check_session(conn, budget, names) as result:
        for problem in result.report.problems:
            queue = problem.queue
            db = _resolve_db(conn, queue)
            if problem.kind not in _CHECKED_KINDS or (queue.base, db) not in queue_keys:
                continue
            name = _qualify_queue(conn, queue)
            ids: Iterable[bytes] = (finding.name for finding in result.findings(problem))
            if problem.kind is ProblemKind.JOB_LOST:
                ids = _find_schedulers_of_orphans(conn, name, ids)
            is_parent = problem.kind in flows.BLOCKING_KINDS
            items = [
                StuckItem("parent" if is_parent else "scheduler", name, to_text(item))
                for item in islice(ids, MAX_RECORDED)
            ]
            if problem.kind is ProblemKind.SCHEDULER_STOPPED:
                gaps.append(f"{_format_job_list(items, 'scheduler')} {_STOPPED_REASON}")
            else:
                stuck |= dict.fromkeys(items)
        gaps = [*result.report.gaps, *gaps]
    suspects = [
        StuckItem("scheduler", queue, to_text(scheduler.id))
        for queue in (_qualify_queue(conn, name) for name in names)
        for scheduler, job in _iter_schedulers(conn, queue)
        if job and job.has_started and not (job.is_finished or has_end(scheduler, job))
    ]
    return StuckCheckResult([*stuck], gaps, suspects[:MAX_RECORDED])


def _find_schedulers_of_orphans(
    conn: RedisConnection, queue: Queue, orphans: Iterable[bytes]
) -> list[bytes]:
    """Return the schedulers whose next job has a hash, but is in no state."""
    if not (jobs := {job for job in orphans if job.startswith(layout.SCHEDULED_JOB_PREFIX)}):
        return []
    return [
        scheduler.id for scheduler, job in _iter_schedulers(conn, queue) if job and job.id in jobs
    ]


def _iter_schedulers(
    conn: RedisConnection, queue: Queue
) -> Iterator[tuple[Scheduler, ScheduledJob | None]]:
    with (
        Masters(conn) as masters,
        keyspace.using_database(master := masters.get_connection(queue), queue.db or 0),
    ):
        for names in reader.scan_members(master, queue.key(b"repeat")):
            yield from schedulers.read_schedulers(master, queue, names)


def record(store: Store, conn: RedisConnection, checked: StuckCheckResult) -> None:
    """Save a check result, along with any jobs still stuck from earlier restores.

    Raises:
        ArchiveError: `archive.store`.
    """
    previously_stuck = restores.load_stuck(store)
    still_stuck = [*_iter_still_stuck(conn, previously_stuck)]
    if still_stuck != [*previously_stuck] and _is_other_server(store, conn):
        still_stuck = [*previously_stuck]  # they may still be stuck on the backed-up server
    currently_stuck = [*dict.fromkeys((*still_stuck, *checked.stuck, *checked.suspects))]
    if currently_stuck != [*previously_stuck]:
        restores.record_stuck(store, currently_stuck)


def _is_other_server(store: Store, conn: RedisConnection) -> bool:
    """Return whether a server is known not to be the one that was backed up last."""
    from sturdis.data.archive.status import observing

    source = observing.read_source(store)
    info = client.info(conn)
    if source is None or not isinstance(info, Mapping):
        return False
    source_ids = {*source.run_ids, *source.replication_ids}
    server_ids = {info.get("run_id"), info.get("master_replid")}
    return bool(source_ids) and source_ids.isdisjoint(server_ids)


def find_still_stuck(store: Store, server: ConnectedServer) -> list[StuckItem]:
    """Return the jobs that earlier restores left stuck and that are still stuck."""
    if not (recorded_jobs := restores.load_stuck(store)):
        return []
    with server.link() as conn:
        return [*_iter_still_stuck(conn, recorded_jobs)]


def find_still_stopped(
    conn: RedisConnection, stopped: Iterable[StoppedScheduler]
) -> Iterator[StuckItem]:
    """Yield the schedulers that have not continued since a gap, and have not ended on purpose."""
    for scheduler in stopped:
        with keyspace.using_database(conn, scheduler.queue.db or 0):
            is_dead = _is_dead(conn, scheduler)
        if is_dead:
            yield StuckItem("scheduler", scheduler.queue, to_text(scheduler.id))


def _is_dead(conn: RedisConnection, stopped: StoppedScheduler) -> bool:
    for scheduler, job in schedulers.read_schedulers(conn, stopped.queue, [stopped.id]):
        if scheduler.due_ms != stopped.due_ms:
            return False
        if job and not job.is_finished:
            return not schedulers.is_pending(conn, stopped.queue, job.id)
        # Bull stores a limit only in the jobs, so only the backup still knows that there is none.
        with_known_limit = scheduler if stopped.has_limit else scheduler._replace(stores_limit=True)
        return (
            diagnose_scheduler(with_known_limit, job, clock.now_ms()) is ProblemKind.SCHEDULER_DEAD
        )
    return False


def describe_problems(stuck: Sequence[StuckItem], commands: Commands) -> Iterator[tuple[str, str]]:
    """Yield one (problem, fix) pair each for stuck parents and stuck schedulers."""
    check_queues = commands.sturdis("queues check")
    if parents := [job for job in stuck if job.kind == "parent"]:
        problem = (
            f"{_format_job_list(parents, 'parent job')} can never run, because children are missing"
        )
        fix = (
            "if the children are in another loss, restore it. Otherwise, see how to release or "
            f"fail the parents:\n  {check_queues}"
        )
        yield problem, fix
    if schedulers := [job for job in stuck if job.kind == "scheduler"]:
        problem = (
            f"{_format_job_list(schedulers, 'scheduler')} can never run, "
            "because there is no next job"
        )
        yield problem, f"see how to restart the schedulers:\n  {check_queues}"


def _format_job_list(stuck: Sequence[StuckItem], noun: str) -> str:
    names = [f"{job.queue.short_name} {units.make_printable(job.id)}" for job in stuck]
    at_least = "at least " if len(stuck) >= MAX_RECORDED else ""
    return (
        f"{at_least}{units.pluralize(len(stuck), noun)} ({units.format_list(names, MAX_IDS_SHOWN)})"
    )


def _resolve_db(conn: RedisConnection, queue: Queue) -> int:
    return conn.address.db if queue.db is None else queue.db


def _qualify_queue(conn: RedisConnection, queue: Queue) -> Queue:
    """Return a queue as the backup names it, whichever database the connection has selected."""
    return Queue(queue.prefix, queue.name, _resolve_db(conn, queue) or None)


def _iter_still_stuck(
    conn: RedisConnection, recorded_jobs: Sequence[StuckItem]
) -> Iterator[StuckItem]:
    with Masters(conn) as masters:
        for job in recorded_jobs:
            with keyspace.using_database(
                master := masters.get_connection(job.queue), job.queue.db or 0
            ):
                is_stuck = _is_parent_stuck if job.kind == "parent" else _has_no_next_job
                if is_stuck(master, job.queue, to_bytes(job.id)):
                    yield job


def _is_parent_stuck(conn: RedisConnection, queue: Queue, parent: bytes) -> bool:
    """Return whether a waiting parent has no children, or a missing or completed child."""
    return bool(flows.select_blocked_parents(conn, queue, [parent]))


def _has_no_next_job(conn: RedisConnection, queue: Queue, scheduler: bytes) -> bool:
    return any(
        not (job and schedulers.is_pending(conn, queue, job.id))
        for _scheduler, job in schedulers.read_schedulers(conn, queue, [scheduler])
    )
