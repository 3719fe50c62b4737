"""Checks that adopting an unmanaged server does not lose its data."""

import copy
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.facts import AofPersistenceState, ApplyFacts, DataFile, PodServerInfo
from sturdis.deploy.apply.takeover import parse_persistence
from sturdis.errors import ClusterError
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import SERVICE, STATEFUL_SET, Manifest, Ref
from sturdis.model.spec import Spec
from tests.support.cluster_objects import KUBECTL, make_empty_facts, make_pod, make_running_facts
from tests.support.preflight import run_preflight_checks

pytestmark = pytest.mark.pure

SPEC = Spec()
CLIENTS = Ref(SERVICE, "redis", "redis")
FILES = (
    "config-dir:/data\nconfig-databases:16\nconfig-appendfilename:appendonly.aof\n"
    "config-appenddirname:appendonlydir"
)
WHOLE = (
    "# Persistence\r\nloading:0\r\naof_enabled:1\r\naof_rewrite_in_progress:0\r\n"
    "aof_rewrite_scheduled:0\r\naof_last_bgrewrite_status:ok\r\n\n"
    f"# Server\r\nredis_version:7.2.4\r\nserver_name:valkey\r\nvalkey_version:9.1.2\r\n{FILES}\n"
)


def make_unmanaged_pod(*args: str) -> Manifest:
    """Give a pod of a server that others started with these arguments."""
    manifest = make_pod(SPEC)
    server = manifest["spec"]["containers"][0]
    server |= {"command": ["redis-server"], "args": list(args)}
    return manifest


def make_facts(
    settings: AofPersistenceState | Unavailable | None, *args: str, **other: Any
) -> ApplyFacts:
    given = {"pod": make_unmanaged_pod(*args), "persistence": settings} | other
    return make_running_facts(SPEC, by="kubectl", operation="Update", **given)


def catch_error(found: ApplyFacts, *, adopt: bool = True) -> ClusterError:
    with pytest.raises(ClusterError) as exc_info:
        run_preflight_checks(SPEC, found, adopt=adopt)
    return exc_info.value


def test_adopts_server_with_intact_aof_without_warning():
    run_preflight_checks(SPEC, make_facts(parse_persistence(WHOLE)), adopt=True)
    assert list(takeover.persistence_warnings(SPEC, make_facts(parse_persistence(WHOLE)))) == []


@pytest.mark.parametrize(
    ("before", "after", "expected", "do"),
    [
        ("aof_enabled:1", "aof_enabled:0", "appendonly no", "config set appendonly yes"),
        ("in_progress:0", "in_progress:1", "still rewriting", "aof_rewrite_in_progress:0"),
        ("scheduled:0", "scheduled:1", "still rewriting", "aof_rewrite_in_progress:0"),
        ("status:ok", "status:err", "failed", "bgrewriteaof"),
        (
            "dir:/data",
            "dir:/var/lib/redis",
            "dir /var/lib/redis, but Sturdis expects /data",
            "move the data files",
        ),
        ("appendonly.aof", "queue.aof", "appendfilename queue.aof", "move the data files"),
        ("appendonlydir", "aof", "appenddirname aof", "move the data files"),
        ("databases:16", "databases:32", "32 databases", "restart the server with databases 16"),
    ],
)
def test_does_not_adopt_unloadable_data(before, after, expected, do):
    assert WHOLE.count(before) == 1
    settings = parse_persistence(WHOLE.replace(before, after))
    for cluster_facts in (make_facts(settings), make_facts(settings, "--appendonly", "yes")):
        error = catch_error(cluster_facts)
        assert error.code == "cluster.claim"
        assert expected in error.why
        assert do in error.do
    if "config set" in do:
        assert f"{KUBECTL} exec redis-0 -c redis -- redis-cli config set" in error.do


