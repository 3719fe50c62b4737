"""Helpers for deploying a config to a temporary namespace and running `verify`."""

import contextlib
import json
import re
import secrets
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sturdis.model.render import metadata, objects
from sturdis.model.spec import Spec, load
from tests.cluster.clusters import Cluster
from tests.support.running import sturdis
from tests.support.servers import wait_until

IMAGE = "redis:8.0.2"
POD = "redis-0"
SECRET = "redis-auth"

SENTINEL_VIEW = """
export REDISCLI_AUTH="$STURDIS_PASSWORD"
for subcommand in master replicas sentinels; do
  timeout 2 redis-cli --user sturdis -p 26379 sentinel "$subcommand" "$1"
done
"""
"""Prints what a pod's sentinel knows about the master named $1, with names and values on
alternating lines."""


@dataclass(frozen=True)
class RunningDeployment:
    """A running test deployment."""

    cluster: Cluster
    namespace: str
    file: Path
    passwords: tuple[str, ...] = ()

    @property
    def spec(self) -> Spec:
        return load.load_spec(self.file)

    def kubectl(self, *args: str) -> str:
        return self.cluster.kubectl("-n", self.namespace, *args)

    def delete_pods(self, *args: str) -> None:
        self.cluster.delete_pods(self.namespace, *args)

    def get(self, *args: str) -> Any:
        return self.cluster.get("-n", self.namespace, *args)

    def apply(self) -> None:
        """Apply all manifests, overwriting any conflicting changes."""
        listed = {
            "apiVersion": "v1",
            "kind": "List",
            "items": list(objects.deployment(self.spec).values()),
        }
        self.cluster.kubectl(
            "apply", "--server-side", "--force-conflicts", "--field-manager=sturdis", "-f", "-",
            "--validate=false",  # the API server does, and kubectl would read all schemas for it
            given=json.dumps(listed),
        )  # fmt: skip

    def with_spec(self, **changes: str) -> Path:
        """Write a copy of the config file with the given keys changed."""
        text = self.file.read_text()
        for key, value in changes.items():
            text = re.sub(rf"(?m)^{key}: .*$", f"{key}: {value}", text)
        other = self.file.with_name(f"other-{secrets.token_hex(4)}.yaml")
        other.write_text(text)
        return other

    def sturdis(
        self, verb: str, *args: str, context: str = "", spec: Path | None = None, **options: Any
    ) -> subprocess.CompletedProcess[str]:
        """Run a Sturdis subcommand against the deployment."""
        where = ("--context", context or self.cluster.context, "--spec", str(spec or self.file))
        return sturdis(verb, *where, *args, timeout=300, **options)

    def wait_for_sentinels(self) -> None:
        """Wait until all pods are ready, and their sentinels see the same complete deployment."""
        pods = [f"redis-{number}" for number in range(3)]
        self.cluster.wait_ready(self.namespace, *pods, timeout="300s")

        def sentinels_agree() -> bool:
            masters = {self._settled_master(pod) for pod in pods}
            return len(masters) == 1 and None not in masters

        wait_until(sentinels_agree, "the sentinels to see all members", every=1)

    def _settled_master(self, pod: str) -> str | None:
        """Return the master's IP address, or None if the pod's sentinel misses any member."""
        in_pod = ("-n", self.namespace, "exec", pod, "-c", "redis", "--")
        script = ("sh", "-c", SENTINEL_VIEW, "sh", f"{self.namespace}.redis")
        view = self.cluster.try_kubectl(*in_pod, *script).stdout

        def values(field: str) -> list[str]:
            return re.findall(rf"(?m)^{field}\n(.*)", view)

        all_are_up = values("flags") == ["master", "slave", "slave", "sentinel", "sentinel"]
        replicas_follow = values("master-link-status") == ["ok", "ok"]
        can_be_promoted = "0" not in values("slave-priority")
        return values("ip")[0] if all_are_up and replicas_follow and can_be_promoted else None

    def assert_passes_verify(self) -> None:
        """Run `verify` once. Pods may share a node, because our pools have only two nodes each."""
        nodes = {self.get("pod", f"redis-{number}")["spec"].get("nodeName") for number in range(3)}
        expected = {"cluster.placement": "warn"} if len(nodes) < 3 else {}
        not_passed = self.verify().not_passed
        assert not_passed == expected, not_passed

    def verify(self, *args: str, **kwargs: Any) -> "VerifyResult":
        """Run `verify` on the deployment and return its result."""
        result = self.sturdis("verify", "--json", *args, **kwargs)
        assert result.returncode in {0, 1, 3}, result.stdout + result.stderr
        checks = {entry["id"]: entry for entry in json.loads(result.stdout)["checks"]}
        return VerifyResult(result.returncode, checks, result.stderr)


