"""Convert the results of a sampled `queues check` into diagnoses and notes."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import KeyCheck, QueueSamples, ServerActivity
from sturdis.health.doctor.history import is_scheduled
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    MAX_IDS_SHOWN,
    age_to_timestamp,
    format_db_command,
    format_ids,
    queue_command,
    suggest_start,
)
from sturdis.model.bullmq import bullmq_versions
from sturdis.model.bullmq.problems import FINDING_IDS, ProblemKind, QueueProblem
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED, Explanation
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, Precaution, keep_together, make_step, mark_fallback
from sturdis.text.units import format_list, human_bytes, pluralize

CRITICAL, SERIOUS, MINOR = Severity

_HEADLINES = {
    "keys.type": (CRITICAL, "a queue key has the wrong Redis type"),
    "jobs.conflict": (CRITICAL, "two queues use the same job hashes"),
    "jobs.displaced": (CRITICAL, "a client uses the ioredis keyPrefix option"),
    "jobs.missing": (SERIOUS, "queued jobs have no data"),
    "jobs.orphaned": (SERIOUS, "unfinished jobs are not in any state"),
    "jobs.failed_unlisted": (SERIOUS, "failed jobs are missing from the failed set"),
    "jobs.stranded": (CRITICAL, "jobs are stuck in the paused list"),
    "jobs.twice": (SERIOUS, "jobs are listed twice"),
    "ids.behind": (CRITICAL, "new jobs will overwrite existing jobs"),
    "flows.stuck": (CRITICAL, "parent jobs in flows will never run"),
    "flows.orphaned": (MINOR, "child jobs in flows have lost their parent"),
    "schedulers.dead": (CRITICAL, "schedulers have stopped"),
    "schedulers.overdue": (SERIOUS, "schedulers are overdue"),
    "schedulers.duplicate": (SERIOUS, "scheduled jobs run more often than intended"),
    "deduplication.stale": (CRITICAL, "new jobs are silently dropped"),
    "keys.leaked": (MINOR, "keys are left over from removed jobs"),
}

DIAGNOSES_BY_KIND: Mapping[ProblemKind, tuple[str, Severity, str]] = {
    kind: (name, *_HEADLINES[name]) for kind, name in FINDING_IDS.items()
}
"""Finding ID, severity and headline for each problem kind. Unlisted kinds are reported as notes."""


def report(problem: QueueProblem, commands: Commands, *, is_bull: bool = False) -> Diagnosis | Note:
    """Convert a problem to a diagnosis, or to a note if it may be intentional."""
    steps = []
    for args, text in problem.list_fixes(is_bull=is_bull):
        if args:
            command = format_db_command(commands, problem.queue.db, " ".join(args[:2]), *args[2:])
            effect = Effect.QUEUES_JOBS if args[1] == "retry" else None
            steps.append(make_step(text, command, effect=effect))
        else:
            steps.append(make_step(text))
    explanation = Explanation().revise(
        summary=_format_summary(problem),
        evidence=[_format_details(problem)],
        impact=problem.effect,
        steps=steps,
    )
    if problem.kind not in DIAGNOSES_BY_KIND:
        return Note(
            problem.kind.value, explanation.revise(subject=str(problem.queue), steps=steps[:1])
        )
    name, severity, title = DIAGNOSES_BY_KIND[problem.kind]
    finding = Diagnosis.create(id=name, severity=severity, title=title, kind=problem.kind.value)
    return finding.with_explanation(explanation)


def diagnose_with_causes(
    problem: QueueProblem, queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Diagnosis | Note:
    """Like `report`, but use the queue's samples to refine the causes and advice."""
    finding = report(problem, commands, is_bull=queue.after.is_bull)
    if isinstance(finding, Note):
        return finding
    is_scheduler_problem = problem.kind in (
        ProblemKind.SCHEDULER_DEAD,
        ProblemKind.SCHEDULER_OVERDUE,
    )
    if is_scheduler_problem and problem.count == len(problem.examples):  # Samples can vary.
        finding = replace(finding, subjects=tuple(f"scheduler {name}" for name in problem.examples))
    if problem.kind is ProblemKind.SCHEDULER_DEAD:
        return _explain_dead_scheduler(finding, queue, commands)
    if problem.kind is ProblemKind.SCHEDULER_OVERDUE and queue.history:
        overdue_seconds = [
            -job.due for job in queue.history.delayed if job.is_scheduled and job.due
        ]
        if max(overdue_seconds, default=0) > 0:
            return replace(finding, since=age_to_timestamp(activity, max(overdue_seconds)))
    if problem.kind is ProblemKind.SCHEDULER_STRAY:
        return finding.revise(causes=UNCONFIRMED)
    if problem.kind is not ProblemKind.JOB_LOST:
        return finding
    may_bounce_back = queue.after.is_bull and (queue.before.is_limited or queue.after.is_limited)
    if may_bounce_back:  # Bull would drop the repaired jobs again
        precaution = Precaution("if the limiter has the bounceBack option, remove it first")
        finding = finding.revise(
            steps=(step.with_precautions(precaution) for step in finding.steps)
        )
    return finding.revise(causes=UNCONFIRMED)


