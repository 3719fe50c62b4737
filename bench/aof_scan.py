"""Compare the speed of the AOF scan in `repair` with redis-check-aof."""

import mmap
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import cast

from bench.figures import check_at_least, geometric_mean, lower_bound, wall_ms
from bench.scan import MIN_SPEED_RATIO, generate_aof
from sturdis.data.repair import regions, units

PAIRS = 10
"""Fewer pairs than for the startup AOF check, whose scan overlaps with this one."""


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    checker = shutil.which("redis-check-aof")
    if checker is None:
        print("aof_scan: no redis-check-aof on PATH, nothing to compare with")
        return True
    with tempfile.TemporaryDirectory() as folder:
        path = generate_aof(Path(folder))
        checked = [checker, str(path)]
        ratios = [
            wall_ms(lambda: subprocess.run(checked, stdout=subprocess.DEVNULL, check=True))
            / wall_ms(lambda: scan_regions(path))
            for _ in range(PAIRS)
        ]
        size = path.stat().st_size
    print(f"aof_scan: {PAIRS} interleaved pairs on {size} bytes that BullMQ wrote")
    check_at_least(
        "repair's scan over redis-check-aof, mean of ratios",
        geometric_mean(ratios),
        MIN_SPEED_RATIO,
    )
    return check_at_least("its lower 95 % bound", lower_bound(ratios), MIN_SPEED_RATIO)


def scan_regions(path: Path) -> None:
    """Split an intact AOF into regions, as `repair` does.

    Raises:
        ValueError: It is not whole.
    """
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as text:
        result = regions.split_regions(cast("regions.FileBuffer", text), units.KNOWN_COMMANDS)
    if result.gaps:
        raise ValueError(result.gaps[0])
