"""Puts the jobs, schedulers and settings of a file back; docs/export.md#restoring."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby, islice
from pathlib import Path

from msgspec import Struct, field

from sturdis.bullmq.queues import Queue
from sturdis.jobs import releases
from sturdis.jobs.export_format import LISTED, JobLine, SchedulerLine, to_bytes
from sturdis.jobs.restore import plan, wait_list
from sturdis.jobs.restore.conflicts import Conflict
from sturdis.jobs.restore.destination import BATCH, Destination, Entry, batches
from sturdis.jobs.restore.survey import RETURNING, Survey, surveyed
from sturdis.jobs.restore.targets import Options
from sturdis.jobs.restore_file import Saved, queue_of
from sturdis.redis import queues

_FINISHED = "state IN ('completed', 'failed')"
_LISTED = f"state IN {LISTED}"


class Restored(Struct):
    """How many jobs a file's restore has come across."""

    back: int = 0
    """Put back into their places."""
    in_use: int = 0
    """Left out, since their ids are in use: by themselves, by others, or in their flows."""
    before: int = 0
    """Left out, since they may be done: they were put back before, or never removed."""
    conflicts: list[Conflict] = field(default_factory=list)
    """Those of `in_use` whose ids other jobs have."""
    in_flows: int = 0
    """Those of `in_use` that are in a flow with one of the conflicts."""
    renamed: list[Conflict] = field(default_factory=list)
    """Those of `back` that have a new id."""
    schedulers: int = 0
    not_paused: list[Queue] = field(default_factory=list)
    """Queues that were paused in the export, and have been resumed since."""
    stuck_parents: int = 0
    """Restored parents that wait for a child which is neither in the file nor on the server."""
    undone: int = 0
    """Fixes of `queues repair` that were undone."""
    duplicates: list[Conflict] = field(default_factory=list)
    """Those of `in_use` whose deduplication ids other jobs have."""
    uncertain: list[Conflict] = field(default_factory=list)
    """As in `Plan`."""
    parents_gone_on: list[str] = field(default_factory=list)
    """As in `Plan`."""
    not_undone: list[str] = field(default_factory=list)
    """For people, the fixes that could not be undone."""
    failed_children: list[plan.FailedChild] = field(default_factory=list)

    @classmethod
    def of(cls, planned: plan.Plan) -> "Restored":
        """Return the result before the first job is written: what the plan leaves out."""
        refused = planned.refused
        return cls(
            in_use=planned.present + len(refused) + len(planned.duplicates) + planned.in_flows,
            before=planned.before,
            conflicts=refused,
            in_flows=planned.in_flows,
            duplicates=[*planned.duplicates],
            uncertain=planned.uncertain,
        )


def restore(
    path: Path,
    saved: Saved,
    targets: Mapping[Queue, Destination],
    options: Options,
    done: Callable[[int], None],
    *,
    batch: int = BATCH,
) -> Restored:
    """Restore a file; what the server has stays as it is.

    A waiting job is again behind the one that was ahead of it; if that is done by now, it is next.
    The server remembers which jobs are back that have not run, so that each is put back once.

    Args:
        path: The file.
        saved: What `read` returned for it; the caller decides about its damaged lines and gaps.
        targets: Where its queues go.
        options: The user's choices.
        done: Called after each batch with the number of jobs that are back.
        batch: Most jobs in one step.

    Raises:
        TargetError: `target.not_allowed`: the server refused it.
    """
    not_paused = []
    for queue, to in targets.items():  # first, so that producers take no id that is to come back
        counters = saved.last_ids[queue], saved.last_priorities[queue]
        if to.write_settings(*counters, saved.settings.get(queue)):
            not_paused.append(to.queue)
    with surveyed(path, saved, targets, wait_list.SCHEMA) as survey:
        run = _Run(survey, plan.decide(survey, options), done, batch)
        run.result.not_paused = not_paused
        run.write_all()
        return run.result


