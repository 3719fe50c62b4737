"""Headroom of each resource, as a multiple of the current load."""

from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec import Struct

from sturdis.health.advise.workload import Workload
from sturdis.model import replies
from sturdis.model import spec as specs
from sturdis.model.facts import HostFacts, ServerFacts, Unavailable
from sturdis.model.liveness import LOAD_BYTES_PER_SECOND
from sturdis.text.units import format_duration, human_bytes

MAX_UTILIZATION = 0.8
"""Usable fraction of the CPU, maxmemory and maxclients.

Above this level, clients wait for the CPU and `verify` warns about memory and connections."""

MIN_SAFE_HEADROOM = 3.0
"""Minimum headroom that needs no action.

A busy day can double the load, and a migration takes time to prepare."""

DEFAULT_DOWNTIME_SECONDS = 60.0
"""Default maximum acceptable restart time."""

MAX_FORK_SECONDS = 1.0
"""How long a fork may block all clients, given that workers renew locks every 15s."""

PEAK_DISK_FACTOR = 3
"""Peak disk usage relative to the data size, since the AOF doubles before each rewrite."""

MAX_FORECAST_SECONDS = 30 * 86_400
"""Maximum forecast horizon to report, in seconds."""

MIN_TREND_SECONDS = 60
"""Minimum sample duration in seconds for a memory forecast, unless a backlog is growing.

Over shorter periods, growth might just be events and retained jobs filling up to their limits."""


class Headroom(Struct, frozen=True):
    """The remaining capacity of a single resource."""

    name: str
    times: float | None
    """Headroom as a multiple of the current load, or None if it cannot be measured."""
    seen: str


class Benchmark(Struct, frozen=True):
    """The result of running BullMQ jobs on a temporary server."""

    server: str
    """The temporary server's product and version."""
    jobs: int
    data_bytes: int
    """Job payload size in bytes."""
    processor: float
    """CPU seconds used by the thread that runs commands."""

    @property
    def max_jobs_per_second(self) -> float:
        """Jobs per second that the server could add and process."""
        return MAX_UTILIZATION * self.jobs / max(self.processor, 1e-6)


def estimate_headroom(
    facts: ServerFacts, load: Workload, downtime: float, benchmark: Benchmark | None = None
) -> tuple[Headroom, ...]:
    """Return the headroom of each resource, lowest first and unknown values last.

    Args:
        facts: Information about the server.
        load: The measured workload.
        downtime: Maximum acceptable restart time, in seconds.
        benchmark: Throughput of a temporary server with the same settings, if measured.
    """
    info = facts.info_or_empty
    resources = (
        _estimate_memory_headroom(facts, info, load),
        _estimate_cpu_headroom(load),
        *(() if benchmark is None else [_estimate_benchmark_headroom(load, benchmark)]),
        _estimate_restart_headroom(info, downtime),
        *_estimate_fork_headroom(info),
        _estimate_disk_headroom(facts, info),
        _estimate_client_headroom(info),
    )
    return tuple(
        sorted(resources, key=lambda headroom: (headroom.times is None, headroom.times or 0.0))
    )


def _compute_ratio(capacity: float, used: float) -> float:
    return max(0.0, capacity) / max(used, 1e-9)


def _estimate_memory_headroom(
    facts: ServerFacts, info: Mapping[str, str], load: Workload
) -> Headroom:
    get_number = _make_info_reader(info)
    limit = get_number("maxmemory")
    limited_by = "maxmemory"
    if not limit and isinstance(facts.machine, HostFacts):
        available = facts.machine.memory_limit
        limit = (
            0 if isinstance(available, Unavailable) else available * specs.MAXMEMORY_PERCENT // 100
        )
        limited_by = (
            f"the part of {facts.machine.limited_by} that is available for data, because "
            "maxmemory is not set"
        )
    used = replies.get_effective_memory_usage(info)
    if not limit or not get_number("used_memory"):
        why = (
            f"{human_bytes(used)} used, but maxmemory is not set and the machine's memory size is "
            "unknown"
        )
        return Headroom("memory", None, why)
    baseline = get_number("used_memory_startup")
    evidence = f"{human_bytes(used)} of {human_bytes(limit)} ({limited_by})"
    free = MAX_UTILIZATION * limit - used
    is_trend = load.is_backlog_growing or load.seconds >= MIN_TREND_SECONDS
    if is_trend and load.growth * MAX_FORECAST_SECONDS > free > 0:
        growth = human_bytes(round(load.growth * load.seconds))
        evidence += (
            f". The data grew by {growth} in {format_duration(load.seconds)}. "
            "At that rate, memory is full "
            "in "
        )
        evidence += format_duration(free / load.growth)
    return Headroom(
        "memory", _compute_ratio(MAX_UTILIZATION * limit - baseline, used - baseline), evidence
    )


