"""Checks that adopting an unmanaged server does not lose its data."""

import copy
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from sturdis.deploy.apply import preflight, takeover
from sturdis.deploy.apply.facts import Facts, Persistence
from sturdis.deploy.apply.takeover import parse
from sturdis.errors import ClusterError
from sturdis.model.facts import Unseen
from sturdis.model.manifests import SERVICE, STATEFUL_SET, Manifest, Ref
from sturdis.model.spec import Spec
from tests.support.cluster_objects import KUBECTL, nothing, pod, running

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


def by_hand(*args: str) -> Manifest:
    """Give a pod of a server that others started with these arguments."""
    manifest = pod(SPEC)
    server = manifest["spec"]["containers"][0]
    server |= {"command": ["redis-server"], "args": list(args)}
    return manifest


def facts(settings: Persistence | Unseen | None, *args: str, **other: Any) -> Facts:
    given = {"pod": by_hand(*args), "persistence": settings} | other
    return running(SPEC, by="kubectl", operation="Update", **given)


def refusal(found: Facts, *, adopt: bool = True) -> ClusterError:
    with pytest.raises(ClusterError) as exc_info:
        preflight.refuse(SPEC, found, adopt=adopt)
    return exc_info.value


def test_adopts_server_with_intact_aof_without_warning():
    preflight.refuse(SPEC, facts(parse(WHOLE)), adopt=True)
    assert list(takeover.persistence_warnings(SPEC, facts(parse(WHOLE)))) == []


@pytest.mark.parametrize(
    ("before", "after", "said", "do"),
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
def test_does_not_adopt_unloadable_data(before, after, said, do):
    assert WHOLE.count(before) == 1
    settings = parse(WHOLE.replace(before, after))
    for cluster_facts in (facts(settings), facts(settings, "--appendonly", "yes")):
        error = refusal(cluster_facts)
        assert error.code == "cluster.claim"
        assert said in error.why
        assert do in error.do
    if "config set" in do:
        assert f"{KUBECTL} exec redis-0 -c redis -- redis-cli config set" in error.do


@pytest.mark.parametrize("told", [Unseen("you may not create pods/exec"), None])
@pytest.mark.parametrize(
    "words",
    [(), ("--appendonly", "no"), ("--appendonly", "yes", "--appendonly", "no"), ("a.conf",)],
)
def test_does_not_adopt_server_of_unknown_persistence(told, words):
    error = refusal(facts(told, *words))
    assert error.code == "cluster.claim"
    assert "REDISCLI_AUTH" in error.do
    assert "pods/exec" in error.why or told is None


@pytest.mark.parametrize(
    "words", [("--appendonly", "yes"), ("-c", "redis-server --appendonly yes --port 6379")]
)
def test_unreachable_server_is_judged_by_its_arguments_with_a_warning(words):
    cluster_facts = facts(Unseen("you may not create pods/exec"), *words)
    preflight.refuse(SPEC, cluster_facts, adopt=True)
    (warning,) = takeover.persistence_warnings(SPEC, cluster_facts)
    assert "pods/exec" in warning


@pytest.mark.parametrize("is_asked", [True, False])
def test_legacy_aof_must_be_converted_first(is_asked):
    settings = parse(WHOLE.replace("redis_version:7.2.4", "redis_version:6.2.14"))
    cluster_facts = facts(settings if is_asked else Unseen("no"), "--appendonly", "yes")
    if not is_asked:
        assert cluster_facts.pod is not None
        cluster_facts.pod["spec"]["containers"][0]["image"] = "redis:6.2-alpine"
    error = refusal(cluster_facts)
    assert error.code == "cluster.claim"
    assert "older than 7.0" in error.why
    assert "set image statefulset/redis redis=redis:7.0" in error.do


def test_authentication_error_is_not_an_answer():
    settings = parse("NOAUTH Authentication required.\n\nconfig-dir:\n")
    assert isinstance(settings, Unseen)
    assert "NOAUTH" in settings.reason


def test_hidden_settings_do_not_block_adoption():
    settings = parse(WHOLE.replace(FILES, "config-dir:\nconfig-appendfilename:\n"))
    assert isinstance(settings, Persistence)
    assert settings.settings == {}
    preflight.refuse(SPEC, facts(settings), adopt=True)


def test_statefulset_without_pod_or_claim_has_no_data_to_lose():
    preflight.refuse(SPEC, facts(None, pod=None, claim=None), adopt=True)


def test_scaled_down_foreign_statefulset_is_not_adopted_unchecked():
    cluster_facts = facts(None, pod=None)
    live = copy.deepcopy(dict(cluster_facts.live))
    stateful_set = live[Ref(STATEFUL_SET, "redis", "redis")]
    assert stateful_set is not None
    stateful_set["spec"]["template"]["spec"]["containers"][0]["command"] = ["redis-server"]
    assert refusal(replace(cluster_facts, live=live)).code == "cluster.claim"


def test_our_own_server_need_not_be_asked():
    """Neither our own set's nor one that was cut short of it, or came by kubectl."""
    assert takeover.asked(None, pod(SPEC)) is None
    assert takeover.asked(None, by_hand()) == "redis"
    ours = running(SPEC).live[Ref(STATEFUL_SET, "redis", "redis")]
    assert takeover.asked(ours, by_hand()) is None
    preflight.refuse(SPEC, running(SPEC, by="kubectl", operation="Update"), adopt=True)


@pytest.mark.parametrize("adopt", [True, False])
@pytest.mark.parametrize(
    ("volumes", "said"),
    [
        ([], "not in a PVC"),
        ([{"name": "data", "emptyDir": {}}], "not in a PVC"),
        ([{"name": "data", "persistentVolumeClaim": {"claimName": "mine"}}], "in PVC mine"),
    ],
)
def test_bare_pod_without_a_claim_is_not_offered_for_adoption(adopt, volumes, said):
    bare = by_hand()
    bare["metadata"]["labels"] = {"run": "redis"}
    bare["spec"]["volumes"] = volumes
    error = refusal(nothing(SPEC, pod=bare, persistence=parse(WHOLE)), adopt=adopt)
    assert error.code == "cluster.claim"
    assert said in error.why
    assert "--adopt" not in error.do
    assert "delete pod redis-0" in error.do


def _service(found: Facts, change: Callable[[Manifest], Any]) -> Facts:
    live = copy.deepcopy(dict(found.live))
    service = live[CLIENTS]
    assert service is not None
    change(service["spec"])
    return replace(found, live=live)


@pytest.mark.parametrize(
    ("others", "said"),
    [(("redis-6d4cf-x2x7k",), "redis-6d4cf-x2x7k"), (Unseen("you may not list pods"), "list pods")],
)
def test_does_not_adopt_service_of_other_pods(others, said):
    error = refusal(facts(parse(WHOLE), service_pods={CLIENTS: others}))
    assert error.code == "cluster.foreign"
    assert said in error.why


def test_does_not_adopt_service_with_manual_endpoints():
    cluster_facts = _service(facts(parse(WHOLE)), lambda spec: spec.pop("selector"))
    assert "managed manually" in refusal(cluster_facts).why


def test_accepts_own_service_and_one_without_other_endpoints():
    preflight.refuse(SPEC, running(SPEC, service_pods={}), adopt=True)
    preflight.refuse(SPEC, facts(parse(WHOLE), service_pods={CLIENTS: ()}), adopt=True)
