"""A repair that is killed at any moment leaves the old set or the new one, and the next ends it."""

import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from tests import matrix
from tests.support import damaged, preloaded, self_killing
from tests.support.damaged import MANIFEST
from tests.support.servers import WAIT_TIMEOUT_SECONDS

pytestmark = pytest.mark.tier("embedded")
EMBEDDED = matrix.ROWS[3].server


def repair_in_child(
    data: Path, kill_at: int, by: int = signal.SIGKILL
) -> subprocess.CompletedProcess[str]:
    """Repair in a process that kills itself before its change number `kill_at`; 0: never."""
    args = (str(data), str(kill_at), str(int(by)))
    program = f"{self_killing.__name__}:main"
    return preloaded.run(args, seconds=WAIT_TIMEOUT_SECONDS, program=program)


def list_copies(data: Path) -> list[Path]:
    return list(data.parent.glob("data.before-repair-*"))


@pytest.mark.slow
def test_killed_repair_is_atomic_and_resumable(tmp_path):
    hurt = tmp_path / "hurt/data"
    hurt.parent.mkdir()
    damaged.make_damaged_dir(hurt, EMBEDDED)
    old = damaged.read_files(hurt)
    reference = tmp_path / "whole/data"
    shutil.copytree(hurt, reference)
    count = int(repair_in_child(reference, 0).stdout)
    assert count > 15
    seen = set()
    for number in range(1, count + 1):
        data = tmp_path / f"{number}/data"
        shutil.copytree(hurt, data)
        assert repair_in_child(data, number).returncode == -9, number
        require_one_of(data, hurt, reference)
        ended = damaged.repair(data, EMBEDDED)
        seen.add((ended.is_applied, ended.finished))
        assert damaged.read_files(reference).keys() == damaged.read_files(data).keys(), number
        require_one_of(data, reference, reference)
        assert old in [damaged.read_files(path) for path in list_copies(data)], number
        assert not [path for path in list_copies(data) if path.suffix == ".partial"], number
        shutil.rmtree(data.parent)
    assert seen == {(True, False), (False, True)}


def require_one_of(data: Path, *sets: Path) -> None:
    """Make sure that a folder is led by one of two manifests, and has the files that it names."""
    manifest = (data / MANIFEST).read_bytes()
    leading = next(path for path in sets if (path / MANIFEST).read_bytes() == manifest)
    for line in manifest.splitlines():
        name = f"appendonlydir/{line.split()[1].decode()}"
        assert (data / name).read_bytes() == (leading / name).read_bytes(), name


@pytest.mark.slow
@pytest.mark.parametrize("number", [2, 15])
def test_interrupted_repair_is_atomic(number, tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    assert "KeyboardInterrupt" in repair_in_child(data, number, signal.SIGINT).stderr
    damaged.repair(data, EMBEDDED)
    assert not damaged.repair(data, EMBEDDED).plan.is_needed
