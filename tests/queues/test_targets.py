"""`queues`, `probe` and `advise` cover the whole target, whatever kind it is."""

import json
import os
import threading
from collections.abc import Iterator

import pytest

from sturdis.access.connect.server import at_address
from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import as_text
from sturdis.model.slots import get_key_slot
from sturdis.queues import clean, run
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.failovers import master_with_replica, sentinel_group
from tests.support.queue_samples import add_cache, add_queue
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, Server, TcpProxy, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

NAMES = ("{a}", "{b}")
"""Queues of the second and of the first of two masters."""


def url(server: Server) -> str:
    return f"redis://{LOOPBACK}:{server.port}"


def run_json(*args: str, status: int = 0) -> dict:
    result = sturdis(*args, "--json")
    assert result.returncode == status, result.stdout + result.stderr
    return json.loads(result.stdout)


def add_finished(server: Server, name: str, state: str, job: int) -> None:
    fields = ("name", "n", "data", "{}", "opts", "{}", "timestamp", 5, "finishedOn", 9)
    server.call_all(
        [("HSET", f"bull:{name}:{job}", *fields), ("ZADD", f"bull:{name}:{state}", 9, job)]
    )


def fill(servers: list[Server]) -> None:
    for master in servers[:2]:
        master.call("FLUSHALL")
        for number in range(20):  # other programs' keys, which look like those of queues
            master.call("SET", f"cart:{number}:id", 1)
    for name in NAMES:
        master = find_key_owner(servers, name)
        add_queue(master, name)
        add_finished(master, name, "completed", 2)
        add_finished(master, name, "failed", 3)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory) -> Iterator[list[Server]]:
    folder = tmp_path_factory.mktemp("cluster")
    with running_cluster(folder, binaries.find_embedded(), replicas=1) as servers:
        yield servers


@pytest.fixture
def cluster(nodes):
    fill(nodes)
    return nodes


@pytest.mark.slow
@pytest.mark.parametrize("node", [0, 2], ids=["master", "replica"])
def test_read_commands_cover_all_masters(cluster, node):
    target_url = url(cluster[node])
    with RedisConnection(Address(LOOPBACK, cluster[1].port)) as worker:
        worker.call("CLIENT", "SETNAME", "bull:{a}")
        table = run_json("queues", target_url)
        assert len(run_json("queues", "show", "{a}", target_url)["workers"]) == 1
    rows = {row["queue"]: (row["waiting"], row["workers"]) for row in table["queues"]}
    assert rows == {"{a}": (1, 1), "{b}": (1, 0)}
    assert table["coverage"]["complete"] is True
    assert table["coverage"]["nodes"] == 2
    memory = run_json("queues", "memory", target_url)
    assert {share["queue"] for share in memory["shares"]} == {"bull:{a}", "bull:{b}", None}
    assert memory["maxmemory"] == 2 * 64 << 20
    assert len(run_json("queues", "find", "{a}", target_url)["jobs"]) == 3


@pytest.mark.slow
def test_write_commands_reach_master_of_each_queue(cluster, tmp_path):
    target_url = url(cluster[2])
    other = cluster[1]
    saved = str(tmp_path / "saved.jsonl")
    assert run_json("queues", "clean", target_url, "--yes", "--export", saved)["jobs"] == 2
    assert other.call("EXISTS", "bull:{a}:2") == 0
    assert run_json("queues", "restore", saved, target_url, "--yes")["jobs"] == 2
    assert other.call("ZSCORE", "bull:{a}:completed", 2) == b"9"
    assert run_json("queues", "pause", "{a}", target_url)["changed"]
    assert run_json("queues", "resume", "{a}", target_url)["changed"]
    assert run_json("queues", "retry", "{a}", target_url, "--yes")["changed_jobs"] == 1
    removing = ("--state", "waiting", "--yes", "--export", str(tmp_path / "removed.jsonl"))
    assert run_json("queues", "remove", "{a}", target_url, *removing)["changed_jobs"] == 2
    assert other.call("LLEN", "bull:{a}:wait") == 0


