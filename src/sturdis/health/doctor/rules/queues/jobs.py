"""Diagnose problems with queues and their workers."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import KeyCheck, QueueSamples, ServerActivity
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    format_ids,
    format_key_command,
    queue_command,
    suggest_start,
)
from sturdis.health.doctor.rules.clients import (
    connections,
    crashes,
    mixed_workers,
    replicas,
    shared_connections,
    waiting,
)
from sturdis.health.doctor.rules.queues import (
    abandoned,
    backlog,
    blocked_jobs,
    failed,
    flows,
    integrity,
    known_bugs,
    long_jobs,
    loops,
    misuse,
    outcomes,
    queue_rules,
    rates,
    worker_time,
)
from sturdis.health.doctor.rules.redis import load, restarts
from sturdis.model import replies
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import ID_COUNTER_MARGIN, Queue
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.facts import Unavailable
from sturdis.model.precautions import RESTORE_FIRST_MESSAGE, RESTORE_FIRST_PRECAUTION
from sturdis.model.report import Severity
from sturdis.model.steps import make_step, render_steps
from sturdis.text.logs import Logger
from sturdis.text.units import make_printable, pluralize

logger = Logger(__name__)


CRASH_SYMPTOMS = get_ids_with_trait(FindingTrait.CRASH_SYMPTOM)


def diagnose_queues(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield per-queue diagnoses for the problems that appear in both samples."""
    findings = [
        finding.with_queue(queue)
        for queue, finding in _iter_findings(activity, commands)
        if isinstance(finding, Diagnosis)
    ]
    problems = activity.check.problems if isinstance(activity.check, KeyCheck) else ()
    yield from flows.FailedFlows(activity.visible_queues, commands).link_findings(
        findings, problems
    )
    yield from replicas.diagnose(activity)
    yield from connections.diagnose_timeouts(activity)
    yield from (
        finding for finding in load.diagnose(activity, commands) if isinstance(finding, Diagnosis)
    )
    yield from _diagnose_flush(activity, commands)
    yield from restarts.diagnose(activity, commands)
    yield from abandoned.diagnose(activity, commands)
    yield from _diagnose_failing_scripts(activity, commands)


def suggest_next_steps(
    activity: ServerActivity | Unavailable, commands: Commands
) -> tuple[str, ...]:
    """Return troubleshooting steps for stuck jobs with no visible cause on the server."""
    if (
        not isinstance(activity, Unavailable)
        and activity.coverage.is_complete
        and not activity.queues
    ):
        return ("check that your application uses the same address, including its database",)
    steps = (
        make_step("list the workers of a queue", commands.sturdis("queues show", "QUEUE")),
        make_step(
            "find out where one job is, and why", commands.sturdis("queues show", "QUEUE", "JOB")
        ),
    )
    return tuple(map(render_steps, steps))


def collect_queue_notes(activity: ServerActivity, commands: Commands) -> tuple[Note, ...]:
    """Return notes about unusual but possibly intentional queue behavior."""
    queues = activity.visible_queues
    notes: list[Note] = []
    finding_ids: dict[Queue, set[str]] = {}
    for queue, finding in _iter_findings(activity, commands):
        if isinstance(finding, Note):
            notes.append(finding)
        else:
            finding_ids.setdefault(queue, set()).add(finding.id)
    unused_queues = {queue.queue for queue in abandoned.find_unused_queues(activity)}
    active_queues = [
        queue for queue in queues if queue.queue not in unused_queues or queue.failed_jobs
    ]
    notes += failed.iter_failure_notes(active_queues, finding_ids, commands)
    notes += mixed_workers.report_duplicate_workers(queues, activity)
    notes += replicas.iter_notes(activity)
    notes += shared_connections.iter_notes(activity)
    notes += restarts.iter_restart_notes(activity, commands)
    is_empty = activity.coverage.is_complete and not any(queue.after.counter for queue in queues)
    if activity.flushes and is_empty:
        if not _has_had_queues(activity):  # Otherwise reported as `keys.flushed`.
            flush_note = (
                f"this server has no queues, and a client has run {_format_flush_calls(activity)}"
            )
            notes.append(
                Note.create("flushed", summary=flush_note, evidence=[RESTORE_FIRST_MESSAGE])
            )
    elif not restarts.is_unused(activity):
        notes += connections.report_missing_producers(activity)
    notes += (finding for finding in load.diagnose(activity, commands) if isinstance(finding, Note))
    if isinstance(activity.check, KeyCheck) and queues:
        notes += integrity.report_partial_coverage(activity.check, commands)
    return tuple(notes)


def is_only_paused(activity: ServerActivity) -> bool:
    """Return whether all legacy keys are due to a normal pause in Bull or BullMQ 1 to 5."""
    queues = activity.visible_queues
    older = [queue.after for queue in queues if queue.after.older]
    return bool(older) and all(
        sample.is_paused and (sample.is_bull or sample.major in range(1, 6)) for sample in older
    )


