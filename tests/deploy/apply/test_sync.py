"""A takeover predicts what the deployment tools and Prometheus will do."""

import json
import random
import re

import pytest

from sturdis.deploy.apply import config_suggestions, preflight
from sturdis.deploy.apply.comparison import secrets
from sturdis.deploy.apply.comparison.server_config import build_unavailable
from sturdis.deploy.apply.facts import PodServerInfo
from sturdis.deploy.gitops import handwritten
from sturdis.errors import SpecError
from sturdis.model.commands import Commands
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import (
    LAST_APPLIED,
    PROMETHEUS_RULE,
    SERVICE_MONITOR,
    Ref,
    matches_selector,
)
from sturdis.model.render import objects
from tests.support.old_deployment import OldDeployment, make_object, read_spec

pytestmark = pytest.mark.pure

SYNC_OPTIONS = "argocd.argoproj.io/sync-options"
REPOSITORY = "https://git.example/team.git"
SECURED = "access: {passwordSecret: login}"
NO_APPLICATION = "gitops: {application: false}"


def track(manifest, application):
    manifest["metadata"]["annotations"] = {"argocd.argoproj.io/tracking-id": f"{application}:x"}
    return manifest


def make_application(name="redis"):
    application = objects.build_argocd_application(
        read_spec(), objects.GitSource(REPOSITORY), "k8s"
    )
    return application | {"metadata": {"name": name, "namespace": "argocd"}}


def deploy_with(application):
    old = OldDeployment()
    track({"metadata": old.metadata}, application["metadata"]["name"])
    old.inventory |= {"applications": [application], "tracked": []}
    return old


@pytest.mark.parametrize("seed", range(30))
def test_printed_command_protects_exactly_the_objects_that_could_be_pruned(seed):
    rng = random.Random(seed)  # noqa: S311
    old = deploy_with(make_application())
    secret = make_object("Secret", "login")
    sealed = make_object("SealedSecret", "login")
    sealed["metadata"]["uid"] = "1"
    secret["metadata"]["ownerReferences"] = [{"kind": "SealedSecret", "uid": "1"}]
    candidates = {
        "persistentvolumeclaim/data-redis-0": old.facts["claim"],
        "persistentvolumeclaim/uploads": make_object("PersistentVolumeClaim", "uploads"),
        "secret/login": secret,
        "sealedsecret/login": sealed,
    }
    old.inventory["tracked"] = list(candidates.values())
    at_risk = rng.sample(sorted(candidates), rng.randint(1, len(candidates)))
    for name, manifest in candidates.items():
        track(manifest, "redis" if name in at_risk else "unrelated")

    error = old.refuse(read_spec(SECURED, "takeover: {accept: [prune/required]}"))

    ((names, value),) = re.findall(rf"annotate --overwrite (.*) {SYNC_OPTIONS}=(\S+)", error.do)
    assert sorted(names.split()) == sorted(at_risk)
    for name in at_risk:
        assert old.list_blocking(SECURED) == {"prune/required"}
        candidates[name]["metadata"]["annotations"][SYNC_OPTIONS] = value
    assert old.list_blocking(SECURED) == set()


def test_server_without_a_password_stays_open_only_if_the_config_says_so():
    old = OldDeployment()
    old.facts["running"] = PodServerInfo(20 << 20, needs_password=False)
    assert old.list_blocking("takeover: {accept: [access/password]}") == {"access/password"}
    lines = old.suggest(read_spec()).lines
    assert read_spec(*lines).access.open
    assert old.list_blocking(*lines) == set()


def test_pruning_other_workloads_requires_explicit_acceptance():
    old = deploy_with(make_application())
    old.inventory["tracked"] = [track(make_object("Deployment", "web"), "redis")]
    assert old.list_blocking() == {"prune/others"}
    assert old.list_blocking("takeover: {accept: [prune/others]}") == set()


def test_annotation_that_argo_cd_would_revert_is_not_protection():
    old = deploy_with(make_application())
    in_git = {"metadata": {"annotations": {SYNC_OPTIONS: "Validate=false"}}}
    annotations = track(old.facts["claim"], "redis")["metadata"]["annotations"]
    annotations |= {SYNC_OPTIONS: "Prune=false,Delete=false", LAST_APPLIED: json.dumps(in_git)}
    assert "to the manifests of persistentvolumeclaim/" in old.refuse(read_spec()).do