@dataclass(frozen=True)
class VerifyResult:
    """The result of a `verify` run."""

    status: int
    checks: dict[str, dict[str, str]]
    aside: str

    @property
    def not_passed(self) -> dict[str, str]:
        """The checks that did not pass, ignoring known vulnerabilities and missing Prometheus."""
        return {
            check: entry["verdict"]
            for check, entry in self.checks.items()
            if entry["verdict"] != "pass"
            and check != "server.defects"
            and "has no Prometheus object" not in entry["seen"]
        }

    def verdict(self, check: str) -> str:
        return self.checks[check]["verdict"]

    def seen(self, check: str) -> str:
        return self.checks[check]["seen"]


@contextlib.contextmanager
def temporary_deployment(
    cluster: Cluster, folder: Path, *, lines: str = "", password: bool = False, ready: bool = True
) -> Iterator[RunningDeployment]:
    """Deploy a minimal config plus `lines`, and remove the deployment on exit."""
    name = f"sturdis-{secrets.token_hex(4)}"
    with cluster.namespace(name):
        deployment = _write_config(cluster, name, folder, lines, password=password)
        deployment.apply()
        if ready:
            cluster.wait_ready(name, POD)
        yield deployment


def _write_config(
    cluster: Cluster, name: str, folder: Path, lines: str, *, password: bool
) -> RunningDeployment:
    file = folder / f"{name}.yaml"
    text = f"namespace: {name}\n{lines}memory: {{limit: 128Mi}}\nstorage: {{size: 1Gi}}\n"
    if "engine:" not in lines:
        text += f'engine: {{image: "{IMAGE}"}}\n'
    passwords: tuple[str, ...] = ()
    if password:
        text += f"access: {{passwordSecret: {SECRET}, networkPolicy: true}}\n"
        passwords = _make_secret(cluster, name, folder)
    file.write_text(text)
    return RunningDeployment(cluster, name, file, passwords)


def _make_secret(cluster: Cluster, namespace: str, folder: Path) -> tuple[str, ...]:
    keys = (metadata.PASSWORD_KEY, metadata.EXPORTER_KEY, metadata.STURDIS_KEY)
    args = []
    for key in keys:
        path = folder / key
        path.write_text(secrets.token_hex(12))
        args.append(f"--from-file={key}={path}")
    cluster.kubectl("-n", namespace, "create", "secret", "generic", SECRET, *args)
    return tuple((folder / key).read_text() for key in keys)


def grant(cluster: Cluster, namespace: str, user: str, rights: dict[str, list[str]]) -> None:
    """Grant a user permissions in a namespace, given as verbs per resource."""
    rules = [
        {"apiGroups": ["", "apps"], "resources": [resource], "verbs": verbs}
        for resource, verbs in rights.items()
    ]
    head = {"apiVersion": "rbac.authorization.k8s.io/v1", "metadata": {"name": "looker"}}
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "looker"}
    subject = {"kind": "User", "name": user, "apiGroup": "rbac.authorization.k8s.io"}
    cluster.apply(
        head | {"kind": "Role", "rules": rules},
        head | {"kind": "RoleBinding", "roleRef": role, "subjects": [subject]},
        namespace=namespace,
    )