class _Run:
    """One restore. Its order lets workers run throughout: nothing arrives before what it needs."""

    def __init__(
        self, survey: Survey, planned: plan.Plan, done: Callable[[int], None], batch: int
    ) -> None:
        self._survey, self._planned, self._done, self._batch = survey, planned, done, batch
        self._targets = survey.targets
        self.result = Restored.of(planned)

    def write_all(self) -> None:
        """Write finished jobs, schedulers, parents, the other jobs, and deduplication keys.

        So a parent finds the results of its children, and is there when a child finishes; a
        scheduler is there when its job runs; and jobs arrive in the order that workers take.
        """
        survey, result = self._survey, self.result
        self._unlist()
        self._write(f"{RETURNING} AND {_FINISHED} ORDER BY offset")
        for to, schedulers in plan.lines_of(survey, SchedulerLine):
            result.schedulers += to.write_schedulers(schedulers)
        unfinished = f"{RETURNING} AND NOT {_FINISHED}"
        result.parents_gone_on = plan.link_children(survey)
        result.failed_children = plan.failed_children(survey, result.parents_gone_on)
        self._write(f"{unfinished} AND is_parent ORDER BY offset DESC")  # children are saved first
        self._write_lists(f"{unfinished} AND NOT is_parent AND {_LISTED}")
        self._write(
            f"{unfinished} AND NOT is_parent AND NOT {_LISTED} ORDER BY queue, state DESC, score"
        )
        # The server notes that these need not return, in case they are gone at the next restore.
        settled = "verdict = 'duplicate' OR (verdict = 'present' AND is_parent AND NOT is_doubted)"
        for to, some in self._batches(settled):
            to.write("note", some)
        for to, keys in plan.free_keys(survey, self._planned):
            to.write_keys(keys)
        parents = survey.offsets(f"is_parent AND ({RETURNING} OR verdict = 'present')")
        result.stuck_parents = sum(self._is_stuck(survey.entry(at).line) for at in parents)

    def _unlist(self) -> None:
        """Remove the ids that a deletion left in lists, the nearest to the tail first."""
        for number, to in enumerate(self._targets.values()):
            dangling = "queue = ? AND verdict = 'back' AND list IS NOT NULL ORDER BY position DESC"
            rows = self._survey.rows("id, CAST(list AS BLOB)", dangling, number)
            while some := [*islice(rows, self._batch)]:
                to.mend("unlist", some)

    def _write_lists(self, condition: str) -> None:
        survey = self._survey
        for number, (queue, to) in enumerate(self._targets.items()):
            offsets = survey.offsets(f"queue = ? AND {condition}", number)
            while some := [(at, survey.entry(at)) for at in islice(offsets, self._batch)]:
                self.result.in_use += len(some) - wait_list.record(survey.database, number, some)
            has_priorities = queue in survey.saved.in_turn and to.release in (releases.BULL, 3)
            lists = wait_list.WaitList(survey.database, to, survey.entry, self._tell, self._batch)
            lists.restore(number, may_merge=not has_priorities)

    def _is_stuck(self, parent: JobLine) -> bool:
        to = self._targets[queue_of(parent)]
        awaited = to.queue.key(to_bytes(f"{parent.id}:dependencies"))
        children = iter(map(to_bytes, parent.dependencies))
        with queues.selected(to.link, to.queue.db):
            while some := [*islice(children, 5 * BATCH)]:
                exists = to.link.call_all([("EXISTS", child) for child in some])
                gone = [child for child, found in zip(some, exists, strict=True) if found == 0]
                if gone and 1 in to.link.call_all([("SISMEMBER", awaited, one) for one in gone]):
                    return True
        return False

    def _batches(self, condition: str) -> Iterator[tuple[Destination, list[Entry]]]:
        entries = map(self._survey.entry, self._survey.offsets(condition))
        for queue, same in groupby(entries, key=lambda entry: queue_of(entry.line)):
            for some in batches(same, self._batch):
                yield self._targets[queue], some

    def _write(self, condition: str) -> None:
        for to, some in self._batches(condition):
            self._tell(some, to.write("search", some))

    def _tell(self, entries: Sequence[Entry], verdicts: Sequence[str]) -> None:
        for entry, verdict in zip(entries, verdicts, strict=True):
            self._count(entry, verdict)
        self._done(self.result.back)

    def _count(self, entry: Entry, verdict: str) -> None:
        job, result = entry.line, self.result
        if verdict == "back":
            result.back += 1
            if job.id != entry.saved_id:
                result.renamed.append(Conflict(queue_of(job), entry.saved_id, job.id, job.state))
        elif verdict == "before":
            result.before += 1
        else:
            result.in_use += 1
            if verdict == "conflict":
                result.conflicts.append(Conflict.of(job))
            elif verdict == "duplicate":
                result.duplicates.append(Conflict.of(job))
