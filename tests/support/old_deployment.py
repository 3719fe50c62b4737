"""A stand-in for a deployment that Sturdis is about to take over."""

import copy
from dataclasses import replace

from sturdis.deploy.apply import config_suggestions
from sturdis.deploy.apply.comparison import collect, compare, refusal
from sturdis.deploy.apply.comparison.inventory import Admission, Inventory
from sturdis.deploy.apply.comparison.server_config import ServerConfig
from sturdis.deploy.apply.facts import PodServerInfo
from sturdis.model.manifests import SERVICE, STATEFUL_SET, Ref
from tests.support.cluster_objects import make_claim, make_empty_facts
from tests.support.spec_text import parse

PASSWORD = "hunter2"
DEFAULTS = {"appendfsync": "everysec", "hz": "10", "next-years-setting": "no"}


def make_object(kind, name, **spec):
    return {"kind": kind, "metadata": {"name": name, "namespace": "redis"}, "spec": spec}


def read_spec(*lines):
    return parse("\n".join(("name: redis", *lines)), source="sturdis.yaml")


class OldDeployment:
    """A stand-in for a cluster with a deployment that can be taken over as it is."""

    def __init__(self):
        self.container = {
            "name": "redis",
            "image": "redis:8.2.10",
            "args": ["--appendonly", "yes", "--masterauth", PASSWORD],
            "ports": [{"name": "db", "containerPort": 6379}],
            "resources": {"requests": {"memory": "128Mi"}},
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }
        self.pod = {"containers": [self.container], "dnsPolicy": "ClusterFirst"}
        self.labels = {"app": "redis", "tier": "1", "app.kubernetes.io/managed-by": "Helm"}
        self.annotations = {}
        self.service = {
            "type": "ClusterIP",
            "selector": {"app": "redis"},
            "ports": [{"port": 6379}],
        }
        self.live = {}
        self.facts = {
            "running": PodServerInfo(20 << 20),
            "namespace": {"kind": "Namespace", "metadata": {"name": "redis"}},
            "claim": make_claim()
            | make_object("PersistentVolumeClaim", "data-redis-0", **make_claim()["spec"]),
        }
        self.metadata = {}
        self.injected = []
        self.objects = []
        self.settings = dict(DEFAULTS)
        self.users = ["user default on nopass ~* &* +@all", "user retired off"]
        self.server = {}
        self.inventory = {}
        self.node = make_object("Node", "node1")
        self.node["status"] = {
            "allocatable": {"memory": "8000000Ki", "cpu": "1930m"},
            "conditions": [{"type": "Ready", "status": "True"}],
        }

    def add(self, kind, name, **spec):
        self.objects.append(make_object(kind, name, **spec))

    def add_quota(self, hard):
        self.add("ResourceQuota", "team", hard={"requests.memory": hard, "pods": "1"})
        self.objects[-1]["status"] = {"used": {"requests.memory": "128Mi", "pods": "1"}}
        self.inventory.setdefault("admission", Admission(rejection="exceeded quota: team, pods=1"))

    def add_taint(self):
        self.node["spec"]["taints"] = [{"key": "db", "effect": "NoSchedule"}]
        self.pod["tolerations"] = [{"key": "db", "operator": "Exists"}]

    def build_facts(self, spec):
        meta = {"labels": self.labels, "annotations": self.annotations}
        stateful_set = make_object(
            "StatefulSet",
            "redis",
            serviceName="db",
            template={"metadata": meta, "spec": self.pod},
            volumeClaimTemplates=[{"metadata": {"name": "data"}}],
        )
        live = self.live | {
            Ref(STATEFUL_SET, "redis", "redis"): stateful_set,
            Ref(SERVICE, "redis", "redis"): make_object("Service", "redis", **self.service),
        }
        for manifest in live.values():
            manifest["metadata"].update(self.metadata)
        pod = make_object("Pod", "redis-0", **copy.deepcopy(self.pod))
        pod["metadata"]["labels"] = self.labels
        pod["spec"]["containers"] += self.injected
        facts = make_empty_facts(
            spec,
            pod=pod,
            **self.facts,
        )
        return replace(facts, live={ref: live.get(ref) for ref in facts.live})

    def compare(self, spec, server=None):
        reference = DEFAULTS | spec.engine.settings
        server = server or ServerConfig(self.settings, reference, self.users, **self.server)
        pods = [manifest for manifest in self.objects if manifest["kind"] == "Pod"]
        fields = {"objects": self.objects, "nodes": [self.node], "all_pods": pods} | self.inventory
        inventory = Inventory(collect.build_new_pod(spec), **fields)
        facts = self.build_facts(spec)
        outcomes = compare.compare_deployments(spec, facts, server, inventory, is_gitops=True)
        return compare.summarize(spec, outcomes)

    def assess(self, spec):
        return config_suggestions.Assessment(spec, self.build_facts(spec), (), self.compare(spec))

    def suggest(self, spec):
        return config_suggestions.find_suggestion(self.assess(spec), self.assess)

    def refuse(self, spec):
        return refusal.build_refusal(self.assess(spec), self.suggest(spec))

    def list_blocking(self, *lines):
        return {difference.id for difference in self.compare(read_spec(*lines)).blocking}
