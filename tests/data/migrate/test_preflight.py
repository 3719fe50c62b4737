"""Preflight checks for a migration, and client detection."""

import pytest
from msgspec.structs import replace

from sturdis.data.migrate import preflight
from sturdis.data.migrate.compatibility import Inventory, UnsupportedKeys
from sturdis.data.migrate.plan import MigrationMarker
from sturdis.data.migrate.preflight import PreflightFacts
from sturdis.data.migrate.server_state import ServerState
from sturdis.errors import MigrateError
from sturdis.model import providers

pytestmark = pytest.mark.pure

HERE = ("127.0.0.1", 6380)
THERE = ("redis.example", 6379)


def make_observed(place: tuple[str, int] = THERE, **fields: str) -> ServerState:
    return ServerState(place, place, {"redis_version": "7.0.15", "role": "master", **fields})


@pytest.mark.parametrize(
    ("survey", "why"),
    [
        (PreflightFacts(make_observed(cluster_enabled="1"), make_observed()), "cluster mode"),
        (PreflightFacts(make_observed(HERE), make_observed()), "would connect to itself"),
        (
            PreflightFacts(make_observed(redis_version="6.0.20"), make_observed()),
            "redis 6.0.20 is too old",
        ),
        (
            PreflightFacts(make_observed(), make_observed(redis_version="6.2.14")),
            "redis 6.2.14 is too old",
        ),
        (
            PreflightFacts(make_observed(db20="keys=1"), make_observed()),
            "the old server uses database 20",
        ),
        (
            PreflightFacts(
                make_observed(db0="keys=1,subexpiry=1"), make_observed(), asked_to_copy=True
            ),
            "redis 7.0.15 does not support",
        ),
    ],
)
def test_rejects_migration_that_would_fail(survey, why):
    with pytest.raises(MigrateError) as exc_info:
        preflight.validate_migration(survey)
    assert why in exc_info.value.why


def test_accepts_minimum_requirements():
    preflight.validate_migration(PreflightFacts(make_observed(), make_observed()))
    preflight.validate_migration(
        PreflightFacts(make_observed(HERE), make_observed(), asked_to_copy=True)
    )


def test_monitoring_connections_are_not_clients():
    lines = (
        "id=1 addr=10.0.0.1:1 name=sturdis-migrate flags=N cmd=client|list",
        "id=2 addr=10.0.0.2:1 name= flags=N cmd=info",
        "id=3 addr=10.0.0.3:1 name= flags=S cmd=replconf",
        "id=4 addr=10.0.0.4:1 name=bull:bWFpbHM= flags=b cmd=bzpopmin",
        "id=5 addr=10.0.0.5:1 name= flags=N cmd=evalsha",
        "id=6 addr=10.0.0.6:1 name= age=700 idle=699 flags=N cmd=info",  # an idle FlowProducer
        "id=7 addr=10.0.0.7:1 name= age=700 idle=9 flags=N cmd=info",
        "id=8 addr=10.0.0.8:1 name= age=0 idle=0 flags=N cmd=info",
    )
    clients = preflight.parse_clients("\n".join(lines), "sturdis-migrate")
    assert [client.address for client in clients] == ["10.0.0.4:1", "10.0.0.5:1", "10.0.0.6:1"]


def test_provider_without_aof_only_warns():
    def moving_to(key):
        source = make_observed(aof_enabled="1")
        return PreflightFacts(
            source, make_observed(), asked_to_copy=True, provider=providers.PROVIDERS_BY_KEY[key]
        )

    for key, provider in providers.PROVIDERS_BY_KEY.items():
        if provider.persistence == "file":
            with pytest.raises(MigrateError) as exc_info:
                preflight.validate_migration(moving_to(key))
            assert provider.durability in exc_info.value.do
        else:
            preflight.validate_migration(moving_to(key))
    assert "only if there is a replica" in " ".join(
        preflight.iter_warnings(moving_to("elasticache"))
    )


def make_persistence(file: str, save: str, fsync: str) -> tuple[ServerState, dict[str, str]]:
    return make_observed(aof_enabled=file), {"save": save, "appendfsync": fsync}


