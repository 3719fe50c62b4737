"""Accounts for every job of a live trial. Pure: all times are epoch milliseconds from the input."""

import itertools
import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

SCHEDULERS = ("heartbeat", "billing")
SLOW_SCHEDULERS = ("weekly", "yearly")

IDLE_QUEUE = "reports"
PAUSED_QUEUE = "payouts"

DORMANT_STATES = {"reminder": ("delayed",), "payout": ("wait", "paused"), "broken": ("failed",)}
"""The kinds of job that cannot have run unobserved, and the states that they must come back in."""

MAX_UNOBSERVED_MS = 5_000
"""The default of `--max-unobserved`."""

UNSTORED_MS = 2_000
"""The manual promises one second. The other second is for the application's own delays."""

PARTIAL_LOSSES = ("obliterate", "drain", "eviction")
"""They can delete a child or its result, and leave the parent."""

CRASHES = ("restart", "rollback")

SNAPSHOT_RESTARTS = ("snapshot", "idle-snapshot")
ORDINARY_RESTARTS = ("stack", *SNAPSHOT_RESTARTS, "replacement")

# What the manual excuses.
RECENT_LOST = "lost, added just before the loss"
RECENT_REPEATED = "ran twice, ran just before the loss"
ACTIVE_FAILED = "was active, came back as failed"
ACTIVE_REPEATED = "was active, ran again"
ROLLED_BACK = "ran twice, brought back by the rollback"
UNOBSERVED_REPEATED = "ran twice, ran while the backup process was down"
UNKNOWN_REPEATED = "ran twice, Bull job of the snapshot restored manually"
RELEASED_PARENT = "parent released by the loss"
ACTIVE_PARENT = "parent was active when its results were lost"
EVICTED_HELD_JOB = "held job or its deduplication key evicted"
EVICTED_RESULTS = "results evicted without their parent"


class StoredJob(NamedTuple):
    """A job on the server."""

    queue: str
    id: str
    state: str
    uid: str = ""
    scheduler: str = ""

    @property
    def is_runnable(self):
        return self.state not in ("failed", "waiting-children")


@dataclass
class Facts:
    """What the trial did and saw, apart from the application's ledger."""

    mode: str
    loss: str
    auto: bool = False
    library: str = "bullmq"
    stored_until: int = 0
    """What `archive status` last reported before the loss."""
    loss_began: int = 0
    loss_ended: int = 0
    backup_stopped: int | None = None
    restart_ended: int = 0
    """When the new server answered."""
    snapshot: tuple[int, int] | None = None
    """When the snapshot of a rollback was begun and finished."""
    evicted: list[str] = field(default_factory=list)
    may_have_run: int = 0
    """The jobs that the automatic restore left as an open loss."""
    after_auto_restore: list[StoredJob] = field(default_factory=list)
    restore_began: int = 0
    """When the manual restore began, if there was one."""
    restore_ended: int = 0
    restored_jobs: int = 0
    before_restore: list[StoredJob] = field(default_factory=list)
    retried: list[str] = field(default_factory=list)
    """The failed children that the restore said to retry."""
    paused: list[str] = field(default_factory=list)
    """The queues that were still paused after all that the restore said to do."""
    remaining: list[StoredJob] = field(default_factory=list)
    """The jobs at the end, after the workers have stopped."""
    alerts: dict[str, bool] = field(default_factory=dict)
    """Whether `archive status` alerted "before" the loss, "after" it, and at the "end"."""
    failures: list[str] = field(default_factory=list)
    """Commands that failed, and steps that did not finish."""

    @property
    def unstored_since(self):
        """On a busy machine the backup can lag by more, and `archive status` then says so."""
        return min(self.stored_until, self.loss_began - UNSTORED_MS)

    @property
    def unobserved_ms(self):
        """How long the old server kept working after the backup process had exited."""
        return max(0, self.loss_ended - self.backup_stopped) if self.backup_stopped else 0

    def is_after_manual_restore(self, run):
        return 0 < self.restore_began <= run.started

    def is_recent(self, began, ended):
        """Return whether a period overlaps the time that the backup may have missed."""
        return self.loss != "none" and ended >= self.unstored_since and began <= self.loss_ended


@dataclass
class Run:
    queue: str
    id: str
    fetched: int
    started: int
    finished: int | None = None
    """When the handler succeeded."""
    confirmed: float = math.inf
    """When the server confirmed the result, be it success or failure."""
    missing: list[str] = field(default_factory=list)
    """The children whose results it did not get."""

    @property
    def key(self):
        return f"bull:{self.queue}:{self.id}"


@dataclass
class Job:
    uid: str
    sent: int = 0
    added: int | None = None
    is_dropped: bool = False
    held_by: str = ""
    """For `keepLastIfActive`: the deduplication ID."""
    runs: dict[int, Run] = field(default_factory=dict)

    @property
    def kind(self):
        return self.uid.rpartition("-")[0]

    @property
    def successes(self):
        return [run for run in self.runs.values() if run.finished]


