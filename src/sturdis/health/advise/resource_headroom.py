"""Headroom of each resource, as a multiple of the current load."""

from collections.abc import Callable, Iterator, Mapping, Sequence

from msgspec import Struct

from sturdis.health.advise.workload import Workload
from sturdis.model import replies
from sturdis.model import spec as specs
from sturdis.model.facts import Machine, ServerFacts, Unseen
from sturdis.model.liveness import LOAD_BYTES_PER_SECOND
from sturdis.text.units import human_bytes, lasting

FULL = 0.8
"""Usable fraction of the CPU, maxmemory and maxclients.

Above this level, clients wait for the CPU and `verify` warns about memory and connections."""

COMFORTABLE = 3.0
"""Minimum headroom that needs no action.

A busy day can double the load, and a migration takes time to prepare."""

DOWNTIME_SECONDS = 60.0
"""Default for the longest acceptable restart."""

FORK_SECONDS = 1.0
"""How long a fork may block all clients, given that workers renew locks every 15s."""

COPIES = 3
"""Peak disk use as a multiple of the data: the file doubles before it is rewritten."""

MONTH = 30 * 86_400
"""Longest forecast that is reported, in seconds."""

TREND_SECONDS = 60
"""Minimum measurement in seconds for a memory forecast, unless a backlog is growing.

In a shorter one, growth may only be events and retained jobs filling up to their limits.
"""


class Room(Struct, frozen=True):
    """The headroom of one resource."""

    name: str
    times: float | None
    """Headroom as a multiple of the current load; None if it cannot be measured from here."""
    seen: str


class Benchmark(Struct, frozen=True):
    """The result of running BullMQ jobs on a temporary server."""

    server: str
    """The temporary server's product and version."""
    jobs: int
    data_bytes: int
    """Bytes of data in each job."""
    processor: float
    """CPU seconds used by the thread that runs commands."""

    @property
    def max_jobs_per_second(self) -> float:
        """Jobs per second that the server could add and process."""
        return FULL * self.jobs / max(self.processor, 1e-6)


def rooms(
    facts: ServerFacts, load: Workload, downtime: float, benchmark: Benchmark | None = None
) -> tuple[Room, ...]:
    """Return the headroom of each resource, lowest first and unknown values last.

    Args:
        facts: The server.
        load: Its measured workload.
        downtime: How long a restart may take, in seconds.
        benchmark: The throughput of a scratch server with the same settings, if measured.
    """
    info = facts.info_or_empty
    resources = (
        _memory(facts, info, load),
        _processor(load),
        *(() if benchmark is None else [_benchmark(load, benchmark)]),
        _restart(info, downtime),
        *_fork(info),
        _disk(facts, info),
        _clients(info),
    )
    return tuple(
        sorted(resources, key=lambda headroom: (headroom.times is None, headroom.times or 0.0))
    )


def _ratio(capacity: float, used: float) -> float:
    return max(0.0, capacity) / max(used, 1e-9)


def _memory(facts: ServerFacts, info: Mapping[str, str], load: Workload) -> Room:
    get_number = _numbers(info)
    limit, limited_by = get_number("maxmemory"), "maxmemory"
    if not limit and isinstance(facts.machine, Machine):
        available = facts.machine.memory_limit
        limit = 0 if isinstance(available, Unseen) else available * specs.MAXMEMORY_PERCENT // 100
        limited_by = (
            f"the part of {facts.machine.limited_by} that is available for data, because "
            "maxmemory is not set"
        )
    used = replies.counted_memory(info)
    if not limit or not get_number("used_memory"):
        why = (
            f"{human_bytes(used)} used, but maxmemory is not set and the machine's memory size is "
            "unknown"
        )
        return Room("memory", None, why)
    baseline = get_number("used_memory_startup")
    evidence = f"{human_bytes(used)} of {human_bytes(limit)} ({limited_by})"
    free = FULL * limit - used
    is_trend = load.is_backlog_growing or load.seconds >= TREND_SECONDS
    if is_trend and load.growth * MONTH > free > 0:
        growth = human_bytes(round(load.growth * load.seconds))
        evidence += (
            f". The data grew by {growth} in {lasting(load.seconds)}. At that rate, memory is full "
            "in "
        )
        evidence += lasting(free / load.growth)
    return Room("memory", _ratio(FULL * limit - baseline, used - baseline), evidence)


