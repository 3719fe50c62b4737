import json
import shutil
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stream import run as archive
from sturdis.data.archive.stream.status import wait_until_stored
from sturdis.data.restore import run as restore
from sturdis.data.restore.plan import Latest
from sturdis.data.restore.run import RestoreRequest
from sturdis.deploy.up import background
from sturdis.drill import ledger
from sturdis.drill.events import AddAcknowledged, JobProcessed
from sturdis.errors import TargetError
from sturdis.model.render.redis_conf import MAX_REPLICA_LAG_SECONDS
from tests.support import damaged, loads
from tests.support.processes import EXEC_OUTLIVING_PARENT, is_suspended
from tests.support.running import (
    SERVERS,
    STURDIS,
    error_code,
    extract_commands,
    run_local_server,
    sturdis,
    write_executable,
)
from tests.support.sentinels import LONG_SCRIPT, deployment, shell
from tests.support.servers import LOOPBACK, wait_until

embedded = pytest.mark.tier("embedded")


def format_script_limit(seconds):
    return f"failover: {{longestScriptSeconds: {seconds}}}"


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.tier("node")
@pytest.mark.parametrize("server", SERVERS)
def test_jobs_continue_after_the_master_is_killed(server, tmp_path):
    log = tmp_path / "log"
    with deployment(tmp_path / "data", "--server", server) as deployed:
        first = deployed.master
        by = {"sentinels": deployed.sentinels, **loads.SHORT_LOCKS}
        with (
            loads.load(first, log, "node", **by) as node,
            loads.load(first, log, "python", **by) as python,
        ):
            loads.wait_for_events(log, JobProcessed, 50)
            killed_at = time.time_ns() // 1_000_000
            deployed.signal(signal.SIGKILL)
            deployed.wait_for_promotion()
            before = loads.count_events(log, AddAcknowledged)
            loads.wait_for_events(log, AddAcknowledged, before + 50)
            for load in (node, python):
                load.stop_adding()
                load.wait_until_added(300)
            loads.drain(deployed.master)
        assert deployed.master.port != first.port
        account = loads.account(deployed.master, log)
        assert len(account.entries) > 100
        for loss in ledger.find_lost_jobs(account):  # a replica may lag behind, but not by more
            assert killed_at - loss.entry.acknowledged_at <= MAX_REPLICA_LAG_SECONDS * 1000
        assert deployed.info("replication", first)["role"] == "slave"


@embedded
def test_continues_with_the_promoted_master(tmp_path):
    data = tmp_path / "data"
    with deployment(data, "--server", "embedded") as deployed:
        deployed.call("SET", "k", "old")
        deployed.wait_for_replicas(2)
        deployed.signal(signal.SIGKILL)
        deployed.wait_for_promotion()
        wait_until(lambda: deployed.call("SET", "k", "new") == "OK", "a replica follows")
        promoted = deployed.master.port
        name = deployed.sentinels.master_name
        assert deployed.up.stop() == 0
    with deployment(data) as restarted:
        assert restarted.master.port == promoted
        assert restarted.sentinels.master_name == name
        assert restarted.call("GET", "k") == "new"


def read_presync_backups(data: Path) -> bytes:
    return b"".join(map(Path.read_bytes, data.glob("server-1/kept/*/appendonlydir/*.aof")))


@pytest.mark.slow
@embedded
def test_old_master_keeps_last_writes_if_up_stops_before_demotion(tmp_path):
    data = tmp_path / "data"
    with deployment(data, "--server", "embedded", more_spec=format_script_limit(0)) as deployed:
        deployed.up.process.send_signal(signal.SIGSTOP)
        try:
            # A stamp that arrived after the write would prove that the replicas have it.
            wait_until(lambda: is_suspended(deployed.up.process.pid), "up is suspended")
            deployed.wait_for_replicas(2)
            deployed.call("SET", "k", "last")
            deployed.wait_for_replicas(2)
            deployed.signal(signal.SIGKILL)
            sentinel = deployed.with_password(deployed.sentinels.addresses[0])
            former = f"address={LOOPBACK}:{deployed.master.port},"
            wait_until(
                lambda: former not in deployed.info("sentinel", sentinel)["master0"], "a failover"
            )
        finally:
            deployed.up.process.kill()
    with deployment(data) as restarted:
        assert restarted.master.port != deployed.master.port
    assert b"\r\nlast\r\n" in read_presync_backups(data)
    (data / "server-1/redis.conf").unlink()
    with deployment(data):
        assert b"\r\nlast\r\n" in read_presync_backups(data), "a replica's copy replaced it"


