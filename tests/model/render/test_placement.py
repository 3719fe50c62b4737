"""Tests for pod scheduling, volume and label settings."""

from typing import Any

import pytest
import yaml

from sturdis.deploy.gitops import tree
from sturdis.model.manifests import Manifest
from sturdis.model.render import objects
from sturdis.model.render.objects import GitSource
from sturdis.model.spec import file as specfile
from tests.support.spec_text import parse

pytestmark = pytest.mark.pure


def render_manifests(text: str) -> dict[str, Manifest]:
    return objects.deployment(parse(text, source="sturdis.yaml"))


def render_pod_spec(text: str) -> Any:
    return render_manifests(text)["statefulset.yaml"]["spec"]["template"]["spec"]


def test_pod_runs_where_the_config_says():
    pod = render_pod_spec("""\
pod:
  nodeSelector: {disk: ssd}
  tolerations: [{key: dedicated, value: redis, effect: NoSchedule}, {operator: Exists}]
  affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {}}}
  priorityClass: important
  pullSecrets: [registry]
""")
    assert pod["nodeSelector"] == {"disk": "ssd"}
    assert pod["tolerations"] == [
        {"key": "dedicated", "value": "redis", "effect": "NoSchedule"},
        {"operator": "Exists"},
    ]
    assert list(pod["affinity"]) == ["nodeAffinity"]
    assert pod["priorityClassName"] == "important"
    assert pod["imagePullSecrets"] == [{"name": "registry"}]


def eviction_seconds(pod: Any) -> dict[str, int | None]:
    """Return the seconds for each taint of a lost node: Kubernetes uses the first that matches."""
    return {
        taint: next(
            toleration.get("tolerationSeconds")
            for toleration in pod["tolerations"]
            if toleration.get("key") in (None, f"node.kubernetes.io/{taint}")
        )
        for taint in ("not-ready", "unreachable")
    }


@pytest.mark.parametrize("profile", ["full", "plain"])
def test_lost_node_toleration_precedes_the_catch_all(profile):
    keys = "{lostNodeSeconds: 5, tolerations: [{operator: Exists}]}"
    pod = render_pod_spec(f"profile: {profile}\npod: {keys}")
    assert eviction_seconds(pod) == {"not-ready": 5, "unreachable": 5}


@pytest.mark.parametrize("file", ["archive.yaml", "watch.yaml"])
def test_backup_process_and_watch_leave_lost_nodes_and_avoid_servers(file):
    rendered = render_manifests("""\
archive: {store: "s3://jobs/prod"}
monitoring: {watch: {secret: urls}}
tools: {image: "sturdis:1"}
""")
    pod = rendered[file]["spec"]["template"]["spec"]
    assert eviction_seconds(pod) == {"not-ready": 10, "unreachable": 10}
    (avoided,) = pod["affinity"]["podAntiAffinity"][
        "preferredDuringSchedulingIgnoredDuringExecution"
    ]
    servers = rendered["statefulset.yaml"]["spec"]["selector"]
    assert avoided["podAffinityTerm"]["labelSelector"] == servers


@pytest.mark.parametrize(
    ("written", "rendered"), [("0.5", "500m"), ("2", "2"), ("1500m", "1500m"), ("'2.0'", "2")]
)
def test_cpu_quantities_are_canonical(written, rendered):
    server, _exporter = render_pod_spec(f"pod: {{cpu: {written}}}")["containers"]
    assert server["resources"]["requests"]["cpu"] == rendered
    assert "cpu" not in server["resources"]["limits"]


def test_server_cpu_limit_gives_every_container_one():
    for container in render_pod_spec("pod: {cpuLimit: 2}")["containers"]:
        assert container["resources"]["limits"]["cpu"]


def test_config_labels_and_annotations_reach_every_object():
    manifests = render_manifests(
        "labels: {release: monitoring}\nannotations: {example.com/team: jobs}"
    )
    pod = manifests["statefulset.yaml"]["spec"]["template"]
    for manifest in (*manifests.values(), pod):
        assert manifest["metadata"]["labels"]["release"] == "monitoring"
        assert manifest["metadata"]["annotations"]["example.com/team"] == "jobs"


def test_labels_do_not_change_selectors_or_claim_templates():
    before, after = (render_manifests(text)["statefulset.yaml"] for text in ("", "labels: {a: b}"))
    for fixed in ("selector", "volumeClaimTemplates"):
        assert before["spec"][fixed] == after["spec"][fixed]


def test_null_storage_class_uses_the_cluster_default():
    (template,) = render_manifests("storage: {class: null}")["statefulset.yaml"]["spec"][
        "volumeClaimTemplates"
    ]
    assert "storageClassName" not in template["spec"]


def test_existing_claim_is_mounted_and_no_other_is_made():
    manifests = render_manifests("storage: {existingClaim: jobs}")
    workload = manifests["statefulset.yaml"]["spec"]
    assert "volumeClaimTemplates" not in workload
    volume = {"name": "data", "persistentVolumeClaim": {"claimName": "jobs"}}
    assert volume in workload["template"]["spec"]["volumes"]
    assert 'persistentvolumeclaim="jobs"' in str(manifests["prometheusrule.yaml"])


def test_alerts_link_to_the_configured_runbook_url():
    manifests = render_manifests("monitoring: {runbookURL: 'https://wiki.local/redis'}")
    (group,) = manifests["prometheusrule.yaml"]["spec"]["groups"]
    links = [rule["annotations"]["runbook_url"] for rule in group["rules"]]
    assert links[0] == "https://wiki.local/redis#redisdown"


def test_disabling_argo_cd_changes_nothing_else():
    file = specfile.read("", source="sturdis.yaml")
    full_tree, rest = (
        tree.render_tree(file, source) for source in (GitSource("ssh://git.local/app.git"), None)
    )
    assert full_tree.keys() - rest.keys() == {"apps/infrastructure/redis.yaml"}
    assert rest.items() <= full_tree.items()


def test_environment_can_reset_storage_class_and_drop_a_label():
    file = specfile.read(
        "labels: {a: b, c: d}\nenvironments: {prod: {storage: {class: null}, labels: {a: null}}}",
        source="sturdis.yaml",
    )
    prod = file.get_deployment("prod").spec
    assert prod.storage.storage_class is None
    assert prod.labels == {"c": "d"}
    assert file.base.spec.storage.storage_class == "longhorn-replicated"
    written = tree.render_tree(file, None)[
        "apps/infrastructure/redis/overlays/prod/statefulset.patch.yaml"
    ]
    assert "storageClassName" in str(yaml.safe_load(written))


def test_tls_port_is_separate_from_the_probe_port():
    manifests = render_manifests("access: {tlsSecret: redis-tls, networkPolicy: true}")
    assert [port["port"] for port in manifests["service.yaml"]["spec"]["ports"]] == [6379, 6380]
    clients, _metrics = manifests["networkpolicy.yaml"]["spec"]["ingress"]
    assert [port["port"] for port in clients["ports"]] == ["redis", "redis-tls"]
    volumes = manifests["statefulset.yaml"]["spec"]["template"]["spec"]["volumes"]
    assert {"name": "tls", "secret": {"secretName": "redis-tls", "defaultMode": 0o440}} in volumes
    assert "tls-port 6380" in manifests["configmap.yaml"]["data"]["redis.conf"].splitlines()