def diagnose_blocked_schedulers(
    problems: Sequence[QueueProblem],
    queue: QueueSamples,
    commands: Commands,
    *,
    is_sampled: bool = False,
) -> tuple[list[Diagnosis], list[QueueProblem]]:
    """Diagnose stopped job schedulers whose job is orphaned (not in any list or set).

    Return the diagnoses and any problems that they do not fully explain.
    """
    by_kind = {problem.kind: problem for problem in problems}
    lost = by_kind.get(ProblemKind.JOB_LOST)
    stopped = by_kind.get(ProblemKind.SCHEDULER_STOPPED)
    if lost is None or stopped is None:
        return [], list(problems)
    jobs = []
    names = set()
    for job in filter(is_scheduled, lost.examples):
        owner = job.partition(":")[2].rpartition(":")[0]  # repeat:SCHEDULER:TIME
        labels = f"{owner} (", f"{owner}: "
        if matches := [name for name in stopped.examples if name.startswith(labels)]:
            jobs.append(job)
            names.update(matches)
    if not jobs:
        return [], list(problems)
    others = list(problems)
    if len(names) == stopped.count:
        others.remove(stopped)
    free_id = make_step(
        "first requeue or delete the unfinished jobs that are not in any state (see the "
        "jobs.orphaned finding)"
    )
    # A drop deletes every orphaned job, including those that a sample has missed.
    if len(jobs) == lost.count and not is_sampled:
        others.remove(lost)
        drop = queue_command(commands, "repair", queue.queue, "--lost-jobs", "drop")
        free_id = make_step("delete the orphaned job to free its ID", drop)
    advice = keep_together(
        free_id,
        suggest_start(
            "then upsert the scheduler again, for example by restarting one instance of your "
            "application"
        ),
    )
    why = (
        "A scheduler cannot add its next job while a job with the same ID exists. Running the "
        "existing job does not restart the scheduler."
    )
    version = queue.after.release if queue.after.major else ""
    for bug in bullmq_versions.find_bugs_by_symptom(
        version, bullmq_versions.Symptom.UNLISTED_NEXT_JOB
    ):
        why += f" BullMQ {version} has a known bug: {bug.what} ({bug.reference})."
        advice += (make_step(f"upgrade BullMQ to {bug.better} or later, or this may happen again"),)
    name, severity, what = DIAGNOSES_BY_KIND[ProblemKind.SCHEDULER_DEAD]
    return [
        Diagnosis.create(
            id=name,
            severity=severity,
            title=what,
            subject=queue.name,
            summary=f"no next job for {format_list(sorted(names), MAX_IDS_SHOWN)}",
            evidence=[
                f"unfinished jobs that are not in any state: {format_list(jobs, MAX_IDS_SHOWN)}"
            ],
            impact=why,
            steps=advice,
            kind=stopped.kind.value,
        )
    ], others


