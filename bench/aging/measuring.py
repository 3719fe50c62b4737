"""Measures `protect` and the commands on an aged backup, in real time."""

import re
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.servers import LOOPBACK, start_server, wait_until

from bench.aging.bucket import ADDRESS, HEADER_BYTES, BucketRequest
from bench.aging.deployment import (
    JOBS,
    JOBS_PER_SECOND,
    LOST_JOBS,
    RETENTION_DAYS,
    SCALE,
    BenchDeployment,
)
from bench.aging.history import DAY_SECONDS, BackupHistory, ExportHistory, find_loss, restore_loss
from bench.protect import add_children, read_cpu_seconds, read_memory_mb
from sturdis.data.archive import layout
from sturdis.data.archive.records import segments
from sturdis.data.archive.status.kinds import open_backup

STARTUP_SECONDS = 10
LOAD_SECONDS = 60

WARM_UP_SECONDS = 55
"""Skips the second check, which lists everything if the first came before the backup started."""

_SCALED_NAME_PATTERN = re.compile(r".*\.rdb\.zst|exports/[^Z]*Z(\.jsonl|\.delta-.*)\.zst")
_ESTIMATE_PATTERN = re.compile(r"A few jobs a second.*\(\$([\d.]+) a month")


def scale_bytes(sizes: Iterable[tuple[str, int]]) -> int:
    """Add up object sizes, with snapshots and exports at the size that 200 MB of jobs have."""
    return sum(
        size * (SCALE if _SCALED_NAME_PATTERN.fullmatch(name) else 1) for name, size in sizes
    )


@dataclass
class OperationCost:
    requests: Sequence[BucketRequest]
    cpu_seconds: float = 0.0

    @property
    def downloaded(self) -> int:
        bodies = scale_bytes((request.name, request.downloaded) for request in self.requests)
        return bodies + HEADER_BYTES * len(self.requests)

    @property
    def dollars(self) -> float:
        return sum(request.dollars for request in self.requests)


@dataclass
class AgeFigures:
    objects: int
    stored_bytes: int
    costs: dict[str, OperationCost] = field(default_factory=dict)
    memory_mb: float = 0.0
    estimated_dollars: float = 0.0
    load_seconds: float = 0.0
    stream_bytes: int = 0
    merged_bytes: int = 0
    """The size of the replication stream under load, before and after compression."""
    stream_passes: float = 0.0
    """How often maintenance downloads each segment."""


def measure_age(mode: type[BackupHistory], days: int, lock: AbstractContextManager) -> AgeFigures:
    with ExitStack() as stack:
        deployment = BenchDeployment(stack)
        history = mode(deployment, days)
        deployment.call("add", "invoices", LOST_JOBS)
        with lock:
            history.build()
        bucket = deployment.bucket
        figures = AgeFigures(len(bucket.contents), scale_bytes(bucket.objects()))
        costs = figures.costs
        costs["server restart"] = OperationCost(history.redeployment)
        with bucket.recording("protect") as requests:
            pid = stack.enter_context(deployment.protecting(*mode.options))
            figures.estimated_dollars = _wait_for_startup(deployment)
        costs["startup"] = OperationCost(requests, read_cpu_seconds(add_children([pid])))
        costs |= _measure_checks(deployment)
        costs["archive status"] = _measure_status(deployment)
        _measure_load(deployment, figures)
        costs["restoring 50 jobs"] = _measure_restore(deployment)
        if days > 1:
            figures.memory_mb = read_memory_mb(add_children([pid]))[0]
            _verify_points(history)
            _measure_maintenance(history, figures)
        return figures


def measure_reads(mode: type[BackupHistory], days: int) -> dict[str, OperationCost]:
    """Measure only a check and `archive status`, which take seconds."""
    with ExitStack() as stack:
        deployment = BenchDeployment(stack)
        deployment.call("add", "invoices", LOST_JOBS)
        mode(deployment, days).build()
        stack.enter_context(deployment.protecting(*mode.options))
        _wait_for_startup(deployment)
        return {
            "a check": _measure_checks(deployment)["a check"],
            "archive status": _measure_status(deployment),
        }


def _measure_status(deployment: BenchDeployment) -> OperationCost:
    # The status fails, because the loss of day 1 is never acknowledged.
    return _measure_command(deployment, lambda: deployment.run("archive", "status", exit_code=1))


def _wait_for_startup(deployment: BenchDeployment) -> float:
    """Wait until `protect` has settled, and return the monthly cost that it has printed."""
    # Background tasks do not announce their end, so startup is measured over a fixed period.
    time.sleep(STARTUP_SECONDS)
    wait_until(lambda: bool(_ESTIMATE_PATTERN.search(deployment.read_log())), "the backup runs")
    time.sleep(STARTUP_SECONDS / 2)
    return float(_ESTIMATE_PATTERN.search(deployment.read_log())[1])


def _measure_command(deployment: BenchDeployment, run: Callable[[], object]) -> OperationCost:
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    with deployment.bucket.recording("command") as requests:
        run()
    return OperationCost(requests, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)


