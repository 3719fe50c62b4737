"""Benchmark rendering the base, overlays and Application into a new directory."""

import sys
import tempfile
from pathlib import Path

from bench.figures import PAIRS, check_baseline_ratio
from bench.startup import cpu_ms

MAX_RATIO = 2.5
LIBRARIES = (sys.executable, "-c", "import click, msgspec, yaml")

SPEC = "gitops: {repoURL: 'ssh://git.local/app.git'}\n"


def run() -> bool:
    """Run the benchmark and return whether it passed."""
    with tempfile.TemporaryDirectory() as folder:
        spec = Path(folder, "sturdis.yaml")
        spec.write_text(SPEC)
        render = (sys.executable, "-m", "sturdis", "render", "--spec", str(spec), "-o")
        pairs = [(cpu_ms(*LIBRARIES), cpu_ms(*render, f"{folder}/{n}")) for n in range(PAIRS)]
    print(f"render: median of {PAIRS} pairs")
    return check_baseline_ratio("CPU of render over importing its libraries", pairs, MAX_RATIO)
