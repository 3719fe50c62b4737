"""Preflight checks for `apply` fail with advice before anything is changed."""

import copy
import itertools
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from sturdis.access.kubernetes import rbac
from sturdis.access.kubernetes.rbac import Permission
from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.facts import ApplyFacts, optional_permissions, required_permissions
from sturdis.errors import ClusterError
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import (
    CONFIG_MAP,
    NAMESPACE,
    SERVICE,
    STATEFUL_SET,
    STORAGE_CLASS,
    Manifest,
    Ref,
)
from sturdis.model.render.redis_conf import SECRET_KEY_OWNERS
from sturdis.model.spec import Access, Board, Monitoring, Spec, Storage, Tools
from sturdis.model.spec.watch import Watch
from tests.support.cluster_objects import (
    COMMANDS,
    KUBECTL,
    make_claim,
    make_empty_facts,
    make_pod,
    make_running_facts,
)
from tests.support.preflight import run_preflight_checks

pytestmark = pytest.mark.pure

SPEC = Spec()
SET = Ref(STATEFUL_SET, "redis", "redis")
CLIENTS = Ref(SERVICE, "redis", "redis")
FOREIGN = {"by": "kubectl-client-side-apply", "operation": "Update"}


def catch_error(spec: Spec, facts: ApplyFacts, *, adopt: bool = False) -> ClusterError:
    with pytest.raises(ClusterError) as exc_info:
        run_preflight_checks(spec, facts, adopt=adopt)
    return exc_info.value


def modify_object(facts: ApplyFacts, ref: Ref, change: Callable[[Manifest], Any]) -> ApplyFacts:
    """Return a copy of `facts` with one object modified."""
    live = copy.deepcopy(dict(facts.live))
    manifest = live[ref]
    assert manifest is not None
    change(manifest)
    return replace(facts, live=live)


@pytest.mark.parametrize("adopt", [True, False])
def test_accepts_empty_cluster_and_own_deployment(adopt):
    run_preflight_checks(SPEC, make_empty_facts(SPEC), adopt=adopt)
    run_preflight_checks(SPEC, make_running_facts(SPEC), adopt=adopt)


@pytest.mark.parametrize(("version", "taken"), [((1, 26), False), ((1, 27), True), ((1, 40), True)])
def test_rejects_api_server_that_would_drop_fields(version, taken):
    if taken:
        rbac.require_supported_version(version)
        return
    with pytest.raises(ClusterError, match=r"1\.26") as exc_info:
        rbac.require_supported_version(version)
    assert exc_info.value.code == "cluster.too_old"
    assert "1.27" in exc_info.value.do


def test_lists_every_missing_rbac_permission():
    missing = [Permission("patch", STATEFUL_SET, "redis"), Permission("create", NAMESPACE, "")]
    with pytest.raises(
        ClusterError, match=r"do not have permission to patch statefulsets\.apps in"
    ) as exc_info:
        rbac.require_permissions(missing, COMMANDS)
    assert exc_info.value.code == "cluster.forbidden"
    assert "create namespaces" in exc_info.value.why
    rbac.require_permissions([], COMMANDS)


def test_requests_only_needed_permissions():
    fresh = {str(permission) for permission in required_permissions(SPEC, make_empty_facts(SPEC))}
    assert {"create namespaces", "create statefulsets.apps in namespace redis"} <= fresh
    on_update = {
        str(permission) for permission in required_permissions(SPEC, make_running_facts(SPEC))
    }
    assert not any(permission.startswith("create") for permission in on_update)
    assert "patch statefulsets.apps in namespace redis" in on_update
    assert Permission("get", STORAGE_CLASS, "") in optional_permissions(SPEC)


def test_rejects_foreign_objects_and_names_their_owner():
    error = catch_error(SPEC, make_running_facts(SPEC, **FOREIGN))
    assert error.code == "cluster.foreign"
    assert "kubectl-client-side-apply" in error.why
    assert "--adopt" in error.do
    run_preflight_checks(SPEC, make_running_facts(SPEC, **FOREIGN), adopt=True)


