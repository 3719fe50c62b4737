"""The chart's values: Helm installs what `render` makes of the same spec, or both refuse it."""

import base64
import gzip
import json
import random
from functools import cache
from pathlib import Path

import pytest
import yaml

from sturdis.access.kubernetes.helm import apply_release_overrides
from sturdis.deploy.gitops.helm import values
from sturdis.errors import SpecError
from sturdis.model.render import objects, passwords
from sturdis.model.spec import file as specfile
from sturdis.model.spec import overrides
from tests.support.gitops_tools import helm, index_by_name, parse_release, render_chart

pytestmark = pytest.mark.tier("helm")

DIGEST = f"@sha256:{'a' * 64}"
SPECS = {
    "single": {},
    "plain": {"profile": "plain", "access": {"tlsSecret": "tls"}},
    "sentinel": {
        "topology": "sentinel",
        "access": {"networkPolicy": True},
        "archive": {"store": "s3://jobs/prod", "serviceAccount": "backup", "caSecret": "ca"},
        "tools": {"image": "sturdis:1"},
    },
    "every-node": {"topology": "sentinel", "proxy": {"everyNode": True}},
    "one-behind-proxies": {"proxy": {"everyNode": True}, "pod": {"lostNodeSeconds": 9}},
    "no-proxy": {"topology": "sentinel", "proxy": {"image": None}, "engine": {"kind": "valkey"}},
    "everything": {
        "name": "jobs",
        "archive": {"store": "s3://jobs/prod", "secret": "bucket", "maxLoss": "10s"},
        "tools": {"image": "sturdis:1"},
        "access": {"tlsSecret": "tls", "networkPolicy": True},
        "monitoring": {
            "queues": ["{{mail}}", "<<video>>", "a -- b"],
            "rules": False,
            "labels": {"team": "monitoring", "release": ""},
            "watch": {"secret": "urls"},
            "board": {"image": "board:1", "passwordSecret": "board"},
        },
        "pod": {
            "cpuLimit": 4,
            "nodeSelector": {"pool": "a"},
            "priorityClass": "high",
            "labels": {"server": "redis"},
            "annotations": {"mesh": "{{on}}"},
            "configMap": "scripts",
        },
        "engine": {"settings": {"notify-keyspace-events": "E$x", "maxclients": 900}},
        "labels": {"team": "mail", "tier": "1"},
        "annotations": {"note": "{{ .Values }}"},
    },
}
ZONE = {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["1", "no"]}]}
CHOICES = {
    "engine.image": ["redis:8.0.2", f"mirror.test:5000/redis{DIGEST}"],
    "monitoring.exporter.image": ["mirror.test/exporter:v1", f"exporter:v1{DIGEST}"],
    "tools.image": ["sturdis:2", f"sturdis{DIGEST}"],
    "proxy.image": ["haproxy:3.0", f"haproxy{DIGEST}"],
    "memory.limit": ["32Mi", "5Gi", "1.1Gi", "1500M", "2e9", 3221225472, "999999999", "20Ti"],
    "memory.maxmemory": [None, "4Mi", 20_000_001],
    "storage.class": [None, "standard", "123"],
    "storage.size": ["0.1Pi", "100T", "102400Gi"],
    "access.passwordSecret": ["auth", "true", "1e3"],
    "access.networkPolicy": [False, True, True, "namespaces"],
    "access.clientNamespaces": [[], ["shop", "123"]],
    "pod.labels": [{"server": "no", "sidecar.test/inject": "false"}],
    "pod.annotations": [{"mesh": "{{ off }}", "scrape": "true"}],
    "monitoring.labels": [{"release": "kps"}, {"team": "sre"}],
    "pod.cpu": ["250m", 0.5, 1, "1000m", "0.007", 0.0015],
    "pod.cpuLimit": [None, 2, "1500m"],
    "pod.nodeSelector": [{}, {"pool": "b", "ssd": "true"}],
    "pod.tolerations": [
        [],
        [{"operator": "Exists"}, {"key": "a", "effect": "NoExecute", "tolerationSeconds": 0}],
    ],
    "pod.affinity": [
        {},
        {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
            {"weight": 1, "preference": ZONE}
        ]}},
    ],
    "pod.lostNodeSeconds": [None, 5, 3600],
    "pod.priorityClass": [None, "critical"],
    "pod.pullSecrets": [[], ["one", "2"]],
    "labels": [{"release": "on", "team": ""}, {"grafana_dashboard": "2"}],
    "annotations": [{"a.test/b": "--- a: {{ x }}"}, {"zz": "ü <&>"}],
    "monitoring.serviceMonitor": [False, True],
    "monitoring.rules": [False, True],
    "monitoring.dashboard": [False, True],
    "monitoring.thresholds.connections": [1, 1_000_000],
    "monitoring.thresholds.memoryPercent": [7, 50, 99],
    "monitoring.thresholds.waitingJobs": [5, 10**10],
    "failover.longestScriptSeconds": [0, 19, 600],
}  # fmt: skip
ROOMY = {"storage": {"size": "90Ti"}}


