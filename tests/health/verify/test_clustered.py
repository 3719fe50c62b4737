"""`verify`, `doctor` and `advise` given a node of a Redis or Valkey Cluster."""

import asyncio
import json

import pytest
from bullmq import Queue, Worker

from sturdis.access.local import binaries
from sturdis.drill.load.python_bullmq import connect_bullmq
from sturdis.health.probe.evaluation import ProbeStatus
from sturdis.health.probe.run import probe
from sturdis.health.verify.own_keys import VERIFY_KEY_PREFIX
from sturdis.model.address import Address
from sturdis.model.replies import as_text
from sturdis.model.slots import parse
from tests.support.clusters import running_cluster
from tests.support.examining import COMPLETED, fill_with_completed_jobs
from tests.support.running import SERVERS, error_code, sturdis
from tests.support.servers import LOOPBACK, Server, wait_until
from tests.support.verdicts import get_non_passing

EMBEDDED = binaries.find_embedded() or ""


def get_url(server: Server) -> str:
    return f"redis://{LOOPBACK}:{server.port}"


def is_here(server: Server, key: str) -> bool:
    return parse(as_text(server.call("CLUSTER", "NODES"))).is_local_key(key)


async def process_one(server: Server, name: str) -> None:
    done = asyncio.Event()

    async def work(*_job: object) -> None:
        done.set()

    address = Address(LOOPBACK, server.port)
    async with connect_bullmq(address) as queue_conn, connect_bullmq(address) as worker_conn:
        queue = Queue(name, {"connection": queue_conn})
        await queue.add("job", {})
        worker = Worker(name, work, {"connection": worker_conn})
        await done.wait()
        await worker.close(force=True)


@pytest.mark.slow
@pytest.mark.parametrize("program", SERVERS)
def test_each_master_is_checked_with_its_own_slots(tmp_path, program):
    with running_cluster(tmp_path, program) as servers:
        for server in servers:
            name = next(name for n in range(100) if is_here(server, name := f"{{q{n}}}"))
            asyncio.run(process_one(server, name))
            server.call("SET", "cart:42:id", 1)  # another program's, or refused: not here
            _status, verdicts = get_non_passing("--write", get_url(server))
            assert {check for check, verdict in verdicts.items() if verdict != "n/a"} <= {
                "slots.served",
                "server.defects",
                "access",
            }
            assert verdicts["slots.served"] == "warn", "no master has a replica"
            assert VERIFY_KEY_PREFIX not in str(server.call("KEYS", "*"))


@pytest.mark.tier("embedded")
def test_missing_hash_tag_matters_only_in_a_cluster(tmp_path):
    with running_cluster(tmp_path, EMBEDDED) as servers:
        server = next(node for node in servers if is_here(node, "bull:mails:meta"))
        server.call("HSET", "bull:mails:meta", "version", "bullmq:6.7.0")
        report = json.loads(sturdis("doctor", "--json", get_url(server)).stdout)
        (problem,) = (entry for entry in report["findings"] if entry["severity"] == "critical")
        assert problem["id"] == "slots.names"
        assert problem["seen"] == "no hash tag: bull:mails"
        advice = json.loads(sturdis("advise", "--json", "--seconds", "1", get_url(server)).stdout)
        assert advice["load"]["queues"] == 1


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_queue_is_probed_on_its_own_node(tmp_path):
    with running_cluster(tmp_path, EMBEDDED) as (owner, other):
        name = next(f"{{q{n}}}" for n in range(100) if is_here(owner, f"{{q{n}}}"))
        asyncio.run(process_one(owner, name))
        for server in (owner, other):
            (verdict,) = probe([name], get_url(server), seconds=1).queues
            assert verdict.state is ProbeStatus.TAKEN, verdict.why


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_reports_replicas_and_dead_masters(tmp_path):
    with running_cluster(tmp_path, EMBEDDED, masters=3, replicas=1) as servers:
        first, second, third, replica = servers
        _status, verdicts = get_non_passing(get_url(replica))
        assert "role" not in verdicts, "a replica's address stands for the cluster"
        checked = json.loads(sturdis("verify", "--json", get_url(first)).stdout)["checks"]
        (served,) = (entry for entry in checked if entry["id"] == "slots.served")
        alone = served["seen"].partition("without a failover replica: ")[2]
        assert alone.split(", ") == sorted(
            (f"{LOOPBACK}:{node.port}" for node in (second, third)), key=alone.index
        )
        third.kill()
        wait_until(lambda: "cluster_state:fail" in str(first.call("CLUSTER", "INFO")), "its loss")
        _status, verdicts = get_non_passing("--write", get_url(first))
        assert verdicts["slots.served"] == "fail"
        assert verdicts["bullmq.features"] == "unknown", (
            "the cluster refuses all, whatever it can do"
        )


