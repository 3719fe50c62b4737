"""Run Prometheus outside the cluster, with the config that its operator generates."""

import base64
import contextlib
import gzip
import json
import re
import socket
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests import tiers
from tests.cluster.clusters import Cluster
from tests.cluster.machine import monitoring, processes
from tests.cluster.machine.credentials import CA
from tests.cluster.machine.places import SERVER

NAME = "main"
VERSION = "v2.53.3"
"""The Prometheus version for which the operator generates configuration."""
RULES = "/etc/prometheus/rules/"
"""The rules directory in an operator-managed pod."""
VARIABLES = {"POD_NAME": f"prometheus-{NAME}-0", "SHARD": "0"}
"""Variables that an operator-managed pod substitutes into its config at startup."""


@dataclass(frozen=True)
class Prometheus:
    """A running Prometheus server."""

    url: str
    folder: Path

    def ask(self, path: str, **parameters: str) -> Any:
        """Call the HTTP API and return the response's data."""
        query = urllib.parse.urlencode(parameters)
        with urllib.request.urlopen(f"{self.url}/api/v1/{path}?{query}", timeout=30) as response:
            return json.load(response)["data"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Evaluate an instant query."""
        samples: list[dict[str, Any]] = self.ask("query", query=expression)["result"]
        return samples

    def alerts(self) -> dict[str, str]:
        """Return the state of each alert that is pending or fires."""
        return {
            alert["labels"]["alertname"]: alert["state"] for alert in self.ask("alerts")["alerts"]
        }


@contextlib.contextmanager
def run_prometheus(
    cluster: Cluster, namespace: str, folder: Path, waits: str
) -> Iterator[Prometheus]:
    """Run a Prometheus server that monitors one namespace and the kubelets.

    Args:
        cluster: Where.
        namespace: Of what it watches, and of the resource that asks the operator for it.
        folder: Of the configuration and the data.
        waits: How long a condition must hold until its alert fires, in the copy of our rules that
            this server reads. The real ones are minutes long, which promtool's tests check.
    """
    kubelets = monitoring.KUBELETS[0]
    with _create_reader_account(cluster, namespace, kubelets, folder / "token") as token:
        cluster.apply(
            _resource(namespace, token, {}), _build_kubelet_monitor(), namespace=namespace
        )
        cluster.kubectl("wait", "-n", namespace, f"secret/prometheus-{NAME}", "--for=create")
        processes.wait(
            "the operator has both monitors", lambda: _has_both_monitors(cluster, namespace)
        )
        _write_configuration(cluster, namespace, folder, waits)
        with _start_server(folder) as server:
            yield server


@contextlib.contextmanager
def declare_prometheus(
    cluster: Cluster, namespace: str, watched: str, labels: dict[str, str], folder: Path
) -> Iterator[None]:
    """Create a Prometheus resource that selects another namespace's monitors and rules by label."""
    with _create_reader_account(cluster, namespace, watched, folder / "token") as token:
        cluster.apply(_resource(watched, token, labels), namespace=namespace)
        cluster.kubectl("wait", "-n", namespace, f"secret/prometheus-{NAME}", "--for=create")
        yield


@contextlib.contextmanager
def run_declared_prometheus(cluster: Cluster, namespace: str, folder: Path) -> Iterator[Prometheus]:
    """Run a server on the operator's current configuration, but scrape every 2 seconds."""
    _write_configuration(cluster, namespace, folder, "1m")
    file = folder / "prometheus.yaml"
    file.write_text(re.sub(r"(scrape_(?:interval|timeout)): .*", r"\1: 2s", file.read_text()))
    with _start_server(folder) as server:
        yield server


def configuration(cluster: Cluster, namespace: str) -> str:
    """Return the configuration that the operator made."""
    secret = cluster.get("secret", "-n", namespace, f"prometheus-{NAME}")
    return gzip.decompress(base64.b64decode(secret["data"]["prometheus.yaml.gz"])).decode()


def rules(cluster: Cluster, namespace: str) -> dict[str, str]:
    """Return the rule files that the operator made: name to text."""
    rule_files: dict[str, str] = cluster.get(
        "configmap", "-n", namespace, f"prometheus-{NAME}-rulefiles-0"
    ).get("data", {})
    return rule_files


@contextlib.contextmanager
def _create_reader_account(
    cluster: Cluster, namespace: str, watched: str, token: Path
) -> Iterator[Path]:
    """Create a service account for target discovery, and yield its token file."""
    cluster.kubectl("create", "serviceaccount", "-n", namespace, "prometheus")
    for where in (namespace, watched):
        cluster.kubectl(
            "create", "rolebinding", "-n", where, f"{namespace}-prometheus", "--clusterrole=view",
            f"--serviceaccount={namespace}:prometheus",
        )  # fmt: skip
    token.touch(mode=0o600)
    token.write_text(cluster.kubectl("create", "token", "-n", namespace, "prometheus"))
    try:
        yield token
    finally:
        cluster.kubectl(
            "delete", "rolebinding", "-n", watched, f"{namespace}-prometheus", "--ignore-not-found"
        )


def _resource(namespace: str, token: Path, labels: dict[str, str]) -> dict[str, Any]:
    selector = {"matchLabels": labels} if labels else {}
    here = {"matchLabels": {"kubernetes.io/metadata.name": namespace}}
    return {
        "apiVersion": "monitoring.coreos.com/v1",
        "kind": "Prometheus",
        "metadata": {"name": NAME},
        "spec": {
            "replicas": 0,
            "version": VERSION,
            "evaluationInterval": "1s",
            "serviceMonitorSelector": selector,
            "serviceMonitorNamespaceSelector": here,
            "podMonitorSelector": selector,
            "podMonitorNamespaceSelector": here,
            "ruleSelector": selector,
            "ruleNamespaceSelector": here,
            # It runs outside of the cluster.
            "apiserverConfig": {
                "host": SERVER,
                "authorization": {"credentialsFile": str(token)},
                "tlsConfig": {"caFile": str(CA)},
            },
        },
    }


def _build_kubelet_monitor() -> dict[str, Any]:
    """Return a kubelet ServiceMonitor like the one in the Prometheus stack."""
    where, name = monitoring.KUBELETS
    return {
        "apiVersion": "monitoring.coreos.com/v1",
        "kind": "ServiceMonitor",
        "metadata": {"name": "kubelet"},
        "spec": {
            "namespaceSelector": {"matchNames": [where]},
            "selector": {"matchLabels": {"app.kubernetes.io/name": name}},
            "endpoints": [
                {
                    "port": "https-metrics",
                    "scheme": "https",
                    "honorLabels": True,
                    "tlsConfig": {"insecureSkipVerify": True},
                }
            ],
        },
    }


def _has_both_monitors(cluster: Cluster, namespace: str) -> bool:
    config = configuration(cluster, namespace)
    return all(f"serviceMonitor/{namespace}/{name}/0" in config for name in ("redis", "kubelet"))


def _write_configuration(cluster: Cluster, namespace: str, folder: Path, waits: str) -> None:
    """Write what the operator's pod would have mounted, with paths of this machine in it."""
    config = configuration(cluster, namespace)
    for name, value in VARIABLES.items():
        config = config.replace(f"$({name})", value)
    (folder / "prometheus.yaml").write_text(config.replace(RULES, f"{folder}/"))
    below = folder / f"prometheus-{NAME}-rulefiles-0"
    below.mkdir()
    for name, text in rules(cluster, namespace).items():
        (below / name).write_text(re.sub(r"(?m)^(\s*)for: .*$", rf"\g<1>for: {waits}", text))


@contextlib.contextmanager
def _start_server(folder: Path) -> Iterator[Prometheus]:
    program = tiers.prometheus()
    assert program is not None
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    command = [
        program, f"--config.file={folder}/prometheus.yaml", f"--storage.tsdb.path={folder}/data",
        f"--web.listen-address={address}", "--log.level=warn",
    ]  # fmt: skip
    log = folder / "log"
    with (
        log.open("w") as log_file,
        subprocess.Popen(command, stdout=log_file, stderr=log_file) as process,
    ):
        try:
            server = Prometheus(f"http://{address}", folder)
            processes.wait("Prometheus serves", lambda: _is_ready(server, process, log))
            yield server
        finally:
            process.terminate()


def _is_ready(server: Prometheus, process: subprocess.Popen[bytes], log: Path) -> bool:
    assert process.poll() is None, log.read_text()
    try:
        with urllib.request.urlopen(f"{server.url}/-/ready", timeout=5) as response:
            return bool(response.status == 200)
    except OSError:
        return False