def _explain_dead_scheduler(
    finding: Diagnosis, queue: QueueSamples, commands: Commands
) -> Diagnosis:
    dedup_events = queue.history.filter_events("deduplicated", "debounced") if queue.history else ()
    dedup_step = None
    if jobs := {event.job for event in dedup_events if is_scheduled(event.job)}:
        dedup_step = (
            "remove deduplication from the scheduler's job options and upsert the scheduler "
            "again. Otherwise it will stop again"
        )
        finding = finding.extend(
            evidence=[f"a new job was dropped as a duplicate of {format_ids(jobs)}"],
            steps=dedup_step,
        ).revise(
            impact=f"{finding.explanation.impact} A scheduler adds its next job while the "
            "previous job is still running, so the next job is dropped if it has a "
            "deduplication ID."
        )
    if not queue.after.legacy:
        return finding
    # Restarting with a repair needs the scheduler's last job, which has usually been removed.
    restart_step = "restart the application, so that it adds its repeatable jobs again"
    if queue.after.is_bull:
        return finding.revise(steps=(suggest_start(restart_step), mark_fallback(finding.steps)))
    remove = queue_command(commands, "repair", queue.queue, "--dead-schedulers", "remove")
    return finding.revise(
        impact=f"{finding.explanation.impact} Some versions of BullMQ 5 run a repeatable job in "
        "the old format only once, and adding it again keeps that format.",
        steps=(
            keep_together(
                make_step("remove the stopped repeatable jobs and schedulers", remove),
                suggest_start(
                    f"then {restart_step}. If it does not add them at startup, add them yourself"
                ),
            ),
            dedup_step,
        ),
    )


def _format_summary(problem: QueueProblem) -> str:
    size = f" ({human_bytes(problem.size)})" if problem.size else ""
    examples = f": {format_list(problem.examples, MAX_IDS_SHOWN)}" if problem.examples else ""
    return f"{problem.summary}{size}{examples}"


def _format_details(problem: QueueProblem) -> str:
    return f"details: {problem.evidence}" if problem.evidence else ""


def diagnose_idle_groups(
    problem: QueueProblem, queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    """Yield a diagnosis if jobs wait in BullMQ Pro groups while the queue has no active job."""
    samples = queue.before, queue.after
    if queue.after.is_paused or any(sample.counts.get("active") for sample in samples):
        return
    maxed = queue.history.limits.maxed_groups if queue.history else 0
    has_workers = bool(activity.get_workers(queue.queue)) or queue.after.is_checked
    if has_workers and not maxed:
        return
    evidence = [_format_details(problem), "no job is active"]
    if not has_workers:
        evidence.append("no worker is connected")
    if maxed:
        evidence.append(f"{pluralize(maxed, 'group is', 'groups are')} marked as maxed")
    yield Diagnosis.create(
        id="groups.idle",
        severity=SERIOUS,
        title="jobs are waiting in BullMQ Pro groups",
        summary=_format_summary(problem),
        evidence=evidence,
        impact=problem.effect,
        causes=UNCONFIRMED,
        steps=(
            (
                "make sure that a worker is running, and call queue.getGroups() to see the "
                "status of each group"
            ),
            make_step("count the jobs in groups", queue_command(commands, "check", queue.queue)),
        ),
    )


def report_partial_coverage(check: KeyCheck, commands: Commands) -> Iterator[Note]:
    """Yield a note if only a sample of the keys was checked."""
    if check.gaps:
        yield Note.create(
            "sampled_keys",
            summary=f"only a sample of the queues' keys was checked ({', '.join(check.gaps)})",
            steps=make_step("to check every key, run", commands.sturdis("queues check")),
            is_urgent=True,
        )
