"""Attribute a server's load to a queue and a BullMQ feature.

INFO commandstats includes commands run by scripts, so the most time-consuming command identifies
the feature. SLOWLOG or list lengths identify the queue.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import QueueSamples, ServerActivity, ServerLoadSample, SlowCommand
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import (
    age_to_timestamp,
    format_ids,
    mark_resolved,
    queue_command,
)
from sturdis.health.doctor.rules.redis import slow_commands
from sturdis.health.doctor.rules.redis.costly_features import (
    BULK_OPERATION_ADVICE,
    EXPENSIVE_FEATURES,
    LONG_ACTIVE_LIST_FEATURE,
    OTHER_SCRIPT_FEATURE,
    SLOW_SCRIPT_FEATURE,
    ExpensiveFeature,
)
from sturdis.model import replies
from sturdis.model.bullmq.operations import FINISH_OPERATION
from sturdis.model.bullmq.queues import WORKER_BLOCKING_COMMANDS, Queue
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED, Explanation
from sturdis.model.report import Severity
from sturdis.model.steps import StepsLike, make_step
from sturdis.text.units import format_duration, format_precise_duration, make_printable, pluralize

BUSY_CPU_SHARE = 0.25
"""Fraction of one core at which the server counts as busy. Redis runs commands on one thread."""

# A lower CPU threshold, which applies if a command searches at least `MIN_LONG_LIST_JOBS` jobs.
LIST_SCAN_CPU_SHARE = 0.1
MIN_LONG_LIST_JOBS = 1_000

MIN_COSTLY_CALL_SECONDS = 0.0005
"""Minimum mean duration of a costly command. O(1) commands take about a hundredth of this."""

# SLOWLOG is reported for one entry of `SINGLE_SLOW_SECONDS`, or `MIN_SLOW_CALLS` entries of
# `REPEATED_SLOW_SECONDS`.
SINGLE_SLOW_SECONDS = 1.0
REPEATED_SLOW_SECONDS = 0.25
MIN_SLOW_CALLS = 5

MIN_COSTLY_SCRIPT_SECONDS = 0.05
"""Minimum duration of a costly script. On a busy machine, any script can reach the slow log."""

MAX_SLOWLOG_AGE_SECONDS = 600
"""Older SLOWLOG entries are ignored."""

QUIET_SECONDS = 120
"""Time since the last SLOWLOG entry after which the problem is considered resolved."""

# Empty fetches per second that count as busy polling, in total and per worker. A normal idle worker
# makes 0.2.
BUSY_POLL_RATE = 100
BUSY_POLL_RATE_PER_WORKER = 10

MIN_IDLE_COMMAND_RATE = 50
"""Minimum commands per second at which idle worker overhead is reported."""

_BLOCKING_IMPACT = (
    "While these commands run, all other clients are blocked, and job locks may expire."
)


class CommandLoad(NamedTuple):
    """The call count and total duration, in seconds, of one command during the measurement."""

    calls: int
    seconds: float


def compute_command_costs(load: ServerLoadSample) -> dict[str, CommandLoad]:
    """Return the load of each command called during the sampling period."""
    by_command = {}
    for field, value in load.after.items():
        if field.startswith("cmdstat_"):
            old = replies.parse_subfields(load.before.get(field, ""))
            new = replies.parse_subfields(value)
            calls = replies.get_int_field(new, "calls") - replies.get_int_field(old, "calls")
            usec = replies.get_int_field(new, "usec") - replies.get_int_field(old, "usec")
            if calls > 0:
                by_command[field.removeprefix("cmdstat_")] = CommandLoad(calls, max(0, usec) / 1e6)
    return by_command


def compute_cpu_share(load: ServerLoadSample) -> float:
    """Return the fraction of one core that the server used, or 0 if not reported.

    Command durations are not a substitute: they measure wall time, which also grows when the
    machine is busy with other work.
    """
    try:
        before, after = (
            float(info["used_cpu_user"]) + float(info["used_cpu_sys"])
            for info in (load.before, load.after)
        )
    except (KeyError, ValueError):
        return 0.0
    return max(0.0, after - before) / load.seconds


def diagnose(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis | Note]:
    """Yield a diagnosis for wasteful load, and a note for load that may be legitimate."""
    load = activity.load
    if (
        load is None
        or load.seconds <= 0
        or not (activity.visible_queues or activity.queues_with_workers)
    ):
        return
    costs = compute_command_costs(load)
    cause = (
        _diagnose_limiter_load(load, costs, activity)
        or _diagnose_busy_polling(load, costs, activity)
        or _diagnose_expensive_command(load, costs, activity, commands)
        or _diagnose_expensive_script(load, activity, commands)
    )
    yield from [cause] if cause else _describe_normal_load(load, costs, activity)
    for diagnosis in _diagnose_blocking_commands(load, activity, commands):
        if not isinstance(cause, Diagnosis) or diagnosis.queue_label != cause.queue_label:
            yield diagnosis


def _is_limiter_delaying_jobs(queue: QueueSamples) -> bool:
    """Return whether a Bull or BullMQ 1-2 rate limiter is moving jobs to `delayed`."""
    if queue.history and queue.history.limits.deferred:
        return True
    before, after = (sample.counts.get("delayed", 0) for sample in (queue.before, queue.after))
    # A limiter with a groupKey uses different keys, so detect it from the moved jobs.
    has_moved = after - before > queue.after.counter - queue.before.counter + BUSY_POLL_RATE
    return queue.after.is_bull and after > 0 and (queue.after.is_limited or has_moved)


def _diagnose_limiter_load(
    load: ServerLoadSample, costs: Mapping[str, CommandLoad], activity: ServerActivity
) -> Diagnosis | Note | None:
    """Diagnose jobs that are fetched only to be delayed. Return a note if CPU usage is low."""
    limited_queues = [
        queue for queue in activity.visible_queues if _is_limiter_delaying_jobs(queue)
    ]
    # Every fetched job is removed from `active` with LREM, but only jobs that run are locked with
    # SET.
    fetched = min(
        _count_calls(costs, "lrem"), _count_calls(costs, "rpoplpush", *WORKER_BLOCKING_COMMANDS)
    )
    deferred = fetched - _count_calls(costs, "set")
    if not limited_queues or deferred < BUSY_POLL_RATE * load.seconds or 2 * deferred < fetched:
        return None
    queue = max(limited_queues, key=lambda queue: queue.before.waiting - queue.after.waiting)
    rate = sum(command.calls for command in costs.values()) / load.seconds
    note = Note.create(
        "limiter_load",
        subject=queue.name,
        summary=f"the rate limiter is moving {deferred / load.seconds:,.0f} jobs per second to "
        "the delayed state",
        evidence=[
            (
                f"the server used {compute_cpu_share(load):.0%} of a CPU core for {rate:,.0f} "
                "commands per second"
            ),
            slow_commands.describe_senders("evalsha", activity),
        ],
    )
    if compute_cpu_share(load) < LIST_SCAN_CPU_SHARE:
        return note
    return Diagnosis.create(
        id="load.costly",
        severity=Severity.SERIOUS,
        title="a rate limiter is causing high server load",
        subject=queue.name,
        summary=note.explanation.summary,
        evidence=note.explanation.evidence,
        impact="This limiter does not pause the workers. "
        "They pick up every waiting job as fast as they "
        "can, only to delay it, and every worker is notified of each delayed job.",
        steps=(
            (
                "add jobs in smaller batches, or upgrade to BullMQ 3 or later, where "
                "rate-limited jobs stay in the waiting state"
            ),
            ("run only as many workers as the allowed rate needs. Extra workers only add load"),
        ),
    ).with_queue(queue.queue)


def _count_calls(costs: Mapping[str, CommandLoad], *names: str) -> int:
    return sum(costs[name].calls for name in names if name in costs)


def _count_job_transitions(costs: Mapping[str, CommandLoad]) -> int:
    """Estimate how many jobs were added (INCR of the ID) or finished (LREM from `active`)."""
    return _count_calls(costs, "incr", "lrem")


def _count_readers(activity: ServerActivity) -> int:
    return sum(client.has_fetched for client in activity.visible_clients)


def _find_fast_polling_queues(activity: ServerActivity) -> list[Queue]:
    """Return the queues with a worker whose current read is less than a second old."""
    return [
        queue
        for queue in activity.queues_with_workers
        if any(worker.has_fetched and not worker.idle for worker in activity.get_workers(queue))
    ]


def _diagnose_busy_polling(
    load: ServerLoadSample, costs: Mapping[str, CommandLoad], activity: ServerActivity
) -> Diagnosis | None:
    fetches = max(_count_calls(costs, "rpoplpush"), _count_calls(costs, *WORKER_BLOCKING_COMMANDS))
    rate = fetches / load.seconds
    readers = _count_readers(activity)
    if (
        not readers
        or rate < max(BUSY_POLL_RATE, BUSY_POLL_RATE_PER_WORKER * readers)
        or 20 * _count_job_transitions(costs) > fetches
    ):
        return None
    polling_queues = _find_fast_polling_queues(activity)
    hosts = {
        client.host for client in activity.visible_clients if client.has_fetched and not client.idle
    }
    is_blocking = 20 * _count_calls(costs, *WORKER_BLOCKING_COMMANDS) >= fetches
    diagnosis = Diagnosis.create(
        id="load.polling",
        severity=Severity.SERIOUS if compute_cpu_share(load) >= BUSY_CPU_SHARE else Severity.MINOR,
        title="workers are polling for jobs in a tight loop",
        summary=f"{rate:.0f} requests per second found no job, and the server used "
        f"{compute_cpu_share(load):.0%} of a CPU core",
        evidence=[
            (
                "the workers of "
                f"{format_ids(map(str, polling_queues)) or 'at least one queue'} wait less "
                "than a second between requests"
            ),
            f"worker hosts: {format_ids(hosts)}" if hosts else "",
        ],
        impact="An idle worker normally polls every 5s, because a new job wakes it immediately.",
        causes=UNCONFIRMED,
        steps="check the workers' drainDelay, whose unit is seconds"
        if is_blocking
        else "check whether your code calls getNextJob() in a loop",
    )
    return diagnosis.with_queue(polling_queues[0]) if len(polling_queues) == 1 else diagnosis


def _diagnose_expensive_command(
    load: ServerLoadSample,
    costs: Mapping[str, CommandLoad],
    activity: ServerActivity,
    commands: Commands,
) -> Diagnosis | None:
    """Return a diagnosis if one slow command accounts for much of the server's CPU time."""
    candidates = [
        (name, feature)
        for feature in EXPENSIVE_FEATURES
        for name in feature.commands
        if name in costs
    ]
    if not candidates:
        return None
    name, feature = max(candidates, key=lambda pair: costs[pair[0]].seconds)
    share = compute_cpu_share(load)
    longest_queue = _find_longest_queue(feature, activity)
    calls, seconds = costs[name]
    cpu_seconds = share * load.seconds
    if longest_queue:  # Returning the list takes a script several times longer.
        is_cause = share >= LIST_SCAN_CPU_SHARE and seconds >= cpu_seconds / 10
    else:
        is_cause = share >= BUSY_CPU_SHARE and seconds >= cpu_seconds / 2
    if not is_cause or calls < MIN_SLOW_CALLS or seconds / calls < MIN_COSTLY_CALL_SECONDS:
        return None
    evidence = [
        (
            f"{name.upper()} ran {calls / load.seconds:.0f} times per second, taking "
            f"{1000 * seconds / calls:.1f}ms per call"
        )
    ]
    slow_entries = [
        entry
        for entry in load.slow
        if entry.command == name and entry.age < MAX_SLOWLOG_AGE_SECONDS and not entry.is_own
    ]
    slow_calls = slow_commands.find_costliest_calls(slow_entries, activity)
    evidence.append(
        slow_commands.describe_calls(slow_calls, activity)
        or slow_commands.describe_senders(name, activity)
        or slow_commands.describe_senders("evalsha", activity)
    )
    queue = slow_commands.find_queue(slow_calls[0], activity) if slow_calls else None
    if queue is None and longest_queue:
        queue = longest_queue.queue
        evidence.append(
            f"the calls are probably for {queue}, "
            f"which has {_count_affected_jobs(feature, longest_queue):,} jobs to "
            "search"
        )
    diagnosis = _build_diagnosis(
        what="expensive commands are causing high server load",
        observed=Explanation(
            summary=f"the server used {share:.0%} of a CPU core", evidence=tuple(evidence)
        ),
        feature=_refine_feature(feature, slow_calls[0]) if slow_calls else feature,
        queue=queue,
        commands=commands,
    )
    is_attributed = any(call.operation for call in slow_calls)
    if (
        name == "lrem"
        and not is_attributed
        and _find_longest_queue(LONG_ACTIVE_LIST_FEATURE, activity)
    ):
        # A long active list costs LREM calls too, and only the slow log can tell them apart.
        check = (
            "check whether your code often calls job.remove() or job.changePriority(). If not, "
            "look at the workers' total concurrency"
        )
        return diagnosis.revise(impact=_BLOCKING_IMPACT, causes=UNCONFIRMED, steps=check)
    return diagnosis


