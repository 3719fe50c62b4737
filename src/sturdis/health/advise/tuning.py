"""Tuning tips that add headroom without a migration."""

from collections.abc import Iterator, Sequence

from msgspec import Struct

from sturdis.health.advise.workload import SCRIPTS, Workload
from sturdis.health.verify import checks
from sturdis.health.verify.checks.settings import restarting
from sturdis.model import servers
from sturdis.model.facts import ServerFacts
from sturdis.model.precautions import saving_first
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from sturdis.text.units import counted

ABOUT_SIZE = ("bullmq.retention", "bullmq.events", "keys.expiry")
"""The `verify` checks that detect wasted memory."""

SLOW_MILLISECONDS = 10.0
"""Average duration at which a command delays other clients. BullMQ's take under 0.2 ms."""

HALF = 0.5
"""CPU usage below which the server is not the bottleneck."""

BUSY = 0.1
"""Share of a core below which nothing is worth tuning."""

STARVED = 2
"""Ratio of script wall time to CPU time above which the server is waiting for a core."""

SCRIPTS_A_JOB = 10
"""Script calls per job above which most calls are overhead. A job needs about three."""


class Tip(Struct, frozen=True):
    """A tuning recommendation."""

    about: str
    """The ID of a `verify` check, or the name of a resource."""
    seen: str
    do: str


def tips(spec: Spec, facts: ServerFacts, load: Workload) -> tuple[Tip, ...]:
    """Return the tips, the most useful last."""
    findings = checks.check(spec, facts).findings
    memory_tips = (
        Tip(finding.check, finding.seen, finding.do)
        for finding in findings
        if finding.check in ABOUT_SIZE and finding.verdict in {Verdict.WARN, Verdict.FAIL}
    )
    return (
        *_sockets(facts, load),
        *_scripts(load),
        *_slow(facts, load),
        *memory_tips,
        *_core(load),
        *_workers(load),
    )


def _core(load: Workload) -> Iterator[Tip]:
    used = load.processor
    if used is None or load.script_time_share < max(2 * BUSY, STARVED * used):
        return
    yield Tip(
        "processor",
        (
            f"the server is waiting for CPU: scripts ran for {100 * load.script_time_share:.0f}% of the "
            f"time, but the process got only {100 * used:.0f}% of a core"
        ),
        (
            "give the server a dedicated core. Run fewer programs on its machine, or "
            "raise or remove "
            "its pod's CPU limit"
        ),
    )


def _workers(load: Workload) -> Iterator[Tip]:
    has_idle_cpu = load.processor is not None and max(load.processor, load.script_time_share) < HALF
    if not load.waiting or not load.is_backlog_growing or not has_idle_cpu:
        return
    yield Tip(
        "workers",
        (
            f"the backlog of {counted(load.waiting, 'job')} is growing by "
            f"{load.added - load.finished:.1f} per second while the server has idle CPU, so the "
            "workers or their rate limits are the bottleneck"
        ),
        (
            "increase `concurrency` for I/O-bound jobs, such as HTTP requests. Start more worker "
            "processes for CPU-bound jobs"
        ),
    )


def _scripts(load: Workload) -> Iterator[Tip]:
    calls = sum(command.calls for command in load.mix if command.name in SCRIPTS) / load.seconds
    jobs = load.added + load.finished
    if (load.processor or 0.0) < BUSY or calls <= SCRIPTS_A_JOB * max(jobs, 1):
        return
    yield Tip(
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


def _slow(facts: ServerFacts, load: Workload) -> Iterator[Tip]:
    slow_commands: Sequence[str] = [
        (
            f"{command.name} ({command.average_ms:.0f}ms each, "
            f"{counted(command.calls, 'call')} in {load.seconds:.0f}s)"
        )
        for command in load.mix
        if command.average_ms >= SLOW_MILLISECONDS and command.name != "info"
    ]
    if slow_commands and not load.counts_waiting:
        slowlog = facts.commands.redis("slowlog", "get", "10")
        yield Tip(
            "processor",
            f"slow commands are blocking all clients: {', '.join(slow_commands[:3])}",
            (
                "use SCAN instead of KEYS, and add, clean or list at most 1,000 jobs at a time. To "
                "see which clients send the slow commands, run:\n"
                f"  {slowlog}"
            ),
        )


def _sockets(facts: ServerFacts, load: Workload) -> Iterator[Tip]:
    info = facts.info_or_empty
    used = load.processor or 0.0
    if used < 3 * BUSY or load.system < used / 2 or info.get("io_threads_active") == "1":
        return
    if servers.is_dragonfly(info):  # Dragonfly has no io-threads setting.
        return
    advice = restarting(
        facts,
        (
            "set `io-threads 4` in the server's configuration, if its machine has four free cores. "
            "This requires a restart, and the gain is hard to predict"
        ),
    )
    yield Tip(
        "processor",
        f"{100 * load.system / used:.0f}% of the server's CPU time is spent on network I/O",
        saving_first(advice, facts.commands),
    )