def test_warns_of_a_helm_release():
    def release(found: Manifest) -> None:
        found["metadata"]["annotations"] = {"meta.helm.sh/release-name": "cache"}

    facts = modify_object(make_running_facts(SPEC, **FOREIGN), SET, release)
    assert "Helm, release cache" in catch_error(SPEC, facts).why
    assert any("cache" in warning for warning in takeover.takeover_warnings(SPEC, facts))


@pytest.mark.parametrize("adopt", [True, False])
@pytest.mark.parametrize(
    ("change", "keeper"),
    [
        ({"annotations": {"argocd.argoproj.io/tracking-id": "cache:apps/x"}}, "Application cache"),
        ({"labels": {"app.kubernetes.io/instance": "cache"}}, "Application cache"),
        ({"labels": {"kustomize.toolkit.fluxcd.io/name": "infra"}}, "Flux, infra"),
        ({"managedFields": [{"manager": "argocd-controller", "operation": "Apply"}]}, "Argo CD"),
    ],
)
def test_always_rejects_objects_managed_by_gitops(adopt, change, keeper):
    facts = make_running_facts(SPEC, applications=frozenset({"cache"}))
    error = catch_error(
        SPEC,
        modify_object(facts, CLIENTS, lambda manifest: manifest["metadata"].update(change)),
        adopt=adopt,
    )
    assert error.code == "cluster.gitops"
    assert keeper in error.why
    assert "sturdis render" in error.do


def test_label_without_an_application_is_not_argo_cd():
    labels = {"labels": {"app.kubernetes.io/instance": "cache"}}
    facts = modify_object(
        make_running_facts(SPEC), CLIENTS, lambda manifest: manifest["metadata"].update(labels)
    )
    run_preflight_checks(SPEC, facts, adopt=False)


def test_never_adopts_objects_of_an_operator():
    owner = {"ownerReferences": [{"kind": "RedisReplication", "name": "cache", "controller": True}]}
    facts = modify_object(
        make_running_facts(SPEC, **FOREIGN),
        SET,
        lambda manifest: manifest["metadata"].update(owner),
    )
    error = catch_error(SPEC, facts, adopt=True)
    assert error.code == "cluster.foreign"
    assert "redisreplication/cache --cascade=orphan" in error.do


def test_smaller_claim_suggests_grow():
    desired = Spec(storage=Storage(size="20Gi"))
    error = catch_error(desired, make_running_facts(SPEC))
    assert error.code == "cluster.claim"
    assert "sturdis grow" in error.do
    of_others = catch_error(desired, make_running_facts(SPEC, **FOREIGN), adopt=True)
    assert f"{KUBECTL} patch pvc data-redis-0" in of_others.do
    assert '"storage":"20Gi"' in of_others.do


def test_larger_claim_suggests_a_config_change():
    error = catch_error(SPEC, make_running_facts(SPEC, claim=make_claim(size="20Gi")))
    assert error.code == "cluster.claim"
    assert "size: 20Gi" in error.do


def test_equivalent_quantity_is_the_same_size():
    run_preflight_checks(
        SPEC, make_running_facts(SPEC, claim=make_claim(size="10240Mi")), adopt=False
    )


@pytest.mark.parametrize("adopt", [True, False])
def test_does_not_restart_pod_with_terminating_claim(adopt):
    leaving = make_claim()
    leaving["metadata"]["deletionTimestamp"] = "2026-11-25T12:00:00Z"
    error = catch_error(SPEC, make_running_facts(SPEC, claim=leaving), adopt=adopt)
    assert error.code == "cluster.claim"
    assert "exec redis-0" in error.do


def test_claim_of_another_class_is_rejected():
    error = catch_error(SPEC, make_running_facts(SPEC, claim=make_claim(storage_class="gp3")))
    assert error.code == "cluster.claim"
    assert "class: gp3" in error.do


def test_missing_storage_class_matters_only_for_a_new_claim():
    error = catch_error(SPEC, make_empty_facts(SPEC, storage_class=None))
    assert error.code == "cluster.storage_class"
    run_preflight_checks(SPEC, make_running_facts(SPEC, storage_class=None), adopt=False)
    run_preflight_checks(
        SPEC, make_empty_facts(SPEC, storage_class=Unavailable("forbidden")), adopt=False
    )