PLACES = [("redis", "redis"), ("queue-redis", "shop"), ("true", "123"), ("a" * 46, "b" * 63)]


def format_config(base, given=None):
    """Return a config into which the values are written; labels and the like are merged."""
    content = ROOMY | {"environments": {}}
    for part in (base, overrides.unflatten_settings(given or {})):
        content = deep_merge(content, part)
    return json.dumps(content, ensure_ascii=False)


def read(base, given=None):
    return specfile.read(format_config(base, given), source="sturdis.yaml")


def deep_merge(old, new):
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return new
    return old | {key: deep_merge(old.get(key), value) for key, value in new.items()}


@pytest.fixture(scope="module")
def charts(tmp_path_factory):
    return cache(
        lambda name: render_chart(format_config(SPECS[name]), tmp_path_factory.mktemp(name))
    )


def template(folder: Path, given, *args: str):
    file = folder.parent / "given.yaml"
    file.write_text(json.dumps(overrides.unflatten_settings(given), ensure_ascii=False))
    return helm("template", folder.name, folder, "-n", "redis", "-f", file, *args)


def render_manifests(base, given):
    manifests = passwords.build_manifests(read(base, given).base.spec).values()
    return index_by_name(
        objects.relabel_for_helm(manifest)
        for manifest in manifests
        if manifest["kind"] != "Namespace"
    )


def test_every_chart_value_has_a_test_case():
    assert set(CHOICES) == set(values.VALUE_KEYS)


@pytest.mark.slow
@pytest.mark.parametrize("name", SPECS)
@pytest.mark.every_other
def test_helm_matches_render(name, charts):
    data = yaml.safe_load((charts(name) / "deployments.yaml").read_text())
    keys = [key for key in CHOICES if key not in data["environments"]["base"]["unused"]]
    rng = random.Random(name)  # noqa: S311
    for turn in range(16):
        given = {key: rng.choice(CHOICES[key]) for key in keys if rng.random() < 0.6}
        if turn < len(CHOICES["memory.limit"]):
            given |= {"memory.limit": CHOICES["memory.limit"][turn], "memory.maxmemory": None}
        if given.get("access.networkPolicy") is not True:
            given.pop("access.clientNamespaces", None)
        name_in_release, namespace = rng.choice(PLACES)
        place = {"fullnameOverride": name_in_release, "namespaceOverride": namespace}
        expected = render_manifests(
            SPECS[name], given | {"name": name_in_release, "namespace": namespace}
        )
        assert parse_release(template(charts(name), given | place)) == expected, given


@pytest.mark.slow
def test_environments_of_any_shape_share_the_templates(tmp_path):
    names = ("single", "plain", "every-node")
    environments = {name: SPECS[name] for name in names}
    config = {"environments": environments, "gitops": {"environment": "single"}}
    folder = render_chart(format_config(config), tmp_path)
    text = "".join(path.read_text() for path in folder.rglob("*") if path.is_file())
    assert text.count("kind: StatefulSet") == 1
    for name in names:
        given = {"access.networkPolicy": True, "pod.cpuLimit": 2}
        result = template(folder, given | {"environment": name})
        assert parse_release(result) == render_manifests(SPECS[name], given), name


