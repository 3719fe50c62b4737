"""Stops a temporary server before its container runs out of memory.

Kubernetes kills every process of a container that reaches its limit, so it is not enough to make
the OOM killer prefer the temporary server.
"""

import os
import signal
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from threading import Event, Lock, Thread
from typing import NamedTuple

from sturdis.access.local import machine
from sturdis.errors import ServerError, SturdisError, UsageError
from sturdis.text import units
from sturdis.text.env_values import parse_size, read_variable, unwrap

LIMIT_ENV_VAR = "STURDIS_MEMORY_LIMIT"

POLL_SECONDS = 0.01

MIN_RESERVE_BYTES = 32 << 20
MAX_RESERVE_BYTES = 256 << 20
"""Bounds for the memory that is kept free for whatever is allocated between two polls."""

RESTORE_RESERVE_BYTES = 12 << 20
"""A restore may get closer to the limit than a test, since refusing it has a cost too."""

_UNLIMITED_BYTES = 1 << 60
"""cgroup v1 reports a limit above this if there is none."""

_WORKING_SET_FIELDS_V1 = ("total_rss", "total_shmem")
_WORKING_SET_FIELDS_V2 = (
    "anon", "shmem", "sock", "kernel_stack", "pagetables", "slab_unreclaimable",
)  # fmt: skip
"""The parts of memory.stat that the kernel cannot reclaim. `shmem` includes files in tmpfs."""


