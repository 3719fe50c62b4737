"""Plans the changes needed to restore a file. See docs/export.md#restoring.

The invariant: a restore never overwrites a job on the server. If a job has to be left out for that
reason, the rest of its flow is left out too.

Each saved job has a verdict in the `JobComparison`. A conflict is a saved job whose ID belongs to
another job on the server.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import groupby, islice
from pathlib import Path
from typing import TypeVar

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.access.bullmq.export_format import (
    FULL_EXPORT_REASON,
    KeyLine,
    QueueRecord,
    SchedulerLine,
    get_parent_base,
)
from sturdis.access.bullmq.restore.conflicts import (
    Conflict,
    JobIdMapper,
    JobKey,
    find_conflicting_flow_jobs,
    get_job_key,
    has_generated_id,
)
from sturdis.access.bullmq.restore.destination import (
    BATCH_SIZE,
    DestinationQueue,
    RestoreEntry,
    batch_entries,
)
from sturdis.access.bullmq.restore.job_comparison import (
    RESTORABLE_CONDITION,
    JobComparison,
    compare_with_server,
)
from sturdis.access.bullmq.restore.settings import SettingsResult, restore_settings
from sturdis.access.bullmq.restore.targets import JobRestoreOptions, resolve_destinations
from sturdis.access.bullmq.restore_file import ExportSummary, get_line_queue
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.text.logs import Logger

logger = Logger(__name__)

_L = TypeVar("_L", bound=QueueRecord)

DATA_LOSS_REASONS = (FULL_EXPORT_REASON, "missing")
"""The `reason` values of files used to recover from data loss.

Other files undo a command, and no command removes a child from a waiting parent.
"""


class FailedChild(Struct, frozen=True):
    """A child job that is restored as failed, and that its parent keeps waiting for."""

    queue: Queue
    """The destination queue on the server."""
    id: str
    parent: str
    """The parent's key."""


