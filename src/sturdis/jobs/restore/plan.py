"""Decides what restoring a file changes on the server; docs/export.md#restoring."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import groupby, islice
from pathlib import Path
from typing import TypeVar

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.bullmq.queues import Queue
from sturdis.jobs.export_format import (
    WHOLE,
    JobLine,
    KeyLine,
    QueuePart,
    SchedulerLine,
    to_bytes,
)
from sturdis.jobs.restore.conflicts import (
    Conflict,
    JobKey,
    Renames,
    flow_members,
    has_generated_id,
    key_of,
)
from sturdis.jobs.restore.destination import BATCH, Destination, Entry, batches
from sturdis.jobs.restore.survey import RETURNING, Survey, surveyed
from sturdis.jobs.restore.targets import Options, targets
from sturdis.jobs.restore_file import Saved, queue_of
from sturdis.redis.client import Link
from sturdis.redis.masters import Masters

_L = TypeVar("_L", bound=QueuePart)

LOST = (WHOLE, "missing")
"""Reasons of files whose jobs an accident took. Other files undo a task, which takes no child from
a waiting parent."""


class FailedChild(Struct, frozen=True):
    """A job that returns as failed, and for which its parent goes on waiting."""

    queue: Queue
    """On the server."""
    id: str
    parent: str
    """The parent's key."""


