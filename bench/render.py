"""What rendering everything costs: base, overlays, Application, written to a new folder."""

import sys
import tempfile
from pathlib import Path

from bench.figures import PAIRS, times_baseline
from bench.startup import cpu_ms

RATIO = 2.5
LIBRARIES = (sys.executable, "-c", "import click, msgspec, yaml")

SPEC = "gitops: {repoURL: 'ssh://git.local/app.git'}\n"


def run() -> bool:
    """Measure and print; tell whether the limit is kept."""
    with tempfile.TemporaryDirectory() as folder:
        spec = Path(folder, "sturdis.yaml")
        spec.write_text(SPEC)
        render = (sys.executable, "-m", "sturdis", "render", "--spec", str(spec), "-o")
        pairs = [(cpu_ms(*LIBRARIES), cpu_ms(*render, f"{folder}/{n}")) for n in range(PAIRS)]
    print(f"render: median of {PAIRS} pairs")
    return times_baseline("CPU of render over importing its libraries", pairs, RATIO)