class JobRestorePlan(Struct):
    """The changes that restoring a file would make on the server."""

    saved: ExportSummary
    jobs: Counter[tuple[Queue, str]] = field(default_factory=Counter)
    """The number of jobs to restore, by queue and state."""
    present: int = 0
    """Number of jobs that already exist on the server."""
    before: int = 0
    """Jobs that were restored before or never removed, and that may have run since."""
    conflicts: list[Conflict] = field(default_factory=list)
    """Jobs whose IDs are already in use. Each is either renamed or skipped."""
    left_out: set[JobKey] = field(default_factory=set)
    """Skipped jobs: unrenamed conflicts, duplicates, and the other jobs in their flows."""
    again: bool = False
    renamed: list[Conflict] = field(default_factory=list)
    """The restored jobs that get a new id."""
    duplicates: list[Conflict] = field(default_factory=list)
    """Jobs whose deduplication IDs are already in use."""
    in_flows: int = 0
    """Number of jobs skipped only because another job in their flow is skipped."""
    uncertain: list[Conflict] = field(default_factory=list)
    """Jobs that are unexpectedly missing, although the file records them as not removed."""
    parents_gone_on: list[str] = field(default_factory=list)
    """The keys of parents that have run, are gone or are stuck, so ignore restored children."""
    schedulers: int = 0
    settings: list[Queue] = field(default_factory=list)
    """Queues that lack settings, counters, metrics or deduplication keys."""
    pauses: list[Queue] = field(default_factory=list)
    """Queues that will be paused again."""
    failed_children: list[FailedChild] = field(default_factory=list)
    comparison: JobComparison | None = None
    """The comparison, if it stays valid for as long as the queues have the same `counters`."""
    counters: Mapping[Queue, int] = field(default_factory=dict)

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to restore."""
        return not (
            self.jobs or self.schedulers or self.settings or self.pauses or self.saved.fixes
        )

    @property
    def skipped_conflicts(self) -> list[Conflict]:
        """The conflicting jobs that will not be restored."""
        renamed = set(self.renamed)
        return [conflict for conflict in self.conflicts if conflict not in renamed]


@contextmanager
def plan_restore(
    conn: RedisConnection, path: Path, saved: ExportSummary, options: JobRestoreOptions
) -> Iterator[JobRestorePlan]:
    """Plan `run.restore` without making changes. Raises the same errors as a real run.

    Within the block, a restore can reuse the plan's comparison. `conn` is no longer needed there.
    """
    with ExitStack() as stack:
        with Masters(conn) as masters:
            destinations = resolve_destinations(masters, saved, options)
            targets = {queue: replace(to, is_plan=True) for queue, to in destinations.items()}
            settings = restore_settings(targets, saved)
            comparison = stack.enter_context(
                compare_with_server(path, saved, targets, review=options.review)
            )
            restore_plan = _complete_plan(comparison, options, settings)
        yield restore_plan


def _complete_plan(
    comparison: JobComparison, options: JobRestoreOptions, settings: Mapping[Queue, SettingsResult]
) -> JobRestorePlan:
    """Return the plan for the jobs, with the schedulers, keys and settings."""
    restore_plan = build_job_plan(comparison, options)
    restore_plan.parents_gone_on = link_children(comparison)
    restore_plan.failed_children = find_failed_children(comparison, restore_plan.parents_gone_on)
    for destination, schedulers in iter_line_batches(comparison, SchedulerLine):
        restore_plan.schedulers += destination.write_schedulers(schedulers)
    incomplete_queues = {
        destination.queue
        for destination, keys in iter_restorable_keys(comparison, restore_plan)
        if destination.write_keys(keys)
    }
    for queue, destination in comparison.targets.items():
        if settings[queue].pauses:
            restore_plan.pauses.append(destination.queue)
        lacks_settings = settings[queue].was_incomplete and queue in comparison.saved.settings
        if lacks_settings or destination.queue in incomplete_queues:
            restore_plan.settings.append(destination.queue)
    # A review reads more than the counters, such as the events of jobs from another restore.
    if comparison.is_simply_missing and not options.review:
        restore_plan.comparison = comparison
        restore_plan.counters = {queue: result.counter for queue, result in settings.items()}
    return restore_plan


def build_job_plan(survey: JobComparison, options: JobRestoreOptions) -> JobRestorePlan:
    """Resolve ID conflicts and return the restore plan for the jobs."""
    restore_plan = JobRestorePlan(survey.saved, again=options.again)
    for destination, schedulers in iter_line_batches(survey, SchedulerLine):
        # The application has registered these schedulers again: both next jobs would run.
        number = survey.queues.index(get_line_queue(schedulers[0]))
        rows = [
            (number, job) for job in destination.find_superseded_jobs(schedulers, survey.next_jobs)
        ]
        survey.update(
            "verdict = 'present'", f"queue = ? AND id = ? AND {RESTORABLE_CONDITION}", rows
        )
    _resolve_conflicts(survey, restore_plan, new_ids=options.new_ids)
    count_query = "queue, state, verdict, count(*)", "1 GROUP BY queue, state, verdict"
    for number, state, verdict, jobs in survey.select_rows(*count_query):
        if verdict in ("back", "staged", "unplaced"):
            restore_plan.jobs[survey.queues[number], state] += jobs
        elif verdict == "present":
            restore_plan.present += jobs
        elif verdict == "before":
            restore_plan.before += jobs
        elif verdict == "in flow":
            restore_plan.in_flows += jobs
        logger.debug("%s: state=%s verdict=%s jobs=%d", survey.queues[number], state, verdict, jobs)
    restore_plan.uncertain = _select_conflicts(survey, "verdict = 'uncertain'")
    return restore_plan


def _select_conflicts(comparison: JobComparison, condition: str) -> list[Conflict]:
    return [
        Conflict.from_job(comparison.read_job(offset))
        for offset in comparison.select_offsets(condition)
    ]


def _resolve_conflicts(
    comparison: JobComparison, restore_plan: JobRestorePlan, *, new_ids: bool
) -> None:
    """Reassign conflicting auto-generated IDs. Skip other conflicts and their flows."""
    conflicts = {}
    renamed = set()
    for offset in comparison.select_offsets("verdict = 'conflict'"):
        job = comparison.read_job(offset)
        conflicts[offset] = Conflict.from_job(job)
        # Generated ids restart at 1 after a deletion, so the other job is unrelated.
        if new_ids or has_generated_id(job):
            renamed.add(offset)
    restore_plan.conflicts = [*conflicts.values()]
    restore_plan.duplicates = _select_conflicts(comparison, "verdict = 'duplicate'")
    skipped = [conflict for offset, conflict in conflicts.items() if offset not in renamed]
    skipped += restore_plan.duplicates
    flows = find_conflicting_flow_jobs(
        skipped, map(comparison.read_job, comparison.select_offsets("1"))
    )
    restore_plan.left_out = {conflict.key for conflict in skipped} | flows

    def update(changes: str, offsets: Iterable[int]) -> None:
        comparison.update(changes, "offset = ?", [(offset,) for offset in offsets])

    update("verdict = 'back', is_renamed = 1", renamed)
    if flows:
        restored_offsets = comparison.select_offsets(RESTORABLE_CONDITION)
        members = [
            offset
            for offset in restored_offsets
            if get_job_key(comparison.read_job(offset)) in flows
        ]
        update("verdict = 'in flow', is_renamed = 0", members)
        update("verdict = 'conflict'", renamed.intersection(members))
    restore_plan.renamed = _select_conflicts(comparison, f"is_renamed AND {RESTORABLE_CONDITION}")
    comparison.renames = JobIdMapper(
        {conflict.key: conflict for conflict in _select_conflicts(comparison, "is_renamed")}
    )


def link_children(survey: JobComparison) -> list[str]:
    """Link restored children to live parents. Return the parents that cannot be linked."""
    is_rewritten = "verdict = 'back' OR (is_parent AND verdict = 'unplaced')"
    restored_offsets = survey.select_offsets(
        f"(is_parent OR state = 'failed') AND ({is_rewritten})"
    )
    parents = {get_job_key(survey.read_entry(offset).line) for offset in restored_offsets}
    missing_parents: dict[str, None] = {}
    for (number,) in [*survey.select_rows("DISTINCT queue", "is_child")]:
        queue = survey.queues[number]
        destination = survey.targets[queue]
        offsets = survey.select_offsets(
            f"queue = ? AND is_child AND {RESTORABLE_CONDITION}", number
        )
        unlinked = (
            child
            for child in map(survey.read_entry, offsets)
            if child.line.reason in DATA_LOSS_REASONS
            and (queue.db, child.line.fields["parentKey"]) not in parents
        )
        for batch in batch_entries(unlinked, BATCH_SIZE):
            for child, reply in zip(
                batch,
                destination.repair_references("link", [*map(_build_link_args, batch)]),
                strict=True,
            ):
                if reply == "gone":
                    missing_parents[child.line.fields["parentKey"]] = None
    return [*missing_parents]


def find_failed_children(
    survey: JobComparison, parents_gone_on: Iterable[str]
) -> list[FailedChild]:
    """Return the children that are restored as failed while their parents still wait."""
    children = []
    missing_parents = set(parents_gone_on)
    for offset in survey.select_offsets(
        f"is_child AND state = 'failed' AND {RESTORABLE_CONDITION}"
    ):
        job = survey.read_entry(offset).line
        parent = job.fields["parentKey"]
        if (
            "finishedOn" not in job.fields
            and job.reason in DATA_LOSS_REASONS
            and parent not in missing_parents
        ):
            children.append(FailedChild(survey.targets[get_line_queue(job)].queue, job.id, parent))
    return children


def _build_link_args(child: RestoreEntry) -> list[bytes]:
    """Build the remnants.lua arguments that link a child to its parent."""
    job = child.line
    values = job.id, child.saved_id, job.fields["timestamp"], job.fields["parentKey"]
    return [*map(to_bytes, (*values, get_parent_base(job)))]


def iter_line_batches(
    survey: JobComparison, kind: type[_L]
) -> Iterator[tuple[DestinationQueue, list[_L]]]:
    """Yield the non-job lines of the given type, batched by queue."""
    lines = (line for line in survey.iter_non_job_lines() if isinstance(line, kind))
    for queue, group in groupby(lines, key=get_line_queue):
        while batch := [*islice(group, BATCH_SIZE)]:
            yield survey.targets[queue], batch


def iter_restorable_keys(
    survey: JobComparison, planned: JobRestorePlan
) -> Iterator[tuple[DestinationQueue, list[KeyLine]]]:
    """Yield the metrics keys, and the deduplication keys of jobs that are not skipped."""
    for destination, lines in iter_line_batches(survey, KeyLine):
        keys = []
        for line in lines:
            queue = get_line_queue(line)
            owner = queue.db, queue.key(line.values[0])
            if not (line.key.startswith("de:") and owner in planned.left_out):
                keys.append(survey.renames.apply_to_key(line))
        yield destination, keys