class Plan(Struct):
    """What restoring a file would do to the server now."""

    saved: Saved
    jobs: Counter[tuple[Queue, str]] = field(default_factory=Counter)
    """The jobs that return, by queue and state."""
    present: int = 0
    """Jobs that the server has."""
    before: int = 0
    """Jobs that were restored before or never removed, and that may have run since."""
    conflicts: list[Conflict] = field(default_factory=list)
    """Jobs whose ids other jobs have. Each is either renamed or left out."""
    left_out: set[JobKey] = field(default_factory=set)
    """The conflicts that are not renamed, the duplicates, and the other jobs of their flows."""
    again: bool = False
    renamed: list[Conflict] = field(default_factory=list)
    """Those of `jobs` that get a new id."""
    duplicates: list[Conflict] = field(default_factory=list)
    """Jobs whose deduplication ids other jobs have."""
    in_flows: int = 0
    """Jobs that are left out only because another job of their flow is."""
    uncertain: list[Conflict] = field(default_factory=list)
    """Jobs that the file calls unchanged, but that are gone for an unknown reason."""
    parents_gone_on: list[str] = field(default_factory=list)
    """The keys of parents that have run or are gone, and will not wait for returning children."""
    schedulers: int = 0
    settings: list[Queue] = field(default_factory=list)
    """Queues that lack settings, counters, metrics or deduplication keys."""
    pauses: list[Queue] = field(default_factory=list)
    """Queues whose pause returns."""
    failed_children: list[FailedChild] = field(default_factory=list)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is to be restored."""
        return not (
            self.jobs or self.schedulers or self.settings or self.pauses or self.saved.fixes
        )

    @property
    def refused(self) -> list[Conflict]:
        """The conflicts that are left out."""
        renamed = set(self.renamed)
        return [one for one in self.conflicts if one not in renamed]


def plan(link: Link, path: Path, saved: Saved, options: Options) -> Plan:
    """Return what `run.restore` would do; it changes nothing, and raises the same errors."""
    with Masters(link) as masters:
        found = targets(masters, saved, options)
        looking = {queue: replace(to, is_plan=True) for queue, to in found.items()}
        with surveyed(path, saved, looking) as survey:
            planned = decide(survey, options)
            planned.parents_gone_on = link_children(survey)
            planned.failed_children = failed_children(survey, planned.parents_gone_on)
            for to, schedulers in lines_of(survey, SchedulerLine):
                planned.schedulers += to.write_schedulers(schedulers)
            lacking = {to.queue for to, keys in free_keys(survey, planned) if to.write_keys(keys)}
        for queue, to in looking.items():
            counters = saved.last_ids[queue], saved.last_priorities[queue]
            lacks = to.lacks(*counters, saved.settings.get(queue))
            if lacks == "pause":
                planned.pauses.append(to.queue)
            if (lacks and queue in saved.settings) or to.queue in lacking:
                planned.settings.append(to.queue)
    return planned


def decide(survey: Survey, options: Options) -> Plan:
    """Settle the conflicts in a survey, and return the plan for its jobs."""
    planned = Plan(survey.saved, again=options.again)
    for to, schedulers in lines_of(survey, SchedulerLine):
        # The application has registered these schedulers again: both next jobs would run.
        number = survey.queues.index(queue_of(schedulers[0]))
        rows = [(number, job) for job in to.superseded_jobs(schedulers)]
        survey.update("verdict = 'present'", f"queue = ? AND id = ? AND {RETURNING}", rows)
    _resolve_conflicts(survey, planned, new_ids=options.new_ids)
    counted = "queue, state, verdict, count(*)", "1 GROUP BY queue, state, verdict"
    for number, state, verdict, jobs in survey.rows(*counted):
        if verdict in ("back", "staged", "unplaced"):
            planned.jobs[survey.queues[number], state] += jobs
        planned.present += jobs * (verdict == "present")
        planned.before += jobs * (verdict == "before")
        planned.in_flows += jobs * (verdict == "in flow")
    planned.uncertain = _named(survey, "verdict = 'uncertain'")
    return planned


def _named(survey: Survey, condition: str) -> list[Conflict]:
    return [Conflict.of(survey.job(offset)) for offset in survey.offsets(condition)]


def _resolve_conflicts(survey: Survey, planned: Plan, *, new_ids: bool) -> None:
    """Give new ids to the jobs whose ids name nothing; leave out the others, with their flows."""
    conflicts, renamed = {}, set()
    for offset in survey.offsets("verdict = 'conflict'"):
        job = survey.job(offset)
        conflicts[offset] = Conflict.of(job)
        if new_ids or has_generated_id(job):
            renamed.add(offset)
    planned.conflicts = [*conflicts.values()]
    planned.duplicates = _named(survey, "verdict = 'duplicate'")
    refused = [*(one for at, one in conflicts.items() if at not in renamed), *planned.duplicates]
    flows = flow_members(refused, map(survey.job, survey.offsets("1")))
    planned.left_out = {one.key for one in refused} | flows
    survey.update("verdict = 'back', is_renamed = 1", "offset = ?", [(at,) for at in renamed])
    if flows:
        members = [(at,) for at in survey.offsets(RETURNING) if key_of(survey.job(at)) in flows]
        survey.update("verdict = 'in flow', is_renamed = 0", "offset = ?", members)
        survey.update("verdict = 'conflict'", "offset = ?", [m for m in members if m[0] in renamed])
    planned.renamed = _named(survey, f"is_renamed AND {RETURNING}")
    survey.renames = Renames({one.key: one for one in _named(survey, "is_renamed")})


def link_children(survey: Survey) -> list[str]:
    """Make parents on the server wait for the children that return; return those that cannot."""
    returning = survey.offsets("is_parent AND verdict = 'back'")
    parents = {key_of(survey.entry(offset).line) for offset in returning}
    gone: dict[str, None] = {}
    for number, (queue, to) in enumerate(survey.targets.items()):
        offsets = survey.offsets(f"queue = ? AND is_child AND {RETURNING}", number)
        needy = (
            one
            for one in map(survey.entry, offsets)
            if one.line.reason in LOST and (queue.db, one.line.fields["parentKey"]) not in parents
        )
        for some in batches(needy, BATCH):
            for one, reply in zip(some, to.mend("link", [*map(_link_of, some)]), strict=True):
                if reply == "gone":
                    gone[one.line.fields["parentKey"]] = None
    return [*gone]


def failed_children(survey: Survey, parents_gone_on: Iterable[str]) -> list[FailedChild]:
    """Return the children that return as failed although their parents never saw them fail."""
    found, gone = [], set(parents_gone_on)
    for offset in survey.offsets(f"is_child AND state = 'failed' AND {RETURNING}"):
        job = survey.entry(offset).line
        parent = job.fields["parentKey"]
        if job.state == "failed" and job.reason in LOST and parent not in gone:
            found.append(FailedChild(survey.targets[queue_of(job)].queue, job.id, parent))
    return found


def _link_of(child: Entry) -> list[bytes]:
    """Return the values that remnants.lua takes."""
    job = child.line
    values = job.id, child.saved_id, job.fields["timestamp"], job.fields["parentKey"]
    return [*map(to_bytes, (*values, _parent_base(job)))]


def _parent_base(job: JobLine) -> str:
    """Return the key prefix of the parent's queue; the parent's id may have colons."""
    try:
        return f"{json.loads(job.fields['parent'])['queueKey']}:"
    except (KeyError, TypeError, ValueError):
        return job.fields["parentKey"].rpartition(":")[0] + ":"


def lines_of(survey: Survey, kind: type[_L]) -> Iterator[tuple[Destination, list[_L]]]:
    """Yield the file's lines of a kind other than jobs, in batches for one queue."""
    found = (line for line in survey.other_lines() if isinstance(line, kind))
    for queue, same in groupby(found, key=queue_of):
        while some := [*islice(same, BATCH)]:
            yield survey.targets[queue], some


def free_keys(survey: Survey, planned: Plan) -> Iterator[tuple[Destination, list[KeyLine]]]:
    """Yield the metrics, and the deduplication keys of the jobs that are not left out."""
    for to, lines in lines_of(survey, KeyLine):
        keys = []
        for line in lines:
            queue = queue_of(line)
            owner = queue.db, queue.key(line.values[0])
            if not (line.key.startswith("de:") and owner in planned.left_out):
                keys.append(survey.renames.apply_to_key(line))
        yield to, keys
