"""Unusual responses from the API server, or from a gateway in front of it."""

import json
import os
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from sturdis.access.kubernetes.pod import parse_inspect_output
from sturdis.access.kubernetes.streams import ExecResult
from sturdis.model.spec import Spec
from tests.support.cluster_objects import make_pod
from tests.support.http_servers import serving

PROGRAM = """
import sys
from sturdis.access.kubernetes import open_transaction
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.longhorn import SETTING_KIND
from sturdis.errors import ClusterError
from sturdis.model.manifests import POD, SECRET, STATEFUL_SET, Ref
with Cluster() as cluster:
    for call in sys.argv[1:]:
        try:
            print(ascii(eval(call)))
        except ClusterError as error:
            print(error.code)
"""
WATCH_HEAD = b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n"


def run_calls(folder, calls, responses):
    """Return the result of each call to a server that sends these raw responses in order."""
    remaining = iter(responses)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", "0")))
            self.wfile.write(next(remaining))

        do_DELETE = do_GET  # noqa: N815

    with serving(ThreadingHTTPServer(("127.0.0.1", 0), Handler)) as server:
        (folder / "config").write_text(
            f"clusters: [{{name: a, cluster: {{server: '127.0.0.1:{server.server_port}'}}}}]\n"
            "contexts: [{name: a, context: {cluster: a}}]\n"
            "current-context: a\n"
        )
        environ = os.environ | {"KUBECONFIG": str(folder / "config")}
        command = [sys.executable, "-c", PROGRAM, *calls]
        return subprocess.check_output(command, env=environ, text=True).splitlines()


def build_exec_response(**status):
    message = b"\x03" + json.dumps(status).encode()
    head = b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n"
    return head + bytes((0x82, len(message))) + message


def test_404_from_a_gateway_does_not_mean_that_an_object_is_missing(tmp_path):
    calls = (
        "cluster.get(Ref(SECRET, 'a', 'a'))",
        "cluster.delete(Ref(STATEFUL_SET, 'a', 'a'))",
        "cluster.get(Ref(SETTING_KIND, 'a', 'a'))",  # also the response if a CRD is not installed
    )
    responses = [b"HTTP/1.0 404 Not Found\r\n\r\n404 page not found\n"] * 3
    assert run_calls(tmp_path, calls, responses) == [*["cluster.unreachable"] * 2, "None"]


def test_killed_aof_check_is_unknown(tmp_path):
    calls = ["open_transaction.find(cluster, Ref(POD, 'a', 'a'), 'redis')"] * 2
    details = {"causes": [{"reason": "ExitCode", "message": "137"}]}
    responses = (
        build_exec_response(status="Success"),
        build_exec_response(reason="NonZeroExitCode", details=details),
    )
    finished, killed = run_calls(tmp_path, calls, responses)
    assert finished == "''"
    assert killed.startswith("Unavailable(")
    assert "137" in killed


@pytest.mark.parametrize(
    ("earlier", "note"),
    [((), "\x85"), ((WATCH_HEAD + b'{"type": "ADD',), ""), ((b"", WATCH_HEAD, b""), "")],
    ids=["unicode line break", "truncated event", "two separate disconnections"],
)
def test_watch_delivers_the_next_event(tmp_path, earlier, note):
    event = json.dumps({"type": "ADDED", "object": {"note": note}}, ensure_ascii=False)
    calls = ["next(cluster.watch(POD, 'a', seconds=60))['note']"]
    responses = (*earlier, WATCH_HEAD + f"{event}\n".encode())
    assert run_calls(tmp_path, calls, responses) == [ascii(note)]


def test_reads_a_memory_limit_that_kubernetes_stores_in_millibytes():
    pod = make_pod(Spec())
    pod["spec"]["containers"][0]["resources"] = {"limits": {"memory": "1288490188800m"}}  # 1.2Gi
    view = parse_inspect_output(ExecResult(0, b"reply PONG\n", b""), pod, "redis")
    assert view.machine.memory_limit == 1288490189
