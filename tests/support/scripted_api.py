"""A stand-in for a Kubernetes API server, whose responses a test chooses."""

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.model.manifests import Manifest
from tests.support.http_servers import serving
from tests.support.servers import LOOPBACK


@contextmanager
def scripted_cluster(folder: Path, respond: Callable[[str], bytes]) -> Iterator[Cluster]:
    """Yield a client of a server that sends `respond(url)`, and make it the current context."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", "0")))
            self.wfile.write(respond(self.path))

        do_PATCH = do_GET  # noqa: N815

    with serving(ThreadingHTTPServer((LOOPBACK, 0), Handler)) as server:
        address = f"http://{LOOPBACK}:{server.server_port}"
        (folder / "kubeconfig").write_text(
            f"clusters: [{{name: a, cluster: {{server: '{address}'}}}}]\n"
            "contexts: [{name: a, context: {cluster: a}}]\n"
            "current-context: a\n"
        )
        os.environ["KUBECONFIG"] = str(folder / "kubeconfig")  # each test has its own environment
        with Cluster() as cluster:
            yield cluster


def build_json_response(body: Manifest, status: int = 200) -> bytes:
    """Return a response with one line of JSON, such as an object or an event of a watch."""
    head = f"HTTP/1.0 {status} \r\nContent-Type: application/json\r\n\r\n"
    return f"{head}{json.dumps(body)}\n".encode()


def build_exec_response(out: bytes = b"", err: bytes = b"", exit_code: int = 0) -> bytes:
    """Return the response for a command in a pod. Each output must be under 125 bytes."""
    causes = [{"reason": "ExitCode", "message": str(exit_code)}]
    failure = {"reason": "NonZeroExitCode", "details": {"causes": causes}}
    status = json.dumps(failure if exit_code else {"status": "Success"}).encode()
    messages = {streams.STDOUT: out, streams.STDERR: err, streams.STATUS_CHANNEL: status}
    frames = (bytes((0x82, len(data) + 1, channel)) + data for channel, data in messages.items())
    return b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n" + b"".join(frames)