def _diagnose_expensive_script(
    load: ServerLoadSample, activity: ServerActivity, commands: Commands
) -> Diagnosis | None:
    """Return a diagnosis if repeated calls of one script keep a busy server blocked."""
    scripts = (
        entry
        for entry in slow_commands.get_sampled_entries(load)
        if entry.command in SLOW_SCRIPT_FEATURE.commands
        and (entry.seconds >= MIN_COSTLY_SCRIPT_SECONDS or entry.operation == "getJobs()")
    )
    calls = slow_commands.find_costliest_calls(scripts, activity)
    share = compute_cpu_share(load)
    blocked_seconds = sum(call.seconds for call in calls)
    # A getJobs() loop leaves the server idle while the client parses each reply.
    if calls and calls[0].operation == "getJobs()":
        is_cause = min(share, blocked_seconds / load.seconds) >= LIST_SCAN_CPU_SHARE
    else:
        is_cause = share >= BUSY_CPU_SHARE and blocked_seconds >= load.seconds / 2
    if not is_cause or len(calls) <= 1:
        return None
    queue = slow_commands.find_queue(calls[0], activity)
    is_bullmq = queue or calls[0].operation
    return _build_diagnosis(
        what="expensive commands are causing high server load",
        observed=Explanation(
            summary=f"the server used {share:.0%} of a CPU core",
            evidence=(slow_commands.describe_calls(calls, activity),),
        ),
        feature=_refine_feature(SLOW_SCRIPT_FEATURE, calls[0])
        if is_bullmq
        else OTHER_SCRIPT_FEATURE,
        queue=queue,
        commands=commands,
    )


