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

ABOUT_SIZE = ("bullmq.retention", "bullmq.events", "keys.expiry")
"""The checks of `verify` that find what fills the memory."""

SLOW_MILLISECONDS = 10.0
"""Average time of a command that other clients notice: BullMQ's own take below 0.2 ms."""

HALF = 0.5
"""CPU share below which the server is not what limits the workers."""

BUSY = 0.1
"""Share of a core below which nothing is worth tuning."""

STARVED = 2
"""Ratio of script wall time to CPU time above which the server is waiting for a core."""

SCRIPTS_A_JOB = 10
"""Script calls per job above which most calls are overhead. A job needs about three."""


class Tip(Struct, frozen=True):
    """Something to tune."""

    about: str
    """The ID of a `verify` check, or the name of a resource."""
    seen: str
    do: str


def tips(spec: Spec, facts: ServerFacts, load: Workload) -> tuple[Tip, ...]:
    """Return the tips, the most useful last."""
    findings = checks.check(spec, facts).findings
    sizes = (
        Tip(finding.check, finding.seen, finding.do)
        for finding in findings
        if finding.check in ABOUT_SIZE and finding.verdict in {Verdict.WARN, Verdict.FAIL}
    )
    return (
        *_sockets(facts, load),
        *_scripts(load),
        *_slow(facts, load),
        *sizes,
        *_core(load),
        *_workers(load),
    )


def _core(load: Workload) -> Iterator[Tip]:
    used = load.processor
    if used is None or load.in_scripts < max(2 * BUSY, STARVED * used):
        return
    yield Tip(
        "processor",
        f"scripts ran for {100 * load.in_scripts:.0f}% of the time, but the server had a core for "
        f"only {100 * used:.0f}%: it waits for one",
        "give it a core of its own: fewer programs on its machine, or a higher CPU limit for its "
        "pod, or none",
    )


def _workers(load: Workload) -> Iterator[Tip]:
    has_time = load.processor is not None and max(load.processor, load.in_scripts) < HALF
    if not load.waiting or not load.falls_behind or not has_time:
        return
    yield Tip(
        "workers",
        f"{load.waiting} jobs wait, and {load.added - load.finished:.1f} more arrive a second than "
        "are finished, while the server has idle CPU: workers are the limit, or their rate limits",
        "raise `concurrency` where jobs wait for others, such as HTTP; start more worker processes "
        "where they compute",
    )


def _scripts(load: Workload) -> Iterator[Tip]:
    calls = sum(command.calls for command in load.mix if command.name in SCRIPTS) / load.seconds
    jobs = load.added + load.finished
    if (load.processor or 0.0) < BUSY or calls <= SCRIPTS_A_JOB * max(jobs, 1):
        return
    yield Tip(
        "processor",
        f"{calls:.0f} scripts a second for {jobs:.1f} jobs that were added or finished",
        "have fewer workers with a higher `concurrency`, since each idle one asks for jobs; let "
        "dashboards and exporters count less often",
    )


def _slow(facts: ServerFacts, load: Workload) -> Iterator[Tip]:
    slow: Sequence[str] = [
        f"{command.name} takes {command.milliseconds_each:.0f}ms, {command.calls} times in "
        f"{load.seconds:.0f}s"
        for command in load.mix
        if command.milliseconds_each >= SLOW_MILLISECONDS and command.name != "info"
    ]
    if slow and not load.counts_waiting:
        slowlog = facts.commands.redis("slowlog", "get", "10")
        yield Tip(
            "processor",
            f"all clients wait for slow commands: {'; '.join(slow[:3])}",
            f"{slowlog}    shows who sends them; use SCAN for KEYS, and add, clean and list "
            "at most 1,000 jobs at once",
        )


def _sockets(facts: ServerFacts, load: Workload) -> Iterator[Tip]:
    info = facts.seen_info
    used = load.processor or 0.0
    if used < 3 * BUSY or load.system < used / 2 or info.get("io_threads_active") == "1":
        return
    if servers.is_dragonfly(info):  # which has no io-threads
        return
    do = restarting(
        facts,
        "set `io-threads 4` in the server's configuration, if its machine has as many free cores; "
        "what it brings is not known beforehand, and it needs a restart",
    )
    yield Tip(
        "processor",
        f"{100 * load.system / used:.0f}% of its time goes into reading from clients and writing "
        "to them",
        saving_first(do, facts.commands),
    )
