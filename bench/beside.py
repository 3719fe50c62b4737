"""`python -m bench.beside CHECKOUT`: compare command run times with another checkout.

The other checkout needs its own .venv. Runs alternate, so that machine load affects both equally.
Prefix the command with `chrt -f 1` to reduce interference from other processes.
"""

import os
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from bench.figures import PAIRS, wall_ms

HERE = Path(__file__).parent.parent

STANDALONE_COMMANDS = (("--help",), ("up", "--ephemeral", "--server", "embedded", "--", "true"))
SERVER_COMMANDS = (("verify",), ("doctor",))


def main(other: Path) -> None:
    """Print the median run time of each command, starting a server where needed."""
    if "STURDIS_TARGET" in os.environ:
        compare(SERVER_COMMANDS, other)
        return
    compare(STANDALONE_COMMANDS, other)
    rerun_command = (sys.executable, "-m", "bench.beside", str(other))
    up = (*sturdis(HERE), "up", "--ephemeral", "--server", "embedded", "--", *rerun_command)
    subprocess.run(up, stderr=subprocess.DEVNULL, check=True)


def compare(commands: Sequence[Sequence[str]], other: Path) -> None:
    """Run each command alternately in both checkouts and print the median times."""
    for args in commands:
        pairs = [(_time_command(HERE, args), _time_command(other, args)) for _ in range(PAIRS)]
        here, there = (statistics.median(column) for column in zip(*pairs, strict=True))
        print(f"{' '.join(args):<50}{here:6.0f} ms here{there:8.0f} ms there", flush=True)


def _time_command(checkout: Path, verb: Sequence[str]) -> float:
    command = [*sturdis(checkout), *verb]
    return wall_ms(lambda: subprocess.run(command, capture_output=True, check=False))


def sturdis(checkout: Path) -> Sequence[str]:
    """Return the command line that runs Sturdis from a checkout."""
    return (str(checkout / ".venv/bin/python"), "-m", "sturdis")


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute())