@pytest.mark.parametrize("persistence", [Unavailable("you may not create pods/exec"), None])
@pytest.mark.parametrize(
    "words",
    [(), ("--appendonly", "no"), ("--appendonly", "yes", "--appendonly", "no"), ("a.conf",)],
)
def test_does_not_adopt_server_of_unknown_persistence(persistence, words):
    error = catch_error(make_facts(persistence, *words))
    assert error.code == "cluster.claim"
    assert "REDISCLI_AUTH" in error.do
    assert "pods/exec" in error.why or persistence is None


@pytest.mark.parametrize(
    "words", [("--appendonly", "yes"), ("-c", "redis-server --appendonly yes --port 6379")]
)
def test_unreachable_server_is_evaluated_by_its_arguments_with_a_warning(words):
    cluster_facts = make_facts(Unavailable("you may not create pods/exec"), *words)
    run_preflight_checks(SPEC, cluster_facts, adopt=True)
    (warning,) = takeover.persistence_warnings(SPEC, cluster_facts)
    assert "pods/exec" in warning


@pytest.mark.parametrize("is_asked", [True, False])
def test_legacy_aof_must_be_converted_first(is_asked):
    settings = parse_persistence(WHOLE.replace("redis_version:7.2.4", "redis_version:6.2.14"))
    cluster_facts = make_facts(settings if is_asked else Unavailable("no"), "--appendonly", "yes")
    if not is_asked:
        assert cluster_facts.pod is not None
        cluster_facts.pod["spec"]["containers"][0]["image"] = "redis:6.2-alpine"
    error = catch_error(cluster_facts)
    assert error.code == "cluster.claim"
    assert "older than 7.0" in error.why
    assert "set image statefulset/redis redis=redis:7.0" in error.do


def test_authentication_error_leaves_persistence_unknown():
    settings = parse_persistence("NOAUTH Authentication required.\n\nconfig-dir:\n")
    assert isinstance(settings, Unavailable)
    assert "NOAUTH" in settings.reason


def test_hidden_settings_do_not_block_adoption():
    settings = parse_persistence(WHOLE.replace(FILES, "config-dir:\nconfig-appendfilename:\n"))
    assert isinstance(settings, AofPersistenceState)
    assert settings.settings == {}
    run_preflight_checks(SPEC, make_facts(settings), adopt=True)


def make_server_with_files(*paths: str) -> PodServerInfo:
    return PodServerInfo(1, files=[DataFile(path, 999, 999, 0o777) for path in paths])


UNKNOWN_LOCATIONS = [parse_persistence(WHOLE.replace(FILES, "")), Unavailable("NOAUTH")]


@pytest.mark.parametrize("persistence", UNKNOWN_LOCATIONS)
@pytest.mark.parametrize(
    "paths", [(), ("/data/appendonlydir", "/data/appendonlydir/queue.aof.manifest")]
)
def test_rejects_hidden_settings_if_the_volume_lacks_the_default_files(persistence, paths):
    server = make_server_with_files("/data", *paths)
    error = catch_error(make_facts(persistence, "--appendonly", "yes", running=server))
    assert error.code == "cluster.claim"
    assert "/data/appendonlydir/appendonly.aof.manifest" in error.why


@pytest.mark.parametrize("persistence", UNKNOWN_LOCATIONS)
@pytest.mark.parametrize("paths", [(), ("/data/appendonlydir/appendonly.aof.manifest",)])
def test_accepts_hidden_settings_with_default_or_unlisted_files(persistence, paths):
    server = make_server_with_files("/data", "/data/appendonlydir", *paths)
    facts = make_facts(persistence, "--appendonly", "yes", running=server)
    run_preflight_checks(SPEC, facts, adopt=True)


