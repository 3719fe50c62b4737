"""Generated Git repositories from which Argo CD or Helm deploys a handwritten Redis."""

import copy
import random
from dataclasses import dataclass, replace

from tests.cluster.handwritten import HandwrittenDeployment, build_object
from tests.cluster.machine import argocd

DECK_SIZE = 12
SEEDS = (*range(DECK_SIZE), 23)
"""The first dozen lacks an Application of its own with another project and branch."""
HELM_POSITIONS = (1, 3, 4)
"""The seeds of each dozen that are Helm releases."""
PREFIX = "prod-"
RELEASE_LABELS = {"release": "kube-prometheus-stack"}
DESTINATIONS = {"server": "https://kubernetes.default.svc", "name": "in-cluster"}


def deal(seed, dimension, values=(False, True)):
    """Choose a value at random, so that each dozen of seeds has all values equally often."""
    dozen, position = divmod(seed, DECK_SIZE)
    deck = list(values) * (DECK_SIZE // len(values))
    random.Random(f"{dimension} {dozen}").shuffle(deck)  # noqa: S311
    return deck[position]


def format_ref(manifest):
    return f"{manifest['kind'].lower()}/{manifest['metadata']['name']}"


@dataclass(frozen=True)
class GitOpsDeployment:
    server: HandwrittenDeployment
    profile: str = "full"
    is_namespace_in_git: bool = False
    is_secret_in_git: bool = False
    is_shared: bool = False
    """Whether Redis belongs to an Application that also deploys the Deployment `web`."""
    parent_directory: str = "apps/infrastructure"
    project: str = "default"
    branch: str = "main"
    destination: str = "server"
    is_automated: bool = True
    prunes: bool = True
    """Whether syncs prune, either by policy or because the user asks for it."""
    selects_by_label: bool = False
    """Whether Prometheus only selects ServiceMonitors and rules with `RELEASE_LABELS`."""
    is_helm: bool = False
    has_pod_monitor: bool = False

    @classmethod
    def generate(cls, seed):
        server = HandwrittenDeployment.generated(random.Random(seed))  # noqa: S311
        is_helm = seed % DECK_SIZE in HELM_POSITIONS
        is_shared = deal(seed, "shared", (False, False, True)) and not is_helm
        has_prefix = deal(seed, "prefix", (False, False, True)) and not is_helm
        # All Applications share one namespace.
        name = f"{PREFIX * has_prefix}queue{seed}"
        service_name = deal(seed, "serviceName", ("", f"{name}-headless", f"{name}-pods"))
        surroundings = set(server.surroundings) - {"headless"}
        if deal(seed, "headless"):
            surroundings.add("headless")
        if is_shared:
            surroundings.add("neighbor")
        size, limit = deal(seed, "size", (("1Gi", "128Mi"), ("2Gi", "256Mi"), ("5Gi", "")))
        server = replace(
            server,
            name=name,
            # Sturdis needs this label for itself.
            label="app.kubernetes.io/name" if is_helm or has_prefix else "app",
            service_name=service_name,
            metrics_port=deal(seed, "port", ("metrics", "exporter")),
            has_separate_claim=deal(seed, "claim"),
            size=size,
            memory_limit=limit,
            has_exporter=True,
            surroundings=tuple(sorted(surroundings)),
            # These do not depend on Argo CD, and test_takeover.py covers them.
            data_megabytes=0,
            is_host_path=False,
            has_acl_user=False,
        )
        return cls(
            server=server,
            profile=deal(seed, "profile", ("plain", "full")),
            is_helm=is_helm,
            has_pod_monitor=deal(seed, "PodMonitor"),
            is_namespace_in_git=deal(seed, "Namespace in Git") and not is_helm,
            is_secret_in_git=deal(seed, "secret", (False, True, True)),
            is_shared=is_shared,
            parent_directory=deal(seed, "directory", ("apps/infrastructure", "k8s")),
            project=deal(seed, "project", ("default", "infra")),
            branch=deal(seed, "branch", ("main", "master")),
            destination=deal(seed, "destination", tuple(DESTINATIONS)),
            is_automated=deal(seed, "automated", (False, True, True)),
            prunes=deal(seed, "prune", (False, True, True)),
            selects_by_label=deal(seed, "label", (False, True, True)),
        )

    @property
    def namespace(self):
        return f"sturdis-takeover-{self.server.name}"

    @property
    def application_name(self):
        return f"shop-{self.server.name}" if self.is_shared else self.server.name

    @property
    def directory(self):
        return f"{self.parent_directory}/{self.application_name}/base"

    @property
    def monitor_labels(self):
        return RELEASE_LABELS if self.selects_by_label else {}

    def list_traits(self):
        """Return what distinguishes this deployment from the one that Sturdis would render."""
        server = self.server
        traits = {
            "Helm": self.is_helm,
            "separate claim": server.has_separate_claim,
            "password": server.password,
            "Secret in Git": server.password and self.is_secret_in_git,
            "headless": "headless" in server.surroundings,
            "second headless Service": server.service_name,
            "small": server.size == "1Gi",
            "monitor label": self.selects_by_label,
            "PodMonitor": self.has_pod_monitor,
            "other port name": server.metrics_port != "metrics",
        }
        if not self.is_helm:
            traits |= {
                "Argo CD": True,
                "name prefix": server.name.startswith(PREFIX),
                "shared Application": self.is_shared,
                "Namespace in Git": self.is_namespace_in_git,
                "other directory": self.parent_directory == "k8s",
                "other project": self.project != "default",
                "other branch": self.branch != "main",
                "named destination": self.destination == "name",
                "manual sync": not self.is_automated,
                "no pruning": not self.prunes,
            }
        return [name for name, is_present in traits.items() if is_present]

    def build_objects(self):
        name = self.server.name
        objects = {format_ref(item): item for item in self.server.objects(self.namespace)}
        labels = {"app": "redis"}
        objects[f"service/{name}"]["metadata"]["labels"] = labels
        monitor = {"selector": {"matchLabels": labels}, "endpoints": [{"port": "metrics"}]}
        rules = {
            "groups": [{"name": "redis", "rules": [{"alert": "Down", "expr": "redis_up == 0"}]}]
        }
        version = "monitoring.coreos.com/v1"
        monitoring = [
            build_object(version, "ServiceMonitor", name, spec=monitor),
            build_object(version, "PrometheusRule", f"{name}-alerts", spec=rules),
        ]
        if self.has_pod_monitor:
            pods = {
                "selector": {"matchLabels": {self.server.label: "redis"}},
                "podMetricsEndpoints": [{"port": self.server.metrics_port}],
            }
            monitoring.append(build_object(version, "PodMonitor", f"{name}-pods", spec=pods))
        for item in monitoring:
            item["metadata"]["labels"] = labels | self.monitor_labels
        return [build_object("v1", "Namespace", self.namespace), *objects.values(), *monitoring]

    def is_in_git(self, manifest):
        optional = {
            "Namespace": self.is_namespace_in_git,
            "Secret": self.is_secret_in_git,
            "Deployment": self.is_shared,
            "LimitRange": False,
            "ResourceQuota": False,
        }
        return optional.get(manifest["kind"], True)

    def build_files(self, manifests):
        """Return the contents of the directory that Argo CD or Helm deploys, by path."""
        if self.is_helm:
            chart = {"apiVersion": "v2", "name": "old", "version": "1.0.0"}
            return {"Chart.yaml": [chart], "templates/objects.yaml": manifests}
        prefixed = [item for item in manifests if item["metadata"]["name"].startswith(PREFIX)]
        others = [item for item in manifests if item not in prefixed]
        if not prefixed:
            return {"objects.yaml": others}
        base = copy.deepcopy(prefixed)
        for metadata in (item["metadata"] for item in base):
            metadata["name"] = metadata["name"].removeprefix(PREFIX)
        return {
            "kustomization.yaml": [{"resources": ["redis", *["objects.yaml"] * bool(others)]}],
            "objects.yaml": others,
            "redis/kustomization.yaml": [{"namePrefix": PREFIX, "resources": ["objects.yaml"]}],
            "redis/objects.yaml": base,
        }

    def build_application(self, origin):
        cluster = {self.destination: DESTINATIONS[self.destination]}
        spec = {
            "project": self.project,
            "source": {"repoURL": origin, "targetRevision": self.branch, "path": self.directory},
            "destination": cluster | {"namespace": self.namespace},
        }
        if self.is_automated:
            spec["syncPolicy"] = {"automated": {"prune": self.prunes, "selfHeal": True}}
        manifest = build_object(
            "argoproj.io/v1alpha1", "Application", self.application_name, spec=spec
        )
        manifest["metadata"]["namespace"] = argocd.NAMESPACE
        return manifest
