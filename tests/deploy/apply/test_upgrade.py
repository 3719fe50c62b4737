"""How `apply` detects and checks a change of server product or version."""

import copy
from dataclasses import replace
from typing import Any, Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.errors import DataError
from sturdis.model import servers
from sturdis.model.servers import RdbFormat, ServerBinary, ServerChangeVerdict
from sturdis.model.spec import Engine, Spec
from tests.support.cluster_objects import make_empty_facts, make_running_facts
from tests.support.preflight import run_preflight_checks

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    ("image", "product", "version"),
    [
        ("redis:8.0.2", "redis", (8, 0, 2)),
        ("redis:7.2", "redis", (7, 2, 0)),
        ("redis:8.0.2-bookworm", "redis", (8, 0, 2)),
        ("redis:7.0.15@sha256:" + "0" * 64, "redis", (7, 0, 15)),
        ("valkey/valkey:9.1.2-alpine", "valkey", (9, 1, 2)),
        ("registry.local:5000/mirror/redis:v8.0.2", "redis", (8, 0, 2)),
    ],
)
def test_infers_server_from_image_name_and_tag(image, product, version):
    server = servers.parse_server_image(image)
    assert server is not None
    assert server.product == product
    assert server.version == version


@pytest.mark.parametrize(
    "image",
    [
        "redis", "redis:8", "redis:stable", "redis:alpine3.20", "redis@sha256:" + "0" * 64,
        "redis/redis-stack-server:7.2.0", "registry.local:5000/redis", "cache:8.0.2", "redis:8.0x",
    ],
)  # fmt: skip
def test_unknown_image_is_not_guessed(image):
    assert servers.parse_server_image(image) is None
    assert (
        servers.evaluate_image_change(image, "redis:8.0.2").verdict is ServerChangeVerdict.UNKNOWN
    )
    move = servers.evaluate_image_change("redis:8.0.2", image)
    assert move.verdict == ServerChangeVerdict.UNKNOWN
    assert image in move.why


@pytest.mark.parametrize(
    ("old", "new", "verdict", "one_way"),
    [
        ("redis:8.0.2", "redis:8.0.2", ServerChangeVerdict.ALLOWED, False),
        ("redis:8.0.2", "redis:8.0.5", ServerChangeVerdict.ALLOWED, False),
        ("redis:8.0.5", "redis:8.0.2", ServerChangeVerdict.ALLOWED, False),
        ("redis:7.0.15", "redis:8.0.2", ServerChangeVerdict.ALLOWED, True),
        ("redis:7.0.15", "valkey/valkey:9.1.2", ServerChangeVerdict.ALLOWED, True),
        ("redis:7.2.4", "valkey/valkey:8.1.8", ServerChangeVerdict.ALLOWED, True),
        ("valkey/valkey:8.1.8", "valkey/valkey:9.1.2", ServerChangeVerdict.ALLOWED, True),
        ("redis:8.0.2", "redis:7.0.15", ServerChangeVerdict.FORBIDDEN, False),
        ("redis:8.0.2", "valkey/valkey:9.1.2", ServerChangeVerdict.FORBIDDEN, False),
        ("redis:7.4.1", "valkey/valkey:9.1.2", ServerChangeVerdict.FORBIDDEN, False),
        ("valkey/valkey:9.1.2", "redis:8.0.2", ServerChangeVerdict.FORBIDDEN, False),
        ("valkey/valkey:9.1.2", "valkey/valkey:8.1.8", ServerChangeVerdict.FORBIDDEN, False),
    ],
)
def test_upgrades_are_allowed_forbidden_or_irreversible(old, new, verdict, one_way):
    move = servers.evaluate_image_change(old, new)
    assert move.verdict == verdict
    assert move.one_way == one_way
    assert bool(move.why) is (one_way or verdict is ServerChangeVerdict.FORBIDDEN)


RELEASES = st.sampled_from(
    [
        (product, release)
        for product, known in servers.MAX_RDB_VERSIONS.items()
        for release, _ in known
    ]
)


