"""Runs the measurements, extrapolates them to a month, and compares them with the goals."""

import multiprocessing
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from bench.aging import measuring
from bench.aging.deployment import RETENTION_DAYS
from bench.aging.history import (
    DAY_SECONDS,
    EXPORT_SECONDS,
    BackupHistory,
    ExportHistory,
    ReplicationHistory,
)
from bench.aging.measuring import AgeFigures, OperationCost
from bench.figures import check_at_most
from bench.throughput import has_bullmq
from sturdis.data.archive.stores import listing_cache
from sturdis.data.archive.stream.writer import integrity
from sturdis.health.watch.run import ARCHIVE_CACHE_SECONDS

AGES = (1, 31, 90)
MODES = (ReplicationHistory, ExportHistory)
OPERATIONS = ("startup", "a check", "archive status", "restoring 50 jobs")
MONTH_SECONDS = 30 * DAY_SECONDS
SNAPSHOT_BYTES = 200e6
BULL_EXPORT_SECONDS = 60

COST_GOAL = 1.5
COST_LIMITS = {
    # Requests, bytes and CPU time, relative to day 1.
    (ReplicationHistory, 31): {
        "startup": (2.4, 2.2, 2),
        "a check": (1.5, 3.3, 2),
        "archive status": (1.5, 2.1, 2),
        "restoring 50 jobs": (1.5, 1.5, 2),
    },
    (ReplicationHistory, 90): {
        "startup": (4.2, 4.2, 2.2),
        "a check": (1.5, 7, 4),
        "archive status": (1.8, 4, 2.2),
        "restoring 50 jobs": (1.8, 1.5, 2.6),
    },
    (ExportHistory, 31): {
        "startup": (1.9, 2, 2),
        "a check": (1.5, 2.4, 4.5),
        "archive status": (1.9, 1.5, 2.3),
        "restoring 50 jobs": (2.8, 1.5, 2.4),
    },
}
COST_LIMITS[ExportHistory, 90] = COST_LIMITS[ExportHistory, 31]

# One burst in the sampled minute is extrapolated to the whole month.
BILL_LIMIT_PERCENT = 60
DOWNLOAD_LIMIT_GB = 180

MEMORY_LIMIT_MB = 165
GROWTH_LIMITS = {ReplicationHistory: (2.2, 3.6), ExportHistory: (1.2, 1.2)}
"""Objects and stored bytes on day 90, relative to day 31."""

SPARE_RESOURCES = 3
"""Pooled connections and their threads come and go. A leak would add one for each loss."""


def extrapolate_month(
    figures: AgeFigures, export: OperationCost | None
) -> tuple[float, dict[str, float]]:
    """Return a month's request price, and its downloads by cause. Pass `export` in export mode."""
    costs = figures.costs
    loads = MONTH_SECONDS / figures.load_seconds
    # A new snapshot is due each day, or once the stream is twice its size.
    tests = max(30, loads * figures.stream_bytes / (2 * SNAPSHOT_BYTES))
    counts = {
        "load": loads,
        "startup": 30,
        "server restart": 30,
        "maintenance": tests,
        "hourly check": MONTH_SECONDS / listing_cache.MAX_AGE_SECONDS,
        "dashboard": MONTH_SECONDS / ARCHIVE_CACHE_SECONDS,
    }
    if export:
        costs = costs | {"exports": export}
        counts["exports"] = MONTH_SECONDS / EXPORT_SECONDS
    else:
        counts["listing"] = MONTH_SECONDS / (integrity.LIST_SECONDS_PER_OBJECT * figures.objects)
    downloads = {name: count * costs[name].downloaded for name, count in counts.items()}
    # The fast-forwarded hours are nearly empty. A restart replays half a snapshot interval.
    passes = figures.stream_passes + 0.5 * 30 / tests
    downloads["replays"] = passes * loads * figures.merged_bytes
    return sum(count * costs[name].dollars for name, count in counts.items()), downloads


def _check_ratio(name: str, value: float, base: float, goal: float, limit: float) -> bool:
    label = f"  {name} ({value:.4g} / {base:.4g})"
    return check_at_most(label, value / base, goal, "x", limit=limit)