def _iter_findings(
    activity: ServerActivity, commands: Commands
) -> Iterator[tuple[Queue, Diagnosis | Note]]:
    """Yield the diagnoses and notes of all queues."""
    problems: dict[Queue, list[QueueProblem]] = {}
    unused_queues = {queue.queue for queue in abandoned.find_unused_queues(activity)}
    for problem in activity.check.problems if isinstance(activity.check, KeyCheck) else ():
        if problem.kind is not ProblemKind.QUEUE_ABANDONED or problem.queue not in unused_queues:
            reported = problem.without_flow_ids() if activity.repeats else problem
            problems.setdefault(problem.queue, []).append(reported)
    for queue in activity.visible_queues:
        queue_problems = problems.pop(queue.queue, [])
        if not queue.is_examined:
            continue
        findings = _diagnose_queue(queue, queue_problems, activity, commands)
        for finding in queue_rules.apply_queue_rules(findings, queue, activity, commands):
            if isinstance(finding, Diagnosis):
                yield queue.queue, known_bugs.add_known_bugs(finding, queue, activity)
            else:
                yield queue.queue, finding
    for name, remaining_problems in problems.items():
        yield from ((name, integrity.report(problem, commands)) for problem in remaining_problems)


def _diagnose_queue(
    queue: QueueSamples,
    problems: Sequence[QueueProblem],
    activity: ServerActivity,
    commands: Commands,
) -> Iterator[Diagnosis | Note]:
    kinds = {problem.kind for problem in problems}
    is_displaced = not kinds.isdisjoint((ProblemKind.JOB_DISPLACED, ProblemKind.JOB_CONFLICT))
    # Workers only connect to the master. With keyPrefix, their names and lock keys differ.
    can_see_workers = activity.after.get("role") != "slave" and not is_displaced
    if not can_see_workers:
        logger.debug("%s: workers are not checked on a replica, or with keyPrefix", queue.name)
    throughput = list(_diagnose_throughput(queue, activity, commands)) if can_see_workers else []
    if can_see_workers and (crash_loop := crashes.diagnose(queue, activity, commands)):
        diagnoses = (item for item in throughput if isinstance(item, Diagnosis))
        throughput = [crash_loop, *(item for item in diagnoses if item.id not in CRASH_SYMPTOMS)]
    outcome_findings = list(outcomes.diagnose(queue, activity, commands))
    throughput = _drop_redundant_stall(throughput, outcome_findings)
    if ProblemKind.KEY_TYPE not in kinds:
        yield from throughput
    yield from outcome_findings
    yield from rates.diagnose_failing(queue, activity, commands)
    yield from rates.diagnose_retrying(queue, activity, commands)
    yield from loops.diagnose(queue, activity, commands)
    yield from misuse.diagnose(queue, activity)
    yield from connections.report_outlier_workers(queue, activity)
    check = activity.check
    is_sampled = bool(problems) and isinstance(check, KeyCheck) and queue.queue in check.sampled
    blocked, problems = integrity.diagnose_blocked_schedulers(
        problems, queue, commands, is_sampled=is_sampled
    )
    key_findings: list[Diagnosis | Note] = [*blocked]
    for problem in problems:
        if problem.kind is ProblemKind.JOB_GROUPED and can_see_workers:
            idle = list(integrity.diagnose_idle_groups(problem, queue, activity, commands))
            key_findings += idle or [integrity.report(problem, commands)]
        elif (
            problem.kind is not ProblemKind.SCHEDULER_OVERDUE or not throughput
        ):  # Cause not yet reported.
            key_findings.append(integrity.diagnose_with_causes(problem, queue, activity, commands))
    yield from key_findings
    if ProblemKind.KEY_TYPE in kinds:  # the probable cause goes first
        yield from map(_attribute_to_wrong_type, throughput)
    reported_ids = {finding.id for finding in key_findings if isinstance(finding, Diagnosis)}
    if is_displaced:
        reported_ids.add("jobs.missing")
    sample_findings = (
        *_diagnose_id_counter(queue, commands),
        *_diagnose_list_entries(queue, commands),
        *_diagnose_legacy_repeatables(queue),
    )
    yield from (finding for finding in sample_findings if finding.id not in reported_ids)


def _drop_redundant_stall(
    findings: list[Diagnosis | Note], outcome_findings: list[Diagnosis | Note]
) -> list[Diagnosis | Note]:
    """Drop a minor `jobs.stalled` finding if `jobs.stalling` already covers the queue."""
    active_ids = {
        item.id
        for item in outcome_findings
        if isinstance(item, Diagnosis) and item.is_active_problem
    }
    symptom = ("jobs.stalled", Severity.MINOR) if "jobs.stalling" in active_ids else None
    return [
        item for item in findings if isinstance(item, Note) or (item.id, item.severity) != symptom
    ]