def _refine_feature(feature: ExpensiveFeature, entry: SlowCommand) -> ExpensiveFeature:
    """Replace a guess from the command's name if the slow log shows the operation."""
    if entry.operation == FINISH_OPERATION and "lrem" in feature.commands:
        return LONG_ACTIVE_LIST_FEATURE
    if advice := BULK_OPERATION_ADVICE.get(entry.operation):
        why = f"Each call of {entry.operation} handles many jobs in a single script."
        return ExpensiveFeature((), (), why, advice)
    return feature


def _count_affected_jobs(feature: ExpensiveFeature, queue: QueueSamples) -> int:
    return sum(queue.after.counts.get(state, 0) for state in feature.states)


def _find_longest_queue(feature: ExpensiveFeature, activity: ServerActivity) -> QueueSamples | None:
    queues = [
        queue
        for queue in activity.visible_queues
        if _count_affected_jobs(feature, queue) >= MIN_LONG_LIST_JOBS
    ]
    return max(queues, key=lambda queue: _count_affected_jobs(feature, queue), default=None)


def _build_diagnosis(
    what: str,
    observed: Explanation,
    feature: ExpensiveFeature,
    queue: Queue | None,
    commands: Commands,
) -> Diagnosis:
    why = f"{feature.why} {_BLOCKING_IMPACT}"
    steps: list[StepsLike] = [feature.do]
    if "waiting" in feature.states and feature is not SLOW_SCRIPT_FEATURE:
        steps.append(
            "add fewer jobs until the backlog is small, because the cost grows with the backlog"
        )
    if queue is not None and feature.states:
        show = queue_command(commands, "show", queue)
        steps.append(make_step("check how many jobs the queue has in each state", show))
    diagnosis = Diagnosis.create(
        id="load.costly", severity=Severity.SERIOUS, title=what
    ).with_explanation(observed.revise(impact=why, steps=steps))
    return diagnosis if queue is None else diagnosis.with_queue(queue)


