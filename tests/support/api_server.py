"""A stand-in for a Kubernetes API server that can only be read: discovery, get and list."""

import contextlib
import http.server
import json
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from sturdis.model.manifests import Manifest

GROUPS = {
    "/api/v1": ("ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service"),
    "/apis/apps/v1": ("DaemonSet", "Deployment", "StatefulSet"),
    "/apis/monitoring.coreos.com/v1": ("PrometheusRule", "ServiceMonitor"),
    "/apis/networking.k8s.io/v1": ("NetworkPolicy",),
    "/apis/policy/v1": ("PodDisruptionBudget",),
}
NOT_FOUND = {"apiVersion": "v1", "kind": "Status", "reason": "NotFound", "code": 404}


def _plural(kind: str) -> str:
    return f"{kind.lower()}s"


def _build_response(url: str, held: Sequence[Manifest], *, by_namespace: bool) -> Manifest:
    path = urlsplit(url).path
    query = parse_qs(urlsplit(url).query)
    if path == "/version":
        return {"major": "1", "minor": "31", "gitVersion": "v1.31.0"}
    if path == "/api":
        return {"versions": ["v1"]}
    if path == "/apis":
        names = [group.split("/")[2] for group in GROUPS if group.startswith("/apis/")]
        versions = {name: [{"groupVersion": f"{name}/v1", "version": "v1"}] for name in names}
        return {"groups": [{"name": name, "versions": versions[name]} for name in names]}
    if path in GROUPS:
        kinds = [{"name": _plural(kind), "kind": kind, "namespaced": True} for kind in GROUPS[path]]
        return {"groupVersion": path.split("/", 2)[2], "resources": kinds}
    below = path.partition("/v1/")[2].split("/")
    plural, *name = below[2:] if below[0] == "namespaces" and below[2:] else below
    matches = [manifest for manifest in held if _plural(manifest["kind"]) == plural]
    if by_namespace and below[0] == "namespaces":
        matches = [item for item in matches if item["metadata"]["namespace"] == below[1]]
    if name:
        return next(
            (manifest for manifest in matches if [manifest["metadata"]["name"]] == name), NOT_FOUND
        )
    pairs = [pair for text in query.get("labelSelector", ()) for pair in text.split(",")]
    labels = dict(pair.split("=") for pair in pairs).items()
    items = [
        manifest for manifest in matches if labels <= manifest["metadata"].get("labels", {}).items()
    ]
    return {"kind": "List", "metadata": {}, "items": items}


@contextlib.contextmanager
def serve_objects(
    held: Sequence[Manifest], folder: Path, *, by_namespace: bool = False
) -> Iterator[Path]:
    """Serve objects, by default in every namespace; give a kubeconfig with the context `there`."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            response = _build_response(self.path, held, by_namespace=by_namespace)
            body = json.dumps(response).encode()
            if "watch=" in self.path:  # nothing ever changes
                body = b""
                threading.Event().wait(
                    int(parse_qs(urlsplit(self.path).query)["timeoutSeconds"][0])
                )
            self.send_response(response.get("code", 200))
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_args: object) -> None:
            """Suppress request logging."""

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        address = f"http://127.0.0.1:{server.server_port}"
        (folder / "kubeconfig").write_text(
            f'clusters: [{{name: there, cluster: {{server: "{address}"}}}}]\n'
            "users: [{name: nobody, user: {}}]\n"
            "contexts: [{name: there, context: {cluster: there, user: nobody}}]\n"
            "current-context: there\n"
        )
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield folder / "kubeconfig"
        finally:
            server.shutdown()