@pytest.mark.parametrize(
    ("marks", "key", "value", "writer"),
    [
        (
            {"labels": {"kustomize.toolkit.fluxcd.io/name": "apps"}},
            "kustomize.toolkit.fluxcd.io/prune",
            "disabled",
            "kustomize-controller",
        ),
        (
            {"annotations": {"meta.helm.sh/release-name": "cache"}},
            "helm.sh/resource-policy",
            "keep",
            "helm",
        ),
    ],
)
def test_flux_and_helm_need_the_protection_in_their_own_manifests(marks, key, value, writer):
    old = OldDeployment()
    old.metadata = marks | {"annotations": marks.get("annotations", {}) | {key: value}}
    claim = old.facts["claim"]["metadata"]
    claim |= marks
    assert f"{key}: {value}" in old.refuse(read_spec()).do

    claim["annotations"] = claim.get("annotations", {}) | {key: value}
    fields = {"f:metadata": {"f:annotations": {f"f:{key}": {}}}}
    claim["managedFields"] = [{"manager": "kubectl-annotate", "fieldsV1": fields}]
    assert old.list_blocking() == {"prune/required"}

    claim["managedFields"].append({"manager": writer, "fieldsV1": fields})
    assert old.list_blocking() == set()


@pytest.mark.parametrize(
    ("status", "expected"), [("OutOfSync", set()), ("Unknown", {"application/shop"})]
)
def test_requires_handover_from_other_argo_cd_application(status, expected):
    shop = make_application("shop")
    old = deploy_with(shop)
    assert old.list_blocking() == {"application/shop", "prune/required"}

    old.metadata["annotations"][SYNC_OPTIONS] = "Prune=false,Delete=false"
    assert old.list_blocking() == {"application/shop"}

    entry = {"name": "redis", "namespace": "redis", "requiresPruning": True, "status": status}
    shop["status"] = {"resources": [entry | {"kind": kind} for kind in ("Service", "StatefulSet")]}
    assert old.list_blocking() == expected


def test_namespace_of_another_application_is_not_rendered():
    old = deploy_with(make_application())
    track(old.facts["namespace"], "namespaces")
    lines = old.suggest(read_spec()).lines
    assert old.list_blocking(*lines) == set()
    assert "namespace.yaml" not in objects.deployment(read_spec(*lines))


def test_unrelated_application_with_the_same_name_is_not_overwritten():
    old = OldDeployment()
    staging = {"kind": "StatefulSet", "namespace": "staging", "name": "redis"}
    old.inventory["applications"] = [make_application() | {"status": {"resources": [staging]}}]
    assert old.list_blocking() == {"application/redis"}


@pytest.mark.parametrize("route", ["prepare", "render"])
@pytest.mark.parametrize("seed", range(15))
def test_suggested_lines_keep_the_settings_of_the_application(seed, route):
    rng = random.Random(seed)  # noqa: S311
    application = make_application()
    application["metadata"]["namespace"] = rng.choice(["argocd", "gitops"])
    settings = application["spec"]
    settings["project"] = rng.choice(["default", "infra"])
    settings["source"]["targetRevision"] = rng.choice(["HEAD", "master", "1.20", "release/2"])
    cluster = rng.choice([{"name": "in-cluster"}, {"server": "https://workloads.example"}])
    settings["destination"] = cluster | {"namespace": "redis"}
    policies = [{}, {"automated": {}}, {"automated": {"prune": True}, "retry": {"limit": 2}}]
    settings["syncPolicy"] = rng.choice(policies) | {"syncOptions": ["ServerSideApply=true"]}

    if route == "prepare":
        lines = deploy_with(application).suggest(read_spec()).lines
    else:
        (problem,) = handwritten.check_application(
            read_spec(), [json.dumps(application)], REPOSITORY
        )
        lines = [problem.splitlines()[-1].strip()]

    new = objects.build_argocd_application(read_spec(*lines), objects.GitSource(REPOSITORY), "k8s")
    assert new["spec"] == settings
    assert new["metadata"]["namespace"] == application["metadata"]["namespace"]


