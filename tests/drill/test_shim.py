"""Tests for what the preloaded shim records and the faults it injects."""

import errno
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from random import Random

import pytest

from sturdis.drill.faults import power_cut
from sturdis.drill.local import shim
from sturdis.drill.local.rig import RigConfig
from sturdis.drill.local.shim import ControlField, DirectoryChangeKind, Shim
from tests.drill.rigs import start_rig
from tests.support.running import SERVERS
from tests.support.servers import wait_until

pytestmark = pytest.mark.tier("compiler")

PARTS = "appendonlydir"
INCREMENT = f"{PARTS}/appendonly.aof.1.incr.aof"


class Program:
    """Runs lines of Python in a data folder, with the shim between them and the system."""

    def __init__(self, folder: Path) -> None:
        self.data = folder / "data"
        (self.data / PARTS).mkdir(parents=True)
        self.shim = Shim(folder / "shim", self.data)

    def run(self, lines: str) -> str:
        environ = {**os.environ, **self.shim.environ()}
        text = f"import os, time\nname = {INCREMENT!r}\n{lines}"
        command = [sys.executable, "-S", "-c", text]
        result = subprocess.run(
            command, cwd=self.data, env=environ, capture_output=True, text=True, check=False
        )
        assert not result.stderr, result.stderr
        return result.stdout.strip()

    def covered(self, name: str = INCREMENT) -> int:
        stat = (self.data / name).stat()
        return self.shim.read_fsync_records()[stat.st_dev, stat.st_ino].synced


def make_rng(seed: int) -> Random:
    return Random(seed)  # noqa: S311  nothing is kept secret by it


@pytest.fixture
def preloaded(tmp_path):
    program = Program(tmp_path)
    yield program
    program.shim.close()


WRITE = """
file = os.open(name, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
os.write(file, bytes(600)); os.fdatasync(file); os.write(file, bytes(400))
"""


def test_tracks_synced_bytes(preloaded):
    before = time.time()
    preloaded.run(WRITE)
    assert preloaded.covered() == 600
    (file_state,) = preloaded.shim.read_fsync_records().values()
    assert file_state.increment
    assert file_state.under_way is None
    assert before <= file_state.began <= time.time()
    assert preloaded.shim.count(ControlField.COMPLETED) == 1


def test_truncation_lowers_the_synced_length(preloaded):
    preloaded.run(WRITE + "os.ftruncate(file, 100); os.write(file, bytes(900))")
    assert preloaded.covered() == 100


def test_emptied_file_has_no_synced_bytes(preloaded):
    preloaded.run(WRITE + "open(name, 'w').write('anew')")
    assert preloaded.covered() == 0


def test_ignores_files_in_other_directories(preloaded, tmp_path):
    preloaded.shim.fail_next_fsyncs(1)
    preloaded.run(f"name = {str(tmp_path / 'x.incr.aof')!r}" + WRITE)
    assert not preloaded.shim.read_fsync_records()
    assert preloaded.shim.count(ControlField.FAILURES) == 1


def test_fails_the_requested_number_of_fsyncs(preloaded):
    preloaded.shim.fail_next_fsyncs(2)
    output = preloaded.run("""
for name in ("appendonlydir/appendonly.aof.1.base.rdb", name, name, name):
    file = os.open(name, os.O_CREAT | os.O_WRONLY)
    try:
        os.fdatasync(file)
        print(0)
    except OSError as error:
        print(error.errno)
""")
    assert [int(code) for code in output.split()] == [0, errno.EIO, errno.EIO, 0]
    assert preloaded.shim.count(ControlField.FAILED) == 2
    assert preloaded.shim.count(ControlField.FAILURES) == 0


def test_failed_fsync_syncs_nothing(preloaded):
    preloaded.shim.fail_next_fsyncs(1)
    preloaded.run("""
file = os.open(name, os.O_CREAT | os.O_WRONLY)
os.write(file, bytes(10))
try:
    os.fsync(file)
except OSError:
    pass
""")
    assert preloaded.covered() == 0