def _estimate_benchmark_headroom(load: Workload, benchmark: Benchmark) -> Headroom:
    microseconds_per_job = 1e6 * benchmark.processor / benchmark.jobs
    data_size = human_bytes(benchmark.data_bytes)
    evidence = (
        f"{load.finished:.0f} of {benchmark.max_jobs_per_second:.0f} jobs/s. "
        f"On this machine, {benchmark.server} "
        f"takes {microseconds_per_job:.0f} µs per job with {data_size} of data"
    )
    return Headroom(
        "benchmark", _compute_ratio(benchmark.max_jobs_per_second, load.finished), evidence
    )


def _estimate_cpu_headroom(load: Workload) -> Headroom:
    if load.processor is None:
        return Headroom("processor", None, "INFO does not report CPU time")
    used = max(load.processor, load.lasting or 0.0, load.script_time_share)
    evidence = f"{100 * load.processor:.1f}% of the core that runs commands"
    if load.threads > 1:
        evidence = f"{100 * load.processor:.1f}% of one core, across {load.threads} threads"
    if used == load.lasting:
        evidence += f" (the estimate uses the average since startup, {100 * used:.1f}%)"
    elif used > load.processor:
        evidence += f" (scripts ran for {100 * used:.1f}% of the time)"
    # One busy queue loads one thread, while many queues load all threads. INFO does not distinguish
    # these cases.
    lower_bound = _compute_ratio(MAX_UTILIZATION, used)
    upper_bound = _compute_ratio(MAX_UTILIZATION * load.threads, used)
    if lower_bound < MIN_SAFE_HEADROOM <= upper_bound:
        return Headroom(
            "processor", None, f"{evidence}. INFO does not report the load of each thread"
        )
    return Headroom(
        "processor", lower_bound if lower_bound >= MIN_SAFE_HEADROOM else upper_bound, evidence
    )


def _estimate_restart_headroom(info: Mapping[str, str], downtime: float) -> Headroom:
    get_number = _make_info_reader(info)
    size = get_number("aof_current_size") or get_number("used_memory_dataset")
    if not size:
        return Headroom("restart", None, "INFO does not report how much data a restart would load")
    seconds = size / LOAD_BYTES_PER_SECOND
    evidence = f"loading {human_bytes(size)} takes up to {format_duration(max(1, seconds))}"
    evidence += f" (--downtime allows {format_duration(downtime)})"
    return Headroom("restart", _compute_ratio(downtime, seconds), evidence)


def _estimate_fork_headroom(info: Mapping[str, str]) -> Iterator[Headroom]:
    """Yield the fork latency headroom, if the server has ever forked."""
    if fork_seconds := _make_info_reader(info)("latest_fork_usec") / 1e6:
        evidence = f"the last fork blocked all clients for {1000 * fork_seconds:.1f}ms"
        yield Headroom("fork", _compute_ratio(MAX_FORK_SECONDS, fork_seconds), evidence)


def _estimate_disk_headroom(facts: ServerFacts, info: Mapping[str, str]) -> Headroom:
    get_number = _make_info_reader(info)
    if info.get("aof_enabled") != "1":
        return Headroom("disk", None, "the append-only file is off")
    free = facts.machine.disk_free if isinstance(facts.machine, HostFacts) else facts.machine
    if not isinstance(free, int):
        return Headroom("disk", None, free.reason)
    aof_size = get_number("aof_current_size")
    data_size = get_number("aof_base_size", "used_memory_dataset")
    evidence = f"{human_bytes(free)} free, and the append-only file uses {human_bytes(aof_size)}"
    return Headroom("disk", _compute_ratio(free + aof_size, PEAK_DISK_FACTOR * data_size), evidence)


def _estimate_client_headroom(info: Mapping[str, str]) -> Headroom:
    get_number = _make_info_reader(info)
    connected = get_number("connected_clients")
    max_clients = get_number("maxclients", "max_clients")
    if not max_clients:
        return Headroom("connections", None, "INFO does not report maxclients")
    return Headroom(
        "connections",
        _compute_ratio(MAX_UTILIZATION * max_clients, connected),
        f"{connected:,} of {max_clients:,} connections in use",
    )


def _make_info_reader(info: Mapping[str, str]) -> Callable[..., int]:
    """Return a function that gives the largest of the named INFO fields, or 0."""
    return lambda *names: max(replies.get_int_field(info, name) for name in names)


def find_bottleneck(found: Sequence[Headroom]) -> Headroom | None:
    """Return the first bottleneck, or None if no headroom could be measured."""
    return next((headroom for headroom in found if headroom.times is not None), None)