def test_render_finds_a_handwritten_stateful_set_in_another_directory():
    files = {"k8s/redis.yaml": json.dumps(make_object("StatefulSet", "redis"))}
    (problem,) = handwritten.find_problems(read_spec(), [], Commands(), files)
    assert problem.startswith("k8s/redis.yaml contains")
    assert "sturdis verify --context" in problem.splitlines()[-1]
    assert not [*handwritten.find_problems(read_spec("namespace: other"), [], Commands(), files)]


@pytest.mark.parametrize("seed", range(30))
def test_prometheus_selects_the_new_objects_once_the_lines_are_pasted(seed):
    rng = random.Random(seed)  # noqa: S311
    key = rng.choice(["release", "tier", "app"])  # the pod has the last two, with other values
    selector = rng.choice(
        [
            {"matchLabels": {key: "stack"}},
            {"matchExpressions": [{"key": key, "operator": "In", "values": ["other", "stack"]}]},
            {"matchExpressions": [{"key": key, "operator": "Exists"}]},
        ]
    )
    old = OldDeployment()
    monitor = make_object(
        "ServiceMonitor", rng.choice(["redis", "metrics"]), endpoints=[{"port": "metrics"}]
    )
    monitor["metadata"]["labels"] = {key: "stack"}
    old.objects.append(monitor)
    old.live[Ref(SERVICE_MONITOR, monitor["metadata"]["name"], "redis")] = monitor
    old.add(
        "Service", "metrics", selector={"app": "redis"}, ports=[{"name": "metrics", "port": 9121}]
    )
    prometheus = make_object(
        "Prometheus", "main", serviceMonitorSelector=selector, ruleSelector=selector
    )
    old.inventory["prometheuses"] = rng.choice([[prometheus], [], Unavailable("forbidden")])

    lines = old.suggest(read_spec()).lines

    assert old.list_blocking(*lines) == set()
    rendered = objects.deployment(read_spec(*lines))
    for name in ("servicemonitor.yaml", "prometheusrule.yaml"):
        assert matches_selector(selector, rendered[name]["metadata"]["labels"])


def test_alert_that_would_be_overwritten_is_reported():
    old = OldDeployment()
    rules = make_object("PrometheusRule", "redis", groups=[{"rules": [{"alert": "OurOwnAlert"}]}])
    old.live[Ref(PROMETHEUS_RULE, "redis", "redis")] = rules
    assert "does not have OurOwnAlert" in old.refuse(read_spec()).why


@pytest.mark.parametrize("size", ["256Mi", "1G", "1Gi", "1500Mi", "8Gi", "40Gi"])
@pytest.mark.parametrize("limit", ["128Mi", "4Gi"])
def test_suggested_lines_fit_the_existing_volume(size, limit):
    old = OldDeployment()
    old.container["resources"]["limits"] = {"memory": limit}
    old.facts["claim"]["spec"]["resources"]["requests"]["storage"] = size

    spec = read_spec(*old.suggest(read_spec()).lines)

    assert [error.what for error in preflight.check_new_pod(spec, old.build_facts(spec))] == []


def test_suggested_config_causes_no_new_problem():
    old = OldDeployment()
    old.add_taint()  # hides that the node is too small
    old.node["status"]["allocatable"]["memory"] = "600Mi"
    unchecked = config_suggestions.find_suggestion(old.assess(read_spec()), None)
    assert old.list_blocking(*unchecked.lines) == {"nodes/memory"}
    assert old.list_blocking(*old.suggest(read_spec()).lines) == set()


def test_injected_sidecar_counts_toward_the_quota():
    old = OldDeployment()
    old.add_quota("1056Mi")
    old.injected = [{"name": "mesh", "resources": {"requests": {"memory": "128Mi"}}}]
    assert old.list_blocking() == {"resourcequota/team/requests.memory"}


def test_unreadable_config_map_is_not_taken_for_an_empty_one():
    old = OldDeployment()
    old.inventory["conf_files"] = [Unavailable("forbidden")]
    comparison = old.compare(read_spec(), build_unavailable(Unavailable("CONFIG is disabled")))
    assert "settings" in {item.id for item in comparison.blocking}


@pytest.mark.parametrize(
    "rule",
    [
        {"selector": "app == 'redis'"},
        {"to": [{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "redis"}}}]},
    ],
)
def test_network_policy_in_another_namespace_requires_old_labels(rule):
    old = OldDeployment()
    old.inventory["outside_objects"] = [make_object("NetworkPolicy", "workers", egress=[rule])]
    assert old.list_blocking() == {"pod/labels"}
    assert old.list_blocking(*old.suggest(read_spec()).lines) == set()


