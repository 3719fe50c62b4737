"""Tests that operator resources match the CRDs and avoid known operator pitfalls."""

import lzma
from typing import Any

import jsonschema_rs
import pytest
import yaml

from sturdis.errors import UsageError
from sturdis.model.render import metadata, network, objects, operators
from sturdis.model.spec import Access, Memory, Persistence, Spec, Storage
from sturdis.model.spec.archive import Archive
from sturdis.model.spec.pod import Pod, Toleration
from tests.support import SUPPORT

pytestmark = pytest.mark.pure

DEFINITIONS = SUPPORT / "definitions"

ZONE = {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a"]}]}
PLACED = Pod(
    cpu=1.5,
    cpu_limit=2,
    node_selector={"pool": "redis"},
    tolerations=(Toleration(key="redis", operator="Exists"),),
    affinity={
        "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [ZONE]}
        }
    },
    priority_class="high",
    pull_secrets=("registry",),
)

SPECS = [
    Spec(),
    Spec(
        name="q" * operators.MAX_NAME_LENGTH,
        memory=Memory(limit="8Gi"),
        storage=Storage(storage_class=None, size="50Gi"),
        access=Access(password_secret="other"),
        pod=PLACED,
        labels={"team": "mails", "app": "shop"},
        annotations={"owner": "ops"},
    ),
]


def make_strict(schema: Any) -> Any:
    """Refuse unknown fields, which the API server would drop without a word."""
    match schema:
        case dict():
            strict_schema = {key: make_strict(value) for key, value in schema.items()}
            free = schema.get("x-kubernetes-preserve-unknown-fields")
            if isinstance(schema.get("properties"), dict) and not free and "type" in schema:
                strict_schema.setdefault("additionalProperties", False)
            return strict_schema
        case list():
            return [make_strict(item) for item in schema]
    return schema


@pytest.fixture(scope="module")
def validators() -> dict[str, Any]:
    by_kind = {}
    for path in DEFINITIONS.glob("*.xz"):
        definition = yaml.load(lzma.decompress(path.read_bytes()), Loader=yaml.CSafeLoader)
        (version,) = definition["spec"]["versions"]
        kind = (
            f"{definition['spec']['group']}/{version['name']} {definition['spec']['names']['kind']}"
        )
        schema = make_strict(version["schema"]["openAPIV3Schema"])
        schema["properties"]["metadata"] = {"type": "object"}
        by_kind[kind] = jsonschema_rs.validator_for(schema)
    return by_kind


@pytest.mark.parametrize("spec", SPECS, ids=["default", "full"])
@pytest.mark.parametrize("form", operators.RENDERERS)
def test_resources_match_the_operator_crds(validators, form, spec):
    checked = 0
    for manifest in operators.RENDERERS[form](spec).objects:
        kind = f"{manifest['apiVersion']} {manifest['kind']}"
        if kind in validators:
            validators[kind].validate(manifest)
            checked += 1
        else:
            assert manifest["kind"] in ("ConfigMap", "NetworkPolicy")
    assert checked == (2 if form == "operator" else 1)


def test_unknown_field_is_found(validators):
    *_others, sentinel = operators.render_redis_operator(Spec()).objects
    sentinel["spec"]["kubernetesConfig"]["imagePolicy"] = "Never"
    validator = validators[f"{sentinel['apiVersion']} {sentinel['kind']}"]
    with pytest.raises(jsonschema_rs.ValidationError, match="imagePolicy"):
        validator.validate(sentinel)


@pytest.mark.parametrize("form", operators.RENDERERS)
def test_deployment_services_do_not_select_operator_pods(form):
    selectors = [
        network.build_client_service(Spec())["spec"]["selector"],
        network.build_headless_service(Spec())["spec"]["selector"],
        metadata.selector(Spec()),
    ]
    for manifest in operators.RENDERERS[form](Spec()).objects:
        labels = manifest["metadata"]["labels"].items()
        assert not [selector for selector in selectors if selector.items() <= labels]


def test_reports_do_not_collide_with_the_deployment():
    taken = {item["metadata"]["name"] for item in objects.deployment(Spec()).values()}
    _config, replication, sentinel = operators.render_redis_operator(Spec()).objects
    *_others, dragonfly = operators.render_dragonfly(Spec()).objects
    generated_names = {  # what the operators name their objects
        replication["metadata"]["name"],
        f"{sentinel['metadata']['name']}-sentinel",
        f"{sentinel['metadata']['name']}-sentinel-headless",
        dragonfly["metadata"]["name"],
    }
    assert not taken & generated_names


def test_sentinels_monitor_only_their_own_master():
    def group(spec: Spec) -> Any:
        *_others, sentinel = operators.render_redis_operator(spec).objects
        settings = sentinel["spec"]["redisSentinelConfig"]
        assert "redisReplicationPassword" in settings
        assert "redisSecret" in sentinel["spec"]["kubernetesConfig"]
        return settings

    assert group(Spec())["masterGroupName"] != group(Spec(name="other"))["masterGroupName"]


@pytest.mark.parametrize(
    ("spec", "why"),
    [
        (Spec(name="q" * 41), "more than 40 characters"),
        (Spec(access=Access(tls_secret="tls")), "tlsSecret"),
        (Spec(access=Access(network_policy=True)), "networkPolicy"),
        (Spec(storage=Storage(existing_claim="mine")), "existingClaim"),
    ],
)
@pytest.mark.parametrize("form", operators.RENDERERS)
def test_rejects_unsupported_config_keys(form, spec, why):
    with pytest.raises(UsageError) as error:
        operators.RENDERERS[form](spec)
    assert why in error.value.why


