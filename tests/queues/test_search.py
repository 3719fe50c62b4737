"""A search covers all databases and masters, or says what it left out."""

from base64 import b64encode

import pytest

from sturdis.access.bullmq.search import search_queues
from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.queue_samples import CACHE_KEY_COUNT, add_cache, add_queue
from tests.support.servers import LOOPBACK, Server, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data") as server:
        yield server


def search(server: Server, user: str | None = None, **options):
    with RedisConnection(Address(LOOPBACK, server.port, username=user)) as conn:
        result = search_queues(conn, **options)
    return sorted(str(snapshot.queue) for snapshot in result.queues), result.coverage


@pytest.mark.slow
def test_small_queues_next_to_a_cache_are_found_in_every_database(server):
    add_cache(server)
    for db in (0, 3, 15):
        add_queue(server, "mails", db)
    updates = []
    names, coverage = search(server, progress=updates.append)
    assert names == ["bull:mails", "bull:mails (database 15)", "bull:mails (database 3)"]
    assert coverage.is_complete
    assert str(coverage) == "all 100,009 keys in 3 databases were searched"
    assert not updates[0].is_complete
    assert [update.keys_searched for update in updates] == sorted(
        update.keys_searched for update in updates
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", [f"bull:{b64encode(b'mails').decode()}:w:a", "bull:mails"])
def test_timed_out_search_says_so_and_finds_queues_with_workers(server, name):
    add_cache(server)
    add_queue(server, "mails")
    with RedisConnection(Address(LOOPBACK, server.port)) as worker:
        worker.call("CLIENT", "SETNAME", name)
        names, coverage = search(server, seconds=0)
    assert names == ["bull:mails"]
    assert not coverage.is_complete
    assert coverage.keys == CACHE_KEY_COUNT + 3
    assert coverage.databases_searched == 0
    assert str(coverage).endswith(" of 100,003 keys were searched")


def test_foreign_connection_name_needs_no_permissions(server):
    add_cache(server, 30_000)
    server.call("ACL", "SETUSER", "app", "on", "nopass", "+@all", "~bull:*")
    with RedisConnection(Address(LOOPBACK, server.port)) as other:
        other.call("CLIENT", "SETNAME", "shop:web")
        names, coverage = search(server, "app", seconds=0)
    assert names == []
    assert coverage.unread == 0


@pytest.mark.parametrize(
    ("right", "gap"),
    [
        ("-select", "database 2: the server rejected SELECT"),
        ("-info", "cannot list the other databases"),
    ],
)
def test_inaccessible_database_makes_search_incomplete(server, right, gap):
    add_queue(server, "near")
    add_queue(server, "far", 2)
    server.call("ACL", "SETUSER", "app", "on", "nopass", "+@all", right, "~*")
    names, coverage = search(server, "app")
    assert names == ["bull:near"]
    assert gap in str(coverage)
    assert not coverage.to_dict()["complete"]


def test_unread_names_at_timeout_make_search_incomplete(server):
    add_queue(server, "mails")
    names, coverage = search(server, look_seconds=0)
    assert names == []
    assert coverage.gaps == ("1 possible queue was not read",)


@pytest.mark.slow
def test_any_cluster_node_finds_all_queues_and_a_dead_master_is_a_gap(tmp_path):
    with running_cluster(tmp_path, binaries.find_embedded(), replicas=1) as servers:
        for name in ("{a}", "{b}"):
            add_queue(find_key_owner(servers, name), name)
        for node in servers:
            names, coverage = search(node)
            assert names == ["bull:{a}", "bull:{b}"]
            assert str(coverage) == "all 6 keys on 2 masters were searched"
        assert find_key_owner(servers, "{a}") is servers[1]
        servers[0].call("CONFIG", "SET", "cluster-require-full-coverage", "no")
        servers[1].kill()
        names, coverage = search(servers[0])
        assert names == ["bull:{b}"]
        assert coverage.nodes == 2
        assert coverage.nodes_searched == 1
        assert f"cannot reach master {LOOPBACK}:{servers[1].port}" in str(coverage)