def check_cost(
    mode: type[BackupHistory], days: int, operation: str, cost: OperationCost, base: OperationCost
) -> Iterator[bool]:
    """Compare the cost of an operation on an old backup with its cost on day 1."""
    rows = {
        "requests": (len(cost.requests), len(base.requests)),
        "MB": (cost.downloaded / 1e6, base.downloaded / 1e6),
        "CPU seconds": (cost.cpu_seconds, base.cpu_seconds),
    }
    for (unit, values), limit in zip(rows.items(), COST_LIMITS[mode, days][operation], strict=True):
        yield _check_ratio(f"day {days}, {operation}: {unit}", *values, COST_GOAL, limit)


def _check_mode(
    mode: type[BackupHistory], ages: Mapping[int, AgeFigures], export: OperationCost | None
) -> Iterator[bool]:
    for days in AGES[1:]:
        figures = ages[days]
        for operation in OPERATIONS:
            cost = figures.costs[operation]
            yield from check_cost(mode, days, operation, cost, ages[1].costs[operation])
        dollars, downloads = extrapolate_month(figures, export)
        estimate = figures.estimated_dollars
        bill = f"  day {days}, a month's requests (${dollars:.2f}) against ${estimate:.2f}"
        yield check_at_most(
            bill, 100 * abs(dollars / estimate - 1), 25, "%", limit=BILL_LIMIT_PERCENT
        )
        total = sum(downloads.values()) / 1e9
        label = f"  day {days}, a month's downloads"
        yield check_at_most(label, total, 20, "GB", limit=DOWNLOAD_LIMIT_GB)
        print("   ", ", ".join(f"{name} {size / 1e9:.1f}" for name, size in downloads.items()))
        yield check_at_most(
            f"  day {days}, memory", figures.memory_mb, 150, "MB", limit=MEMORY_LIMIT_MB
        )
    object_limit, byte_limit = GROWTH_LIMITS[mode]
    objects = ages[90].objects, ages[31].objects
    yield _check_ratio("objects, day 90 against day 31", *objects, 1.2, object_limit)
    gigabytes = ages[90].stored_bytes / 1e9, ages[31].stored_bytes / 1e9
    yield _check_ratio("stored GB, day 90 against day 31", *gigabytes, 1.2, byte_limit)


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    if not has_bullmq():
        print("did not run: aging a backup needs BullMQ under Node")
        return True
    kept: list[bool] = []
    # The measurements mostly wait, so they overlap. Only one simulation runs at a time.
    with (
        multiprocessing.Manager() as manager,
        ProcessPoolExecutor(4, max_tasks_per_child=1) as pool,
    ):
        lock = manager.Lock()
        losses = {
            mode: pool.submit(measuring.count_resources_around_losses, mode) for mode in MODES
        }
        ages = {
            (mode, days): pool.submit(measuring.measure_age, mode, days, lock)
            for days in reversed(AGES)
            for mode in MODES
        }
        exports = {
            seconds: pool.submit(measuring.measure_exports, seconds, lock)
            for seconds in (EXPORT_SECONDS, BULL_EXPORT_SECONDS)
        }
        for mode in MODES:
            print(f"aging: {mode.title}", flush=True)
            export = exports[EXPORT_SECONDS].result()[1] if mode is ExportHistory else None
            kept += _check_mode(mode, {days: ages[mode, days].result() for days in AGES}, export)
            for name, (before, after) in losses[mode].result().items():
                label = f"  {name} after 100 more losses"
                kept.append(check_at_most(label, after, before, "", limit=before + SPARE_RESOURCES))
        for seconds, result in exports.items():
            stored = (RETENTION_DAYS + 1) * result.result()[0] / 1e9
            kept.append(check_at_most(f"  storage, exporting every {seconds}s", stored, 15, "GB"))
    return all(kept)


def run_quick() -> bool:
    """Compare a check and `archive status` on day 31 with day 1, in replication mode."""
    print(f"aging: {ReplicationHistory.title}", flush=True)
    # A new process for each age, because the backup's listing is cached in memory.
    with ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        base, costs = pool.map(partial(measuring.measure_reads, ReplicationHistory), (1, 31))
    results: list[bool] = []
    for operation, cost in costs.items():
        results += check_cost(ReplicationHistory, 31, operation, cost, base[operation])
    return all(results)
