"""Compute a server's workload from two samples of its statistics and queues."""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from sturdis.model import replies, servers
from sturdis.model.bullmq import queues
from sturdis.model.bullmq.queues import Queue

SECONDS_PER_HOUR = 3600


SCRIPT_COMMANDS = frozenset({"eval", "evalsha", "fcall"})
"""Commands that run Lua scripts, which BullMQ uses for almost everything."""

MIN_BACKLOG_GROWTH = 0.1
"""Fraction of added jobs that must remain unfinished to count as a growing backlog."""

MIN_UNSERVED_SHARE = 0.95
"""Fraction of added jobs left unfinished without a worker. Counts are not read atomically."""


class QueueSize(Struct, frozen=True):
    """A snapshot of a queue's job counts."""

    counter: int
    """BullMQ's ID counter, which counts all jobs ever added, including those with custom IDs."""
    counts: Mapping[str, int]
    """Job counts by state."""
    is_held: bool = False
    """Whether the queue is paused or currently rate-limited."""
    has_workers: bool | None = None
    """Whether a worker is connected, or None if unknown."""
    duplicates: int = 0
    """The adds since the previous sample that took an ID, but were rejected."""


class WorkloadSample(Struct, frozen=True):
    """A snapshot of a server's statistics and queue sizes."""

    at: float
    """Monotonic time in seconds."""
    info: Mapping[str, str]
    queues: Mapping[Queue, QueueSize]


class CommandUsage(Struct, frozen=True):
    """Usage statistics for one command between two samples."""

    name: str
    calls: int
    microseconds: int
    """Total time across all calls. For scripts, this includes the commands they ran."""

    @property
    def average_ms(self) -> float:
        """The average call duration in milliseconds."""
        return self.microseconds / self.calls / 1000 if self.calls else 0.0


class Workload(Struct, frozen=True):
    """A server's activity between two samples. Rates are per second."""

    seconds: float
    queues: int
    added: float
    """Jobs added per second."""
    finished: float
    """Jobs completed, failed or removed per second."""
    waiting: int
    """Jobs that were ready for a worker at the last sample."""
    kept: float
    """Growth in the number of retained completed and failed jobs."""
    commands: float
    processor: float | None
    """Fraction of a core used by the main thread, or None if not reported."""
    system: float
    """The part of `processor` spent in the kernel, mostly on network I/O with clients."""
    lasting: float | None
    """Average `processor` value since startup, or None if uptime is under an hour."""
    growth: float
    """Bytes by which the data grew."""
    mix: Sequence[CommandUsage]
    """The commands used, sorted by total time with the largest first."""
    threads: int = 1
    """Number of threads that execute commands. `processor` is summed across them."""
    counts_waiting: bool = False
    """Whether the times in `mix` include waiting for a lock or for data, as on Dragonfly."""

    @property
    def script_time_share(self) -> float:
        """Fraction of the time that scripts blocked the server, or 0 if unknown."""
        if self.counts_waiting:
            return 0.0
        microseconds = sum(
            command.microseconds for command in self.mix if command.name in SCRIPT_COMMANDS
        )
        return microseconds / 1e6 / self.seconds

    @property
    def is_backlog_growing(self) -> bool:
        """Whether jobs are being added significantly faster than they finish."""
        return self.added - self.finished > max(1.0, MIN_BACKLOG_GROWTH * self.added)


def compute_workload(first: WorkloadSample, last: WorkloadSample) -> Workload:
    """Compute a server's workload from two samples."""
    seconds = max(last.at - first.at, 0.001)
    pairs = [(first.queues[queue], after) for queue, after in last.queues.items()]
    added = sum(_count_added(before, after) for before, after in pairs)
    backlog_growth = sum(
        queues.count_unfinished(after.counts) - queues.count_unfinished(before.counts)
        for before, after in pairs
    )
    retained = sum(_count_finished(after) - _count_finished(before) for before, after in pairs)

    def rate(name: str) -> float:
        return (
            max(0.0, _parse_info_float(last.info, name) - _parse_info_float(first.info, name))
            / seconds
        )

    user, system = _get_cpu_field_names(last.info)
    has_cpu_stats = user in last.info
    is_dragonfly = servers.is_dragonfly(last.info)
    return Workload(
        seconds=seconds,
        queues=len(pairs),
        added=added / seconds,
        finished=max(0, added - backlog_growth) / seconds,
        waiting=sum(_count_runnable(after) for _before, after in pairs),
        kept=max(0, retained) / seconds,
        commands=rate("total_commands_processed"),
        processor=rate(user) + rate(system) if has_cpu_stats else None,
        system=rate(system),
        lasting=_compute_average_cpu(last.info, user, system) if has_cpu_stats else None,
        growth=rate("used_memory" if is_dragonfly else "used_memory_dataset"),
        mix=_compute_command_usage(first.info, last.info),
        threads=max(1, replies.get_int_field(last.info, "thread_count")) if is_dragonfly else 1,
        counts_waiting=is_dragonfly,
    )