def test_default_storage_class_accepts_any_claim():
    anything = Spec(storage=Storage(storage_class=None))
    run_preflight_checks(
        anything, make_running_facts(anything, claim=make_claim(storage_class="gp3")), adopt=False
    )


def test_existing_claim_must_exist_in_any_class():
    theirs = Spec(storage=Storage(existing_claim="jobs"))
    error = catch_error(theirs, make_empty_facts(theirs))
    assert error.code == "cluster.claim"
    assert error.what == "PVC jobs does not exist"
    run_preflight_checks(
        theirs, make_running_facts(theirs, claim=make_claim(storage_class="gp3")), adopt=False
    )


SECURED = Spec(access=Access(password_secret="redis-access"))


def test_missing_secret_gets_a_create_command():
    error = catch_error(SECURED, make_empty_facts(SECURED, secret_keys=None))
    assert error.code == "cluster.secret"
    assert error.what == "Secret redis-access does not exist"
    assert "create secret generic redis-access" in error.do
    assert "--from-literal" not in error.do  # every user could read that in the process list


@pytest.mark.parametrize(
    "keys",
    [keys for count in range(3) for keys in itertools.combinations(SECRET_KEY_OWNERS, count)],
)
def test_advice_for_an_incomplete_secret_touches_only_the_missing_keys(keys):
    advice = catch_error(SECURED, make_running_facts(SECURED, secret_keys=frozenset(keys))).do
    written = re.search(r"for key in (.*?);", advice)[1].split()
    assert {*written} == SECRET_KEY_OWNERS.keys() - {*keys}
    assert "delete" not in advice
    assert advice.startswith("if clients already use a password") == ("password" in written)


def test_accepts_complete_or_unreadable_secret():
    all_keys = frozenset({"password", "exporter-password", "sturdis-password", "more"})
    for keys in (all_keys, Unavailable("forbidden")):
        run_preflight_checks(SECURED, make_empty_facts(SECURED, secret_keys=keys), adopt=False)


def test_rejects_dashboard_without_password():
    spec = Spec(monitoring=Monitoring(board=Board(image="board:1", password_secret="page")))
    error = catch_error(spec, make_empty_facts(spec))
    assert error.code == "cluster.secret"
    assert "create secret generic page --from-env-file=/dev/stdin" in error.do
    for keys in (frozenset({"password"}), Unavailable("forbidden")):
        run_preflight_checks(spec, make_empty_facts(spec, page_secret_keys=keys), adopt=False)


def test_watch_requires_a_notification_url():
    spec = Spec(monitoring=Monitoring(watch=Watch(secret="urls")), tools=Tools(image="sturdis:1"))
    assert (
        "create secret generic urls --from-env-file" in catch_error(spec, make_empty_facts(spec)).do
    )
    only_beats = make_empty_facts(spec, watch_secret_keys=frozenset({"STURDIS_HEARTBEAT"}))
    assert "is missing the key STURDIS_NOTIFY" in catch_error(spec, only_beats).what
    for keys in (frozenset({"STURDIS_NOTIFY"}), Unavailable("forbidden")):
        run_preflight_checks(spec, make_empty_facts(spec, watch_secret_keys=keys), adopt=False)


def test_terminating_namespace_gets_a_wait_command():
    namespace = {"metadata": {"name": "redis", "deletionTimestamp": "2026-11-25T12:00:00Z"}}
    error = catch_error(SPEC, make_empty_facts(SPEC, namespace=namespace))
    assert error.code == "cluster.refused"
    assert "wait --for=delete namespace/redis" in error.do


def test_rejects_bare_pod_with_the_same_name():
    foreign = make_pod(SPEC)
    foreign["metadata"]["labels"] = {"run": "redis"}
    error = catch_error(SPEC, make_empty_facts(SPEC, pod=foreign))
    assert error.code == "cluster.foreign"
    assert "pod/redis-0" in error.what
    run_preflight_checks(
        SPEC, make_empty_facts(SPEC, pod=make_pod(SPEC)), adopt=False
    )  # adopt_command was cut short


@pytest.mark.parametrize("adopt", [True, False])
def test_never_adopts_pod_of_another_owner(adopt):
    foreign = make_pod(SPEC)
    owner = {"kind": "ReplicaSet", "name": "other", "controller": True}
    foreign["metadata"]["ownerReferences"] = [owner]
    error = catch_error(SPEC, make_empty_facts(SPEC, pod=foreign), adopt=adopt)
    assert "belongs to ReplicaSet/other" in error.what