def _benchmark(load: Workload, benchmark: Benchmark) -> Room:
    microseconds_per_job = 1e6 * benchmark.processor / benchmark.jobs
    data_size = human_bytes(benchmark.data_bytes)
    evidence = (
        f"{load.finished:.0f} of {benchmark.max_jobs_per_second:.0f} jobs/s. On this machine, {benchmark.server} "
        f"takes {microseconds_per_job:.0f} µs per job with {data_size} of data"
    )
    return Room("benchmark", _ratio(benchmark.max_jobs_per_second, load.finished), evidence)


def _processor(load: Workload) -> Room:
    if load.processor is None:
        return Room("processor", None, "INFO does not report CPU time")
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
    lower_bound, upper_bound = _ratio(FULL, used), _ratio(FULL * load.threads, used)
    if lower_bound < COMFORTABLE <= upper_bound:
        return Room("processor", None, f"{evidence}. INFO does not report the load of each thread")
    return Room("processor", lower_bound if lower_bound >= COMFORTABLE else upper_bound, evidence)


def _restart(info: Mapping[str, str], downtime: float) -> Room:
    get_number = _numbers(info)
    size = get_number("aof_current_size") or get_number("used_memory_dataset")
    if not size:
        return Room("restart", None, "INFO does not report how much data a restart would load")
    seconds = size / LOAD_BYTES_PER_SECOND
    evidence = f"loading {human_bytes(size)} takes up to {lasting(max(1, seconds))}"
    evidence += f" (--downtime allows {lasting(downtime)})"
    return Room("restart", _ratio(downtime, seconds), evidence)


def _fork(info: Mapping[str, str]) -> Iterator[Room]:
    """Yield the headroom of the fork pause, if the server has ever forked."""
    if fork_seconds := _numbers(info)("latest_fork_usec") / 1e6:
        evidence = f"the last fork blocked all clients for {1000 * fork_seconds:.1f}ms"
        yield Room("fork", _ratio(FORK_SECONDS, fork_seconds), evidence)


def _disk(facts: ServerFacts, info: Mapping[str, str]) -> Room:
    get_number = _numbers(info)
    if info.get("aof_enabled") != "1":
        return Room("disk", None, "the append-only file is off")
    free = facts.machine.disk_free if isinstance(facts.machine, Machine) else facts.machine
    if not isinstance(free, int):
        return Room("disk", None, free.reason)
    aof_size, data_size = (
        get_number("aof_current_size"),
        get_number("aof_base_size", "used_memory_dataset"),
    )
    evidence = f"{human_bytes(free)} free, and the append-only file uses {human_bytes(aof_size)}"
    return Room("disk", _ratio(free + aof_size, COPIES * data_size), evidence)


def _clients(info: Mapping[str, str]) -> Room:
    get_number = _numbers(info)
    connected, max_clients = (
        get_number("connected_clients"),
        get_number("maxclients", "max_clients"),
    )
    if not max_clients:
        return Room("connections", None, "INFO does not report maxclients")
    return Room(
        "connections",
        _ratio(FULL * max_clients, connected),
        f"{connected:,} of {max_clients:,} connections in use",
    )


def _numbers(info: Mapping[str, str]) -> Callable[..., int]:
    """Return a function that takes names of INFO fields and returns their largest value, or 0."""
    return lambda *names: max(replies.number(info, name) for name in names)


def first(found: Sequence[Room]) -> Room | None:
    """Return the first bottleneck; None if no headroom is known."""
    return next((headroom for headroom in found if headroom.times is not None), None)
