"""Compare the speed of the startup AOF scan with redis-check-aof."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.figures import PAIRS, check_at_least, geometric_mean, lower_bound, wall_ms
from bench.startup import STURDIS
from sturdis.access.local.aof_guard import CHUNK_BYTES
from sturdis.model.aof.scan import scan

MIN_SPEED_RATIO = 0.5
FILE_BYTES = 32 << 20
ROUNDTRIP = Path(__file__).parent.parent / "examples/bullmq/roundtrip.py"


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    checker = shutil.which("redis-check-aof")
    if checker is None:
        print("scan: no redis-check-aof on PATH, nothing to compare with")
        return True
    with tempfile.TemporaryDirectory() as folder:
        path = generate_aof(Path(folder))
        size = path.stat().st_size
        pairs = [
            (
                wall_ms(
                    lambda: subprocess.run([checker, path], stdout=subprocess.DEVNULL, check=True)
                ),
                wall_ms(lambda: scan_file(path)),
            )
            for _ in range(PAIRS)
        ]
    ratios = [theirs / ours for theirs, ours in pairs]
    rates = [
        geometric_mean([size / 1000 / ms for ms in column]) for column in zip(*pairs, strict=True)
    ]
    print(f"scan: {PAIRS} interleaved pairs on {size} bytes that BullMQ wrote")
    name = f"scan ({rates[1]:.0f} MB/s) over redis-check-aof ({rates[0]:.0f} MB/s), mean of ratios"
    check_at_least(name, geometric_mean(ratios), MIN_SPEED_RATIO)
    return check_at_least("its lower 95 % bound", lower_bound(ratios), MIN_SPEED_RATIO)


def generate_aof(folder: Path) -> Path:
    """Create an AOF of at least `FILE_BYTES` by repeating the writes of ten jobs."""
    data = folder / "data"
    command = (*STURDIS, "up", "--data", str(data), "--port", "0", "--metrics-port", "0", "--")
    subprocess.run([*command, sys.executable, ROUNDTRIP], check=True, capture_output=True)
    (increment,) = (data / "appendonlydir").glob("*.incr.aof")
    once = increment.read_bytes()
    increment.write_bytes(once * (FILE_BYTES // len(once) + 1))
    return increment


def scan_file(path: Path) -> None:
    """Scan a file the same way as the startup AOF check.

    Raises:
        ValueError: The file is not whole.
    """
    with path.open("rb", buffering=0) as file:
        seen = scan(iter(lambda: file.read(CHUNK_BYTES), b""))
    if seen.tail_size:
        raise ValueError(seen)
