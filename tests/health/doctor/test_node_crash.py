"""Right after a crash a node still counts as ready. A stand-in plays the API server."""

import http.server
import json
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support import sights
from tests.support.running import sturdis

NO_ROUTE = (
    'Get "https://10.0.0.3:10250/containerLogs/redis/redis-0/redis": dial tcp 10.0.0.3:10250: '
    "connect: no route to host"
)

TO_THE_KUBELET = ("log", "exec", "portforward", "metrics")


@contextmanager
def api_server(*, hangs: bool, forwarded: list[str]) -> Iterator[str]:
    """Serve a healthy deployment; what must be forwarded to its node hangs, or fails."""
    state = sights.make_state()
    ended = threading.Event()
    objects = {
        "pods/redis-0": state.pod,
        "statefulsets/redis": state.stateful_set,
        f"nodes/{state.pod['spec']['nodeName']}": sights.node(state.pod["spec"]["nodeName"]),
    }

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            parts = self.path.partition("?")[0].split("/")
            status = 200
            body = {"kind": "Any", "gitVersion": "v1.34.0", "items": []}
            if parts[-1] in TO_THE_KUBELET:
                forwarded.append(parts[-1])
                if hangs:
                    ended.wait()
                    return
                status = 500
                body = {"kind": "Status", "message": NO_ROUTE}
            elif parts[-2] == "persistentvolumeclaims":
                body |= state.claim
            else:
                body |= objects.get("/".join(parts[-2:]), {})
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def log_message(self, *_words: object) -> None:
            """Say nothing."""

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            ended.set()
            server.shutdown()
            thread.join()


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [True, False], ids=["timeout", "no route"])
def test_blames_the_node_after_one_request_and_not_the_api_server(tmp_path, hangs):
    forwarded: list[str] = []
    with api_server(hangs=hangs, forwarded=forwarded) as address:
        config = {
            "clusters": [{"name": "there", "cluster": {"server": address}}],
            "users": [{"name": "nobody", "user": {}}],
            "contexts": [{"name": "there", "context": {"cluster": "there", "user": "nobody"}}],
        }
        (tmp_path / "config").write_text(json.dumps(config))
        env = os.environ | {"KUBECONFIG": str(tmp_path / "config")}
        result = sturdis("doctor", "--context", "there", "--json", env=env)
    assert result.returncode == 1, result.stderr + result.stdout
    (finding,) = json.loads(result.stdout)["findings"]
    assert finding["id"] == "node.unreachable"
    assert "--node-is-off" not in finding["do"]
    assert forwarded == ["log"]