@pytest.mark.slow
def test_probe_and_advise_cover_all_masters(cluster):
    target_url = url(cluster[0])
    probed = run_json("probe", target_url, *NAMES, "a", "--seconds", "1s", status=1)["queues"]
    assert [row["state"] for row in probed] == ["stuck", "stuck", "unknown"]
    assert probed[2]["why"] == "queue not found. Did you mean {a}?"
    advice = run_json("advise", target_url, "--seconds", "1")
    assert advice["load"]["queues"] == 2
    assert advice["load"]["waiting"] == 2
    assert advice["complete"] is True
    assert advice["coverage"]["nodes_searched"] == 2


def test_reports_partial_result_when_nodes_cannot_be_listed(cluster):
    for node in cluster:
        node.call("ACL", "SETUSER", "app", "on", "nopass", "+@all", "-cluster", "~*")
    table = run_json("queues", url(cluster[0]).replace("//", "//app@"), status=3)
    assert [row["queue"] for row in table["queues"]] == ["{b}"]
    assert table["unreadable"] == 0
    (gap,) = table["coverage"]["gaps"]
    assert gap.startswith("the other masters: the server rejected CLUSTER NODES")


def test_queue_whose_slot_migrates_is_read_but_not_changed(cluster):
    target, source = cluster[:2]
    slot = get_key_slot("{a}")
    ids = [as_text(node.call("CLUSTER", "MYID")) for node in cluster[:2]]
    target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", ids[1])
    source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", ids[0])
    try:
        assert source.call("MIGRATE", LOOPBACK, target.port, "bull:{a}:wait", 0, 60_000) == b"OK"
        table = run_json("queues", url(source))
        assert {row["queue"]: row["waiting"] for row in table["queues"]} == {"{a}": 1, "{b}": 1}
        result = sturdis("queues", "retry", "{a}", url(source), "--yes")
        assert "TRYAGAIN" in result.stderr
        assert source.call("ZCARD", "bull:{a}:failed") == 1
    finally:
        target.call("FLUSHALL")
        for master in (source, target):
            master.call("CLUSTER", "SETSLOT", slot, "STABLE")


@pytest.mark.slow
def test_dead_master_makes_every_result_partial(tmp_path):
    with running_cluster(tmp_path, binaries.find_embedded()) as servers:
        fill(servers)
        target_url = url(servers[0])
        dead = f"{LOOPBACK}:{servers[1].port}"
        servers[0].call("CONFIG", "SET", "cluster-require-full-coverage", "no")
        servers[0].call("CONFIG", "SET", "cluster-node-timeout", 600_000)  # or it stops serving
        servers[1].kill()
        for args in (
            ("queues", "memory"),
            ("queues", "list"),
            ("advise", "--seconds", "1"),
            ("queues", "clean", "--yes", "--no-export"),
            ("probe", "{a}", "--strict"),
        ):
            result = sturdis(*args, target_url)
            assert result.returncode == 3, result
            assert dead in result.stdout, result
        assert servers[0].call("ZCARD", "bull:{b}:completed") == 0
        assert run_json("queues", "clean", "{b}", target_url, "--dry-run")["coverage"]["complete"]
        assert error_code(sturdis("queues", "show", "{a}", target_url)) == "target.unreachable"
        servers[0].call("FLUSHALL")
        assert "but the search was incomplete" in sturdis("queues", target_url).stdout


class FarProxy(TcpProxy):
    """Delays each request by 30 ms, and counts them."""

    requests = 0

    def asks(self, _sent: bytes) -> None:
        self.requests += 1
        threading.Event().wait(0.03)


@pytest.mark.slow
def test_clean_finds_all_queues_next_to_a_cache_in_few_round_trips(tmp_path):
    with start_server(tmp_path / "data") as server, FarProxy(server.port) as proxy:
        add_cache(server, 200_000)
        for name in ("a", "b", "c"):
            add_queue(server, name)
            add_finished(server, name, "completed", 2)
        with RedisConnection(Address(LOOPBACK, proxy.port)) as conn:
            plan = clean.plan_cleanup(conn, (), clean.Retention(0))
    assert {part.queue.name for part in plan.parts} == {"a", "b", "c"}
    assert plan.coverage.keys_searched == 200_015
    assert proxy.requests < 70