@pytest.mark.slow
@embedded
def test_master_that_lost_its_data_gets_it_back_from_a_replica(tmp_path):
    data = tmp_path / "data"
    with deployment(data, "--server", "embedded") as deployed:
        deployed.call("SET", "k", "v")
        deployed.wait_for_replicas(2)
    shutil.rmtree(data / "server-1")
    with deployment(data) as restarted:
        assert restarted.call("GET", "k") == "v"
        assert restarted.call("DBSIZE") == "1"


@pytest.mark.slow
@embedded
def test_crashed_empty_master_does_not_wipe_its_replicas(tmp_path):
    with deployment(tmp_path / "data", "--server", "embedded") as deployed:
        deployed.call("SET", "k", "v")
        deployed.wait_for_replicas(2)
        shutil.rmtree(tmp_path / "data/server-1/appendonlydir")
        deployed.signal(signal.SIGKILL)
        deployed.wait_for_promotion()
        assert deployed.call("GET", "k") == "v"


@pytest.mark.slow
@embedded
@pytest.mark.thorough
def test_failover_of_busy_master_suggests_config_key(tmp_path):
    with deployment(
        tmp_path / "data", "--server", "embedded", more_spec=format_script_limit(1)
    ) as deployed:
        deployed.call("CONFIG", "SET", "busy-reply-threshold", 100)  # BUSY counts as silence
        with (
            pytest.raises(TargetError),
            RedisConnection(deployed.master, reply_seconds=None) as conn,
        ):
            conn.call("EVAL", LONG_SCRIPT, 1, "runs", 300)
        assert deployed.up.next_event("busy")["seconds"] == 1
        deployed.wait_for_promotion()
        assert deployed.call("EXISTS", "runs") == "0"


@pytest.mark.slow
@embedded
@pytest.mark.tier("proc")
@pytest.mark.thorough
def test_busy_master_stays_and_frozen_master_is_replaced_sooner(tmp_path):
    with deployment(
        tmp_path / "data", "--server", "embedded", more_spec=format_script_limit(600)
    ) as deployed:
        assert "socketTimeout: 605000," in sturdis("connect").stdout
        first = deployed.master
        with RedisConnection(first, reply_seconds=None) as conn:
            assert conn.call("EVAL", LONG_SCRIPT, 1, "runs", "3.5") == 1
            assert conn.call("WAIT", 2, 0) == 2
        deployed.signal(signal.SIGSTOP)
        deployed.wait_for_promotion()
        deployed.up.next_event("serving")
        assert deployed.info("replication", first)["role"] == "slave"
        assert deployed.call("GET", "runs") == "1"


@pytest.mark.slow
@embedded
@pytest.mark.tier("proc")
def test_master_stays_during_a_write_pause_and_is_replaced_if_it_freezes(tmp_path):
    with deployment(
        tmp_path / "data", "--server", "embedded", more_spec=format_script_limit(0)
    ) as deployed:
        run_id = deployed.info("server")["run_id"]
        with RedisConnection(deployed.master, reply_seconds=None) as conn:
            conn.call("CLIENT", "PAUSE", 6000, "WRITE")  # three times the sentinels' timeout
            assert conn.call("SET", "held", "1") == b"OK"
            assert conn.call("WAIT", 2, 0) == 2
            assert deployed.info("server")["run_id"] == run_id
            conn.call("CLIENT", "PAUSE", 600_000, "WRITE")
        sentinel_address = deployed.with_password(deployed.sentinels.addresses[0])
        query = ("SENTINEL", "MASTER", deployed.sentinels.master_name)
        with RedisConnection(sentinel_address) as conn:
            wait_until(lambda: b"999999999" in conn.call(*query), "the pause is noticed")
        deployed.signal(signal.SIGSTOP)
        deployed.wait_for_promotion()
        assert deployed.call("GET", "held") == "1"