def _measure_checks(deployment: BenchDeployment) -> dict[str, OperationCost]:
    with subprocess.Popen(
        [sys.executable, "-m", "bench.aging.checker"],
        env=deployment.build_environ("checker"),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as checker:

        def measure(kind: str) -> OperationCost:
            with deployment.bucket.recording("checker") as requests:
                print(kind, file=checker.stdin, flush=True)
                return OperationCost(requests, float(checker.stdout.readline()))

        first = measure("check")
        checks = sorted((measure("check") for _ in range(9)), key=lambda cost: cost.cpu_seconds)
        summaries = [measure("summary") for _ in range(3)]
    hourly = OperationCost([*first.requests, *summaries[1].requests])
    return {"hourly check": hourly, "a check": checks[4], "dashboard": summaries[2]}


def _measure_restore(deployment: BenchDeployment) -> OperationCost:
    deployment.call("obliterate", "invoices")
    wait_until(lambda: bool(find_loss("invoices")), "the loss is found", seconds=120, every=2)
    loss = find_loss("invoices")
    cost = _measure_command(deployment, lambda: restore_loss(deployment, loss))
    assert deployment.count_waiting_jobs("invoices") == LOST_JOBS
    return cost


def _measure_load(deployment: BenchDeployment, figures: AgeFigures) -> None:
    bucket = deployment.bucket
    deployment.call("trickle", "mails", WARM_UP_SECONDS * JOBS_PER_SECOND, JOBS, JOBS_PER_SECOND)
    started_at = time.monotonic()
    with bucket.recording("protect") as requests:
        deployment.call("trickle", "mails", JOBS_PER_SECOND * LOAD_SECONDS, JOBS, JOBS_PER_SECOND)
    figures.load_seconds = time.monotonic() - started_at
    figures.costs["load"] = OperationCost(requests)
    uploads = (request.name for request in requests if request.kind == "PUT")
    merged = segments.merge_compressed(
        bucket.contents[name] for name in uploads if name.endswith(f"Z{layout.SEGMENT_SUFFIX}")
    )
    figures.merged_bytes = len(merged)
    figures.stream_bytes = sum(map(len, segments.decompress("the stream", (merged,))))


def _measure_maintenance(history: BackupHistory, figures: AgeFigures) -> None:
    with history.deployment.bucket.recording() as requests:
        history.maintain()
    figures.costs["maintenance"] = OperationCost(requests)
    reads = [r.name for r in requests if r.kind == "GET" and r.name.endswith(layout.SEGMENT_SUFFIX)]
    figures.stream_passes = len(reads) / max(1, len(set(reads)))
    with history.deployment.bucket.recording() as requests:
        history.deployment.store.objects()
    figures.costs["listing"] = OperationCost(requests)


def _verify_points(history: BackupHistory) -> None:
    """Restore the oldest, a middle and the newest day, and the loss of day 1."""
    deployment = history.deployment
    for age in (RETENTION_DAYS - 1, RETENTION_DAYS // 2, 0):
        day = history.days - age
        with start_server(deployment.folder / f"day-{day}") as server:
            history.restore_point(history.points[day], f"redis://{LOOPBACK}:{server.port}")
            jobs = sum(server.call("LLEN", f"bull:days:{state}") for state in ("wait", "paused"))
            assert jobs == day, f"day {day} came back with {jobs} jobs"
    restore_loss(deployment, find_loss("forgotten"))
    assert deployment.count_waiting_jobs("forgotten") == LOST_JOBS


def measure_exports(
    seconds: int, lock: AbstractContextManager, count: int = 144
) -> tuple[float, OperationCost]:
    """Take real exports at an interval. Return the bytes per day, and the cost of the last one."""
    with ExitStack() as stack:
        deployment = BenchDeployment(stack)
        history = ExportHistory(deployment, 1)
        with lock, history.clock.installed(), history.exporting(seconds) as export:
            for _export in range(count):
                deployment.call("process", "mails", round(JOBS_PER_SECOND * seconds / SCALE), JOBS)
                with deployment.bucket.recording() as requests:
                    export()
                history.clock.advance(seconds)
        daily_bytes = scale_bytes(deployment.bucket.objects()) * DAY_SECONDS / (count * seconds)
        return daily_bytes, OperationCost(requests)


def count_resources_around_losses(mode: type[BackupHistory]) -> dict[str, list[int]]:
    """Count the threads and open files of `protect` after 10 losses, and after 100 more."""
    counts: dict[str, list[int]] = {"task": [], "fd": []}
    with ExitStack() as stack:
        deployment = BenchDeployment(stack)
        queues = [f"lost-{number}" for number in range(110)]
        for queue in queues:
            deployment.call("add", queue, 10)
        pid = stack.enter_context(deployment.protecting("--every", "5s", *mode.options))
        _wait_for_startup(deployment)
        for batch in range(11):
            _lose_queues(deployment, queues[batch::11])
            if batch in (0, 10):
                for kind, values in counts.items():
                    values.append(_count_at_rest(pid, kind))
    return {"threads": counts["task"], "open files": counts["fd"]}


def _lose_queues(deployment: BenchDeployment, queues: Sequence[str]) -> None:
    for queue in queues:
        deployment.call("obliterate", queue)
    wait_until(lambda: bool(find_loss(queues[-1])), "the losses are found", seconds=120, every=2)
    open_backup(ADDRESS).accept()


def _count_at_rest(pid: int, kind: str) -> int:
    samples = []
    for _sample in range(10):
        time.sleep(0.5)  # spread the samples, so that one falls between two checks
        folders = (Path(f"/proc/{process}/{kind}") for process in add_children([pid]))
        samples.append(sum(1 for folder in folders for _entry in folder.glob("*")))
    return min(samples)