def find_unserved_queues(first: WorkloadSample, last: WorkloadSample) -> dict[Queue, float]:
    """Return the queues that have waiting jobs but no worker, with their growth per second."""
    seconds = max(last.at - first.at, 0.001)
    growth_rates = {}
    for queue, after in last.queues.items():
        before = first.queues[queue]
        # A worker that crashed leaves its jobs active, so they count only as a fallback.
        is_served = after.counts.get("active") if after.has_workers is None else after.has_workers
        if _count_runnable(after) and not is_served:
            growth = queues.count_unfinished(after.counts) - queues.count_unfinished(before.counts)
            # A proxy can hide the workers' connections, so also check that hardly any job finished.
            if growth >= MIN_UNSERVED_SHARE * _count_added(before, after):
                growth_rates[queue] = growth / seconds
    return growth_rates


def _count_added(before: QueueSize, after: QueueSize) -> int:
    return max(0, after.counter - before.counter - after.duplicates)


def _parse_info_float(info: Mapping[str, str], name: str) -> float:
    value = info.get(name, "0")
    if name.startswith("used_cpu_") and servers.is_dragonfly(info):
        # Dragonfly does not zero-pad the microseconds, so 0.50310 means 0.050310s.
        seconds, _point, microseconds = value.partition(".")
        value = f"{seconds}.{microseconds:0>6}"
    try:
        return float(value)
    except ValueError:
        return 0.0


def _get_cpu_field_names(info: Mapping[str, str]) -> tuple[str, str]:
    """Return the user and system CPU field names in INFO, preferring the main thread's."""
    main_thread = ("used_cpu_user_main_thread", "used_cpu_sys_main_thread")
    # Dragonfly reports whichever thread handles the request as its main thread.
    has_main_thread = main_thread[0] in info and not servers.is_dragonfly(info)
    return main_thread if has_main_thread else ("used_cpu_user", "used_cpu_sys")


def _compute_average_cpu(info: Mapping[str, str], user: str, system: str) -> float | None:
    """Return the average CPU usage since startup.

    Return None during the first hour, when loading the data would skew the average.
    """
    uptime = _parse_info_float(info, "uptime_in_seconds")
    return (
        (_parse_info_float(info, user) + _parse_info_float(info, system)) / uptime
        if uptime >= SECONDS_PER_HOUR
        else None
    )


def _count_finished(size: QueueSize) -> int:
    return sum(size.counts.get(state, 0) for state in queues.FINISHED_STATES)


def _count_runnable(size: QueueSize) -> int:
    return 0 if size.is_held else size.counts.get("waiting", 0) + size.counts.get("prioritized", 0)


def _compute_command_usage(
    first: Mapping[str, str], last: Mapping[str, str]
) -> tuple[CommandUsage, ...]:
    usages = []
    for field, value in last.items():
        if not field.startswith("cmdstat_"):
            continue
        after = replies.parse_subfields(value)
        before = replies.parse_subfields(first.get(field, ""))
        calls = replies.get_int_field(after, "calls") - replies.get_int_field(before, "calls")
        microseconds = replies.get_int_field(after, "usec") - replies.get_int_field(before, "usec")
        if calls > 0 and microseconds >= 0:
            name = field.removeprefix("cmdstat_").replace("|", " ")
            usages.append(CommandUsage(name, calls, microseconds))
    return tuple(sorted(usages, key=lambda command: -command.microseconds))
