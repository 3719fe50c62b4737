"""Reading host facts from real and simulated /proc and /sys trees."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from sturdis.access.local import machine
from sturdis.model.facts import HostFacts, NotVisible, Unavailable
from tests.support.servers import start_server

MIB = 2**20
MEMINFO = """\
MemTotal:        1048576 kB
MemAvailable:     524288 kB
SwapFree:         262144 kB
CommitLimit:      786432 kB
Committed_AS:     262144 kB
HugePages_Total:       0
"""


@pytest.fixture
def fake_root(tmp_path: Path) -> Path:
    """A machine up for 1000 s with one process, 42, that is 100 s old."""
    ticks = 900 * os.sysconf("SC_CLK_TCK")
    files = {
        "proc/uptime": "1000.00 1900.00\n",
        "proc/42/stat": f"42 (redis) server) S {' '.join('0' * 18)} {ticks} 0 0\n",
        "proc/42/cgroup": "0::/pod/container\n",
        "proc/meminfo": MEMINFO,
        "proc/sys/vm/overcommit_memory": "1\n",
        "sys/kernel/mm/transparent_hugepage/enabled": "[always] madvise never\n",
        "sys/fs/cgroup/pod/container/memory.max": "max\n",
        "sys/fs/cgroup/pod/memory.max": f"{256 * MIB}\n",
    }
    for name, content in files.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
    (tmp_path / "proc/42/cwd").symlink_to("/")
    return tmp_path


def inspect_host(root: Path, pid: str = "42", age: str = "100", folder: str | None = "/"):
    return machine.inspect_server_host(
        {"process_id": pid, "uptime_in_seconds": age}, {"dir": folder} if folder else {}, root
    )


@pytest.mark.tier("embedded")
@pytest.mark.tier("proc")
def test_identifies_local_server_by_pid_and_uptime(tmp_path):
    with start_server(tmp_path) as server:
        info = server.info("server")
        host = machine.inspect_server_host(info, {"dir": str(tmp_path)})
        older = machine.inspect_server_host(
            info | {"uptime_in_seconds": "100000"}, {"dir": str(tmp_path)}
        )
        ended = machine.inspect_server_host(
            info | {"process_id": "99999999"}, {"dir": str(tmp_path)}
        )
    assert isinstance(host, HostFacts)
    assert older == machine.HOST_NOT_VISIBLE
    assert ended == machine.HOST_NOT_VISIBLE
    free = subprocess.run(
        ["df", "--output=avail", "--block-size=1", tmp_path],
        capture_output=True,
        text=True,
        check=True,
    )
    assert isinstance(host.disk_free, int)
    assert host.disk_free == pytest.approx(int(free.stdout.split()[1]), rel=0.2)
    assert isinstance(host.memory_limit, int)
    assert isinstance(host.available, int)
    assert host.available > 0
    assert 0 < host.memory_limit <= os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert host.overcommit in {"0", "1", "2"}
    if Path("/sys/kernel").exists():
        assert host.huge_pages in {"always", "madvise", "never"}


def test_huge_pages_are_invisible_without_sysfs(fake_root):
    shutil.rmtree(fake_root / "sys")
    host = inspect_host(fake_root)
    assert isinstance(host, HostFacts)
    assert isinstance(host.huge_pages, NotVisible)


def test_reads_linux_settings(fake_root):
    host = inspect_host(fake_root)
    assert isinstance(host, HostFacts)
    assert host.memory_limit == 256 * MIB
    assert host.limited_by == "its cgroup"
    assert host.available == 768 * MIB
    assert host.commit_room == 512 * MIB
    assert host.overcommit == "1"
    assert host.huge_pages == "always"


@pytest.mark.parametrize(
    ("cgroup", "limit", "expected"),
    [
        ("0::/", None, 1024 * MIB),
        ("0::/pod", f"{256 * MIB}", 256 * MIB),
        ("0::/pod", "max", 1024 * MIB),
        ("8:pids:/x\n4:cpu,memory:/pod", f"{128 * MIB}", 128 * MIB),
        ("4:memory:/pod", "9223372036854771712", 1024 * MIB),
    ],
)
def test_uses_smallest_memory_limit_in_cgroups_v1_and_v2(fake_root, cgroup, limit, expected):
    (fake_root / "proc/42/cgroup").write_text(cgroup)
    v1_path = "sys/fs/cgroup/memory/pod/memory.limit_in_bytes"
    v2_path = "sys/fs/cgroup/pod/memory.max"
    path = fake_root / (v1_path if "memory" in cgroup else v2_path)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(limit or "max")
    host = inspect_host(fake_root)
    assert isinstance(host, HostFacts)
    assert host.memory_limit == expected


@pytest.mark.parametrize(
    ("pid", "age"),
    [("43", "100"), ("42", "120"), ("", "100"), ("x", "100"), ("42", ""), ("../42", "100")],
)
def test_different_process_or_uptime_means_a_remote_server(fake_root, pid, age):
    assert isinstance(inspect_host(fake_root, pid, age), NotVisible)


def test_unreadable_facts_are_unknown_and_others_are_read(fake_root):
    (fake_root / "proc/meminfo").write_text("MemTotal: 1 kB\n")
    (fake_root / "proc/sys/vm/overcommit_memory").unlink()
    (fake_root / "sys/kernel/mm/transparent_hugepage/enabled").write_text("nothing")
    host = inspect_host(fake_root, folder=str(fake_root / "no-such-folder"))
    assert isinstance(host, HostFacts)
    for fact in (
        host.available,
        host.commit_room,
        host.overcommit,
        host.huge_pages,
        host.disk_free,
    ):
        assert isinstance(fact, Unavailable)
        assert fact.reason
    assert host.memory_limit == 1024
    assert isinstance(inspect_host(fake_root, folder=None), HostFacts)
