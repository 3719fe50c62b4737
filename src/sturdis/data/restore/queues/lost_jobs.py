"""Converts the lost jobs in a `QueueReplayState` to export lines."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import chain
from typing import Any

from msgspec.structs import replace

from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import (
    FULL_EXPORT_FORMAT,
    FULL_EXPORT_REASON,
    JobLine,
    KeyLine,
    QueueLine,
    QueueRecord,
    SchedulerLine,
)
from sturdis.access.bullmq.rules import RestorePolicy
from sturdis.data.restore.queues.history import QueueReplayState
from sturdis.data.restore.queues.job_records import (
    CommandArgs,
    DeletedJob,
    JobPosition,
    TrackedJob,
    parse_zadd_members,
    update_hash,
)
from sturdis.data.restore.queues.outcomes import QueueRestoreOutcome
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_text
from sturdis.text.logs import Logger

logger = Logger(__name__)

LineLoader = Callable[[int], QueueRecord]
"""Callback that loads an export line by the reference given to `QueueReplayState.load_export`."""


_EMPTY_JOB_LINE = JobLine(
    format=FULL_EXPORT_FORMAT, prefix="", queue="", state="", id="", fields={}, place=""
)
"""Initial contents of a job, before any writes are applied."""


class LostJobs:
    """Decides which of a queue's lost jobs are restored, and builds their export lines."""

    def __init__(self, queue: Queue, history: QueueReplayState, policy: RestorePolicy) -> None:
        self.queue = queue
        self.history = history
        self._policy = policy
        restorable_fates = ("lost", "added again") if policy.new_ids else ("lost",)
        losses = [*history.losses, *history.get_orphaned_next_jobs()]
        self._newest = {loss.job.id: loss for loss in losses if loss.fate in restorable_fates}
        self._newest_custom = {
            loss.job.id: loss
            for loss in losses
            if loss.fate in restorable_fates and not loss.job.has_generated_id
        }
        self._schedulers = history.lost_templates | history.lost_schedulers
        self._next_jobs = {
            job
            for name, scheduler in self._schedulers.items()
            for job in history.get_next_job_ids(name, scheduler)
        }
        self.outcome = QueueRestoreOutcome(queue, major=history.major)
        self.outcome.has_lost_counter = bool(history.counter_lost_ms)
        self.outcome.removed_schedulers += sorted(map(to_text, history.removed_schedulers))
        self.outcome.unwritable += sorted(map(to_text, history.lost_unwritable))
        self.restored: list[DeletedJob] = []
        self.reused: list[DeletedJob] = []
        """Jobs that are skipped because the application has added them again."""
        self.locks: Mapping[tuple[Queue, str], str] = {}
        """The tokens that were found for the jobs of `iter_unlocked_jobs`."""
        self.relink: Callable[[JobLine, int], JobLine] = lambda line, _time_ms: line
        """Updates the references of a job that was lost at this time. See `iter_shared_ids`."""
        for loss in losses:
            fate = self.decide_outcome(loss)
            job_id = to_text(loss.job.id)
            self.outcome.record_job(job_id, fate, was_restored=loss.was_restored)
            is_restored = fate in rules.RESTORABLE_DECISIONS
            listed_id = self._get_restored_id(loss) if is_restored else job_id
            if listed_id in self.outcome.accounted:  # two lost jobs can have had one ID
                listed_id = f"{listed_id}@{to_text(loss.job.timestamp)}"
            self.outcome.account_for(listed_id, fate, loss.job.state)
            if is_restored:
                self.restored.append(loss)
                self.outcome.has_repeats |= loss.has_marker
                if loss.job.state not in FINISHED_STATES:
                    self.outcome.record_loss_time(loss.time_ms)
            elif fate == "reused":
                self.reused.append(loss)
        logger.debug("%s: jobs by fate: %s", queue, dict(self.outcome.jobs))

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to restore for this queue."""
        return not (self.restored or self._schedulers or self.history.lost_settings)

    def decide_outcome(self, loss: DeletedJob) -> rules.RestoreDecision:
        """Decide whether a lost job is restored, and if not, why."""
        job = loss.job
        if loss.fate != "lost" and loss.fate != "added again":  # noqa: PLR1714  narrows the type
            return rules.classify_missing_job(
                rules.MissingJobFacts(explained=loss.fate), self._policy
            )
        # Lost jobs with the same custom ID are duplicates, so only the newest is restored.
        is_older = not job.has_generated_id and self._newest_custom.get(job.id) is not loss
        job_facts = rules.MissingJobFacts(
            is_added_again=loss.fate == "added again" or is_older,
            was_running=job.state == "active" and loss.was_locked,
            may_have_run=loss.may_have_run,
            drives_scheduler=job.id in self._next_jobs and not is_older,
            was_restored=loss.was_restored,
        )
        return rules.classify_missing_job(job_facts, self._policy)

    def is_interrupted(self, loss: DeletedJob) -> bool:
        """Return whether a job was active when it was lost, and is restored as failed."""
        return loss.job.state == "active" and self.decide_outcome(loss) == "interrupted"

    def iter_pending_children(self, load: LineLoader) -> Iterator[str]:
        """Yield the keys of the children that the restored jobs were waiting for."""
        for loss in self.restored:
            if loss.job.state == "waiting-children":
                yield from build_job_line(loss.job, load).dependencies

    def iter_unlocked_jobs(self, load: LineLoader) -> Iterator[tuple[Queue, str]]:
        """Yield the jobs that were active at a restart, and were exported without a lock."""
        for loss in self.restored:
            if loss.job.state == "active" and loss.is_of_gap and loss.job.source is not None:
                line = load(loss.job.source)
                if isinstance(line, JobLine) and not line.lock:
                    yield self.queue, line.id

    def iter_lines(self, load: LineLoader, file: str) -> Iterator[QueueRecord]:
        """Yield the lines of an export named `file`, with children before their parents."""
        history = self.history
        queue = self.queue
        common_fields: dict[str, Any] = {
            "format": FULL_EXPORT_FORMAT,
            "file": file,
            "reason": FULL_EXPORT_REASON,
        }
        common_fields |= {"prefix": queue.prefix, "queue": queue.name, "db": queue.db or 0}
        position = history.make_position_key()
        predecessors = self._map_predecessors(position)
        self.outcome.files.add(file)
        for loss in sorted(self.restored, key=partial(_export_sort_key, position)):
            line = build_job_line(loss.job, load)
            line = replace(
                line, id=self._get_restored_id(loss), major=history.major, **common_fields
            )
            if loss.job.state == "active":
                line.lock = self.locks.get((queue, line.id), line.lock)
            line = self.relink(line, loss.time_ms)
            yield self._set_state_and_position(line, loss, predecessors)
            held_job = self.is_interrupted(loss) and rules.extract_deferred_job(line, loss.time_ms)
            if held_job and loss.was_held_job_restored:
                self.outcome.record_job(held_job.id, "restored_before", was_restored=True)
            elif held_job:
                self.outcome.record_held_job(held_job.id, may_have_run=loss.may_have_run)
                yield held_job
        for name, scheduler in self._schedulers.items():
            values = {
                "id": to_text(name),
                "next": to_text(scheduler.next),
                "fields": scheduler.fields,
            }
            yield SchedulerLine(kind="scheduler", **(common_fields | values))
        for key in map(load, history.lost_keys):
            if isinstance(key, KeyLine):
                yield replace(key, **common_fields)
        for name, (job, expires) in history.lost_deduplication.items():
            if expires != b"-1":  # otherwise it is restored with its job
                content = {"key": to_text(name), "values": [to_text(job)], "expires": int(expires)}
                yield KeyLine(kind="key", **(common_fields | content))
        yield QueueLine(
            kind="queue",
            major=history.major,
            settings=history.lost_settings,
            is_paused="paused" in history.lost_settings,
            last_id=history.last_id,
            **common_fields,
        )

    def iter_shared_ids(self) -> Iterator[tuple[DeletedJob, str]]:
        """Yield the restored jobs that share an ID, each with its new ID."""
        counts = Counter(loss.job.id for loss in self.restored)
        for loss in (loss for loss in self.restored if counts[loss.job.id] > 1):
            yield loss, self._get_restored_id(loss)

    def _get_restored_id(self, loss: DeletedJob) -> str:
        job = loss.job
        # If several lost jobs share an ID, only the newest keeps it.
        if self._newest[job.id] is loss:
            return to_text(job.id)
        return to_text(job.id + b"-" + job.timestamp)

    def _map_predecessors(self, position: Callable[[TrackedJob], JobPosition]) -> dict[int, str]:
        """Map `id(loss)` to the preceding job's ID, for each job restored as waiting."""
        entries = [
            (loss.job.state == "waiting", position(loss.job), self._get_restored_id(loss), id(loss))
            for loss in self.restored
            if loss.job.state in ("waiting", "active") and not self.is_interrupted(loss)
        ]
        survivors = (job for job in self.history.jobs.values() if job.state == "waiting")
        order = sorted(
            chain(entries, ((True, position(job), to_text(job.id), 0) for job in survivors))
        )
        names = ("", *(name for _waits, _rank, name, _loss in order))
        return {entry[-1]: name for entry, name in zip(order, names, strict=False)}

    def _set_state_and_position(
        self, line: JobLine, loss: DeletedJob, predecessors: Mapping[int, str]
    ) -> JobLine:
        if loss.is_stranded:
            line = rules.as_unstarted(line)
            if line.state != "waiting":
                return line
        state = "waiting" if loss.is_stranded else loss.job.state
        position = predecessors.get(id(loss), to_text(loss.job.score))
        is_paused = "paused" in self.history.lost_settings
        if state == "waiting" and is_paused and self.history.has_paused_list:
            state = "paused"
        line = replace(line, state=state, place=position, is_untraced=loss.is_untraced)
        return rules.prepare_for_restore(line, self.decide_outcome(loss), loss.time_ms)