@pytest.mark.slow
def test_queues_share_the_round_trips_of_a_search_an_export_and_a_restore(tmp_path):
    queue_count = 48
    file = str(tmp_path / "jobs.jsonl")
    with start_server(tmp_path / "data") as server, FarProxy(server.port) as proxy:

        def count_requests(*args):
            proxy.requests = 0
            result = sturdis("queues", args[0], f"redis://{LOOPBACK}:{proxy.port}", *args[1:])
            assert result.returncode == 0, result.stderr
            return proxy.requests

        for number in range(queue_count):
            add_queue(server, f"q{number}")
            server.call("XADD", f"bull:q{number}:events", "*", "event", "drained")
        assert count_requests("find", "--data", "n=1") < 2 * queue_count
        assert count_requests("export", "--output", file) < 2 * queue_count
        server.call("FLUSHALL")
        assert count_requests("restore", file, "--dry-run", "--no-pause") < 5 * queue_count


@pytest.mark.slow
def test_clean_until_free_plans_nothing_without_maxmemory(tmp_path):
    with start_server(tmp_path / "data") as server:
        server.call("CONFIG", "SET", "maxmemory", 0)
        add_queue(server, "a")
        add_finished(server, "a", "completed", 2)
        result = sturdis("queues", "clean", url(server), "--keep", "0s", "--until-free", "--yes")
        assert server.call("ZCARD", "bull:a:completed") == 1
    assert "needs maxmemory" in result.stdout
    assert "will be saved" not in result.stderr


@pytest.mark.slow
def test_replica_is_reported_and_not_changed(tmp_path):
    with master_with_replica(tmp_path) as (master, replica):
        add_queue(master, "mails")
        wait_until(lambda: replica.call("LLEN", "bull:mails:wait") == 1, "the job")
        result = sturdis("queues", url(replica), "--json")
        assert "is a replica" in result.stderr
        (row,) = json.loads(result.stdout)["queues"]
        assert row["waiting"] == 1
        assert row["workers"] is None
        assert error_code(sturdis("queues", "pause", "mails", url(replica))) == "target.replica"
        master.kill()
        (probed,) = run_json("probe", "mails", url(replica), "--seconds", "1")["queues"]
        assert probed["state"] == "unknown"
        assert "lost its master" in probed["why"]


@pytest.mark.slow
def test_table_follows_a_failover(tmp_path):
    with sentinel_group(tmp_path) as group:
        add_queue(group.master, "mails")
        failures = []
        tables = run.watch_server(at_address(group.url), every=0.1, interrupted=failures.append)
        assert next(tables).server == url(group.master)
        group.fail_over()
        group.replica.call("LPUSH", "bull:mails:wait", 2)
        after = next(tables)
        tables.close()
    assert after.server == url(group.replica)
    assert after.rows[0].queue == Queue("bull", "mails")
    assert after.rows[0].waiting == 2
    assert failures[0].code == "target.lost"


def test_probe_with_a_context_fails_without_a_kubeconfig(tmp_path):
    env = {**os.environ, "KUBECONFIG": str(tmp_path / "missing")}
    assert error_code(sturdis("probe", "mails", "--context", "prod", env=env)) == "cluster.none"


@pytest.mark.slow
def test_probe_reports_missing_queue_with_a_hint(tmp_path):
    with start_server(tmp_path / "data") as server:
        add_queue(server, "mails", db=2)
        server.call("SET", "bull:drained:id", 7)  # all that Bull 3 leaves
        lenient = sturdis("probe", url(server), "mails")
        assert lenient.returncode == 0
        assert "queue not found. Did you mean mails in database 2" in lenient.stdout
        (probed,) = run_json("probe", url(server), "mails", "--strict", status=3)["queues"]
        assert probed["exists"] is False
        assert probed["nearest"] == {"queue": "bull:mails", "db": 2}
        assert run_json("probe", url(server), "drained", "--strict")["queues"][0]["state"] == "ok"
        assert "did you mean mails in" in sturdis("queues", "show", "mail", url(server)).stderr
