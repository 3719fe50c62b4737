"""Job restore functions from version 0.1, including both steps of `restore --queue`."""

from collections.abc import Callable, Collection
from pathlib import Path

from sturdis.access.bullmq.restore import plan as planning
from sturdis.access.bullmq.restore.conflicts import Conflict, JobKey
from sturdis.access.bullmq.restore.plan import JobRestorePlan
from sturdis.access.bullmq.restore.run import JobRestoreResult
from sturdis.access.bullmq.restore.targets import JobRestoreOptions
from sturdis.access.bullmq.restore_file import ExportSummary, read_summary
from sturdis.access.redis.client import RedisConnection
from sturdis.queues import restore

NEAR_TAIL = 1_500

OFTEN = 100


def plan(
    link: RedisConnection,
    path: Path,
    *,
    new_ids: bool = False,
    unlinked: Collection[JobKey] = (),  # noqa: ARG001  the plan finds them itself
    again: bool = False,
) -> JobRestorePlan:
    """Return the plan for restoring the jobs in an export file."""
    return planning.plan_restore(
        link, path, read_summary(path), JobRestoreOptions(again, new_ids=new_ids)
    )


def apply(
    link: RedisConnection,
    path: Path,
    planned: JobRestorePlan,
    done: Callable[[int], None],
    *,
    new_ids: bool = False,
    release: int = 0,
) -> JobRestoreResult:
    """Restore the jobs in an export file according to `planned`."""
    return restore.restore(
        link, path, planned.saved, done, again=planned.again, new_ids=new_ids, release=release
    )


def clear_remnants(
    link: RedisConnection,  # noqa: ARG001
    path: Path,  # noqa: ARG001
    planned: JobRestorePlan,
    unlinked: Collection[JobKey],  # noqa: ARG001
) -> int:
    """Count parents that stopped waiting for children. The cleanup happens in `apply`."""
    return len(planned.parents_gone_on)


def find_conflicts(
    link: RedisConnection,
    path: Path,
    saved: ExportSummary,
    *,
    again: bool = False,
    release: int = 0,
    source_db: int | None = None,
) -> list[Conflict]:
    """Return the saved jobs whose IDs are in use by other jobs."""
    return planning.plan_restore(
        link, path, saved, JobRestoreOptions(again, release, source_db=source_db)
    ).conflicts