def _diagnose_blocking_commands(
    load: ServerLoadSample, activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    """Yield a diagnosis for KEYS and for each queue whose commands blocked the server."""
    by_queue: dict[Queue | None, list[SlowCommand]] = {}
    for entry in load.slow:
        is_known = any(
            entry.command in feature.commands
            for feature in (*EXPENSIVE_FEATURES, SLOW_SCRIPT_FEATURE)
        )
        if (
            is_known
            and entry.age < MAX_SLOWLOG_AGE_SECONDS
            and entry.seconds >= REPEATED_SLOW_SECONDS
        ):
            queue = slow_commands.find_queue(entry, activity)
            if queue or entry.command == "keys":
                by_queue.setdefault(queue, []).append(entry)
    for queue, entries in by_queue.items():
        worst = max(entries, key=lambda entry: entry.seconds)
        if worst.seconds < SINGLE_SLOW_SECONDS and len(entries) < MIN_SLOW_CALLS:
            continue
        # A command run by a script has its own, more specific entry.
        names = {entry.command for entry in entries if 2 * entry.seconds >= worst.seconds}
        feature = next(
            (feature for feature in EXPENSIVE_FEATURES if names.intersection(feature.commands)),
            SLOW_SCRIPT_FEATURE,
        )
        slowest = (
            f"the slowest was {slow_commands.format_command(worst)} from "
            f"{make_printable(worst.host) or 'a script'}, which took {worst.seconds:.1f}s"
        )
        observed = Explanation(
            subject=str(queue or ""),
            summary=f"{pluralize(len(entries), 'slow command')}, most recently "
            f"{format_duration(entries[0].age)} ago",
            evidence=(slowest,),
        )
        diagnosis = _build_diagnosis(
            what="slow commands are blocking the server",
            observed=observed,
            feature=_refine_feature(feature, worst),
            queue=queue,
            commands=commands,
        )
        # Treat recurring commands as resolved only after a pause as long as the whole series.
        if entries[0].age > max(QUIET_SECONDS, entries[-1].age - entries[0].age):
            diagnosis = mark_resolved(diagnosis, "slow commands blocked the server earlier")
        yield replace(diagnosis, since=age_to_timestamp(activity, entries[-1].age))


def describe_slowest_script(activity: ServerActivity) -> str:
    """Name the recent script that blocked the server longest, or return an empty string."""
    scripts = (
        entry
        for entry in (activity.load.slow if activity.load else ())
        if entry.command in SLOW_SCRIPT_FEATURE.commands and entry.age < MAX_SLOWLOG_AGE_SECONDS
    )
    return slow_commands.describe_calls(
        slow_commands.find_costliest_calls(scripts, activity), activity
    )


def _describe_load_source(
    load: ServerLoadSample, costs: Mapping[str, CommandLoad], activity: ServerActivity
) -> Iterator[str]:
    """Name the command that took the most time, and its clients."""
    # The time of EXEC is the time of the commands in its transaction.
    name = max(costs.keys() - {"exec"}, key=lambda name: costs[name].seconds, default="")
    if not name:
        return
    yield (
        f"{make_printable(name.upper())} took the most time in a {load.seconds:.1f}s sample: "
        f"{format_precise_duration(costs[name].seconds)} for {pluralize(costs[name].calls, 'call')}"
    )
    calls = slow_commands.find_costliest_calls(slow_commands.get_sampled_entries(load), activity)
    # On a busy machine, a few unrelated commands reach the slow log by chance.
    if 10 * sum(call.seconds for call in calls) < costs[name].seconds:
        calls = []
    if not calls or calls[0].command != name:
        yield slow_commands.describe_senders(name, activity)
    yield slow_commands.describe_calls(calls, activity)


def _describe_normal_load(
    load: ServerLoadSample, costs: Mapping[str, CommandLoad], activity: ServerActivity
) -> Iterator[Note]:
    """Yield a note about possibly intentional load from jobs, polling or idle workers."""
    share = compute_cpu_share(load)
    info_calls = _count_calls(costs, "info")
    rate = (sum(command.calls for command in costs.values()) - info_calls) / load.seconds
    # An idle worker runs a script of about ten commands after each read.
    is_polling = 20 * _count_calls(costs, *WORKER_BLOCKING_COMMANDS) >= rate * load.seconds
    # In Bull and older BullMQ versions, getJobs() sends a fast HGETALL for each job.
    job_reads = _count_calls(costs, "hgetall") / load.seconds
    is_reading_jobs = job_reads >= max(MIN_LONG_LIST_JOBS, rate / 2)
    if share >= BUSY_CPU_SHARE or is_reading_jobs:
        source = [*_describe_load_source(load, costs, activity)]
        summary = f"the server used {share:.0%} of a CPU core for {rate:,.0f} commands per second"
        added_by_queue = {
            queue.name: queue.after.counter - queue.before.counter
            for queue in activity.visible_queues
        }
        added = sum(max(0, jobs) for jobs in added_by_queue.values())
        if 100 * _count_job_transitions(costs) < rate * load.seconds:
            yield Note.create(
                "polling_load",
                summary=f"{summary}, but few jobs were added or finished",
                evidence=source,
                impact="Either a client is polling with calls such as getJobCounts(), getJobs() or "
                "getState(), or another application is using the server.",
                is_urgent=is_reading_jobs,
            )
        elif added:
            name = max(added_by_queue, key=added_by_queue.__getitem__)
            yield Note.create(
                "job_load",
                summary=summary,
                evidence=[
                    f"{added_by_queue[name] / added:.0%} of the new jobs were added to {name}",
                    *source,
                ],
            )
        elif busy_queues := [
            queue.name for queue in activity.visible_queues if queue.after.counts.get("active")
        ]:
            yield Note.create(
                "job_load",
                summary=summary,
                evidence=[f"workers are processing jobs in {format_ids(busy_queues)}", *source],
            )
    elif is_polling and rate >= MIN_IDLE_COMMAND_RATE and not _count_job_transitions(costs):
        yield _build_idle_note(
            rate, _count_calls(costs, *WORKER_BLOCKING_COMMANDS) / load.seconds, activity
        )


def _build_idle_note(commands: float, reads: float, activity: ServerActivity) -> Note:
    """Describe the cost of idle workers, given commands and blocking reads per second."""
    daily = round(commands * 86_400, -5)
    summary = (
        "no jobs were added or finished during the sample, but idle workers generate about "
        f"{daily:,.0f} commands per day"
    )
    if reads > 2 * _count_readers(activity) and (
        polling_queues := _find_fast_polling_queues(activity)
    ):
        return Note.create(
            "idle_load",
            summary=summary,
            evidence=[
                (
                    f"the workers of {format_ids(map(str, polling_queues))} poll {reads:.0f} times "
                    "per second"
                )
            ],
            steps="set their drainDelay to 5 or more (the unit is seconds). This does not delay "
            "jobs, because a new job wakes a worker immediately",
        )
    return Note.create(
        "idle_load",
        summary=summary,
        evidence=["every Worker instance adds to this number"],
        steps="to reduce it, increase drainDelay and stalledInterval, or run fewer workers with a "
        "higher concurrency",
    )