@pytest.mark.parametrize(
    ("before", "after", "why"),
    [
        (
            make_persistence("0", "3600 1", "everysec"),
            make_persistence("0", "", "everysec"),
            "has no persistence",
        ),
        (
            make_persistence("1", "", "always"),
            make_persistence("1", "", "everysec"),
            "appendfsync always",
        ),
        (make_persistence("0", "", "everysec"), make_persistence("0", "", "everysec"), ""),
        (make_persistence("0", "3600 1", "always"), make_persistence("1", "", "everysec"), ""),
        (make_persistence("1", "3600 1", "everysec"), make_persistence("1", "", "always"), ""),
    ],
)
def test_rejects_less_durable_target(before, after, why):
    (source, here) = before
    (target, there) = after
    survey = PreflightFacts(source, target, saving=(here, there))
    if not why:
        preflight.validate_migration(survey)
        return
    with pytest.raises(MigrateError) as exc_info:
        preflight.validate_migration(survey)
    assert why in exc_info.value.why


def test_valkey_field_expiry_requires_valkey_9():
    fields = {"valkey_version": "9.1.2", "db0": "keys=1,keys_with_volatile_items=1"}
    for version, copies in {"redis": "8.0.0", "valkey": "9.0.0"}.items():
        target = make_observed(THERE, **{f"{version}_version": copies})
        assert PreflightFacts(make_observed(THERE, **fields), target).uses_copy == (
            version == "redis"
        )
        assert not PreflightFacts(
            make_observed(THERE, **fields | {"db0": "keys=1"}), target
        ).uses_copy


def test_server_with_only_a_marker_is_empty():
    server = make_observed(db0="keys=1,expires=0", db0_distrib_strings_sizes="256=1")
    assert replace(
        server, note=MigrationMarker("one", "redis://old", "redis://new", begun=0)
    ).is_empty
    assert not server.is_empty


REDIS_8 = {"ReJSON": 80200, "bf": 80200, "search": 80201, "timeseries": 80200, "vectorset": 1}


@pytest.mark.parametrize(
    ("source", "target", "copies"),
    [
        ({"modules": REDIS_8}, {}, False),
        ({"modules": REDIS_8, "has_search_data": True}, {}, True),
        ({"modules": REDIS_8, "has_search_data": True}, {"modules": REDIS_8}, False),
        ({"modules": {"search": 20814}}, {}, True),
        ({"modules": {"own": 1}}, {}, True),
        ({"modules": {"lua": 1}}, {}, False),
    ],
)
def test_copies_keys_if_module_data_would_crash_the_target(source, target, copies):
    survey = PreflightFacts(replace(make_observed(), **source), replace(make_observed(), **target))
    assert survey.uses_copy == copies


def test_keys_of_a_bundled_module_are_rejected_for_a_pod():
    source = replace(make_observed(), modules=REDIS_8)
    pod = replace(make_observed(), is_pod=True)
    inventory = Inventory((UnsupportedKeys("ReJSON-RL", 3, "user:1"),))
    with pytest.raises(MigrateError) as exc_info:
        preflight.validate_migration(PreflightFacts(source, pod, inventory=inventory))
    assert "has 3 keys of type" in exc_info.value.why
    assert "(such as user:1), but the new server does not have the ReJSON" in exc_info.value.why
    assert "do not load the modules" in exc_info.value.why
    preflight.validate_migration(
        PreflightFacts(source, replace(pod, modules=REDIS_8), inventory=inventory)
    )


def test_on_dragonfly_only_connections_to_the_data_port_are_clients():
    lines = (
        "id=1 addr=10.0.0.1:1 laddr=127.0.0.1:6379 fd=1 name=sturdis-migrate tid=0 age=1 idle=0",
        "id=2 addr=10.0.0.2:1 laddr=10.0.0.9:9999 fd=2 name= tid=0 age=9 idle=1",
        "id=3 addr=10.0.0.3:1 laddr=10.0.0.9:6379 fd=3 http=true tid=0 age=9 idle=1",
        "id=4 addr=10.0.0.4:1 laddr=10.0.0.9:6379 fd=4 name= tid=0 age=9 idle=1",
    )
    clients = preflight.parse_clients("\n".join(lines), "sturdis-migrate")
    assert [client.address for client in clients] == ["10.0.0.4:1"]