def _attribute_to_wrong_type(finding: Diagnosis | Note) -> Diagnosis | Note:
    if isinstance(finding, Note) or finding.id not in ("workers.none", "workers.idle"):
        return finding
    impact = "A script that fails on the key with the wrong type can stop a worker."
    return replace(finding, caused_by="keys.type").revise(
        impact=f"{impact} {finding.explanation.impact}".rstrip(),
        steps=("fix the key with the wrong type first (see the keys.type finding)", finding.steps),
    )


def _diagnose_throughput(
    queue: QueueSamples, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis | Note]:
    """Explain why a queue is stuck or slow, reporting root causes instead of symptoms."""
    blocked_findings = list(blocked_jobs.diagnose(queue, activity, commands))
    why = waiting.diagnose_waiting_jobs(queue, activity, commands)
    is_locked = any(
        isinstance(finding, Diagnosis) and finding.id == "jobs.locked"
        for finding in blocked_findings
    )
    if is_locked and isinstance(why, Diagnosis) and why.id == "workers.busy":
        logger.debug("%s on %s: not reported, because jobs.locked explains it", why.id, queue.name)
        why = None
    long_job_findings = (
        [] if is_locked else list(long_jobs.diagnose_long_running_jobs(queue, commands, activity))
    )
    if isinstance(why, Diagnosis):
        # A serious reason for waiting jobs explains their backlog, but a minor one does not.
        is_minor = why.severity is Severity.MINOR
        trend = backlog.diagnose_backlog(queue, activity, commands) if is_minor else None
        yield from (f for f in (why, trend, *long_job_findings) if isinstance(f, Diagnosis))
    else:
        is_hung = queue.is_stuck and any(
            isinstance(finding, Diagnosis) for finding in long_job_findings
        )
        if not (is_hung or is_locked):
            trend = backlog.diagnose_backlog(queue, activity, commands)
            why = trend if isinstance(trend, Diagnosis) else why or trend
            if why is None or why is not trend:  # a backlog includes these figures
                yield from worker_time.report_lost_time(queue)
        if why and not (is_hung and not queue.is_at_concurrency):
            yield why
        yield from long_job_findings
        yield from mixed_workers.report_outdated_workers(queue, activity)
    yield from rates.diagnose_starved(queue, activity, commands)
    yield from blocked_findings


