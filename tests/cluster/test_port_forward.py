"""Port forwarding to a pod, and running commands in it."""

import hashlib
import os
import socket
import stat
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster as Api
from sturdis.access.kubernetes.port_forward import PortForward
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import ClusterError
from sturdis.model.address import Address
from sturdis.model.manifests import POD, Ref
from sturdis.model.replies import as_text
from tests.cluster import pods
from tests.cluster.clusters import Cluster

pytestmark = pytest.mark.xdist_group("port forward")

IMAGE = "redis:8.0.2"
SECONDS = 60.0
MEBI = 1 << 20


@pytest.fixture(scope="module")
def server(cluster: Cluster) -> Iterator[Ref]:
    """Give a bare server in a pod, without a set that would make it anew."""
    with cluster.namespace(f"sturdis-{os.getpid()}") as namespace:
        start(cluster, namespace)
        yield Ref(POD, "server", namespace)


def start(cluster: Cluster, namespace: str) -> None:
    args = ("redis-server", "--protected-mode", "no", "--save", "")
    ready = {"exec": {"command": ["redis-cli", "ping"]}, "periodSeconds": 1}
    redis = pods.container("redis", IMAGE, *args, readinessProbe=ready)
    cluster.apply(pods.pod("server", redis), namespace=namespace)
    cluster.wait_ready(namespace, "server")


@pytest.fixture
def api(cluster: Cluster) -> Iterator[Api]:
    with Api(cluster.context) as client:
        yield client


@pytest.fixture
def forward(api: Api, server: Ref) -> Iterator[PortForward]:
    with PortForward(api, server, 6379) as tunnel:
        yield tunnel


def get_address(forward: PortForward) -> Address:
    return Address("", path=forward.path)


def test_port_forward_transfers_all_bytes_in_both_directions(forward):
    payload = os.urandom(16 * MEBI)
    with RedisConnection(get_address(forward), reply_seconds=SECONDS) as conn:
        assert conn.call("SET", "large", payload) == b"OK"
        held = conn.call("GET", "large")
    assert isinstance(held, bytes)
    assert hashlib.sha256(held).digest() == hashlib.sha256(payload).digest()


def test_port_forward_handles_concurrent_connections(forward):
    replies: list[str] = []

    def ask(number: int) -> None:
        with RedisConnection(get_address(forward), reply_seconds=SECONDS) as conn:
            replies.extend(as_text(conn.call("ECHO", f"{number}.{turn}")) for turn in range(20))

    threads = [threading.Thread(target=ask, args=(number,)) for number in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(replies) == sorted(f"{n}.{t}" for n in range(12) for t in range(20))


def test_slow_reader_gets_all_data_without_blocking_others(forward):
    with RedisConnection(get_address(forward), reply_seconds=SECONDS) as conn:
        conn.call("SET", "large", b"x" * (8 * MEBI))
        with socket.socket(socket.AF_UNIX) as slow:
            slow.connect(forward.path)
            slow.sendall(b"GET large\r\n" * 4)
            assert conn.call("PING") == b"PONG"
            remaining = 4 * (len(f"${8 * MEBI}\r\n") + 8 * MEBI + 2)
            while remaining > 0:
                remaining -= len(slow.recv(min(remaining, 1 << 16)))
    assert remaining == 0


def test_delivers_data_sent_before_the_server_closed(forward):
    with RedisConnection(get_address(forward), reply_seconds=SECONDS) as conn:
        conn.call("SET", "large", b"x" * (4 * MEBI))
    with socket.socket(socket.AF_UNIX) as leaving:
        leaving.connect(forward.path)
        leaving.sendall(b"GET large\r\nQUIT\r\n")
        with leaving.makefile("rb") as replies:
            assert len(replies.read()) == len(f"${4 * MEBI}\r\n") + 4 * MEBI + len("\r\n+OK\r\n")


def test_no_other_user_reaches_the_forwarded_port(forward):
    assert stat.S_IMODE(Path(forward.path).parent.stat().st_mode) == 0o700


def test_close_ends_connections_and_cleans_up(api, server):
    before = set(threading.enumerate())
    with PortForward(api, server, 6379) as forward:
        conn = RedisConnection(get_address(forward), reply_seconds=SECONDS)
        idle = socket.socket(socket.AF_UNIX)
        idle.connect(forward.path)
        # Wait until it is forwarded: the kernel resets a connection that was never accepted.
        idle.sendall(b"PING\r\n")
        assert idle.recv(len(b"+PONG\r\n"), socket.MSG_WAITALL) == b"+PONG\r\n"
        assert conn.call("PING") == b"PONG"
    assert idle.recv(1) == b""
    idle.close()
    conn.close()
    assert set(threading.enumerate()) == before
    assert not Path(forward.path).parent.exists()


def test_pod_that_is_replaced_is_found_again(cluster, api, server, forward):
    with RedisConnection(get_address(forward), reply_seconds=SECONDS) as conn:
        conn.call("SET", "mine", "1")
    cluster.kubectl("delete", "pod", "server", "-n", server.namespace)
    with socket.socket(socket.AF_UNIX) as gone:
        gone.connect(forward.path)
        assert gone.recv(1) == b""
    assert forward.refusal is not None
    assert forward.refusal.code == "cluster.not_found"
    start(cluster, server.namespace)
    with RedisConnection(get_address(forward), reply_seconds=SECONDS) as conn:
        assert conn.call("PING") == b"PONG"
        assert conn.call("GET", "mine") is None


def test_closed_port_is_rejected_with_a_reason(api, server):
    with PortForward(api, server, 1) as forward:
        with socket.socket(socket.AF_UNIX) as nobody:
            nobody.connect(forward.path)
            assert nobody.recv(1) == b""
        assert forward.refusal is not None
        assert forward.refusal.why == "nothing is listening on that port in the pod"


def test_exec_returns_status_stdout_and_stderr(api, server):
    script = "printf out; printf err >&2; exit 7"
    result = streams.exec_in_pod(api, server, "redis", ["sh", "-c", script], seconds=SECONDS)
    assert result == streams.ExecResult(7, b"out", b"err")


def test_exec_uses_no_shell(api, server):
    args = ["printf", "%s|", "a b", "$HOME", "'", "ü&x=1", ""]
    result = streams.exec_in_pod(api, server, "redis", args, seconds=SECONDS)
    assert result == streams.ExecResult(0, "a b|$HOME|'|ü&x=1||".encode(), b"")


def test_long_output_is_complete(api, server):
    command = ["head", "-c", str(5 * MEBI), "/dev/zero"]
    result = streams.exec_in_pod(api, server, "redis", command, seconds=SECONDS)
    assert result.status == 0
    assert len(result.out) == 5 * MEBI


def test_hanging_program_times_out(api, server):
    with pytest.raises(ClusterError) as exc_info:
        streams.exec_in_pod(api, server, "redis", ["sleep", "1000"], seconds=0.5)
    assert exc_info.value.code == "cluster.lost"


def test_endless_output_is_cut_off(api, server):
    with pytest.raises(ClusterError) as exc_info:
        streams.exec_in_pod(api, server, "redis", ["cat", "/dev/zero"], seconds=SECONDS)
    assert "16 MiB" in exc_info.value.why


@pytest.mark.parametrize("container", ["redis", "other"])
def test_reports_missing_program_or_container(api, server, container):
    with pytest.raises(ClusterError) as exc_info:
        streams.exec_in_pod(api, server, container, ["no-such-program"], seconds=SECONDS)
    assert exc_info.value.code == "cluster.refused"
    assert ("no-such-program" if container == "redis" else "other") in exc_info.value.why
