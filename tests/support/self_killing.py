"""A repair that kills itself. Each run imports this module, so it imports no pytest."""

import os
import sys
from pathlib import Path
from typing import Any

from sturdis.data.repair import run

CHANGES = [
    "open", "os.rename", "os.remove", "os.mkdir", "os.rmdir", "os.truncate", "os.link",
    "os.symlink", "os.chmod",
]  # fmt: skip
"""Audit events that Python raises before each call that modifies a directory."""


def main() -> None:
    """Repair a folder, and send itself a signal before one of the changes."""
    data, kill_at, number = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    changes = 0

    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        nonlocal changes
        if event not in CHANGES or not str(arguments[0]).startswith(data):
            return
        if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR):
            return
        changes += 1
        if changes == kill_at:
            os.kill(os.getpid(), number)

    sys.addaudithook(audit)
    run.repair(Path(data), agree=lambda _plan: True, server="embedded")
    print(changes)  # noqa: T201  for the process that started this one
