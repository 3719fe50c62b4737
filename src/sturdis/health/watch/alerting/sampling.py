"""Selects the queues to sample in detail. See docs/decisions/monitoring.md#rounds."""

from collections.abc import Iterator, Mapping

from sturdis.health.doctor.facts import SETTLE_SECONDS, ServerActivity
from sturdis.health.doctor.rules.clients.other_clients import MIN_RECONNECT_RATE
from sturdis.health.doctor.rules.queues.long_jobs import MIN_LONG_JOB_SECONDS
from sturdis.health.doctor.rules.redis.restarts import WRITE_ERROR_CODES
from sturdis.health.watch.alerting.waiting import DEPLOYMENT_GRACE_SECONDS, MAX_RATE_LIMITED_SECONDS
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.stats.event_counts import QueueEventCounter
from sturdis.model import replies
from sturdis.model.bullmq.expectations import QueueExpectation
from sturdis.model.bullmq.queues import QueueSnapshot, count_unfinished

FULL_SAMPLE_INTERVAL = 120
"""Every queue is sampled at least once in this many checks."""

MAX_BACKOFF_CHECKS = 1_024
"""Maximum number of checks between two samples triggered by the same hint."""

BUSY_CPU_RATIO = 0.3
"""CPU use, as a fraction of one core, above which the server's load is sampled."""

# Estimated commands per check for each master, and for each queue that is only counted.
COMMANDS_PER_MASTER = 40
COMMANDS_PER_QUEUE = 10

COMMANDS_PER_SAMPLE = 300
"""Estimated commands per check for each sampled queue. Small queues need fewer."""

SUSPICIOUS_EVENTS = ("deduplicated", "duplicated", "stalled")
SUSPICIOUS_STATES = ("delayed", "prioritized", "waiting-children")
"""Events and states that are common in healthy queues but can also indicate a problem."""


def should_always_sample(
    queue: QueueSnapshot,
    tally: QueueEventCounter,
    expected: QueueExpectation,
    now: float,
    *,
    has_workers: bool,
) -> bool:
    """Return whether a queue's symptoms justify sampling it on every check."""
    record = tally.record
    # Inspecting every queue during a deployment is expensive and would never raise an alert.
    are_workers_gone = not has_workers and now - record.last_served >= DEPLOYMENT_GRACE_SECONDS
    if queue.waiting or queue.counts.get("paused"):
        if expected.allowed_wait is not None and tally.wait(queue, now) > expected.allowed_wait:
            return True
        if queue.is_paused:
            return True
        if are_workers_gone and expected.workers == "always":
            return True
        is_idle = now - record.waits.last_fetch >= SETTLE_SECONDS
        is_throttled = queue.is_limited and tally.limited_seconds <= MAX_RATE_LIMITED_SECONDS
        if has_workers and is_idle and not is_throttled:
            return True
    if expected.tells_any_failure and not tally.is_complete:
        return True
    if queue.counts.get("active") and are_workers_gone:
        return True
    if record.is_stuck_retrying(now, tally.every) and tally.kinds["active"]:
        return True
    is_failing = any(runs.failing or runs.is_suspect for runs in record.get_all_run_stats())
    return is_failing or record.is_stalling_repeatedly(now)


def iter_sampling_hints(
    queue: QueueSnapshot, before: QueueSnapshot | None, tally: QueueEventCounter, now: float
) -> Iterator[str]:
    """Yield hints of a possible problem, which trigger sampling with exponential backoff."""
    if before is None:
        yield "new"
    else:
        missing_jobs = (
            count_unfinished(before.counts) - count_unfinished(queue.counts) - tally.settled
        )
        if missing_jobs > 0 or queue.counter < before.counter:
            yield "fewer jobs"
        if queue.counts != before.counts and not tally.kinds and tally.was_idle:
            yield "changed without an event"
        if queue.release != before.release:
            yield "another release"
    if not tally.is_complete:
        yield "missed events"
    yield from (kind for kind in SUSPICIOUS_EVENTS if tally.kinds[kind])
    if tally.record.is_stuck_retrying(now, tally.every):
        yield "fruitless"
    started = tally.earliest_start(queue.counts.get("active", 0))
    if queue.counts.get("active") and now - (started or 0) >= MIN_LONG_JOB_SECONDS:
        yield "long job"
    yield from (state for state in SUSPICIOUS_STATES if queue.counts.get(state))
    for member, schedule in tally.record.schedules.items():
        if not schedule.is_gone and now - schedule.next_run >= SETTLE_SECONDS:
            yield f"late {member}"


class SamplingBackoff:
    """Exponential backoff for sampling a queue that keeps producing the same hint."""

    def __init__(self) -> None:
        self._due: dict[str, tuple[int, int]] = {}
        """Maps each hint to the check at which it is next due and its current backoff."""

    def is_due(self, current: list[str], round_number: int) -> bool:
        """Return whether the backoff has expired for any of the `current` hints."""
        self._due = {
            hint: (due, backoff)
            for hint, (due, backoff) in self._due.items()
            if round_number < due + FULL_SAMPLE_INTERVAL
        }
        if not any(round_number >= self._due.get(hint, (0, 0))[0] for hint in current):
            return False
        for hint in current:
            backoff = min(MAX_BACKOFF_CHECKS, 4 * self._due.get(hint, (0, 1))[1])
            self._due[hint] = round_number + backoff, backoff
        return True


def estimate_mean_commands(first: CheckRound, commands: int) -> int:
    """Estimate the average number of commands per check from the first check's count.

    The first check samples every queue. After that, only one in `FULL_SAMPLE_INTERVAL` does.
    """
    base_commands = COMMANDS_PER_MASTER * len(first.masters) + COMMANDS_PER_QUEUE * len(
        first.queues
    )
    affected_queues = {finding.queue_label for finding in first.diagnoses.found if finding.queue}
    sample_commands = COMMANDS_PER_SAMPLE * len(affected_queues)
    return min(commands, round(base_commands + sample_commands + commands / FULL_SAMPLE_INTERVAL))


def is_under_pressure(before: Mapping[str, str], after: Mapping[str, str], seconds: float) -> bool:
    """Return whether two INFO snapshots indicate that server load should be sampled."""
    interval = ServerActivity(seconds, before, after)
    has_rejections = any(
        replies.get_error_count(after, error_code) > replies.get_error_count(before, error_code)
        for error_code in WRITE_ERROR_CODES
    )
    scripts_before, scripts_after = interval.script_errors
    return (
        has_rejections
        or scripts_after > scripts_before
        or interval.get_counter_delta("aof_delayed_fsync") > 0
        or interval.get_counter_delta("rejected_connections") > 0
        or replies.sum_command_stats(after, "keys") > replies.sum_command_stats(before, "keys")
        or interval.get_counter_delta("total_connections_received")
        > MIN_RECONNECT_RATE * max(2.0, seconds)
        or _get_cpu_seconds(after) - _get_cpu_seconds(before) > BUSY_CPU_RATIO * max(1.0, seconds)
    )


def _get_cpu_seconds(info: Mapping[str, str]) -> float:
    try:
        return float(info["used_cpu_sys"]) + float(info["used_cpu_user"])
    except (KeyError, ValueError):
        return 0.0