@dataclass
class Verdict:
    """The jobs, schedulers or queues for each fault, and for each documented exception."""

    jobs: int = 0
    faults: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    excused: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))

    def enter(self, name, fault, excuse=None):
        (self.excused[excuse] if excuse else self.faults[fault]).append(name)


def judge(events, facts):
    """Return the verdict on the events of application.mjs."""
    jobs = _jobs(events)
    verdict = Verdict(jobs=sum(job.added is not None for job in jobs))
    stalls = [event for event in events if event["event"] == "stalled"]
    for job in jobs:
        _judge_job(job, facts, stalls, verdict)

    schedulers = SCHEDULERS
    if facts.loss in ORDINARY_RESTARTS:
        schedulers += SLOW_SCHEDULERS
        _judge_auto_restore(jobs, facts, verdict)
    for name in schedulers:
        upcoming = sum(job.scheduler == name and job.is_runnable for job in facts.remaining)
        if upcoming != 1:
            verdict.enter(name, "scheduler doubled" if upcoming else "scheduler dead")
    for queue in facts.paused:
        verdict.enter(queue, "queue left paused")
    for moment, has_alerted in facts.alerts.items():
        if has_alerted != (moment == "after" and facts.loss != "none"):
            fault = "alert remains" if moment == "end" else "false alert"
            verdict.enter(moment, fault if has_alerted else "no alert")
    for failure in facts.failures:
        verdict.enter(failure, "step failed")
    return verdict


def _jobs(events):
    jobs = {}
    for event in events:
        if "uid" not in event:
            continue
        job = jobs.setdefault(event["uid"], Job(event["uid"]))
        time = event["time"]
        match event["event"]:
            case "added":
                job.sent = event["sent"]
                job.added = time
            case "deduplicated":
                job.sent = event["sent"]
                job.is_dropped = True
            case "started":
                run = Run(event["queue"], event["id"], event["fetched"], time)
                if (uid := event.get("followUp")) and not job.runs:
                    jobs[uid] = Job(uid, held_by=job.uid)
                job.runs[event["run"]] = run
            case "finished":
                job.runs[event["run"]].finished = time
                job.runs[event["run"]].missing = event["missing"]
            case "confirmed":
                job.runs[event["run"]].confirmed = time
    return [*jobs.values()]


def _judge_auto_restore(jobs, facts, verdict):
    """Check what must be back before any manual command."""
    for job in jobs:
        is_stored = job.added and job.added < facts.stored_until
        if job.kind not in DORMANT_STATES or not is_stored:
            continue
        states = [stored.state for stored in facts.after_auto_restore if stored.uid == job.uid]
        if not states:
            verdict.enter(job.uid, "missing after the automatic restore")
        elif len(states) > 1 or states[0] not in DORMANT_STATES[job.kind]:
            verdict.enter(job.uid, f"restored as {' and '.join(states)}")

    for name in SLOW_SCHEDULERS:
        states = [job.state for job in facts.after_auto_restore if job.scheduler == name]
        if not states:
            verdict.enter(name, "missing after the automatic restore")
        elif len(states) - states.count("active") > 1:
            verdict.enter(name, "scheduler doubled by the automatic restore")

    is_brief = facts.restart_ended - facts.unstored_since < MAX_UNOBSERVED_MS
    is_bull_rollback = facts.library == "bull" and facts.snapshot
    if facts.may_have_run and is_brief and not (facts.backup_stopped or is_bull_rollback):
        verdict.enter(f"{facts.may_have_run} jobs", "left open although observed")


def _judge_job(job, facts, stalls, verdict):
    states = [stored.state for stored in facts.remaining if stored.uid == job.uid]
    successes = job.successes
    if job.kind == "broken":
        if states != ["failed"] or successes:
            verdict.enter(job.uid, "did not stay failed")
    elif "waiting-children" in states:
        verdict.enter(job.uid, "parent hangs")
    elif "failed" in states:
        fault = "ran, but is in failed" if successes else "never ran, is in failed"
        verdict.enter(job.uid, fault, _may_be_failed(job, facts) and ACTIVE_FAILED)
    elif states:
        verdict.enter(job.uid, f"stuck in {states[0]}")
    elif job.added and not successes:
        verdict.enter(job.uid, "never ran", _excuse_for_loss(job, facts))

    for run, repeat in itertools.pairwise(successes):
        if facts.loss in ORDINARY_RESTARTS:
            excuse = _excuse_for_repeat_after_restart(job, run, repeat, facts=facts, stalls=stalls)
        else:
            excuse = _excuse_for_repeat(job, run, facts, stalls)
        verdict.enter(job.uid, "ran twice", excuse)
    # If a parent ran twice, one run with all results is enough: the repeat is judged above.
    if successes and all(run.missing for run in successes):
        excuse = _excuse_for_missing_results(job, facts)
        verdict.enter(job.uid, "parent ran without all results", excuse)
    if job.is_dropped and successes and not facts.is_recent(job.sent, job.sent):
        verdict.enter(job.uid, "ran although deduplicated")


