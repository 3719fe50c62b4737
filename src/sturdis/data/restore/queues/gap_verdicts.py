"""Turns a gap between two chains into a hole, and lets the ledger judge the jobs before it."""

from collections.abc import Callable, Iterable, Iterator

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.access.bullmq.export_format import ORPHANED, JobLine, QueueLine, QueueRecord
from sturdis.data.ledger import rollbacks
from sturdis.data.ledger.rollbacks import PreRestartJob, Presence, identify_job
from sturdis.data.ledger.snapshot_ends import LaterEnds
from sturdis.data.ledger.verdict import Hole, MissingJob, Verdict, find_wipe, judge
from sturdis.model.bullmq.identity import get_scheduler_prefix
from sturdis.model.bullmq.queues import FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes

LineReader = Callable[[], Iterable[QueueRecord]]


class GapFacts(Struct, kw_only=True):
    """What is known about one queue in a gap."""

    went_back: bool | None = None
    """Whether the queue was rolled back or deleted, or None if that is unknown."""
    is_blind: bool = False
    """Whether workers could run jobs during the gap, and no events show which."""
    lacks_events: bool = False
    """Whether the queue has no events, or those after the gap were trimmed."""
    has_marks: bool = False
    """Whether the queue has restore markers on either side of the gap."""
    had_events: bool = False
    has_evictions: bool = False
    has_dangling_ids: bool = False
    """Whether a state still lists a job that has lost its hash."""
    ends: LaterEnds = field(default_factory=LaterEnds)


class GapVerdict(Struct, frozen=True, gc=False):
    """What has become of a job that is not in any state after a gap."""

    verdict: Verdict
    has_hash: bool = False
    is_untraced: bool = False
    """See `JobLine.is_untraced`."""


class _LaterQueue:
    """The jobs, the counter and the pause of a queue after the gap."""

    def __init__(self, lines: Iterable[QueueRecord]) -> None:
        self.timestamps: dict[str, str] = {}
        self.orphans: set[str] = set()
        self.counter = 0
        self.is_paused = False
        for line in lines:
            if isinstance(line, JobLine):
                self.timestamps[line.id] = line.fields["timestamp"]
                if line.state == ORPHANED:
                    self.orphans.add(line.id)
            elif isinstance(line, QueueLine):
                self.counter, self.is_paused = line.last_id, line.is_paused

    def locate(self, job: JobLine) -> Presence:
        if job.id not in self.timestamps:
            return "missing"
        return "present" if self.timestamps[job.id] == job.fields["timestamp"] else "id_reused"


def judge_gap(
    before: LineReader, after: LineReader, facts: GapFacts, until_ms: int, *, undo_removals: bool
) -> Iterator[tuple[bytes, GapVerdict]]:
    """Yield the verdict on each job that is gone after a gap, unless it has finished."""
    later = _LaterQueue(after())
    plain_hole = Hole(
        step=1,
        until_ms=until_ms,
        is_blind=facts.is_blind,
        wipe="rollback" if facts.went_back or undo_removals else "",
    )
    hole = plain_hole
    if facts.went_back and facts.lacks_events:
        cutoff = _find_cutoff(before(), later, facts)
        hole = replace(hole, cutoff=cutoff, hides_survivors=not later.is_paused)

    for line in (line for line in before() if isinstance(line, JobLine)):
        job_id = to_bytes(line.id)
        is_unfinished = line.state not in (*FINISHED_STATES, ORPHANED)
        if later.locate(line) == "present":
            if line.id in later.orphans and line.state not in ("completed", ORPHANED):
                # A repair or a restore that the gap has undone can have let it run.
                verdict = judge(MissingJob.from_line(line), [replace(plain_hole, wipe="rollback")])
                yield job_id, GapVerdict(verdict, has_hash=True)
            continue
        job = MissingJob.from_line(line)
        end = facts.ends.attribute(job_id, job.age[1] if job.age else 0)
        if end == "own":
            # Without a hash, nothing shows whether the job still had its data when it ran.
            if facts.has_evictions and is_unfinished and line.id not in later.timestamps:
                yield job_id, GapVerdict("presumed")
            continue
        if end == "unknown" and is_unfinished:
            job = replace(job, was_unsure=True)
        own_hole = plain_hole if hole.cutoff and _is_scheduled(line) else hole
        if find_wipe(job, [own_hole]):
            yield job_id, _judge_deleted_job(job, own_hole)
        elif not own_hole.wipe:
            if is_unfinished or facts.went_back is None:  # otherwise, retention has removed it
                yield job_id, GapVerdict("presumed")
        elif undo_removals:  # it survived the rollback, and has run or was removed since
            yield job_id, GapVerdict(judge(job, [plain_hole]))


def _judge_deleted_job(job: MissingJob, hole: Hole) -> GapVerdict:
    verdict = judge(job, [hole])
    is_untraced = verdict == "unsure" and judge(job, [replace(hole, is_blind=False)]) == "unsure"
    return GapVerdict(verdict, is_untraced=is_untraced)


def _is_scheduled(job: JobLine) -> bool:
    return bool(get_scheduler_prefix(to_bytes(job.id), job.fields))


def _find_cutoff(
    before: Iterable[QueueRecord], later: _LaterQueue, facts: GapFacts
) -> rollbacks.SnapshotCutoff:
    jobs = (
        PreRestartJob(*identify_job(line), later.locate(line))
        for line in before
        if isinstance(line, JobLine) and not _is_scheduled(line)
    )
    cutoff = rollbacks.find_cutoff(jobs, later.counter)
    is_unordered = facts.has_marks or later.orphans or facts.had_events or facts.has_dangling_ids
    return cutoff.ignore_survivors() if is_unordered else cutoff
