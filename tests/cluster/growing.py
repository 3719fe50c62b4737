"""Helpers for running `sturdis grow` while a client writes to the deployment."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from tests.cluster import pods
from tests.cluster.applying import ApplyRunner
from tests.support.running import sturdis

WRITER_SCRIPT = "while n=$(redis-cli -h redis incr written); do echo $n; sleep 0.05; done"
"""Increments a counter from another pod until the first error."""


@dataclass(frozen=True)
class GrowRunner(ApplyRunner):
    """A deployment whose volume grows."""

    def sized(self, size: str, **keys: Any) -> None:
        """Rewrite the config with the given storage size."""
        storage_class = keys.pop("storage_class", pods.STORAGE_CLASS)
        self.spec(storage={"size": size, "class": storage_class}, **keys)

    def try_grow(self, *args: str, context: str = "") -> subprocess.CompletedProcess[str]:
        spec = ("--spec", str(self.folder / "sturdis.yaml"))
        where = ("--context", context or self.cluster.context)
        return sturdis("grow", *spec, *where, *args)

    def grow(self, *args: str, **kwargs: str) -> dict[str, Any]:
        """Run `grow`, assert success, and return the JSON report."""
        result = self.try_grow("--yes", "--json", *args, **kwargs)
        assert result.returncode == 0, result.stdout + result.stderr
        report: dict[str, Any] = json.loads(result.stdout)
        return report

    def not_grown(self, *args: str, **kwargs: str) -> dict[str, str]:
        """Run `grow`, assert failure, and return the error."""
        result = self.try_grow("--yes", "--json", *args, **kwargs)
        assert result.returncode == 18, result.stdout + result.stderr
        error: dict[str, str] = json.loads(result.stdout)["error"]
        return error

    def pod(self) -> str:
        return str(self.get("pod", "redis-0")["metadata"]["uid"])

    def stateful_set(self) -> Any:
        return self.get("statefulset", "redis")

    def run_id(self) -> str:
        return next(
            line for line in self.redis("info", "server").splitlines() if line.startswith("run_id")
        ).strip()

    def sizes(self) -> tuple[str, str, str]:
        """Return the PVC's requested size, its capacity, and the size in the claim template."""
        claim = self.get("pvc", "data-redis-0")
        template = self.stateful_set()["spec"]["volumeClaimTemplates"][0]
        return (
            claim["spec"]["resources"]["requests"]["storage"],
            claim["status"]["capacity"]["storage"],
            template["spec"]["resources"]["requests"]["storage"],
        )

    def settle(self) -> None:
        """Wait for the StatefulSet rollout to finish."""
        self.kubectl("rollout", "status", "statefulset/redis", "--timeout=60s")

    @contextlib.contextmanager
    def written_to(self) -> Iterator["Writer"]:
        """Run a client in another pod that writes continuously."""
        self.cluster.apply(pods.client(), namespace=self.namespace)
        self.cluster.wait_ready(self.namespace, "client")
        command = [
            self.cluster.program, f"--context={self.cluster.context}", "-n", self.namespace,
            "exec", "client", "--", "sh", "-c", WRITER_SCRIPT,
        ]  # fmt: skip
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            writer = Writer(process)
            try:
                yield writer
            finally:
                process.kill()


@dataclass
class Writer:
    """A client process that increments a counter."""

    process: subprocess.Popen[str]
    last: int = 0
    """The last number that was acknowledged."""

    def writes(self, times: int) -> None:
        """Wait for more writes, asserting that each increments the counter by one."""
        assert self.process.stdout is not None
        for _write in range(times):
            line = self.process.stdout.readline()
            assert line.strip() == str(self.last + 1), line or "the writer met an error"
            self.last += 1
