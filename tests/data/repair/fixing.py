"""Run `redis-check-aof --fix` on damaged files, confirming its prompts.

Redis ships the program; Valkey's server is its own checker when it is called by that name.
"""

import subprocess
from pathlib import Path

from sturdis.access.local import binaries

CHECKERS = {"redis": "redis-check-aof", "valkey": "valkey-check-aof"}


def fix(server: str, path: Path) -> None:
    """Run the server's AOF checker on a file. It may fail or discard data."""
    name = CHECKERS[binaries.inspect(server).product]
    beside = Path(server).with_name(name)
    program = str(beside) if beside.exists() else server
    subprocess.run(
        [name, "--fix", str(path)],
        executable=program,
        input=b"y\ny\n",
        capture_output=True,
        check=False,
    )