@pytest.mark.parametrize("field", ["subPath", "subPathExpr"])
def test_rejects_bare_pod_with_data_in_a_subdirectory(field):
    bare = make_unmanaged_pod()
    bare["metadata"].pop("ownerReferences", None)
    bare["spec"]["volumes"] = [
        {"name": "data", "persistentVolumeClaim": {"claimName": "data-redis-0"}}
    ]
    bare["spec"]["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    facts = make_empty_facts(SPEC, pod=bare, persistence=parse_persistence(WHOLE))
    run_preflight_checks(SPEC, facts, adopt=True)
    bare["spec"]["containers"][0]["volumeMounts"][0][field] = "redis"
    assert "in the subdirectory redis" in catch_error(facts).why


def test_statefulset_without_pod_or_claim_has_no_data_to_lose():
    run_preflight_checks(SPEC, make_facts(None, pod=None, claim=None), adopt=True)


def test_scaled_down_foreign_statefulset_is_not_adopted_unchecked():
    cluster_facts = make_facts(None, pod=None)
    live = copy.deepcopy(dict(cluster_facts.live))
    stateful_set = live[Ref(STATEFUL_SET, "redis", "redis")]
    assert stateful_set is not None
    stateful_set["spec"]["template"]["spec"]["containers"][0]["command"] = ["redis-server"]
    assert catch_error(replace(cluster_facts, live=live)).code == "cluster.claim"


def test_skips_persistence_check_for_own_deployment():
    """Neither our own set's nor one that was cut short of it, or came by kubectl."""
    assert takeover.find_unmanaged_container(None, make_pod(SPEC)) is None
    assert takeover.find_unmanaged_container(None, make_unmanaged_pod()) == "redis"
    ours = make_running_facts(SPEC).live[Ref(STATEFUL_SET, "redis", "redis")]
    assert takeover.find_unmanaged_container(ours, make_unmanaged_pod()) is None
    run_preflight_checks(
        SPEC, make_running_facts(SPEC, by="kubectl", operation="Update"), adopt=True
    )


@pytest.mark.parametrize("adopt", [True, False])
@pytest.mark.parametrize(
    ("volumes", "expected"),
    [
        ([], "not in a PVC"),
        ([{"name": "data", "emptyDir": {}}], "not in a PVC"),
        ([{"name": "data", "persistentVolumeClaim": {"claimName": "mine"}}], "in PVC mine"),
    ],
)
def test_bare_pod_without_a_claim_is_not_offered_for_adoption(adopt, volumes, expected):
    bare = make_unmanaged_pod()
    bare["metadata"]["labels"] = {"run": "redis"}
    bare["spec"]["volumes"] = volumes
    error = catch_error(
        make_empty_facts(SPEC, pod=bare, persistence=parse_persistence(WHOLE)), adopt=adopt
    )
    assert error.code == "cluster.claim"
    assert expected in error.why
    assert "--adopt" not in error.do
    assert "delete pod redis-0" in error.do


def _modify_service(found: ApplyFacts, change: Callable[[Manifest], Any]) -> ApplyFacts:
    live = copy.deepcopy(dict(found.live))
    service = live[CLIENTS]
    assert service is not None
    change(service["spec"])
    return replace(found, live=live)


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        (("redis-6d4cf-x2x7k",), "redis-6d4cf-x2x7k"),
        (Unavailable("you may not list pods"), "list pods"),
    ],
)
def test_does_not_adopt_service_of_other_pods(others, expected):
    error = catch_error(make_facts(parse_persistence(WHOLE), service_pods={CLIENTS: others}))
    assert error.code == "cluster.foreign"
    assert expected in error.why


def test_does_not_adopt_service_with_manual_endpoints():
    cluster_facts = _modify_service(
        make_facts(parse_persistence(WHOLE)), lambda spec: spec.pop("selector")
    )
    assert "managed manually" in catch_error(cluster_facts).why


def test_accepts_own_service_and_one_without_other_endpoints():
    run_preflight_checks(SPEC, make_running_facts(SPEC, service_pods={}), adopt=True)
    run_preflight_checks(
        SPEC, make_facts(parse_persistence(WHOLE), service_pods={CLIENTS: ()}), adopt=True
    )
