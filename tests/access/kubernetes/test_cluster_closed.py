"""A watch that is cut off by the end of its connection, from another thread."""

import contextlib
import http.server
import os
import ssl
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.access.kubernetes.api import Cluster
from sturdis.errors import ClusterError
from sturdis.model.manifests import POD
from tests.support.servers import wait_until
from tests.support.tls_servers import Authority

EVENT = b'{"type": "ADDED", "object": {"metadata": {"name": "redis-0"}}}\n'
FILES = 64
"""More than there are descriptors that closing could set free."""


class ApiServer(http.server.ThreadingHTTPServer):
    """Reports one pod to each watch, then nothing until `end` is set."""

    daemon_threads = True

    def __init__(self, files: tuple[str, str]) -> None:
        super().__init__(("127.0.0.1", 0), Watch)
        self.end = threading.Event()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*files)
        self.socket = context.wrap_socket(self.socket, server_side=True)


class Watch(http.server.BaseHTTPRequestHandler):
    server: ApiServer

    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        with contextlib.suppress(OSError):
            self.wfile.write(EVENT)
            self.server.end.wait()
            self.wfile.write(EVENT)

    def log_message(self, *_words: object) -> None:
        """Print nothing."""


@pytest.fixture
def api_server(tmp_path: Path) -> Iterator[ApiServer]:
    authority = Authority(tmp_path / "tls")
    with ApiServer(authority.certificate("server", "127.0.0.1")) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        config = tmp_path / "config"
        config.write_text(
            f"""\
apiVersion: v1
kind: Config
clusters:
- name: there
  cluster:
    server: https://127.0.0.1:{server.server_port}
    certificate-authority: {authority.ca}
users: [{{name: nobody, user: {{}}}}]
contexts: [{{name: there, context: {{cluster: there, user: nobody}}}}]
current-context: there
"""
        )
        before = os.environ.get("KUBECONFIG")
        os.environ["KUBECONFIG"] = str(config)
        yield server
        os.environ.pop("KUBECONFIG")
        os.environ |= {"KUBECONFIG": before} if before else {}
        server.end.set()
        server.shutdown()
        thread.join()


@pytest.mark.tier("proc")
def test_closed_watch_never_writes_to_a_reused_descriptor(api_server):
    seen = threading.Semaphore(0)
    errors: list[str] = []

    def watch() -> None:
        try:
            for _pod in cluster.watch(POD, "redis", seconds=60.0):
                seen.release()
        except ClusterError as error:
            errors.append(error.code)

    with Cluster() as cluster:
        thread = threading.Thread(target=watch)
        thread.start()
        seen.acquire()
        waits_in = Path(f"/proc/self/task/{thread.native_id}/wchan")
        wait_until(lambda: "poll" in waits_in.read_text(), "a thread that waits for the next event")
    with contextlib.ExitStack() as opened:
        files = [opened.enter_context(tempfile.TemporaryFile()) for _number in range(FILES)]
        api_server.end.set()
        thread.join()
        assert [file.seek(0, os.SEEK_END) for file in files] == [0] * FILES
    assert errors == ["cluster.lost"]
