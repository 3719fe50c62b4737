"""Restores, restore tests and pruning on a Redis that holds more than this machine can load."""

import json
import os
import subprocess

import pytest

from sturdis.access.local.memory_guard import LIMIT_ENV_VAR, MemoryBudget
from sturdis.data.archive import layout
from sturdis.data.archive.notices import InSync, ObjectsPruned, RestoreTestFinished
from sturdis.data.archive.process.resyncs import FIRST_DELAY_SECONDS
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import exists
from sturdis.data.archive.stream.dataset_sampling import find_restore_obstacle, read_dataset
from sturdis.data.archive.stream.restorability import DatasetFacts, predict_restores
from sturdis.data.archive.stream.writer.maintenance import DAY_SECONDS, MaintenancePolicy
from sturdis.model.address import Address
from sturdis.model.servers import parse_server_version
from tests import tiers
from tests.support.archives import SETTINGS, archiving, maintained, restore, wait_until_stored
from tests.support.moves import url
from tests.support.protecting import Instance
from tests.support.relabelled import REDIS_88, newer_server
from tests.support.running import STURDIS, error_code
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue, hook

pytestmark = pytest.mark.tier("embedded")

MIB = 1 << 20
CACHE = [("SETRANGE", f"cache:{number}", MIB, "x") for number in range(280)]


@pytest.fixture
def store(tmp_path):
    return open_store(str(tmp_path / "store"))


