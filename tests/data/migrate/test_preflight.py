"""Preflight checks for a migration, and client detection."""

import pytest
from msgspec.structs import replace

from sturdis.data.migrate import preflight
from sturdis.data.migrate.compatibility import Inventory, OtherKeys
from sturdis.data.migrate.plan import Note
from sturdis.data.migrate.preflight import Survey
from sturdis.data.migrate.server_state import Observed
from sturdis.errors import MigrateError
from sturdis.model import providers

pytestmark = pytest.mark.pure

HERE, THERE = ("127.0.0.1", 6380), ("redis.example", 6379)


def observed(place: tuple[str, int] = THERE, **fields: str) -> Observed:
    return Observed(place, place, {"redis_version": "7.0.15", "role": "master", **fields})


@pytest.mark.parametrize(
    ("survey", "why"),
    [
        (Survey(observed(cluster_enabled="1"), observed()), "cluster mode"),
        (Survey(observed(HERE), observed()), "would connect to itself"),
        (Survey(observed(redis_version="6.0.20"), observed()), "redis 6.0.20 is too old"),
        (Survey(observed(), observed(redis_version="6.2.14")), "redis 6.2.14 is too old"),
        (Survey(observed(db20="keys=1"), observed()), "the old server uses database 20"),
        (
            Survey(observed(db0="keys=1,subexpiry=1"), observed(), asked_to_copy=True),
            "redis 7.0.15 does not support",
        ),
    ],
)
def test_rejects_migration_that_would_fail(survey, why):
    with pytest.raises(MigrateError) as exc_info:
        preflight.refuse_unsuited(survey)
    assert why in exc_info.value.why


def test_accepts_minimum_requirements():
    preflight.refuse_unsuited(Survey(observed(), observed()))
    preflight.refuse_unsuited(Survey(observed(HERE), observed(), asked_to_copy=True))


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
    clients = preflight.clients("\n".join(lines), "sturdis-migrate")
    assert [client.address for client in clients] == ["10.0.0.4:1", "10.0.0.5:1", "10.0.0.6:1"]


def test_provider_without_aof_only_warns():
    def moving_to(key):
        source = observed(aof_enabled="1")
        return Survey(source, observed(), asked_to_copy=True, provider=providers.BY_KEY[key])

    for key, provider in providers.BY_KEY.items():
        if provider.persistence == "file":
            with pytest.raises(MigrateError) as exc_info:
                preflight.refuse_unsuited(moving_to(key))
            assert provider.durability in exc_info.value.do
        else:
            preflight.refuse_unsuited(moving_to(key))
    assert "only if there is a replica" in " ".join(preflight.warnings(moving_to("elasticache")))


def keeping(file: str, save: str, fsync: str) -> tuple[Observed, dict[str, str]]:
    return observed(aof_enabled=file), {"save": save, "appendfsync": fsync}


@pytest.mark.parametrize(
    ("before", "after", "why"),
    [
        (keeping("0", "3600 1", "everysec"), keeping("0", "", "everysec"), "has no persistence"),
        (keeping("1", "", "always"), keeping("1", "", "everysec"), "appendfsync always"),
        (keeping("0", "", "everysec"), keeping("0", "", "everysec"), ""),
        (keeping("0", "3600 1", "always"), keeping("1", "", "everysec"), ""),
        (keeping("1", "3600 1", "everysec"), keeping("1", "", "always"), ""),
    ],
)
def test_rejects_less_durable_target(before, after, why):
    (source, here), (target, there) = before, after
    survey = Survey(source, target, saving=(here, there))
    if not why:
        preflight.refuse_unsuited(survey)
        return
    with pytest.raises(MigrateError) as exc_info:
        preflight.refuse_unsuited(survey)
    assert why in exc_info.value.why


def test_valkey_field_expiry_requires_valkey_9():
    fields = {"valkey_version": "9.1.2", "db0": "keys=1,keys_with_volatile_items=1"}
    for version, copies in {"redis": "8.0.0", "valkey": "9.0.0"}.items():
        target = observed(THERE, **{f"{version}_version": copies})
        assert Survey(observed(THERE, **fields), target).uses_copy == (version == "redis")
        assert not Survey(observed(THERE, **fields | {"db0": "keys=1"}), target).uses_copy


def test_server_with_only_a_marker_is_empty():
    server = observed(db0="keys=1,expires=0", db0_distrib_strings_sizes="256=1")
    assert replace(server, note=Note("one", "redis://old", "redis://new", begun=0)).is_empty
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
    survey = Survey(replace(observed(), **source), replace(observed(), **target))
    assert survey.uses_copy == copies


def test_keys_of_a_bundled_module_are_refused_for_a_pod():
    source, pod = replace(observed(), modules=REDIS_8), replace(observed(), is_pod=True)
    inventory = Inventory((OtherKeys("ReJSON-RL", 3, "user:1"),))
    with pytest.raises(MigrateError) as exc_info:
        preflight.refuse_unsuited(Survey(source, pod, inventory=inventory))
    assert "has 3 keys of type" in exc_info.value.why
    assert "(such as user:1), but the new server does not have the ReJSON" in exc_info.value.why
    assert "do not load the modules" in exc_info.value.why
    preflight.refuse_unsuited(Survey(source, replace(pod, modules=REDIS_8), inventory=inventory))


def test_on_dragonfly_only_connections_to_the_data_port_are_clients():
    lines = (
        "id=1 addr=10.0.0.1:1 laddr=127.0.0.1:6379 fd=1 name=sturdis-migrate tid=0 age=1 idle=0",
        "id=2 addr=10.0.0.2:1 laddr=10.0.0.9:9999 fd=2 name= tid=0 age=9 idle=1",
        "id=3 addr=10.0.0.3:1 laddr=10.0.0.9:6379 fd=3 http=true tid=0 age=9 idle=1",
        "id=4 addr=10.0.0.4:1 laddr=10.0.0.9:6379 fd=4 name= tid=0 age=9 idle=1",
    )
    clients = preflight.clients("\n".join(lines), "sturdis-migrate")
    assert [client.address for client in clients] == ["10.0.0.4:1"]