def _excuse_for_loss(job, facts):
    if any(f"bull:syncs:{kind}:{job.held_by}" in facts.evicted for kind in ("dn", "de")):
        return EVICTED_HELD_JOB
    if facts.loss in ORDINARY_RESTARTS and job.added < facts.stored_until:
        return None
    return RECENT_LOST if facts.is_recent(job.sent, job.added) else None


def _may_be_failed(job, facts):
    """Return whether the backup may have last seen a job as active."""
    if facts.auto and not facts.may_have_run:
        return False
    return any(facts.is_recent(run.fetched, run.confirmed) for run in job.runs.values())


def _excuse_for_repeat(job, run, facts, stalls):
    """Return why a job may run again after this successful run; None if it must not."""
    if _is_in_snapshot(job, run, facts):
        return ROLLED_BACK
    was_active = run.fetched <= facts.loss_ended and run.confirmed >= facts.loss_began
    if was_active and (facts.auto or job.uid in facts.retried):
        return ACTIVE_REPEATED
    if _has_stalled(run, stalls):
        return ACTIVE_REPEATED

    # Replication misses nothing, unless the server dies.
    can_miss_runs = facts.mode == "exports" or facts.loss in CRASHES
    moves = (run.fetched, run.confirmed)
    if can_miss_runs and any(facts.is_recent(time, time) for time in moves):
        return RECENT_REPEATED
    if job.uid in facts.retried and facts.is_recent(run.fetched, run.confirmed):
        return RECENT_REPEATED
    # ioredis sends a command again if the server stopped before it replied.
    was_resent = job.added and job.sent <= facts.loss_ended and job.added >= facts.loss_began
    return RECENT_REPEATED if was_resent and facts.loss in ("none", *CRASHES) else None


def _excuse_for_repeat_after_restart(job, run, repeat, facts, stalls):
    """Like `_excuse_for_repeat`, but only a manual restore may repeat what is known to be risky."""
    is_manual = facts.is_after_manual_restore(repeat)
    if _has_stalled(run, stalls):
        return ACTIVE_REPEATED
    # ioredis sends a command again if the server stopped before it replied.
    if job.added and job.sent <= facts.loss_ended <= job.added:
        return RECENT_REPEATED

    # The new server ran it, so the restore could have known. Only Bull leaves no evidence.
    if run.fetched > facts.loss_ended:
        is_unknown = facts.library == "bull" and _is_in_snapshot(job, run, facts)
        return UNKNOWN_REPEATED if is_unknown and is_manual else None

    if _is_in_snapshot(job, run, facts):
        return ROLLED_BACK
    if facts.unobserved_ms > MAX_UNOBSERVED_MS and not is_manual:
        return None
    return _excuse_for_unstored_run(run, facts)


def _excuse_for_unstored_run(run, facts):
    if run.confirmed >= facts.loss_ended:
        return ACTIVE_REPEATED
    if facts.unobserved_ms and run.confirmed >= facts.loss_began:
        return UNOBSERVED_REPEATED
    return RECENT_REPEATED if run.confirmed >= facts.stored_until else None


def _is_in_snapshot(job, run, facts):
    return facts.snapshot and job.sent <= facts.snapshot[1] and run.confirmed >= facts.snapshot[0]


def _has_stalled(run, stalls):
    """Return whether the library repeated a job because its lock was deleted or has expired."""
    is_reported = any((stall["queue"], stall["id"]) == (run.queue, run.id) for stall in stalls)
    return is_reported and run.confirmed == math.inf


def _excuse_for_missing_results(parent, facts):
    other_runs = [run for run in parent.successes if not _was_interrupted(parent, run, facts)]
    if not other_runs:
        return ACTIVE_PARENT
    run = other_runs[0]
    if _was_released(parent, run, facts):
        return RELEASED_PARENT
    only_results = f"{run.key}:processed" in facts.evicted and run.key not in facts.evicted
    return EVICTED_RESULTS if only_results and facts.mode == "exports" else None


def _was_interrupted(parent, run, facts):
    """Return whether a parent was running during the loss, and no restore could help that run.

    A worker fetches a parent and reads its results in two commands, so a loss can fall between.
    """
    if facts.loss == "none" or run.fetched > facts.loss_ended or run.finished < facts.loss_began:
        return False
    if facts.auto:  # the restore must run the parent again, unless the backup missed the flow
        return bool(parent.added and _excuse_for_loss(parent, facts))
    return run.finished < facts.restore_began


def _was_released(parent, run, facts):
    """Return whether a parent survived the loss, and ran before the restore could prevent it."""
    if facts.loss not in PARTIAL_LOSSES or run.started < facts.loss_began:
        return False
    has_survived = any(stored.uid == parent.uid for stored in facts.before_restore)
    return run.fetched <= (facts.restore_ended if has_survived else facts.restore_began)