@pytest.fixture
def live(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        server.call_all(build_waiting_queue("mails", 50, age=0))
        yield server


def run_in_container(*args, **variables):
    command = [*tiers.OWN_PROCESSES, *STURDIS, *map(str, args)]
    environ = os.environ | {LIMIT_ENV_VAR: "256Mi"} | variables
    return subprocess.run(command, env=environ, capture_output=True, text=True, check=False)


def start_without_memory(live, store, folder, **variables):
    variables |= {
        "REDIS_URL": url(live),
        "STURDIS_BACKUP": str(store),
        "STURDIS_SNAPSHOT_EVERY": "1s",
        LIMIT_ENV_VAR: "16Mi",
    }
    return Instance(folder, variables)


def check_in_container(live, store):
    options = ("--check", "--json", "--backup", store, "--listen", f"{LOOPBACK}:0")
    result = run_in_container("protect", *options, REDIS_URL=url(live))
    return {row["part"]: row for row in json.loads(result.stdout)["checks"]}


@pytest.mark.slow
@pytest.mark.tier("pid-namespaces")
@pytest.mark.parametrize("is_in_snapshot", [True, False])
def test_restores_jobs_next_to_a_cache_that_does_not_fit(live, store, tmp_path, is_in_snapshot):
    live.call_all(CACHE if is_in_snapshot else [])
    with archiving(live, store) as archiver:
        archiver.next(InSync)
        live.call_all([] if is_in_snapshot else CACHE)
        assert run_in_container("archive", "test", url(live), store).returncode == 0
        test = segments.last_restore_test(store)
        assert test.jobs == 50
        assert "not enough memory" in test.left_out
        refusal = run_in_container("restore", store, "--into", tmp_path / "all", "--yes")
        assert error_code(refusal) == "server.no_memory"
        live.call("FLUSHALL")
        wait_until_stored(live)
        result = run_in_container("restore", store, "--all-queues", "--into", url(live), "--yes")
    assert result.returncode == 0, result.stderr
    assert live.call("LLEN", "bull:mails:wait") == 50


@pytest.mark.slow
@pytest.mark.tier("pid-namespaces")
def test_preflight_predicts_which_data_fits_in_memory(live, store):
    live.call_all(CACHE[:150])
    rows = check_in_container(live, store)
    assert "replication mode" in rows["Backup"]["detail"]
    assert "only the queues will be tested" in rows["Restore test"]["detail"]
    live.call_all([("HSET", f"bull:mails:{n}", "data", "x" * 2 * MIB) for n in range(1, 51)])
    rows = check_in_container(live, store)
    assert "export mode" in rows["Backup"]["detail"]
    assert "the jobs does not fit" in rows["Other keys"]["detail"]


@pytest.mark.slow
@pytest.mark.tier(REDIS_88.tier)
@pytest.mark.parametrize("keep", [0.1, DAY_SECONDS])
def test_partial_tests_ask_redis_for_a_snapshot_only_to_prune(store, tmp_path, keep):
    with start_server(tmp_path / "live", *SETTINGS, server=REDIS_88.server) as live:
        live.call_all([*build_waiting_queue("mails", 5), ("VADD", "faces", "VALUES", 1, 1, "a")])
        os.environ["PATH"] = ""  # the fixture `home` restores it
        with maintained(url(live), store, MaintenancePolicy(keep, every=0.5)) as next_notice:
            next_notice(InSync)
            (first,) = segments.load_chains(store)
            live.call("VADD", "voices", "VALUES", 1, 1, "a")
            assert "faces" in next_notice(RestoreTestFinished).proof.left_out
            if keep == DAY_SECONDS:
                backoff_end_ms = first.started_ms + 1000 * FIRST_DELAY_SECONDS
                while next_notice(RestoreTestFinished).proof.time_ms < backoff_end_ms:
                    pass
                next_notice(RestoreTestFinished)
            else:
                while segments.load_chains(store)[0].name == first.name:
                    next_notice(ObjectsPruned)
            assert live.info("stats")["sync_full"] == ("1" if keep == DAY_SECONDS else "2")
        restored = restore(store, "latest", tmp_path / "back", server=REDIS_88.server)
        assert restored.keys == live.call("DBSIZE")


@pytest.mark.slow
@pytest.mark.tier("proc")
@pytest.mark.parametrize("is_new", [True, False])
def test_only_a_new_backup_switches_to_export_mode(live, store, tmp_path, is_new):
    if not is_new:
        with maintained(url(live), store, None) as next_notice:
            next_notice(InSync)
    with start_without_memory(live, store, tmp_path) as service:
        wait_until(lambda: "not enough memory" in service.log, "a restore test is attempted")
    assert exists(store, layout.EXPORTS_MARKER) == is_new
    assert ("only the queues are backed up" in service.log) == is_new


@pytest.mark.thorough
@pytest.mark.tier("proc")
def test_alerts_if_not_even_the_queues_can_be_tested(live, store, tmp_path):
    with maintained(url(live), store, None) as next_notice:
        next_notice(InSync)
    with hook() as team, start_without_memory(live, store, tmp_path, STURDIS_NOTIFY=team.url):
        wait_until(lambda: "not enough memory" in "".join(team.bodies), "an alert is sent")


def test_newer_version_is_rejected_only_for_a_type_that_cannot_be_read(tmp_path):
    with start_server(tmp_path / "live", server=newer_server("valkey", tmp_path / "new")) as live:
        live.call_all(build_waiting_queue("mails", 2000))
        address = Address(LOOPBACK, live.port)
        assert find_restore_obstacle(address, None) is None
        facts = read_dataset(address)
    unknown = b"\x63" + dict(facts.dumps)["stream"][1:]
    facts = DatasetFacts(version=facts.version, dumps=[("stream", unknown)])
    assert predict_restores(facts, [parse_server_version("valkey 9.1.0")], None).scope == "nothing"
    assert predict_restores(facts, [facts.version], None).scope == "all"


@pytest.mark.parametrize(
    ("facts", "installed", "scope"),
    [
        ({}, "valkey 9.1.0", "all"),
        ({}, "redis 7.0.0", "nothing"),
        ({"types": frozenset(["vectorset"])}, "valkey 9.1.0", "queues"),
        ({"types": frozenset(["vectorset"])}, "redis 8.8.0", "all"),
        ({"types": frozenset(["ReJSON-RL"])}, "redis 8.8.0", "queues"),
        ({"total_bytes": 1024 * MIB}, "redis 8.8.0", "queues"),
        ({"total_bytes": 1024 * MIB, "job_bytes": 400 * MIB}, "redis 8.8.0", "nothing"),
    ],
)
def test_predicts_the_scope_of_restores(facts, installed, scope):
    data = DatasetFacts(version=parse_server_version("redis 8.8.0"), **facts)
    budget = MemoryBudget(512 * MIB, 0, "the limit")
    assert predict_restores(data, [parse_server_version(installed)], budget).scope == scope
