"""Checks whether parents and schedulers can run after a restore.

A restore checks its queues as `queues check` does, and records what is stuck in the backup.
`archive status` then only looks at those jobs, and fails for as long as one is stuck.
"""

from collections.abc import Collection, Iterator, Sequence
from itertools import islice

from msgspec import Struct

from sturdis.access.connect.connected_server import Reached
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import Link, ask
from sturdis.access.redis.masters import Masters
from sturdis.data.archive import restores
from sturdis.data.archive.restores import Stuck
from sturdis.data.archive.stores.store import Store
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.problems import Kind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.commands import Commands
from sturdis.text import units

OF_PARENTS = (Kind.CHILD_GONE, Kind.CHILD_COMPLETED, Kind.NO_CHILDREN)
"""Problems that leave a parent stuck. Excludes failed children, which can be retried."""

CHECK_SECONDS = 30.0

MAX_RECORDED = 100
"""Maximum number of parents or schedulers recorded per problem and queue."""

SHOWN_IDS = 5


class Checked(Struct, frozen=True):
    """The result of checking the queues of a restore."""

    stuck: Sequence[Stuck] = ()
    gaps: Sequence[str] = ()
    """Why the check was incomplete."""


def check(link: Link, queues: Collection[Queue]) -> Checked:
    """Find parents and schedulers that can never run, without modifying the queues.

    Raises:
        SturdisError: As for `queues.check.run.check`.
    """
    from sturdis.queues.check.run import Budget, checking

    with Masters(link) as masters:
        names = [queue for queue in queues if _has_parents_or_schedulers(masters, queue)]
    if not names:
        return Checked()
    queue_keys = {(queue.base, _database(link, queue)) for queue in names}
    stuck: dict[Stuck, None] = {}
    with checking(link, Budget(seconds=CHECK_SECONDS), names) as result:
        for problem in result.report.problems:
            queue = problem.queue
            db = _database(link, queue)
            is_stuck = problem.kind in (*OF_PARENTS, Kind.SCHEDULER_DEAD)
            if not is_stuck or (queue.base, db) not in queue_keys:
                continue
            normalized_queue = Queue(queue.prefix, queue.name, db or None)
            for finding in islice(result.findings(problem), MAX_RECORDED):
                name = to_text(finding.name)
                is_parent = problem.kind in OF_PARENTS
                stuck[Stuck("parent" if is_parent else "scheduler", normalized_queue, name)] = None
        return Checked([*stuck], result.report.gaps)


def record(store: Store, link: Link, checked: Checked) -> None:
    """Record the result of a check, together with what is still stuck after earlier restores.

    Raises:
        ArchiveError: `archive.store`.
    """
    previously_stuck = restores.stuck(store)
    currently_stuck = [*dict.fromkeys((*_still_stuck(link, previously_stuck), *checked.stuck))]
    if currently_stuck != [*previously_stuck]:
        restores.record_stuck(store, currently_stuck)


def remaining(store: Store, server: Reached) -> list[Stuck]:
    """Return the jobs that earlier restores left stuck and that are still stuck."""
    if not (recorded_jobs := restores.stuck(store)):
        return []
    with server.link() as link:
        return [*_still_stuck(link, recorded_jobs)]


def described(stuck: Sequence[Stuck], commands: Commands) -> Iterator[tuple[str, str]]:
    """Yield one (problem, fix) pair each for stuck parents and stuck schedulers."""
    check_queues = commands.sturdis("queues check")
    if parents := [job for job in stuck if job.kind == "parent"]:
        problem = f"{_named(parents, 'parent job')} can never run, because children are missing"
        fix = (
            "if the children are in another loss, restore it. Otherwise, see how to release or "
            f"fail the parents:\n  {check_queues}"
        )
        yield problem, fix
    if schedulers := [job for job in stuck if job.kind == "scheduler"]:
        problem = f"{_named(schedulers, 'scheduler')} can never run, because there is no next job"
        yield problem, f"have your application add the schedulers again. Details:\n  {check_queues}"


def _named(stuck: Sequence[Stuck], noun: str) -> str:
    names = [f"{job.queue.short_name} {units.printable(job.id)}" for job in stuck]
    at_least = "at least " if len(stuck) >= MAX_RECORDED else ""
    return f"{at_least}{units.counted(len(stuck), noun)} ({units.listed(names, SHOWN_IDS)})"


def _database(link: Link, queue: Queue) -> int:
    return link.address.db if queue.db is None else queue.db


def _has_parents_or_schedulers(masters: Masters, queue: Queue) -> bool:
    with keyspace.selected(link := masters.get_connection(queue), queue.db):
        sizes = ask(link, [("ZCARD", queue.key(part)) for part in ("waiting-children", "repeat")])
    return any(sizes)


def _still_stuck(link: Link, recorded_jobs: Sequence[Stuck]) -> Iterator[Stuck]:
    with Masters(link) as masters:
        for job in recorded_jobs:
            with keyspace.selected(master := masters.get_connection(job.queue), job.queue.db or 0):
                is_stuck = _is_waiting if job.kind == "parent" else _has_no_next_job
                if is_stuck(master, job.queue, to_bytes(job.id)):
                    yield job


def _is_waiting(link: Link, queue: Queue, parent: bytes) -> bool:
    """Return whether a waiting parent has no children, or a missing or completed child."""
    score, children = ask(
        link,
        [
            ("ZSCORE", queue.key("waiting-children"), parent),
            ("SRANDMEMBER", queue.key(parent + b":dependencies"), MAX_RECORDED),
        ],
    )
    if score is None or not isinstance(children, tuple) or not children:
        return score is not None
    keys = [child for child in children if isinstance(child, bytes)]
    hashes = link.call_all([("HMGET", child, "timestamp", "returnvalue") for child in keys])
    return any(isinstance(job, tuple) and (job[0] is None or job[1] is not None) for job in hashes)


def _has_no_next_job(link: Link, queue: Queue, scheduler: bytes) -> bool:
    (score,) = ask(link, [("ZSCORE", queue.key("repeat"), scheduler)])
    if not isinstance(score, bytes):
        return False
    ids = layout.next_job_ids(scheduler, int(float(score)))
    hashes = ask(link, [("HMGET", queue.key(job), "timestamp", "finishedOn") for job in ids])
    return not any(isinstance(job, tuple) and job[0] and not job[1] for job in hashes)