@pytest.mark.slow
def test_values_on_the_command_line_take_effect(charts):
    typed = "memory.limit=4Gi,access.passwordSecret=auth,storage.size=50Gi,storage.class=,pod.cpu=2"
    meant = {
        "memory.limit": "4Gi",
        "access.passwordSecret": "auth",
        "storage.size": "50Gi",
        "storage.class": None,
        "pod.cpu": 2,
    }
    result = template(charts("single"), {}, "--set", f"{typed},enabled=true,global.any=1")
    assert parse_release(result) == render_manifests({}, meant)
    assert "maxmemory 2576980377" in result.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "given"),
    [
        ("single", {"memory.limit": "31Mi"}),
        ("single", {"memory.limit": "4GB"}),
        ("single", {"memory.maxmemory": 0}),
        ("single", {"memory.maxmemory": "922Mi"}),
        ("single", {"storage.size": "1843Mi"}),
        ("sentinel", {"storage.size": "3Gi"}),
        ("plain", {"monitoring.dashboard": True}),
        ("plain", {"monitoring.thresholds.waitingJobs": 5}),
        ("single", {"engine.image": "mirror.test:5000/redis"}),
        ("single", {"engine.image": "redis:latest"}),
        ("single", {"access.passwordSecret": "a'b"}),
        ("single", {"pod.cpu": "0"}),
        ("single", {"pod.cpuLimit": "50m"}),
        ("single", {"pod.affinity": {"nodeAfinity": {}}}),
        ("single", {"pod.tolerations": [{"value": "a"}]}),
        ("single", {"pod.tolerations": [{"operator": "Exists", "value": "a"}]}),
        ("single", {"pod.tolerations": [{"key": "a", "tolerationSeconds": 0}]}),
        ("single", {"labels": {"app.kubernetes.io/name": "other"}}),
        ("single", {"pod.labels": {"controller-revision-hash": "0"}}),
        ("single", {"monitoring.labels": {"app.kubernetes.io/component": "other"}}),
        ("single", {"access.clientNamespaces": ["shop"]}),
        ("single", {"annotations": {"sturdis/config-digest": "0"}}),
    ],
)
def test_chart_refuses_what_the_config_refuses(name, given, charts):
    with pytest.raises(SpecError):
        read(SPECS[name], given)
    result = template(charts(name), given)
    assert result.returncode == 1
    assert next(iter(given)).rpartition(".")[2] in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "given",
    [
        {"topology": "sentinel"},
        {"memory.limits": "4Gi"},
        {"replicaCount": 3},
        {"access.passwordSecret": ""},
        {"access.passwordSecret": None},
        {"proxy.image": "haproxy:3.0"},
        {"tools.image": "sturdis:2"},
    ],
)
def test_every_accepted_chart_value_has_an_effect(given, charts):
    result = template(charts("single"), given)
    assert result.returncode == 1
    assert next(iter(given)).rpartition(".")[2] in result.stderr


@pytest.mark.slow
def test_charts_of_two_config_files_are_dependencies_of_one_parent(tmp_path):
    parent = tmp_path / "shop"
    for name in ("sentinel", "everything"):
        render_chart(format_config(SPECS[name]), parent)
    (parent / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
    given = {"redis.memory.limit": "2Gi", "jobs.memory.limit": "3Gi"}
    result = template(
        parent, given | {f"{name}.fullnameOverride": name for name in ("redis", "jobs")}
    )
    first = render_manifests(SPECS["sentinel"], {"memory.limit": "2Gi"})
    assert parse_release(result) == first | render_manifests(
        SPECS["everything"], {"memory.limit": "3Gi"}
    )


@pytest.mark.slow
def test_reads_config_back_from_an_installed_release(tmp_path):
    config = "access: {open: true}\nenvironments: {prod: {persistence: {fsync: always}}}"
    file = specfile.read(config, source="spec")
    given = {"memory.limit": 4 << 30, "storage.class": "", "labels": {"team": "mail"}}
    result = template(render_chart(config, tmp_path), given)
    # as in pkg/storage/driver of Helm; tests/cluster/test_helm.py reads a real one
    release = base64.b64encode(gzip.compress(json.dumps({"manifest": result.stdout}).encode()))
    secret = {"metadata": {"name": "any"}, "data": {"release": base64.b64encode(release)}}
    base = file.base.spec
    installed_spec = apply_release_overrides(base, secret, keep_environment=False)
    expected = (
        manifest
        for manifest in objects.deployment(installed_spec).values()
        if manifest["kind"] != "Namespace"
    )
    assert parse_release(result) == index_by_name(map(objects.relabel_for_helm, expected))
    chosen = apply_release_overrides(base, secret, keep_environment=True)
    assert chosen.persistence.fsync == "everysec"
    assert chosen.memory.limit == 4 << 30
    assert (
        apply_release_overrides(
            base, secret | {"data": {"release": "e30="}}, keep_environment=False
        )
        == base
    )


@pytest.mark.slow
def test_values_file_documents_every_value_and_works_uncommented(charts):
    text = (charts("sentinel") / "values.yaml").read_text()
    lines = text.rpartition("\n\n")[2].splitlines()
    settings = "\n".join(line.removeprefix("# ") for line in lines)
    shown = yaml.safe_load(settings)
    assert shown["pod"].keys() >= {"labels", "annotations"}
    assert "# Memory limit for the container" in settings
    assert "# passwordSecret: NAME" in settings
    assert parse_release(template(charts("sentinel"), shown)) == render_manifests(
        SPECS["sentinel"], {}
    )
