"""Generated deployments of Redis, as teams write them by hand."""

import contextlib
import random
import shutil
from dataclasses import dataclass

from tests.cluster import pods
from tests.cluster.machine import images, places

PASSWORD = "hunter2"
SECRET = "application"
"""The Secret from which the server and its clients take the password."""
PASSWORD_VARIABLE = {
    "name": "REDIS_PASSWORD",
    "valueFrom": {"secretKeyRef": {"name": SECRET, "key": "password"}},
}

REDIS_7 = "redis:7.0.15"
REDIS_8 = "redis:8.0.2"
VALKEY = "valkey/valkey:9.1.2"

SETTINGS = (
    ("appendfsync", "always"),
    ("notify-keyspace-events", "Ex"),
    ("maxclients", "900"),
    ("maxmemory", "100mb"),
    ("client-output-buffer-limit", "pubsub 64mb 16mb 90"),
)

SURROUNDINGS = ("second service", "headless", "policy", "quota", "neighbor", "placement")

PLACEMENT = {
    "nodeSelector": {"kubernetes.io/os": "linux"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
}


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
    settings: tuple[tuple[str, str], ...] = ()
    has_config_map: bool = False
    """Whether the settings, and a password that is no variable, are in `NAME-config`."""
    has_acl_user: bool = False
    surroundings: tuple[str, ...] = ()
    name: str = "redis"
    has_separate_claim: bool = False
    """Whether the claim is an object of its own, instead of a template in the StatefulSet."""
    memory_limit: str = ""
    has_exporter: bool = False
    metrics_port: str = "metrics"
    label: str = "app"
    """The key of the label that selects the pod. Its value is `redis`."""
    service_name: str = ""
    """The name of a separate headless Service that gives the pod its DNS name."""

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
            settings=tuple(setting for setting in SETTINGS if rng.random() < 0.4),
            has_config_map=rng.random() < 0.4,
            has_acl_user=rng.random() < 0.3,
            surroundings=tuple(name for name in SURROUNDINGS if rng.random() < 0.4),
        )

    def objects(self, namespace):
        labels = {self.label: "redis"}
        claim = pods.claim(self.volume, self.size)
        if self.is_host_path:
            claim["spec"]["storageClassName"] = namespace
        security = {"runAsUser": self.user, "runAsGroup": self.user, "fsGroup": self.fs_group}
        if self.user:  # then it is also admitted once the namespace is restricted
            security |= {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
        pod = pods.spec(self._server(), securityContext=security)
        if "placement" in self.surroundings:
            pod |= PLACEMENT
        if self.has_config_map:
            pod["volumes"] = [{"name": "conf", "configMap": {"name": f"{self.name}-config"}}]
        if self.has_separate_claim:
            claim["metadata"]["name"] = f"{self.name}-pvc"
            source = {"persistentVolumeClaim": {"claimName": claim["metadata"]["name"]}}
            pod.setdefault("volumes", []).append({"name": self.volume, **source})
        service = {"selector": labels, "ports": [{"port": 6379}]}
        if self.has_exporter:
            pod["containers"].append(self._build_exporter())
            service["ports"] = [{"name": "redis", "port": 6379}, {"name": "metrics", "port": 9121}]
        address = {"clusterIP": "None"} if "headless" in self.surroundings else {}
        stateful_set = {
            "serviceName": self.service_name or self.name,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        }
        if not self.has_separate_claim:
            stateful_set["volumeClaimTemplates"] = [claim]
        return (
            build_object("v1", "Secret", SECRET, stringData={"password": PASSWORD}),
            build_object("v1", "Service", self.name, spec=service | address),
            *([claim] if self.has_separate_claim else []),
            *self._other_objects(service),
            build_object("apps/v1", "StatefulSet", self.name, spec=stateful_set),
        )

    def _other_objects(self, service):
        if self.service_name:
            headless = service | {"clusterIP": "None"}
            yield build_object("v1", "Service", self.service_name, spec=headless)
        if self.has_config_map:
            conf = "".join(f"{line}\n" for line in self._conf_lines())
            yield build_object("v1", "ConfigMap", f"{self.name}-config", data={"redis.conf": conf})
        if "second service" in self.surroundings:
            yield build_object("v1", "Service", f"{self.name}-client", spec=service)
        if "policy" in self.surroundings:
            ingress = [{"from": [{"podSelector": {}}]}]
            policy = {"podSelector": {"matchLabels": service["selector"]}, "ingress": ingress}
            yield build_object(
                "networking.k8s.io/v1", "NetworkPolicy", "only-neighbors", spec=policy
            )
        if "quota" in self.surroundings:
            limits = [{"type": "Container", "defaultRequest": {"memory": "16Mi"}}]
            yield build_object("v1", "LimitRange", "memory", spec={"limits": limits})
            yield build_object(
                "v1", "ResourceQuota", "team", spec={"hard": {"requests.memory": "512Mi"}}
            )
        if "neighbor" in self.surroundings:
            web = {"name": "web", "image": pods.CLIENT, "command": ["sleep", "9999"]}
            pod = {"containers": [web], "terminationGracePeriodSeconds": 0}
            labels = {"app": "web"}
            template = {"metadata": {"labels": labels}, "spec": pod}
            spec = {"selector": {"matchLabels": labels}, "template": template}
            yield build_object("apps/v1", "Deployment", "web", spec=spec)

    def kept_settings(self):
        """Return the settings, without a maxmemory that the data would exceed."""
        is_large = self.data_megabytes > 40
        return {name: value for name, value in self.settings if name != "maxmemory" or not is_large}

    def _conf_lines(self):
        yield from map(" ".join, self.kept_settings().items())
        if self.has_acl_user:
            yield f"user worker on >{PASSWORD}-worker ~* &* +@all"
        if self.password == "argument":
            yield f"requirepass {PASSWORD}"

    def _server(self):
        program = "valkey-server" if self.image == VALKEY else "redis-server"
        args = ["--appendonly", "yes", "--save", "", "--protected-mode", "no", "--dir", "/data"]
        variables = []
        if self.password == "variable":
            variables.append(PASSWORD_VARIABLE)
            args += ["--requirepass", "$(REDIS_PASSWORD)"]
        mounts = [{"name": self.volume, "mountPath": "/data"}]
        if self.has_config_map:
            args.insert(0, "/etc/redis/redis.conf")
            mounts.append({"name": "conf", "mountPath": "/etc/redis"})
        else:
            args += [f"--{line}" for line in self._conf_lines()]
        server = pods.container(
            "redis",
            self.image,
            program,
            *args,
            env=variables,
            volumeMounts=mounts,
            resources={"requests": {"cpu": "100m", "memory": "128Mi"}},
        )
        if self.user == 0:
            del server["securityContext"]
        if self.memory_limit:
            server["resources"]["limits"] = {"memory": self.memory_limit}
        return server

    def _build_exporter(self):
        variables = [PASSWORD_VARIABLE] if self.password else []
        ports = [{"name": self.metrics_port, "containerPort": 9121}]
        return pods.container("exporter", images.EXPORTER, env=variables, ports=ports)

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
        cluster.apply(build_object("v1", "PersistentVolume", namespace, spec=volume))
        try:
            yield
        finally:
            cluster.kubectl("delete", "pv", namespace, "--wait=false")
            shutil.rmtree(folder, ignore_errors=True)


def build_object(version, kind, name, **fields):
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}
