"""Whether the spec's pod can write the files, hold the data and accept the clients."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from sturdis.deploy.apply import plan, pod_compatibility, running_server, topology
from sturdis.deploy.apply.facts import DataFile, PodServerInfo
from sturdis.errors import ClusterError
from sturdis.model import spec as specs
from sturdis.model.facts import Unavailable
from sturdis.model.spec import Access, Memory, Spec
from tests.support.cluster_objects import make_pod, make_running_facts
from tests.support.preflight import run_preflight_checks

pytestmark = pytest.mark.pure

SPEC = Spec()
PROTECTED = Spec(access=Access(password_secret="auth"))


def make_takeover_facts(spec, server, **other):
    """Return the facts of a pod that lacks our labels, as a handwritten one does."""
    old = make_pod(spec)
    old["metadata"]["labels"] = {"app": "redis"}
    return make_running_facts(
        spec, by="kubectl", operation="Update", pod=old, running=server, **other
    )


def get_error_codes(spec, facts):
    return [error.code for error in pod_compatibility.check_compatibility(spec, facts)]


@pytest.mark.slow
@given(st.integers(1 << 20, 1 << 34), st.sampled_from([None, "100Mi"]))
def test_suggested_memory_limit_fits_data(used, maxmemory):
    spec = Spec(memory=Memory(maxmemory=maxmemory))
    server = PodServerInfo(used)
    errors = [*pod_compatibility.check_compatibility(spec, make_takeover_facts(spec, server))]
    if not errors:
        assert used < specs.maxmemory(spec)
        return
    limit, resets = re.search(r"limit: (\w+)(, maxmemory: null)?", errors[0].do).groups()
    advised = Spec(memory=Memory(limit, None if resets else maxmemory))
    assert not get_error_codes(advised, make_takeover_facts(advised, server))
    assert used < 0.8 * specs.maxmemory(advised)


def test_full_server_does_not_block_a_change_that_leaves_it_its_memory():
    limit = specs.maxmemory(SPEC)
    assert not get_error_codes(
        SPEC, make_running_facts(SPEC, running=PodServerInfo(limit, limit, "noeviction"))
    )
    for server in (
        PodServerInfo(limit, limit + 1, "noeviction"),
        PodServerInfo(limit, limit, "allkeys-lru"),  # it accepts writes now, and would not then
    ):
        assert get_error_codes(SPEC, make_running_facts(SPEC, running=server)) == ["cluster.memory"]


@pytest.mark.parametrize(
    ("spec", "needs_password", "accepts_secret", "is_refused"),
    [
        (SPEC, False, None, False),
        (SPEC, True, None, True),
        (Spec(access=Access(open=True)), True, None, False),
        (PROTECTED, False, None, True),
        (PROTECTED, True, False, True),
        (PROTECTED, True, True, False),
    ],
)
def test_rejects_change_that_breaks_client_login(spec, needs_password, accepts_secret, is_refused):
    server = PodServerInfo(1, needs_password=needs_password, accepts_secret=accepts_secret)
    assert get_error_codes(spec, make_takeover_facts(spec, server)) == (
        ["cluster.secret"] if is_refused else []
    )


def make_files(owner, group, mode):
    return (
        DataFile("/data", 0, 0, 0o777),
        DataFile("/data/appendonlydir", owner, group, mode | 0o111),
        DataFile("/data/appendonlydir/appendonly.aof.1.incr.aof", owner, group, mode),
    )


@pytest.mark.parametrize(
    ("owner", "group", "mode", "advice"),
    [
        (999, 0, 0o644, None),
        (0, 999, 0o664, None),
        (0, 999, 0o644, "chown -R 999:999 /data"),
        (1000, 1000, 0o664, "chmod -R a+rwX /data/appendonlydir"),
    ],
)
def test_files_matter_only_if_the_volume_ignores_fs_group(owner, group, mode, advice):
    server = PodServerInfo(1, user=owner, files=make_files(owner, group, mode))
    assert not get_error_codes(SPEC, make_takeover_facts(SPEC, server))
    errors = [
        *pod_compatibility.check_compatibility(
            SPEC, make_takeover_facts(SPEC, server, applies_fs_group=False)
        )
    ]
    assert [error.do.endswith(advice) for error in errors] == ([True] if advice else [])


def test_lists_checks_that_could_not_run():
    root = PodServerInfo(1, user=0, files=make_files(0, 0, 0o644))
    assert not [*pod_compatibility.describe_skipped_checks(SPEC, make_takeover_facts(SPEC, root))]
    (doubt,) = pod_compatibility.describe_skipped_checks(
        SPEC, make_takeover_facts(SPEC, root, applies_fs_group=Unavailable("forbidden"))
    )
    assert "forbidden" in doubt
    down = Unavailable("no server is running")
    assert (
        len([*pod_compatibility.describe_skipped_checks(SPEC, make_takeover_facts(SPEC, down))])
        == 2
    )
    assert not [
        *pod_compatibility.describe_skipped_checks(SPEC, make_running_facts(SPEC, running=down))
    ]
    smaller = structs.replace(SPEC, memory=Memory("512Mi"))
    assert (
        len(
            [
                *pod_compatibility.describe_skipped_checks(
                    smaller, make_running_facts(SPEC, running=down)
                )
            ]
        )
        == 1
    )


@pytest.mark.parametrize(
    ("source", "policy", "is_supported"),
    [
        ({"local": {}}, None, True),
        ({"hostPath": {}}, None, False),
        ({"nfs": {}}, None, False),
        ({"csi": {"fsType": "ext4"}}, None, True),
        ({"csi": {}}, "ReadWriteOnceWithFSType", False),
        ({"csi": {}}, "File", True),
        ({"csi": {"fsType": "ext4"}}, "None", False),
    ],
)
def test_detects_fs_group_support(source, policy, is_supported):
    volume = {"spec": {"accessModes": ["ReadWriteOnce"], **source}}
    driver = {"spec": {"fsGroupPolicy": policy}} if policy else None
    assert running_server.supports_fs_group(volume, driver) == is_supported


def test_pod_that_lost_its_labels_gets_them_again_under_our_statefulset():
    old = make_pod(SPEC)
    old["metadata"]["labels"] = {"app": "redis"}
    assert plan.plan_label_step(SPEC, make_running_facts(SPEC, pod=old)).action is plan.Action.LABEL
    old["spec"]["volumes"] = []  # its data is elsewhere, so it must not be replaced
    assert plan.plan_label_step(SPEC, make_running_facts(SPEC, pod=old)) is None


def test_rejects_change_to_sentinel_while_server_is_down():
    single = Spec(access=Access(password_secret="redis-passwords"))
    group = structs.replace(single, topology="sentinel")
    facts = make_running_facts(single, pod=make_pod(single, ready=False))
    for refuse in (
        topology.ensure_can_prepare,
        lambda *both: run_preflight_checks(*both, adopt=False),
    ):
        with pytest.raises(ClusterError, match="is not ready"):
            refuse(group, facts)