def test_fsync_is_delayed_and_visible_in_progress(preloaded):
    preloaded.shim.set_fsync_delay(0.2, 0.3, seed=1)
    took = float(preloaded.run("began = time.time()" + WRITE + "print(time.time() - began)"))
    assert took >= 0.2
    assert 0.2 <= preloaded.shim.longest_fsync() <= took


def test_slow_fsync_ends_when_the_disk_is_fast_again(preloaded):
    preloaded.shim.set_fsync_delay(600, 600, seed=1)
    environ = {**os.environ, **preloaded.shim.environ()}
    text = f"import os\nname = {INCREMENT!r}\n{WRITE}"
    running = subprocess.Popen([sys.executable, "-c", text], cwd=preloaded.data, env=environ)
    wait_until(preloaded.shim.is_fsync_in_progress, "the fsync")
    assert preloaded.covered() == 0
    preloaded.shim.set_fsync_delay(0, 0, seed=1)
    assert running.wait(60) == 0
    assert preloaded.covered() == 600


def test_shifts_wall_clock_but_not_monotonic_clock(preloaded):
    script = "print(time.time(), time.clock_gettime(time.CLOCK_REALTIME), time.monotonic())"
    preloaded.shim.set_clock(-3600)
    *clocks, monotonic = map(float, preloaded.run(script).split())
    assert all(abs(time.time() - 3600 - clock) < 60 for clock in clocks)
    assert abs(time.monotonic() - monotonic) < 60


def test_kill_clears_operations_in_progress(preloaded):
    preloaded.shim.set_fsync_delay(600, 600, seed=1)
    environ = {**os.environ, **preloaded.shim.environ()}
    command = [sys.executable, "-S", "-c", f"import os\nname = {INCREMENT!r}\n{WRITE}"]
    running = subprocess.Popen(command, cwd=preloaded.data, env=environ)
    wait_until(preloaded.shim.is_fsync_in_progress, "the fsync")
    running.kill()
    running.wait()
    assert preloaded.shim.longest_fsync() > 0
    (preloaded.data / INCREMENT).unlink()
    preloaded.shim.refresh_records(durable=False)
    assert not preloaded.shim.is_fsync_in_progress()
    assert preloaded.shim.longest_fsync() == 0


RENAME = """
os.rename(name, name + ".new")
open(name, 'w').write('second')
os.rename(name, name + ".new")
os.unlink(name + ".new")
"""


def test_renames_are_revertible_until_the_directory_is_synced(preloaded):
    (preloaded.data / INCREMENT).write_text("first")
    preloaded.run(RENAME)
    changes = preloaded.shim.read_unsynced_changes()
    kinds = [
        DirectoryChangeKind.RENAMED,
        DirectoryChangeKind.MADE,
        DirectoryChangeKind.RENAMED,
        DirectoryChangeKind.REMOVED,
    ]
    assert [change.kind for change in changes] == kinds
    assert [change.kept is not None for change in changes] == [False, False, True, True]
    preloaded.run("os.fsync(os.open('appendonlydir', os.O_RDONLY))")
    assert not preloaded.shim.read_unsynced_changes()
    assert [path.name for path in (preloaded.data.parent / "shim").iterdir()] == ["shim"]


@pytest.mark.slow
def test_power_cut_reverts_renames_in_order(tmp_path):
    outcomes = set()
    for seed in range(25):
        program = Program(tmp_path / str(seed))
        increment = program.data / INCREMENT
        increment.write_text("first")
        program.run(RENAME)
        power_cut.simulate_power_cut(program.data, program.shim, make_rng(seed))
        names = sorted(path.name.rpartition(".aof")[2] for path in increment.parent.iterdir())
        new = increment.with_name(increment.name + ".new")
        first = [path for path in (increment, new) if path.exists() and path.read_text() == "first"]
        outcomes.add((*names, *(path.suffix for path in first)))
        assert not program.shim.read_unsynced_changes()
        program.shim.close()
    assert outcomes == {
        ("", ".aof"),  # as it was
        (".new", ".new"),  # renamed
        ("", ".new", ".new"),  # and another was made
        (".new",),  # which took its place
        (),  # and was removed
    }


