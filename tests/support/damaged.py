"""Helpers that create and repair data directories with a damaged AOF."""

import json
from pathlib import Path
from typing import Any

from sturdis.data.repair import run
from sturdis.data.repair.plan import RepairResult
from tests.data.repair import guarding
from tests.data.repair.mails import SELECT, add, complete, fetch
from tests.support.running import sturdis
from tests.support.servers import start_server

PARTS = "appendonlydir"
INCREMENT = f"{PARTS}/appendonly.aof.1.incr.aof"
MANIFEST = f"{PARTS}/appendonly.aof.manifest"
BASE = f"{PARTS}/appendonly.aof.1.base.rdb"

HEAD = SELECT + b"".join(map(add, range(1, 7)))
LOST = fetch(1)
REST = complete(1) + fetch(2) + complete(2) + fetch(3) + add(7)
WHOLE = HEAD + LOST + REST


def make_data_dir(path: Path, server: str, increment: bytes = WHOLE) -> Path:
    """Make a data folder of `server`, with a base and one increment."""
    with start_server(path, "--appendonly", "yes", server=server):
        pass
    (path / "server.log").unlink()
    (path / INCREMENT).write_bytes(increment)
    return path


def corrupt_bytes(text: bytes, at: int) -> bytes:
    """Overwrite four bytes, because a single corrupt byte could be corrected."""
    return text[:at] + b"\xff" * 4 + text[at + 4 :]


def make_damaged_dir(path: Path, server: str) -> Path:
    """Create a data directory whose incremental AOF is damaged in the middle."""
    return make_data_dir(path, server, corrupt_bytes(WHOLE, len(HEAD) + 20))


def read_files(path: Path) -> dict[str, bytes]:
    """Return the contents of all files under a directory, by relative path."""
    return {
        str(file.relative_to(path)): file.read_bytes() for file in path.rglob("*") if file.is_file()
    }


def repair(path: Path, server: str) -> RepairResult:
    """Repair a directory, and assert that it then passes the startup AOF check."""
    repaired = run.repair(path, agree=lambda _plan: True, server=server)
    assert not guarding.find_startup_problem(path, server)
    return repaired


def run_repair_json(path: Path, *options: str) -> dict[str, Any]:
    """Run `sturdis repair --json` and return the parsed output."""
    result = sturdis("repair", str(path), "--json", *options)
    report = json.loads(result.stdout)
    assert isinstance(report, dict)
    return report