def _export_sort_key(
    position: Callable[[TrackedJob], JobPosition], loss: DeletedJob
) -> tuple[bool, JobPosition]:
    """Sort key that puts children before parents, although a flow is added parent first."""
    job = loss.job
    is_parent = job.state == "waiting-children"
    # Exported parents are already in this order.
    if is_parent and job.source is None:
        return True, (-job.rank, 0)
    return is_parent, position(job)


def build_job_line(job: TrackedJob, load: LineLoader) -> JobLine:
    """Return a job's line with its last ID, state and contents, but not its place in a list."""
    saved = None if job.source is None else load(job.source)
    line = _apply_writes(saved if isinstance(saved, JobLine) else _EMPTY_JOB_LINE, job)
    return replace(line, id=to_text(job.id), state=job.state, place=to_text(job.score))


def _apply_writes(line: JobLine, job: TrackedJob) -> JobLine:
    """Apply a job's post-export writes to its export line."""
    if not job.writes:
        return line
    logs = list(line.logs)
    deduplication = line.deduplication
    parts = {b"": dict(line.fields), b"dependencies": dict.fromkeys(line.dependencies, "")}
    for name in layout.FINISHED_CHILD_SUFFIXES:
        pairs = getattr(line, name)
        parts[name.encode()] = dict(zip(pairs[::2], pairs[1::2], strict=True))
    for args in job.writes:
        if args[1] == b"de":
            deduplication = [*map(to_text, args[2:])]
        elif args[1] == b"dn":
            deduplication = (
                [deduplication[0], "-1", *map(to_text, args[2:])] if deduplication else []
            )
        elif args[1] == b"logs":
            logs = _update_list(logs, args)
        else:
            _update_collection(parts[args[1]], args)
    finished_children = {
        name: [*chain(*parts[name.encode()].items())] for name in layout.FINISHED_CHILD_SUFFIXES
    }
    return replace(
        line,
        fields=parts[b""],
        logs=logs,
        dependencies=[*parts[b"dependencies"]],
        deduplication=deduplication,
        **finished_children,
    )


def _update_list(entries: list[str], args: CommandArgs) -> list[str]:
    if args[0] == b"RPUSH":
        entries += map(to_text, args[2:])
    elif args[0] == b"LTRIM":
        return entries[int(args[2]) : int(args[3]) + 1 or None]
    return [] if args[0] == b"DEL" else entries


def _update_collection(members: dict[str, str], args: CommandArgs) -> None:
    """Apply a command to a hash, set or sorted set that is represented as a dict."""
    match args[0]:
        case b"DEL":
            members.clear()
        case b"SADD":
            members.update(dict.fromkeys(map(to_text, args[2:]), ""))
        case b"ZADD":
            members.update(
                (to_text(member), to_text(score)) for member, score in parse_zadd_members(args)
            )
        case name:
            update_hash(members, b"HDEL" if name in (b"SREM", b"ZREM") else name, args)