@pytest.mark.slow
@embedded
def test_loads_data_that_uses_more_than_sixteen_databases(tmp_path):
    single_data = tmp_path / "single"
    with run_local_server("--data", str(single_data), "--server", "embedded") as single:
        single.cli("set", "k", "v")
    (increment,) = single_data.glob("appendonlydir/*.incr.aof")
    with increment.open("ab") as aof:
        aof.write(b"*2\r\n$6\r\nSELECT\r\n$2\r\n20\r\n*1\r\n$7\r\nFLUSHDB\r\n")
    data = tmp_path / "data"
    shutil.copytree(single_data, data / "server-1")
    with deployment(data) as deployed:
        assert deployed.call("GET", "k") == "v"
    for number in (1, 2, 3):
        assert "\ndatabases 21\n" in (data / f"server-{number}/redis.conf").read_text()


@pytest.mark.slow
@embedded
def test_advised_commands_adopt_single_server_data(tmp_path):
    data = tmp_path / "a folder"
    with run_local_server("--data", str(data), "--server", "embedded") as single:
        single.cli("set", "k", "v")
    spec = tmp_path / "sturdis.yaml"
    spec.write_text("topology: sentinel\n")
    result = sturdis("up", "--json", "--spec", str(spec), "--data", str(data))
    error = json.loads(result.stdout)["error"]
    assert error["code"] == "spec.topology"
    copy, up = extract_commands(error["do"])
    assert f"--spec {spec}" in up
    assert shell(copy).returncode == 0
    with deployment(tmp_path / "a folder-sentinel") as deployed:
        assert deployed.call("GET", "k") == "v"


@pytest.mark.slow
@embedded
def test_advice_after_repair_keeps_data_only_replicas_have(tmp_path):
    data = tmp_path / "a folder"
    with deployment(data, "--server", "embedded") as deployed:
        for key in ("first", "damaged", "last"):
            deployed.call("SET", key, "v")
    (increment,) = data.glob("server-1/appendonlydir/*.incr.aof")
    lost = b"$3\r\nSET\r\n$7\r\ndamaged"
    increment.write_bytes(increment.read_bytes().replace(lost, bytes(len(lost))))
    (data / "server-2").symlink_to((data / "server-2").rename(tmp_path / "another disk"))
    before = damaged.read_files(tmp_path)
    for folder in (data / "server-1", data / "server-2", data):
        result = sturdis("up", "--data", str(folder), "--port", "0", "--", "true")
        assert error_code(result) == "spec.topology"
        assert f"sturdis up --data '{data}' --spec FILE" in result.stderr
    assert damaged.read_files(tmp_path) == before
    repaired = sturdis("repair", str(data / "server-1"), "--yes").stdout
    assert extract_commands(repaired)[0].startswith(f"sturdis up --data '{data}' --spec")
    with deployment(data) as restarted:
        assert restarted.call("EXISTS", "first", "damaged", "last") == "3"
    (copy,) = data.glob("server-1/kept/*")
    with run_local_server("--data", str(copy)) as alone:
        assert alone.cli("exists", "first", "damaged", "last").strip() == "2"