@given(RELEASES, RELEASES)
def test_forbids_upgrade_with_an_unreadable_base(old, new):
    """The same tables as `up` and the start script go by, from the other side: the format."""
    (product, release) = old
    (next_product, next_release) = new
    prefix = {"redis": "redis:", "valkey": "valkey/valkey:"}
    images = [
        f"{prefix[p]}{r[0]}.{r[1]}.0" for p, r in ((product, release), (next_product, next_release))
    ]
    move = servers.evaluate_image_change(*images)
    if move.verdict is ServerChangeVerdict.ALLOWED:
        newest = dict(servers.MAX_RDB_VERSIONS[product])[release]
        magic: Literal["REDIS", "VALKEY"] = "VALKEY" if newest == 80 else "REDIS"
        after = servers.parse_server_image(images[1])
        assert after is not None
        assert servers.can_read_rdb(after, RdbFormat(magic, newest))


def test_reported_version_overrides_the_tag():
    says = ServerBinary("redis", (8, 0, 2), "redis:stable")
    assert (
        servers.evaluate_image_change("redis:stable", "redis:7.0.15", running=says).verdict
        is ServerChangeVerdict.FORBIDDEN
    )
    assert (
        servers.evaluate_image_change("redis:7.0.15", "redis:7.2.0", running=says).verdict
        is ServerChangeVerdict.FORBIDDEN
    )


# What apply says


def make_spec(image: str) -> Spec:
    kind: Any = "valkey" if "valkey" in image else "redis"
    return Spec(engine=Engine(kind=kind, image=image))


def make_facts(image: str, *, started: bool = True, **more: Any) -> ApplyFacts:
    """Give a deployment on an image, whose server serves or does not."""
    facts = make_running_facts(make_spec(image), **more)
    live = next(
        manifest
        for manifest in facts.live.values()
        if manifest and manifest["kind"] == "StatefulSet"
    )
    pod = copy.deepcopy(facts.pod) or {}
    pod["spec"] |= copy.deepcopy(live["spec"]["template"]["spec"])
    statuses = [{"name": "redis-exporter", "started": True}, {"name": "redis", "started": started}]
    pod["status"]["containerStatuses"] = statuses
    return replace(facts, pod=pod)


def test_server_that_cannot_read_the_data_is_rejected():
    with pytest.raises(DataError) as exc_info:
        run_preflight_checks(make_spec("redis:7.0.15"), make_facts("redis:8.0.2"), adopt=False)
    error = exc_info.value
    assert error.code == "data.newer_server"
    assert error.exit_status == 11
    assert error.what == "redis 7.0.15 cannot read data written by redis 8.0.2"
    assert "engine.image in sturdis.yaml to redis:8.0.2" in error.do


@pytest.mark.parametrize(
    ("new", "words"),
    [
        (
            "redis:8.0.2",
            "cannot be rolled back: redis 7.0.15 cannot read data written by redis 8.0.2",
        ),
        ("valkey/valkey:9.1.2", "cannot be rolled back"),
        ("redis:stable", "The pod will not start if it cannot read the data"),
    ],
)
def test_warns_of_irreversible_or_unknown_upgrade(new, words):
    facts = make_facts("redis:7.0.15")
    run_preflight_checks(make_spec(new), facts, adopt=False)
    (warning,) = takeover.server_warnings(make_spec(new), facts)
    assert words in warning


def test_running_server_overrides_its_image():
    facts = replace(make_facts("redis:7.0.15"), server=ServerBinary("redis", (8, 0, 2), ""))
    with pytest.raises(DataError):
        run_preflight_checks(make_spec("redis:7.2.4"), facts, adopt=False)


def test_image_that_never_started_does_not_block_rollback():
    """As it stands when a mistaken image is mended: it does not even start."""
    facts = make_facts("redis:8.4.0", started=False)
    run_preflight_checks(make_spec("redis:8.0.2"), facts, adopt=False)
    (warning,) = takeover.server_warnings(make_spec("redis:8.0.2"), facts)
    assert "redis:8.0.2 will not start" in warning


@pytest.mark.parametrize("facts", [make_facts("redis:8.0.2"), make_empty_facts(Spec())])
def test_unchanged_or_absent_server_gives_no_warning(facts):
    run_preflight_checks(make_spec("redis:8.0.2"), facts, adopt=False)
    assert list(takeover.server_warnings(make_spec("redis:8.0.2"), facts)) == []
