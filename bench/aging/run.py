"""Runs the measurements, extrapolates them to a month, and compares them with the goals."""

import multiprocessing
from collections.abc import Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor

from bench.aging import measuring
from bench.aging.deployment import RETENTION_DAYS
from bench.aging.history import DAY_SECONDS, EXPORT_SECONDS, ExportHistory, ReplicationHistory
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


def _check_ratio(name: str, value: float, base: float, limit: float) -> bool:
    return check_at_most(f"  {name} ({value:.4g} / {base:.4g})", value / base, limit, "x")


def _check_mode(ages: Mapping[int, AgeFigures], export: OperationCost | None) -> Iterator[bool]:
    for days in AGES[1:]:
        figures = ages[days]
        for operation in OPERATIONS:
            cost = figures.costs[operation]
            base = ages[1].costs[operation]
            name = f"day {days}, {operation}"
            yield _check_ratio(f"{name}: requests", len(cost.requests), len(base.requests), 1.5)
            yield _check_ratio(f"{name}: MB", cost.downloaded / 1e6, base.downloaded / 1e6, 1.5)
            yield _check_ratio(f"{name}: CPU seconds", cost.cpu_seconds, base.cpu_seconds, 1.5)
        dollars, downloads = extrapolate_month(figures, export)
        estimate = figures.estimated_dollars
        bill = f"  day {days}, a month's requests (${dollars:.2f}) against ${estimate:.2f}"
        yield check_at_most(bill, 100 * abs(dollars / estimate - 1), 25, "%")
        total = sum(downloads.values()) / 1e9
        yield check_at_most(f"  day {days}, a month's downloads", total, 20, "GB")
        print("   ", ", ".join(f"{name} {size / 1e9:.1f}" for name, size in downloads.items()))
        yield check_at_most(f"  day {days}, memory", figures.memory_mb, 150, "MB")
    yield _check_ratio("objects, day 90 against day 31", ages[90].objects, ages[31].objects, 1.2)
    growth = ages[90].stored_bytes / ages[31].stored_bytes
    yield check_at_most("  stored bytes, day 90 against day 31", 100 * growth, 120, "%")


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
            kept += _check_mode({days: ages[mode, days].result() for days in AGES}, export)
            for name, (before, after) in losses[mode].result().items():
                kept.append(check_at_most(f"  {name} after 100 more losses", after, before, ""))
        for seconds, result in exports.items():
            stored = (RETENTION_DAYS + 1) * result.result()[0] / 1e9
            kept.append(check_at_most(f"  storage, exporting every {seconds}s", stored, 15, "GB"))
    return all(kept)