@pytest.mark.parametrize("is_takeover", [False, True])
def test_secret_may_arrive_with_the_sync_unless_its_password_must_be_tested(is_takeover):
    spec = read_spec(SECURED, "takeover: {accept: [secret/login]}")
    old = OldDeployment()
    old.facts["secret_keys"] = None
    facts = secrets.defer_accepted(spec, old.build_facts(spec), is_takeover=is_takeover)
    assert any(preflight.check_secrets(spec, facts)) == is_takeover


def test_kustomization_of_a_helm_release_can_prune_the_claim():
    old = OldDeployment()
    old.metadata = {"annotations": {"meta.helm.sh/release-name": "cache"}}
    old.metadata["annotations"]["helm.sh/resource-policy"] = "keep"
    assert old.list_blocking(NO_APPLICATION) == set()
    old.facts["claim"]["metadata"]["labels"] = {"kustomize.toolkit.fluxcd.io/name": "apps"}
    assert old.list_blocking(NO_APPLICATION) == {"prune/required"}


def test_flux_must_keep_a_stateful_set_that_owns_its_claim():
    old = OldDeployment()
    old.metadata = {"labels": {"kustomize.toolkit.fluxcd.io/name": "apps"}, "uid": "1"}
    assert old.list_blocking(NO_APPLICATION) == set()
    old.facts["claim"]["metadata"]["ownerReferences"] = [{"kind": "StatefulSet", "uid": "1"}]
    assert old.list_blocking(NO_APPLICATION) == {"prune/required"}


@pytest.mark.parametrize("lines", [(), (NO_APPLICATION,)])
def test_refuses_while_helm_uninstall_could_delete_redis(lines):
    old = OldDeployment()
    old.add("Service", "clients", selector={"app": "redis"}, ports=[{"port": 6379}])
    old.add("Service", "web", selector={"app": "web"}, ports=[{"port": 80}])
    old.add("NetworkPolicy", "closed", podSelector={})
    old.add("PodDisruptionBudget", "one", selector={"matchLabels": {"app": "redis"}})
    annotations = {"meta.helm.sh/release-name": "cache"}
    for meta in (old.metadata, *(manifest["metadata"] for manifest in old.objects)):
        meta["annotations"] = annotations
    lines = (*lines, "pod: {labels: {app: redis}}")
    assert (
        "`helm.sh/resource-policy: keep` to the manifests of statefulset/redis, service/redis, "
        "service/clients, networkpolicy/closed, poddisruptionbudget/one, and"
    ) in old.refuse(read_spec(*lines)).do
    annotations["helm.sh/resource-policy"] = "keep"
    assert old.list_blocking(*lines) == set()


@pytest.mark.parametrize(
    ("annotations", "is_protected"),
    [
        ({SYNC_OPTIONS: "Prune=false"}, False),
        ({SYNC_OPTIONS: "Delete=false"}, False),
        ({"helm.sh/resource-policy": "keep"}, False),
        ({SYNC_OPTIONS: "Delete=false, Prune=false"}, True),
        ({SYNC_OPTIONS: "Prune=false", "helm.sh/resource-policy": "keep"}, True),
    ],
)
def test_claim_must_survive_a_sync_and_the_deletion_of_its_application(annotations, is_protected):
    old = deploy_with(make_application())
    track(old.facts["claim"], "redis")["metadata"]["annotations"] |= annotations
    assert old.list_blocking() == (set() if is_protected else {"prune/required"})


@pytest.mark.parametrize("applications", [[], Unavailable("forbidden")])
def test_application_that_cannot_be_read_has_to_be_accepted(applications):
    old = deploy_with(make_application())
    old.inventory["applications"] = applications
    assert old.list_blocking() == {"gitops/settings"}


@pytest.mark.parametrize(
    "setting",
    [
        "syncPolicy: {automatd: {}}",
        "syncPolicy: {automated: {selfheal: true}}",
        "syncPolicy: {automated: false}",
        "syncPolicy: {syncOptions: Validate=false}",
        'cluster: "https:/k.example"',
    ],
)
def test_mistyped_setting_of_the_application_is_rejected(setting):
    with pytest.raises(SpecError) as error:
        read_spec(f"gitops: {{{setting}}}")
    assert "line 2" in error.value.why
