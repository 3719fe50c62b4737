"""Compiles the test files once, in parallel, by letting pytest collect a share of them per core."""

import os
import subprocess
import sys
from pathlib import Path

MAX_PROCESSES = 4

OTHER_SUITES = ("cluster", "npm", "site")


def main() -> None:
    paths = sorted(Path("tests").glob("[!_]*"))
    suites = [path for path in paths if path.is_dir() and path.name not in OTHER_SUITES]
    suites += Path("tests").glob("test_*.py")
    count = min(MAX_PROCESSES, os.cpu_count() or 1)
    # No function matches this pattern, so pytest only imports the files.
    collect = [sys.executable, "-m", "pytest", "--collect-only", "-o", "python_functions=none"]
    # The real run reports any errors.
    silent = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    shares = (suites[first::count] for first in range(count))
    for process in [subprocess.Popen([*collect, *share], **silent) for share in shares]:
        process.wait()


if __name__ == "__main__":
    main()