def _diagnose_failing_scripts(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield a diagnosis if scripts are failing, or failed earlier and a queue is stuck."""
    before, after = activity.script_errors
    queues = activity.visible_queues
    wrong_type = replies.get_error_count(activity.after, "WRONGTYPE")
    is_stopped = any(queue.is_stuck and not queue.after.is_processing for queue in queues)
    if not queues or not (after > before or (after and wrong_type and is_stopped)):
        return
    problems = activity.check.problems if isinstance(activity.check, KeyCheck) else ()
    has_wrong_key = any(problem.kind is ProblemKind.KEY_TYPE for problem in problems)
    yield Diagnosis.create(
        id="scripts.failing",
        severity=Severity.SERIOUS if after > before else Severity.MINOR,
        title="Lua scripts are failing on the server"
        if after > before
        else "Lua scripts failed earlier",
        summary=f"{pluralize(after, 'script call')} failed since the server started, "
        f"{max(0, after - before):,} of them during a {activity.seconds:.1f}s sample",
        impact="When a script fails, its job is not added, picked up or finished, and the "
        "worker may exit.",
        causes=UNCONFIRMED,
        steps=(
            make_step("look for keys with the wrong type", commands.sturdis("queues check")),
            "look for the error message in the logs of your workers and producers",
        ),
        is_over=after <= before,
        caused_by="keys.type" if has_wrong_key else "",
    )


def _has_had_queues(activity: ServerActivity) -> bool:
    """Return whether the server has queues or, based on command stats, used to have them."""
    if activity.visible_queues or activity.queues_with_workers:
        return True

    def was_called(*names: str) -> bool:
        return replies.sum_command_stats(activity.after, *names) > 0

    # Adding a job allocates an ID, writes the hash, enqueues the ID and emits an event.
    add_commands = (("incr",), ("hmset",), ("lpush", "rpush", "zadd"), ("xadd", "publish"))
    has_added = all(was_called(*names) for names in add_commands)
    return was_called("eval", "evalsha") and (has_added or was_called("bzpopmin", "brpoplpush"))


def _format_flush_calls(activity: ServerActivity) -> str:
    calls = (
        f"{name.upper()} {'once' if count == 1 else f'{count:,} times'}"
        for name, count in activity.flushes.items()
    )
    return " and ".join(calls)


def _diagnose_flush(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    if not activity.flushes or not _has_had_queues(activity):
        return
    summary = (
        f"clients ran {_format_flush_calls(activity)} since the server's statistics were last reset"
    )
    is_empty = not activity.queues and activity.coverage.is_complete
    queues = activity.visible_queues
    has_bullmq = any(not queue.after.is_bull for queue in queues)
    has_bull = bool(queues) or "cmdstat_publish" in activity.after
    is_bull = has_bull and not has_bullmq and "cmdstat_xadd" not in activity.after
    schedules = (
        "repeatable jobs" if is_bull else "job schedulers (upsertJobScheduler) or repeatable jobs"
    )
    yield Diagnosis.create(
        id="keys.flushed",
        severity=Severity.SERIOUS,
        title="a client emptied a database",
        summary=summary,
        evidence=["the server had queues before, and none is left" if is_empty else ""],
        impact="A flush deletes all jobs and schedulers. "
        "The server does not record when it happened, or "
        "in which database. The reset() or clear() method of a cache library often does this. So "
        "does a restore with --replace, in which case nothing is wrong.",
        steps=(
            suggest_start(
                f"restart the application that adds your {schedules}. No scheduled job runs "
                "until it adds them again, or until they are restored"
            ).with_precautions(RESTORE_FIRST_PRECAUTION),
            "move caches to another server, or deny FLUSHALL and FLUSHDB to their user",
            "" if is_bull else "if you use a global concurrency or rate limit, set it again too",
            make_step(
                "if the flush was intended, clear this finding",
                commands.redis("config", "resetstat"),
            ),
        ),
    )


def _diagnose_id_counter(queue: QueueSamples, commands: Commands) -> Iterator[Diagnosis]:
    highest = max(queue.before.highest, queue.after.highest)
    lag = highest - queue.after.counter
    if lag <= 0:
        return
    advance = format_key_command(
        commands, queue.queue, "incrby", "id", str(lag + ID_COUNTER_MARGIN)
    )
    yield Diagnosis.create(
        id="ids.behind",
        severity=Severity.CRITICAL,
        title="new jobs will overwrite existing jobs",
        subject=queue.name,
        summary=f"the ID counter is at {queue.after.counter}, but a job has the ID {highest}",
        impact="The counter will assign IDs that are already in use, and each new job will "
        "replace the data of an existing job.",
        causes=UNCONFIRMED,
        steps=make_step("advance the counter", advance),
        kind=ProblemKind.COUNTER_BEHIND.value,
    )


def _diagnose_list_entries(queue: QueueSamples, commands: Commands) -> Iterator[Diagnosis]:
    """Yield missing and duplicate jobs at the ends of the lists, which a key sample may miss."""
    if not (queue.after.missing or queue.after.twice):
        return
    check = queue_command(commands, "check", queue.queue)
    fix = make_step("find all affected jobs, and the command that repairs them", check)
    if ids := queue.before.missing & queue.after.missing:
        yield Diagnosis.create(
            id="jobs.missing",
            severity=Severity.SERIOUS,
            title="queued jobs have no data",
            subject=queue.name,
            summary=f"{pluralize(len(ids), 'ID has', 'IDs have')} no job hash: {format_ids(ids)}",
            impact="A worker that picks up such a job cannot finish it.",
            causes=UNCONFIRMED,
            steps=fix,
            kind=ProblemKind.JOB_MISSING.value,
        )
    if ids := queue.before.twice & queue.after.twice:
        yield Diagnosis.create(
            id="jobs.twice",
            severity=Severity.SERIOUS,
            title="jobs are listed twice",
            subject=queue.name,
            summary=f"{pluralize(len(ids), 'ID is', 'IDs are')} in the waiting or active list "
            f"more than once: {format_ids(ids)}",
            impact="Such a job runs twice.",
            causes=UNCONFIRMED,
            steps=fix,
            kind=ProblemKind.JOB_TWICE.value,
        )


def _diagnose_legacy_repeatables(queue: QueueSamples) -> Iterator[Diagnosis]:
    if not queue.after.legacy or queue.after.is_bull:
        return
    examples = ", ".join(map(make_printable, queue.after.legacy[:2]))
    yield Diagnosis.create(
        id="repeat.legacy",
        severity=Severity.MINOR,
        title="repeatable jobs use the format of an older BullMQ version",
        subject=queue.name,
        summary=f"{pluralize(len(queue.after.legacy), 'repeatable job')}, such as {examples}",
        impact='BullMQ 6 rejects them with "Legacy repeatable job metadata is not supported".',
        steps="before you upgrade to BullMQ 6, use BullMQ 5.16 or later to call "
        "queue.upsertJobScheduler() for each of them, and then queue.removeRepeatableByKey()",
    )