def foreign_set(change: Callable[[Manifest], Any]) -> ApplyFacts:
    return modify_object(make_running_facts(SPEC, **FOREIGN), SET, change)


def _rename_template(found: Manifest, name: str) -> None:
    found["spec"]["volumeClaimTemplates"][0]["metadata"]["name"] = name


def _set_arguments(found: Manifest, *args: str) -> None:
    found["spec"]["template"]["spec"]["containers"][0]["args"] = list(args)


def _update_mount(found: Manifest, **more: str) -> None:
    found["spec"]["template"]["spec"]["containers"][0]["volumeMounts"][0].update(more)


def _rename_volume(found: Manifest, name: str) -> None:
    _rename_template(found, name)
    _update_mount(found, name=name)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda manifest: _rename_volume(manifest, "redis-data"), "redis-data-redis-0"),
        (lambda manifest: manifest["spec"].update(volumeClaimTemplates=[]), "not in a PVC"),
        (lambda manifest: manifest["spec"].update(replicas=3), "3 replicas"),
        (lambda manifest: _set_arguments(manifest, "--dir", "/data/redis"), "--dir /data/redis"),
        (
            lambda manifest: _set_arguments(manifest, "--appenddirname", "aof"),
            "--appenddirname aof",
        ),
        (lambda manifest: _update_mount(manifest, subPath="redis"), "in the subdirectory redis"),
        (
            lambda manifest: _update_mount(manifest, subPathExpr="$(POD_NAME)"),
            "in the subdirectory $(POD_NAME)",
        ),
    ],
)
def test_does_not_adopt_statefulset_with_data_elsewhere(change, expected):
    error = catch_error(SPEC, foreign_set(change), adopt=True)
    assert error.code == "cluster.claim"
    assert expected in error.why


@pytest.mark.parametrize(
    "words", [("--dir", "/data"), ("--dir", "/data/"), ("--appendonly", "yes")]
)
def test_adopts_statefulset_with_matching_data_path(words):
    facts = foreign_set(lambda manifest: _set_arguments(manifest, *words))
    run_preflight_checks(SPEC, facts, adopt=True)


def test_warns_when_adoption_removes_the_password():
    facts = foreign_set(lambda manifest: _set_arguments(manifest, "--requirepass", "hunter2"))
    (warning,) = takeover.takeover_warnings(SPEC, facts)
    assert "password" in warning
    assert "hunter2" not in warning
    assert list(takeover.takeover_warnings(SECURED, facts)) == []


def test_reports_every_foreign_object():
    """A foreign ConfigMap alone is named as well."""
    facts = modify_object(
        make_running_facts(SPEC),
        Ref(CONFIG_MAP, "redis-config", "redis"),
        lambda manifest: manifest["metadata"].update(managedFields=[]),
    )
    assert "configmap/redis-config (managed by someone)" in catch_error(SPEC, facts).why


def test_lost_secret_is_recovered_from_the_running_server():
    """Its clients know these passwords."""
    error = catch_error(SECURED, make_running_facts(SECURED, secret_keys=None))
    assert error.code == "cluster.secret"
    assert "exec redis-0 -c redis" in error.do
    assert "create secret generic redis-access --from-env-file=/dev/stdin" in error.do
    broken = make_running_facts(SECURED, secret_keys=None, pod=make_pod(SECURED, ready=False))
    assert "openssl rand" in catch_error(SECURED, broken).do


def test_pod_that_restores_from_a_backup_requires_it():
    waiting = make_pod(SPEC, ready=False)
    waiting["status"]["initContainerStatuses"] = [{"name": "restore", "state": {"running": {}}}]
    error = catch_error(SPEC, make_running_facts(SPEC, pod=waiting))
    assert error.code == "cluster.claim"
    assert "logs redis-0 -c restore" in error.do
    waiting["status"]["initContainerStatuses"] = [{"name": "restore", "state": {"terminated": {}}}]
    run_preflight_checks(SPEC, make_running_facts(SPEC, pod=waiting), adopt=False)