@pytest.mark.slow
@embedded
def test_advised_commands_recover_from_a_lost_deployment_record(tmp_path):
    data = tmp_path / "a folder"
    with deployment(data, "--server", "embedded") as deployed:
        deployed.call("SET", "k", "v")
    (data / "sentinel.json").unlink()
    result = sturdis("up", "--json", "--spec", str(data.with_suffix(".yaml")), "--data", str(data))
    copy, start = extract_commands(json.loads(result.stdout)["error"]["do"])
    assert start.startswith(f"sturdis up --data '{data}-new' --spec FILE")
    alone = sturdis("up", "--data", str(data / "server-2"), "--port", "0", "--", "true")
    assert error_code(alone) == "spec.topology"
    copy_alone = extract_commands(alone.stderr)[0].partition(" && sturdis up")[0]
    assert [shell(copy_alone).returncode for _time in range(2)] == [0, 1], "it overwrote a copy"
    assert shell(copy).returncode == 0
    with deployment(tmp_path / "a folder-new", "--server", "embedded") as restarted:
        assert restarted.call("GET", "k") == "v"
        assert restarted.password == deployed.password


@pytest.mark.slow
@embedded
def test_next_start_stops_orphaned_processes(tmp_path):
    """As where no parent-death signal is, or by a replica that ignored it."""
    data = tmp_path / "data"
    script = f'{EXEC_OUTLIVING_PARENT} {binaries.find_embedded()} "$@" <&-'
    server = write_executable(tmp_path / "server", script)
    with deployment(data, "--server", server) as deployed:
        deployed.call("SET", "k", "v")
        first = deployed.info("server")["run_id"]
        deployed.up.process.kill()
        deployed.up.process.wait()
        assert deployed.info("server")["run_id"] == first, "its server runs on"
    with deployment(data) as restarted:
        assert restarted.call("GET", "k") == "v"
        assert restarted.info("server")["run_id"] != first


@pytest.mark.slow
@embedded
def test_other_commands_find_master_and_sentinels(tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text("topology: sentinel\n")
    show = f'{" ".join(STURDIS)} cli set k v && echo "$REDIS_SENTINELS $REDIS_MASTER_NAME"; exit 7'
    args = ("--ephemeral", "--server", "embedded", "--spec", str(spec))
    result = sturdis("up", *args, "--", "sh", "-c", show)
    assert result.returncode == 7, result.stderr
    ok, printed_line = result.stdout.splitlines()
    sentinels, name = printed_line.split(" ")
    assert ok == "OK"
    assert sentinels.count("127.0.0.1:") == 3
    assert name[:6] == "redis-"


@pytest.mark.parametrize(
    "words",
    [("--adopt",), ("--board",), ("--drills",), ("--bind", "0.0.0.0")],
)
def test_options_of_a_single_server_are_rejected(words, tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text("topology: sentinel\n")
    result = sturdis("up", "--spec", str(spec), "--data", str(tmp_path / "data"), *words)
    assert error_code(result) == "usage"
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
@embedded
def test_archive_status_and_down_follow_a_failover(tmp_path):
    store = f"file://{tmp_path}/store"
    stop = threading.Event()
    notices = []

    def times_followed():
        return sum(isinstance(notice, InSync) for notice in notices)

    with (
        deployment(tmp_path / "data", "--server", "embedded") as deployed,
        ThreadPoolExecutor() as pool,
    ):
        (first,) = background.list_statuses()
        archiver = pool.submit(archive.run, None, store, notices.append, stop)
        try:
            wait_until(lambda: times_followed() == 1 or archiver.done(), "the master is archived")
            deployed.signal(signal.SIGKILL)
            deployed.wait_for_promotion()
            wait_until(lambda: deployed.call("SET", "k", "new") == "OK", "a replica follows")
            wait_until(lambda: _is_archived_at(deployed) or archiver.done(), "the write is stored")
        finally:
            stop.set()
        archiver.result()
        (status,) = background.list_statuses()
        assert status.trouble == ""
        assert status.at.first_url == first.at.url
        assert status.at.port != first.at.port
        assert background.stop(first.at.url).port == status.at.port
    assert restore.preview_restore(RestoreRequest(store, Latest())).keys == 1


def _is_archived_at(deployed) -> bool:
    end = int(deployed.info("replication")["master_repl_offset"])
    with RedisConnection(deployed.master) as conn:  # the archiver follows one of its replicas
        return (wait_until_stored(conn, end, 0) or 0) >= end
