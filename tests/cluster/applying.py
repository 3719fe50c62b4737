"""Helpers for running `sturdis apply` in a dedicated namespace."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sturdis.model.spec import Spec, load
from tests.cluster import clusters
from tests.cluster.clusters import Cluster
from tests.support.running import STURDIS, sturdis
from tests.support.servers import wait_until

REDIS = "redis:8.0.2"
READY_WAIT_SECONDS = "120"
"""How long to wait for a healthy deployment to become ready."""
APPLY_TIMEOUT_SECONDS = 300
"""Seconds that planning and the steps may take on a busy machine."""
FAILURE_WAIT_SECONDS = "15"
"""How long to wait for a broken deployment, so that the cluster can report the cause."""


@dataclass(frozen=True)
class ApplyRunner:
    """A spec, and the namespace that it is applied to."""

    cluster: Cluster
    namespace: str
    folder: Path

    def spec(self, **keys: Any) -> Path:
        """Write a small spec; each key is a section as JSON."""
        sections = {
            "namespace": self.namespace,
            "engine": {"image": REDIS},
            "memory": {"limit": "128Mi"},
            "storage": {"size": "1Gi"},
            "access": {"open": True},
        }
        file = self.folder / "sturdis.yaml"
        file.write_text("".join(f"{k}: {json.dumps(v)}\n" for k, v in (sections | keys).items()))
        return file

    def read(self) -> Spec:
        """Load the current config file."""
        return load.load_spec(self.folder / "sturdis.yaml")

    def command(self, *args: str, wait: str = READY_WAIT_SECONDS, context: str = "") -> list[str]:
        where = ("--context", context or self.cluster.context, "--wait", wait)
        return ["apply", "--spec", str(self.folder / "sturdis.yaml"), *where, *args]

    def run(
        self, *args: str, kubeconfig: Path | None = None, **kwargs: Any
    ) -> subprocess.CompletedProcess[str]:
        """Apply the current config and return the completed process."""
        file = str(kubeconfig or self.cluster.kubeconfig)
        seconds = float(kwargs.get("wait", READY_WAIT_SECONDS)) + APPLY_TIMEOUT_SECONDS
        env = {**os.environ, "KUBECONFIG": file}
        return sturdis(*self.command(*args, **kwargs), env=env, timeout=seconds)

    def apply(self, *args: str, **kwargs: Any) -> dict[str, Any]:
        """Apply the current config, assert success, and return the JSON report."""
        result = self.run("--yes", "--json", *args, **kwargs)
        assert result.returncode == 0, result.stdout + result.stderr
        report: dict[str, Any] = json.loads(result.stdout)
        return report

    def refused(self, *args: str, kubeconfig: Path | None = None, **kwargs: Any) -> dict[str, str]:
        """Apply the current config, assert failure, and return the error."""
        result = self.run("--yes", "--json", *args, kubeconfig=kubeconfig, **kwargs)
        assert result.returncode not in {0, 70}, result.stdout + result.stderr
        error: dict[str, str] = json.loads(result.stdout)["error"]
        return error

    def interrupted(
        self, word: str, *args: str, until: Callable[[], bool] = lambda: True
    ) -> tuple[int, str]:
        """Run `apply`, and send SIGINT once it prints `word` and `until` returns True.

        Return the exit code and stderr.
        """
        command = [*STURDIS, *self.command("--yes", *args)]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
            assert process.stderr is not None
            stderr = ""
            for line in process.stderr:
                stderr += line
                if word in line:
                    wait_until(lambda: process.poll() is not None or until(), "the moment")
                    os.kill(process.pid, signal.SIGINT)
        return process.returncode, stderr

    def sturdis(self, *args: str) -> subprocess.CompletedProcess[str]:
        """Run a Sturdis command against the cluster."""
        return sturdis(*args, env={**os.environ, "KUBECONFIG": str(self.cluster.kubeconfig)})

    def kubectl(self, *args: str) -> str:
        return self.cluster.kubectl("-n", self.namespace, *args)

    def delete_pods(self, *args: str) -> None:
        self.cluster.delete_pods(self.namespace, *args)

    def get(self, *args: str) -> Any:
        return self.cluster.get("-n", self.namespace, *args)

    def redis(self, *args: str) -> str:
        return self.kubectl("exec", "redis-0", "-c", "redis", "--", "redis-cli", *args).strip()


def get_changes(report: dict[str, Any]) -> dict[str, str]:
    """Return the action taken for each changed object."""
    same = {"unchanged", "keep", "skip"}
    return {
        step["object"]: step["action"] for step in report["steps"] if step["action"] not in same
    }


def extract_commands(advice: str) -> list[str]:
    """Return the commands in the advice of an error: each is indented, on a line of its own."""
    return [line.strip() for line in advice.splitlines() if line.startswith("  ")]


def plan_rows(printed: str) -> list[str]:
    """Return the lines of a plan, with a single space between the columns."""
    return [" ".join(line.split()) for line in printed.splitlines()]


def run_in_shell(command: str, folder: Path) -> subprocess.CompletedProcess[str]:
    """Run a command line in a shell, as if a user had pasted it."""
    cluster = clusters.find()
    assert isinstance(cluster, Cluster), cluster
    path = [str(Path(sys.executable).parent), str(Path(cluster.program).parent), os.environ["PATH"]]
    names = {f"GIT_{who}_NAME": "Team" for who in ("AUTHOR", "COMMITTER")}
    mails = {f"GIT_{who}_EMAIL": "team@example.org" for who in ("AUTHOR", "COMMITTER")}
    env = os.environ | names | mails | {"PATH": os.pathsep.join(path)}
    env.pop("STURDIS_SPEC", None)
    return subprocess.run(
        ["sh", "-ec", command], cwd=folder, env=env, capture_output=True, text=True, check=False
    )