@pytest.mark.slow
def test_power_cut_keeps_synced_bytes_and_part_of_the_rest(tmp_path):
    sizes = set()
    zeros = 0
    for seed in range(12):
        program = Program(tmp_path / str(seed))
        increment = program.data / INCREMENT
        program.run(WRITE.replace("bytes(", "b'x' * (") + "\nos.fsync(os.open('.', 0))")
        took = power_cut.simulate_power_cut(program.data, program.shim, make_rng(seed))
        left = increment.read_bytes()
        kept = left.rstrip(b"\0")
        assert kept == b"x" * len(kept)
        assert 600 <= len(kept) <= len(left) <= 1000
        assert took.lost == 1000 - len(kept)
        assert took.unsynced == 400
        assert program.covered() == len(left)  # nothing but what is on the disk is there now
        sizes.add(len(left))
        zeros += left != kept
        program.shim.close()
    assert len(sizes) > 4
    assert 0 < zeros < 12


def test_counts_never_synced_files(preloaded):
    preloaded.run("open(name, 'w').write('x' * 5000); os.fsync(os.open('.', 0))")
    took = power_cut.simulate_power_cut(preloaded.data, preloaded.shim, make_rng(1))
    assert took.unsynced == 5000
    assert took.lost == 5000 - len((preloaded.data / INCREMENT).read_bytes().rstrip(b"\0"))


@pytest.mark.slow
def test_unsynced_jobs_are_at_risk_and_lost_with_their_bytes(tmp_path):
    uuid = "00000000-0000-4000-8000-000000000000"
    seen: set[str] = set()
    for seed in range(8):
        program = Program(tmp_path / str(seed))
        program.run(f"""open(name, 'w').write('{{"uuid":"{uuid}"}}'); os.fsync(os.open('.', 0))""")
        took = power_cut.simulate_power_cut(program.data, program.shim, make_rng(seed))
        assert took.at_stake == 1
        assert took.jobs == ((uuid,) if took.lost else took.jobs)
        seen.update(took.jobs)
        program.shim.close()
    assert seen == {uuid}


def test_second_power_cut_loses_nothing_more(preloaded):
    preloaded.run(WRITE)
    power_cut.simulate_power_cut(preloaded.data, preloaded.shim, make_rng(1))
    left = [path.read_bytes() for path in (preloaded.data / PARTS).iterdir()]
    assert power_cut.simulate_power_cut(
        preloaded.data, preloaded.shim, make_rng(2)
    ) == power_cut.PowerCutLoss(0, 0, (), 0)
    assert [path.read_bytes() for path in (preloaded.data / PARTS).iterdir()] == left


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_shim_loads_in_every_server(server, tmp_path):
    with start_rig(tmp_path, RigConfig(server=server, preload=True)) as rig:
        assert rig.shim
        assert not shim.check_preload_support(rig.server.path)
        rig.call("SET", "a", "b")
        size = rig.find_last_incremental_aof().stat()
        covered = lambda: rig.shim.read_fsync_records()[size.st_dev, size.st_ino].synced  # noqa: E731
        wait_until(lambda: covered() == size.st_size, "the next fsync")
        rig.shim.set_clock(3600)
        ahead = int(rig.call("TIME")[0]) - time.time()  # type: ignore[index, arg-type]
        assert 3500 < ahead < 3700


def test_missing_program_cannot_use_the_shim(tmp_path):
    assert not shim.check_preload_support(sys.executable)
    assert "No such file" in shim.check_preload_support(str(tmp_path / "nothing"))


@pytest.mark.tier("busybox")
def test_static_program_cannot_use_the_shim():
    busybox = shutil.which("busybox")
    assert busybox
    assert "statically linked" in shim.check_preload_support(busybox)
