"""Tuning tips that add headroom without a migration."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.advise.workload import SCRIPT_COMMANDS, Workload
from sturdis.health.verify import checks
from sturdis.health.verify.checks.settings import add_restart_warning
from sturdis.model import servers
from sturdis.model.bullmq.queues import Queue
from sturdis.model.facts import ServerFacts
from sturdis.model.precautions import protect_steps
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from sturdis.model.steps import render_steps
from sturdis.text.units import format_list, make_printable, pluralize

MEMORY_USAGE_CHECKS = ("bullmq.retention", "bullmq.events", "keys.expiry")
"""The `verify` checks that detect wasted memory."""

SLOW_COMMAND_MS = 10.0
"""Average duration at which a command delays other clients. BullMQ's take under 0.2 ms."""

BOTTLENECK_CPU_SHARE = 0.5
"""CPU usage below which the server is not the bottleneck."""

MIN_BUSY_CPU_SHARE = 0.1
"""Minimum CPU usage, as a fraction of one core, for tuning to be worthwhile."""

CPU_STARVATION_RATIO = 2
"""Ratio of script wall time to CPU time above which the server is waiting for a core."""

MAX_SCRIPTS_PER_JOB = 10
"""Script calls per job above which most calls are overhead. A job needs about three."""


class TuningTip(Struct, frozen=True):
    """A tuning recommendation."""

    about: str
    """The ID of a `verify` check, or the name of a resource."""
    seen: str
    do: str


def collect_tips(
    spec: Spec, facts: ServerFacts, load: Workload, unserved: Mapping[Queue, float] | None = None
) -> tuple[TuningTip, ...]:
    """Return tuning tips, ordered from least to most useful.

    `unserved` is the result of `workload.find_unserved_queues`.
    """
    unserved = unserved or {}
    findings = checks.check(spec, facts).findings
    memory_tips = (
        TuningTip(finding.check, finding.explanation.seen, render_steps(finding.steps))
        for finding in findings
        if finding.check in MEMORY_USAGE_CHECKS and finding.verdict in {Verdict.WARN, Verdict.FAIL}
    )
    return (
        *_check_network_overhead(facts, load),
        *_check_script_overhead(load),
        *_check_slow_commands(facts, load),
        *memory_tips,
        *_check_cpu_starvation(load),
        *_check_worker_capacity(replace(load, added=load.added - sum(unserved.values()))),
        *_check_unserved_queues(unserved),
    )


def _check_unserved_queues(unserved: Mapping[Queue, float]) -> Iterator[TuningTip]:
    if names := [make_printable(queue.short_name) for queue in unserved]:
        yield TuningTip(
            "workers",
            f"jobs are waiting in {format_list(names, 3)}, but no worker is processing them",
            "start the workers, or check that they use the same server, queue name and prefix",
        )


def _check_cpu_starvation(load: Workload) -> Iterator[TuningTip]:
    used = load.processor
    if used is None or load.script_time_share < max(
        2 * MIN_BUSY_CPU_SHARE, CPU_STARVATION_RATIO * used
    ):
        return
    yield TuningTip(
        "processor",
        (
            "the server is waiting for CPU: "
            f"scripts ran for {100 * load.script_time_share:.0f}% of the "
            f"time, but the process got only {100 * used:.0f}% of a core"
        ),
        (
            "give the server a dedicated core. Run fewer programs on its machine, or "
            "raise or remove "
            "its pod's CPU limit"
        ),
    )


def _check_worker_capacity(load: Workload) -> Iterator[TuningTip]:
    has_idle_cpu = (
        load.processor is not None
        and max(load.processor, load.script_time_share) < BOTTLENECK_CPU_SHARE
    )
    if not load.waiting or not load.is_backlog_growing or not has_idle_cpu:
        return
    yield TuningTip(
        "workers",
        (
            f"the backlog of {pluralize(load.waiting, 'job')} is growing by "
            f"{load.added - load.finished:.1f} per second while the server has idle CPU, so the "
            "workers or their rate limits are the bottleneck"
        ),
        (
            "increase `concurrency` for I/O-bound jobs, such as HTTP requests. Start more worker "
            "processes for CPU-bound jobs"
        ),
    )


def _check_script_overhead(load: Workload) -> Iterator[TuningTip]:
    calls = (
        sum(command.calls for command in load.mix if command.name in SCRIPT_COMMANDS) / load.seconds
    )
    jobs = load.added + load.finished
    if (load.processor or 0.0) < MIN_BUSY_CPU_SHARE or calls <= MAX_SCRIPTS_PER_JOB * max(jobs, 1):
        return
    yield TuningTip(
        "processor",
        (
            f"clients run {calls:.0f} scripts per second, but only {jobs:.1f} jobs per second are "
            "added or finished"
        ),
        (
            "run fewer workers with a higher `concurrency`, because every idle worker polls for "
            "jobs. Make dashboards and exporters poll less often"
        ),
    )


def _check_slow_commands(facts: ServerFacts, load: Workload) -> Iterator[TuningTip]:
    slow_commands: Sequence[str] = [
        (
            f"{command.name} ({command.average_ms:.0f}ms each, "
            f"{pluralize(command.calls, 'call')} in {load.seconds:.0f}s)"
        )
        for command in load.mix
        if command.average_ms >= SLOW_COMMAND_MS and command.name != "info"
    ]
    if slow_commands and not load.counts_waiting:
        slowlog = facts.commands.redis("slowlog", "get", "10")
        yield TuningTip(
            "processor",
            f"slow commands are blocking all clients: {', '.join(slow_commands[:3])}",
            (
                "use SCAN instead of KEYS, and add, clean or list at most 1,000 jobs at a time. To "
                "see which clients send the slow commands, run:\n"
                f"  {slowlog}"
            ),
        )


def _check_network_overhead(facts: ServerFacts, load: Workload) -> Iterator[TuningTip]:
    info = facts.info_or_empty
    used = load.processor or 0.0
    if (
        used < 3 * MIN_BUSY_CPU_SHARE
        or load.system < used / 2
        or info.get("io_threads_active") == "1"
    ):
        return
    if servers.is_dragonfly(info):  # Dragonfly has no io-threads setting.
        return
    advice = add_restart_warning(
        facts,
        (
            "set `io-threads 4` in the server's configuration, if its machine has four free cores. "
            "This requires a restart, and the gain is hard to predict"
        ),
    )
    yield TuningTip(
        "processor",
        f"{100 * load.system / used:.0f}% of the server's CPU time is spent on network I/O",
        render_steps(protect_steps(advice, facts.commands)),
    )