def run_doctor(*args: str) -> tuple[dict, set[tuple[str, str | None]]]:
    report = json.loads(sturdis("doctor", "--json", *args).stdout)
    return report, {(entry["id"], entry["node"]) for entry in report["findings"]}


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_reports_fault_of_another_master_with_its_node(tmp_path):
    with running_cluster(tmp_path, EMBEDDED) as (named, other):
        node = f"{LOOPBACK}:{other.port}"
        queue = next(f"bull:{{q{n}}}" for n in range(100) if is_here(other, f"{{q{n}}}"))
        other.call("HSET", f"{queue}:meta", "version", "bullmq:6.2.0")
        for server in (named, other):
            server.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
        named.call("SET", next(f"k{n}" for n in range(100) if is_here(named, f"k{n}")), 1)

        report = json.loads(sturdis("verify", "--json", get_url(named)).stdout)
        checked = {entry["id"]: entry for entry in report["checks"]}
        assert len(checked) == len(report["checks"])
        assert checked["bullmq.release"]["verdict"] == "warn"
        assert checked["bullmq.release"]["seen"].startswith(f"{node}: BullMQ 6.2.0")
        advice = checked["memory.policy"]["do"]
        assert "is a cache" not in advice, "a master without queues is not a cache of its own"
        assert all(
            f"sturdis cli {get_url(master)} config set" in advice for master in (named, other)
        )
        assert report["coverage"]["nodes_searched"] == 2
        assert report["coverage"]["complete"] is True

        _diagnosis, ids = run_doctor("--target", get_url(named))
        assert {("bullmq.release", node), ("slots.served", None)} <= ids

        other.kill()
        _status, verdicts = get_non_passing(get_url(named))
        assert verdicts["slots.reached"] == "fail"
        assert verdicts["ping"] == "unknown"
        diagnosis, ids = run_doctor(get_url(named))
        assert ("slots.reached", None) in ids
        assert diagnosis["coverage"]["nodes"] == 2
        assert diagnosis["coverage"]["nodes_searched"] == 1
        result = sturdis("doctor", "--free-memory", "--yes", get_url(named))
        assert error_code(result) == "target.cluster"


@pytest.mark.tier("embedded")
@pytest.mark.tier("proc")
def test_every_master_is_fixed(tmp_path):
    with running_cluster(tmp_path, EMBEDDED) as (named, other):
        name = next(f"{{q{n}}}" for n in range(100) if is_here(other, f"{{q{n}}}"))
        fill_with_completed_jobs(other, name)
        freed = json.loads(
            sturdis("doctor", get_url(named), "--free-memory", "--yes", "--json").stdout
        )
        assert [entry["jobs"] > 0 for entry in freed["nodes"]] == [False, True]
        assert other.call("ZCARD", f"bull:{name}:completed") == COMPLETED - freed["jobs"]

        other.call("CONFIG", "SET", "appendonly", "no")
        on = json.loads(
            sturdis("doctor", get_url(named), "--append-only", "--yes", "--json").stdout
        )
        assert [entry["changed"] for entry in on["nodes"]] == [False, True]
        assert other.info("persistence")["aof_enabled"] == "1"

        healed = sturdis("doctor", get_url(named), "--heal", "--yes")
        assert healed.stdout.count("Nothing to repair") == 2


@pytest.mark.tier("embedded")
@pytest.mark.tier("proc")
def test_failed_dry_run_does_not_claim_a_change(tmp_path):
    with running_cluster(tmp_path, EMBEDDED) as (named, other):
        for server in (named, other):
            server.call("CONFIG", "SET", "appendonly", "no")
        other.call("ACL", "SETUSER", "default", "-config")
        result = sturdis("doctor", get_url(named), "--append-only", "--dry-run")
    assert "error[target.not_allowed]" in result.stderr
    assert "succeeded" not in result.stderr


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize("master", [0, 1])
def test_write_pause_is_found_on_any_master(tmp_path, master):
    with running_cluster(tmp_path, EMBEDDED) as servers:
        servers[master].call("CLIENT", "PAUSE", 600_000, "WRITE")
        _status, verdicts = get_non_passing(get_url(servers[0]))
        servers[master].call("CLIENT", "UNPAUSE")
    assert verdicts["roundtrip"] == "fail"