class MemoryBudget(NamedTuple):
    """A memory limit and its unreclaimable usage, in bytes."""

    limit: int
    used: int
    source: str
    max_reserve: int = MAX_RESERVE_BYTES

    @property
    def available(self) -> int:
        """The memory that a temporary server may use."""
        reserve = min(max(self.limit // 16, MIN_RESERVE_BYTES), self.max_reserve)
        return max(0, self.limit - self.used - reserve)

    def __str__(self) -> str:
        limit = f"{self.source} is {units.human_bytes(self.limit)}"
        return f"{units.human_bytes(self.available)} is available ({limit})"


BudgetReader = Callable[[], MemoryBudget | None]
"""Returns the current budget, or None if it is unknown."""


def parse_configured_limit(environ: Mapping[str, str] = os.environ) -> int:
    """Return `LIMIT_ENV_VAR` in bytes, or 0 if it is not set.

    Raises:
        UsageError: The value is not a size.
    """
    if unwrap(environ.get(LIMIT_ENV_VAR, "")) == "0":
        return 0
    return read_variable(environ, LIMIT_ENV_VAR, parse_size) or 0


def make_budget_reader(
    root: Path = Path("/"), environ: Mapping[str, str] = os.environ, *, with_host: bool = True
) -> BudgetReader:
    """Find this process's memory limits, and return a function that reads the tightest one."""
    readers = [partial(_read_host_budget, root)] if with_host else []
    readers += (
        partial(_read_cgroup_budget, directory, limit)
        for directory, limit in machine.read_cgroup_limits(root, "self").items()
        if limit < _UNLIMITED_BYTES
    )
    with suppress(UsageError):  # restore tests report it, and it must not prevent a restore
        if limit := parse_configured_limit(environ):
            readers.append(partial(_read_configured_budget, root, limit))
    return partial(_read_tightest_budget, readers)


def _read_tightest_budget(readers: Sequence[Callable[[], MemoryBudget]]) -> MemoryBudget | None:
    budgets = []
    for read in readers:
        with suppress(OSError, LookupError, ValueError):
            budgets.append(read())
    return min(budgets, key=lambda budget: budget.available, default=None)


def _read_host_budget(root: Path) -> MemoryBudget:
    kibibytes = _read_counters(root / "proc/meminfo")
    total = kibibytes["MemTotal:"] << 10
    return MemoryBudget(total, total - (kibibytes["MemAvailable:"] << 10), "the machine's memory")


def _read_cgroup_budget(directory: Path, limit: int) -> MemoryBudget:
    counters = _read_counters(directory / "memory.stat")
    fields = _WORKING_SET_FIELDS_V1 if "total_rss" in counters else _WORKING_SET_FIELDS_V2
    used = sum(counters.get(field, 0) for field in fields)
    return MemoryBudget(limit, used, "the container's limit")


def _read_configured_budget(root: Path, limit: int) -> MemoryBudget:
    """Add up the container's processes, since a platform that hides the limit hides the usage."""
    pages = 0
    for process in (root / "proc").iterdir():
        if process.name.isdecimal():
            with suppress(OSError, ValueError):  # the process has exited
                resident, file_backed = _read_text(process / "statm").split()[1:3]
                pages += int(resident) - int(file_backed)
    return MemoryBudget(limit, pages * os.sysconf("SC_PAGE_SIZE"), LIMIT_ENV_VAR)


def _read_counters(path: Path) -> dict[str, int]:
    return {words[0]: int(words[1]) for words in map(str.split, _read_text(path).splitlines())}


def _read_text(path: Path) -> str:
    # `Path.read_text` makes more system calls, and each can wait 5 ms for the GIL.
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.read(descriptor, 1 << 16).decode()
    finally:
        os.close(descriptor)


def raise_oom_score(pid: int) -> None:
    """Make a process the OOM killer's first choice, if the system allows it."""
    with suppress(OSError):
        Path(f"/proc/{pid}/oom_score_adj").write_text("1000")


ErrorBuilder = Callable[[str], ServerError]
"""Builds the error for a lack of memory from its `why`."""

_ACTIVE_GUARD: ContextVar["MemoryGuard | None"] = ContextVar("memory_guard", default=None)


class MemoryGuard:
    """Kills the temporary servers started within `running` if memory runs low."""

    def __init__(self, build_error: ErrorBuilder, read_budget: BudgetReader | None = None) -> None:
        self._build_error = build_error
        self._read_budget = read_budget or make_budget_reader()
        self._lock = Lock()
        self._pids: set[int] = set()
        self._shortage = ""

    @contextmanager
    def running(self) -> Iterator["MemoryGuard"]:
        """Guard the temporary servers that this thread starts during the block."""
        if (initial := self._read_budget()) is None:
            yield self
            return
        stop = Event()
        thread = Thread(target=self._poll, args=(initial, stop), name="memory", daemon=True)
        thread.start()
        token = _ACTIVE_GUARD.set(self)
        try:
            yield self
        except SturdisError:
            self.raise_if_exhausted()  # the error is only a symptom of the killed server
            raise
        finally:
            _ACTIVE_GUARD.reset(token)
            stop.set()
            thread.join()

    def raise_if_exhausted(self) -> None:
        """Raise if memory has run low. Downloads must call this, because they may fill a tmpfs."""
        if self._shortage:
            raise self._build_error(self._shortage)

    def reset(self) -> None:
        """Allow another attempt, once the failed one has released its memory."""
        with self._lock:
            self._shortage = ""

    @contextmanager
    def track_server(self, pid: int) -> Iterator[None]:
        """Guard a server that leads its own process group."""
        raise_oom_score(pid)
        with self._lock:
            self.raise_if_exhausted()
            self._pids.add(pid)
        try:
            yield
        finally:
            with self._lock:
                self._pids.remove(pid)

    def _poll(self, initial: MemoryBudget, stop: Event) -> None:
        while not stop.is_set():
            with self._lock:
                if (budget := self._read_budget()) and not budget.available:
                    self._shortage = f"only {initial}, and it was stopped when it needed more"
                    for pid in self._pids:
                        with suppress(ProcessLookupError):
                            os.killpg(pid, signal.SIGKILL)  # includes the fork of an AOF rewrite
            stop.wait(POLL_SECONDS)


def _make_restore_budget_reader() -> BudgetReader:
    if unwrap(os.environ.get(LIMIT_ENV_VAR, "")) == "0":
        return lambda: None
    read = make_budget_reader(with_host=False)
    return lambda: (
        budget._replace(max_reserve=RESTORE_RESERVE_BYTES) if (budget := read()) else None
    )


@contextmanager
def ensure_guard(build_error: ErrorBuilder) -> Iterator[MemoryGuard]:
    """Yield this thread's guard, or else run one for the container's limit.

    The new guard ignores the machine's memory, because a user's command may rely on swap.
    """
    if (guard := get_active_guard()) is None:
        with MemoryGuard(build_error, _make_restore_budget_reader()).running() as guard:
            yield guard
        return
    try:
        yield guard
    except SturdisError:
        guard.raise_if_exhausted()
        raise


def get_active_guard() -> MemoryGuard | None:
    """Return the guard that is running for this thread, if any."""
    return _ACTIVE_GUARD.get()