def test_dragonfly_that_would_not_start_is_rejected():
    with pytest.raises(UsageError, match="memory limit is too low"):
        operators.render_dragonfly(Spec(memory=Memory(limit="256Mi")))


def test_name_that_dragonfly_would_read_as_a_flag_is_rejected():
    """Service links give its pod DFLY_DRAGONFLY_PORT, and an unknown DFLY_ variable is fatal."""
    with pytest.raises(UsageError, match="under the name dfly"):
        operators.render_dragonfly(Spec(name="dfly"))


def collect_pod_specs(spec: Spec) -> list[tuple[Any, list[tuple[Any, Any]]]]:
    """Return each resource's spec, with the security context and resources of its containers."""
    _config, replication, sentinel = (
        item.get("spec") for item in operators.render_redis_operator(spec).objects
    )
    dragonfly = operators.render_dragonfly(spec).objects[-1]["spec"]
    exporter = replication["redisExporter"]
    return [
        (
            replication,
            [
                (replication["securityContext"], replication["kubernetesConfig"]["resources"]),
                (exporter["securityContext"], exporter["resources"]),
            ],
        ),
        (sentinel, [(sentinel["securityContext"], sentinel["kubernetesConfig"]["resources"])]),
        (dragonfly, [(dragonfly["containerSecurityContext"], dragonfly["resources"])]),
    ]


def test_every_container_meets_pod_security_restricted():
    for resource, containers in collect_pod_specs(Spec()):
        pod = resource["podSecurityContext"]
        assert pod["runAsNonRoot"]
        assert pod["runAsUser"] == pod["fsGroup"] > 0, "it can write to its volume"
        assert pod["seccompProfile"] == {"type": "RuntimeDefault"}
        for context, _resources in containers:
            assert context["allowPrivilegeEscalation"] is False
            assert context["capabilities"] == {"drop": ["ALL"]}


def test_pods_follow_config_scheduling_and_fit_a_quota():
    for resource, containers in collect_pod_specs(Spec(pod=PLACED)):
        assert resource["nodeSelector"] == {"pool": "redis"}
        assert resource["tolerations"] == [{"key": "redis", "operator": "Exists"}]
        assert resource["priorityClassName"] == "high"
        assert resource["affinity"]["nodeAffinity"] == PLACED.affinity["nodeAffinity"]
        assert ("podAntiAffinity" in resource["affinity"]) == ("clusterSize" in resource)
        secrets = resource.get("kubernetesConfig", resource)["imagePullSecrets"]
        assert secrets == [{"name": "registry"}]
        for _context, resources in containers:
            assert set(resources["limits"]) == set(resources["requests"]) == {"cpu", "memory"}


def test_labels_reach_the_pods_unless_the_operator_selects_by_them():
    spec = Spec(labels={"team": "mails", "app": "shop", "role": "queue"})
    redis = operators.render_redis_operator(spec)
    dragonfly = operators.render_dragonfly(spec)
    inherited = [item["metadata"] for item in redis.objects]
    inherited.append(dragonfly.objects[-1]["spec"]["podMetadata"])
    for object_metadata in inherited:
        assert object_metadata["labels"].keys() & spec.labels.keys() == {"team"}
    for rendered in (redis, dragonfly):
        assert any(cost.endswith("left out: app, role") for cost in rendered.costs)


@pytest.mark.parametrize("form", operators.RENDERERS)
def test_warns_if_backup_is_not_rendered(form):
    costs = operators.RENDERERS[form](Spec(archive=Archive(store="s3://bucket/jobs"))).costs
    assert any(cost.startswith("not rendered") and "archive" in cost for cost in costs)


def test_update_waits_until_the_operator_has_linked_each_new_pod():
    _config, replication, _sentinel = operators.render_redis_operator(Spec()).objects
    settings = replication["spec"]["kubernetesConfig"]
    probe = replication["spec"]["readinessProbe"]
    assert settings["updateStrategy"] == {"type": "RollingUpdate"}, "OnDelete never completes"
    assert "podManagementPolicy" not in replication["spec"], "Parallel may not wait"
    operator_period = 30
    sentinel_period = 10
    unready_after = probe["periodSeconds"] * probe["failureThreshold"]
    assert settings["minReadySeconds"] > operator_period + unready_after + sentinel_period


def test_sentinel_fails_over_before_the_operator_sees_the_replaced_master():
    _config, replication, sentinel = operators.render_redis_operator(Spec()).objects
    settings = sentinel["spec"]["redisSentinelConfig"]
    failover = int(settings["downAfterMilliseconds"]) + int(settings["failoverTimeout"])
    assert replication["spec"]["readinessProbe"]["initialDelaySeconds"] * 1000 >= failover


def test_changed_setting_replaces_the_servers_and_not_the_sentinels():
    _config, servers, sentinels = operators.render_redis_operator(Spec()).objects
    changed = operators.render_redis_operator(Spec(persistence=Persistence(fsync="always"))).objects
    assert changed[1]["metadata"]["annotations"] != servers["metadata"]["annotations"]
    assert changed[2] == sentinels


def test_clients_of_other_namespaces_reach_dragonfly_but_not_its_admin_port():
    _probes, policy, dragonfly = operators.render_dragonfly(Spec()).objects
    name = dragonfly["metadata"]["name"]
    assert policy["metadata"]["name"] != name, "the name of the operator's own policy"
    assert policy["spec"]["podSelector"]["matchLabels"]["app"] == name
    assert policy["spec"]["ingress"] == [{"ports": [{"protocol": "TCP", "port": 6379}]}]
    assert dragonfly["spec"].get("networkPolicyEnabled", True)
