"""Tests for the pod inspection script under the shells found in container images."""

import os
import shutil
import signal
import subprocess
from pathlib import Path
from subprocess import PIPE

import pytest

from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.streams import ExecResult
from sturdis.access.local import ports
from sturdis.model.facts import NotVisible, Unavailable
from sturdis.model.manifests import Manifest
from tests.support.servers import start_server

SHELLS = {"dash": ("dash",), "bash": ("bash", "--posix"), "busybox": ("busybox", "sh")}
MEBI = 1 << 20
UNLIMITED_V1 = 9223372036854771712
"""What version 1 of the cgroups writes where there is no limit."""

SHOWN = """\
limit {limit}
overcommit 1
huge_pages {pages}
disk {disk}
memory.MemTotal 8388608
memory.MemAvailable 4194304
memory.SwapFree 0
memory.CommitLimit 4194304
memory.Committed_AS 1048576
resolved 10.0.0.1
reply PONG
"""


def make_pod(limit: str | None = None) -> Manifest:
    resources = {"resources": {"limits": {"memory": limit}}} if limit else {}
    return {"spec": {"containers": [{"name": "other"}, {"name": "redis", **resources}]}}


def make_pod_view(
    *,
    limit: object = "max",
    pages: str = "always [madvise] never",
    disk: str = "10 4096",
    asked: str | None = None,
) -> kubernetes_pod.PodView:
    out = SHOWN.format(limit=limit, pages=pages, disk=disk).encode()
    view = kubernetes_pod.parse_inspect_output(ExecResult(0, out, b""), make_pod(asked), "redis")
    assert isinstance(view, kubernetes_pod.PodView)
    return view


every_shell = pytest.mark.parametrize(
    "shell", [name for name in SHELLS if shutil.which(SHELLS[name][0])]
)


@every_shell
@pytest.mark.tier("pod-tools")
def test_script_reads_machine_facts_in_every_shell(shell, tmp_path):
    argv = [*SHELLS[shell], "-c", kubernetes_pod.INSPECT_SCRIPT, "sh", "no..host", str(tmp_path)]
    result = subprocess.run(argv, capture_output=True, check=True)
    view = kubernetes_pod.parse_inspect_output(
        ExecResult(0, result.stdout, result.stderr), make_pod(), "redis"
    )
    assert isinstance(view, kubernetes_pod.PodView)
    machine = view.machine
    assert isinstance(machine.memory_limit, int)
    assert machine.memory_limit <= os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    assert isinstance(machine.available, int)
    assert isinstance(machine.commit_room, int)
    assert machine.overcommit == Path("/proc/sys/vm/overcommit_memory").read_text().strip()
    disk = os.statvfs(tmp_path)
    assert isinstance(machine.disk_free, int)
    assert 0 < machine.disk_free <= disk.f_blocks * disk.f_frsize
    assert view.asked.reply, "what redis-cli said, or the shell that found none"


@pytest.mark.tier("embedded")
@pytest.mark.tier("redis-server")
@every_shell
@pytest.mark.tier("pod-tools")
def test_retries_refused_connection(shell, tmp_path):
    port = ports.free_port()
    argv = [*SHELLS[shell], "-xc", kubernetes_pod.PING_SCRIPT, "sh", "127.0.0.1", "", str(port)]
    with subprocess.Popen(argv, stdout=PIPE, stderr=PIPE, text=True) as process:
        assert any("Connection refused" in line for line in process.stderr or ())
        process.send_signal(signal.SIGSTOP)  # however long the server takes to start
        with start_server(tmp_path, port=port):
            process.send_signal(signal.SIGCONT)
            assert process.communicate()[0].endswith("reply PONG\n")


@pytest.mark.parametrize(
    ("shown", "asked", "limit", "by"),
    [
        (256 * MEBI, None, 256 * MEBI, "its cgroup"),
        ("max", "128Mi", 128 * MEBI, "the container's limit"),
        (UNLIMITED_V1, "128Mi", 128 * MEBI, "the container's limit"),
        ("", None, 8 << 30, "the node's total memory"),
        ("max", None, 8 << 30, "the node's total memory"),
        (16 << 30, None, 8 << 30, "the node's total memory"),
    ],
)
def test_reports_smallest_memory_limit_and_its_source(shown, asked, limit, by):
    machine = make_pod_view(limit=shown, asked=asked).machine
    assert machine.memory_limit == limit
    assert machine.limited_by == by


def test_reports_facts_that_the_container_hides():
    assert make_pod_view().machine.huge_pages == "madvise"
    assert isinstance(make_pod_view(pages="").machine.huge_pages, NotVisible)
    assert make_pod_view(disk="10 4096").machine.disk_free == 40960
    odd = make_pod_view(disk="stat: unrecognized option: f").machine.disk_free
    assert odd == Unavailable("stat -f: stat: unrecognized option: f")


def test_failed_container_read_is_unknown_with_its_error():
    view = kubernetes_pod.parse_inspect_output(
        ExecResult(127, b"", b"sh: not found\n"), make_pod(), "redis"
    )
    assert view == Unavailable("the shell in the container failed: sh: not found")


@pytest.mark.parametrize(
    ("output", "reply"),
    [
        ({"reply": "PONG"}, "PONG"),
        ({"reply": ""}, "no reply within 12s"),
        ({}, "no reply within 12s"),
    ],
)
def test_reports_reply_timeout(output, reply):
    assert kubernetes_pod.parse_ping_output(output).reply == reply
