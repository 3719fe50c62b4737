"""Generated deployments of Redis, as teams write them by hand."""

import contextlib
import random
import shutil
from dataclasses import dataclass

from tests.cluster import pods
from tests.cluster.machine import places

PASSWORD = "hunter2"
SECRET = "application"
"""The Secret from which the server and its clients take the password."""

REDIS_7 = "redis:7.0.15"
REDIS_8 = "redis:8.0.2"
VALKEY = "valkey/valkey:9.1.2"


@dataclass(frozen=True)
class HandwrittenDeployment:
    user: int = 999
    fs_group: int | None = 999
    volume: str = "data"
    size: str = "1Gi"
    data_megabytes: int = 0
    image: str = REDIS_8
    password: str = ""
    """How the server gets it: from a `variable`, as an `argument`, or not at all."""
    is_host_path: bool = False
    """Whether its volume is of a kind that ignores fsGroup."""

    @classmethod
    def generated(cls, rng: random.Random):
        user = rng.choice((0, 0, 999, 1000))
        return cls(
            user=user,
            fs_group=rng.choice((None, 999, 1000) if user == 0 else (999, 1000)),
            volume=rng.choice(("data", "redis-data", "storage")),
            size=rng.choice(("1Gi", "2Gi")),
            data_megabytes=rng.choice((0, 0, 40, 90)),
            image=rng.choice((REDIS_7, REDIS_8, VALKEY)),
            password=rng.choice(("", "variable", "argument")),
            is_host_path=rng.random() < 0.25,
        )

    def objects(self, namespace):
        labels = {"app": "redis"}
        claim = pods.claim(self.volume, self.size)
        if self.is_host_path:
            claim["spec"]["storageClassName"] = namespace
        security = {"runAsUser": self.user, "runAsGroup": self.user, "fsGroup": self.fs_group}
        if self.user:  # then it is also admitted once the namespace is restricted
            security |= {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
        pod = pods.spec(self._server(), securityContext=security)
        stateful_set = {
            "serviceName": "redis",
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
            "volumeClaimTemplates": [claim],
        }
        return (
            _object("v1", "Secret", SECRET, stringData={"password": PASSWORD}),
            _object("v1", "Service", "redis", spec={"selector": labels, "ports": [{"port": 6379}]}),
            _object("apps/v1", "StatefulSet", "redis", spec=stateful_set),
        )

    def _server(self):
        program = "valkey-server" if self.image == VALKEY else "redis-server"
        args = ["--appendonly", "yes", "--save", "", "--protected-mode", "no", "--dir", "/data"]
        variables = []
        if self.password == "variable":
            source = {"secretKeyRef": {"name": SECRET, "key": "password"}}
            variables.append({"name": "REDIS_PASSWORD", "valueFrom": source})
            args += ["--requirepass", "$(REDIS_PASSWORD)"]
        elif self.password == "argument":
            args += ["--requirepass", PASSWORD]
        server = pods.container(
            "redis",
            self.image,
            program,
            *args,
            env=variables,
            volumeMounts=[{"name": self.volume, "mountPath": "/data"}],
            resources={"requests": {"cpu": "100m"}},
        )
        if self.user == 0:
            del server["securityContext"]
        return server

    @contextlib.contextmanager
    def volume_in(self, cluster, namespace):
        """Provide a hostPath volume if it needs one. The test cluster's nodes share their files."""
        if not self.is_host_path:
            yield
            return
        folder = places.VOLUMES / f"host-path-{namespace}"
        folder.mkdir()
        folder.chmod(0o777)
        volume = {
            "capacity": {"storage": self.size},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": namespace,
            "hostPath": {"path": str(folder)},
        }
        cluster.apply(_object("v1", "PersistentVolume", namespace, spec=volume))
        try:
            yield
        finally:
            cluster.kubectl("delete", "pv", namespace, "--wait=false")
            shutil.rmtree(folder, ignore_errors=True)


def _object(version, kind, name, **fields):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}
