"""`sturdis restore`: what BullMQ finds afterwards, and what is refused."""

import json
import os
import re
import shutil
import signal
import subprocess
import threading

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive import layout
from sturdis.data.archive.notices import BackupInterrupted, BackupRecovered, InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import run as archive_run
from sturdis.data.migrate.server import MARKER_KEY
from sturdis.data.restore import plan, run
from sturdis.errors import ArchiveError, DataError, SturdisError, TargetError
from sturdis.model.address import Address
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.replies import as_text
from sturdis.model.target import TargetRequest
from tests import matrix, tiers
from tests.support import buckets
from tests.support.archives import (
    SETTINGS,
    archiving,
    digest,
    restore,
    restored,
    wait_until_stored,
)
from tests.support.backup_calls import restore_into
from tests.support.running import STURDIS, error_code, run_local_server, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.tiers import ROOT

pytestmark = pytest.mark.tier("embedded")

PAUSES = """
const {{ Queue, Worker }} = require('bullmq');
const connection = {{ host: '{host}', port: {port}, maxRetriesPerRequest: null }};
(async () => {{
  const queue = new Queue('mails', {{ connection }});
  {script}
  await queue.close();
}})().catch((error) => {{ console.error(error); process.exit(1); }});
"""


def run_bullmq(modules: str, port: int, script: str) -> str:
    """Run a script with a queue of BullMQ, and return what it prints."""
    text = PAUSES.format(host=LOOPBACK, port=port, script=script)
    result = subprocess.run(
        [tiers.program("node"), "-e", text],
        cwd=ROOT / modules,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def parse_error_code(result: subprocess.CompletedProcess[str]) -> str:
    """Return the code of the error that ended a command behind its plan."""
    return str(json.loads(result.stdout)["error"]["code"])


LIBRARY = "#!lua name=mails\nredis.register_function('answer', function() return 42 end)"


@pytest.fixture
def store(tmp_path):
    return open_store((tmp_path / "archive").as_uri())


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("modules", ["examples/bullmq", "tests/bullmq"])
def test_restore_to_an_earlier_point_pauses_queues(modules, store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        run_bullmq(
            modules, server.port, "for (const i of [1, 2, 3, 4, 5]) await queue.add('mail', {});"
        )
        server.call("FLUSHALL")
        wait_until_stored(server)
    with restored(store, "before:flushall", tmp_path / "back") as restored_server:
        script = """
          console.log(await queue.isPaused());
          const done = new Set();
          const worker = new Worker('mails', async (job) => { done.add(job.id); }, { connection });
          await worker.waitUntilReady();
          console.log(await worker.getNextJob('token', { block: false }) === undefined);
          const added = await queue.add('mail', {});
          console.log(Number(added.id) > 1000000);
          await queue.resume();
          while (done.size < 6) await new Promise((resolve) => setTimeout(resolve, 10));
          await worker.close();
          console.log(done.size);
        """
        assert run_bullmq(modules, restored_server.port, script).split() == [
            "true",
            "true",
            "true",
            "6",
        ]


def test_latest_restore_pauses_queues_if_writes_are_missing(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("SET", "a", 1)
        wait_until_stored(server)
    assert restore(store, "latest", tmp_path / "all").unfinished_ms is None
    # An archiver that was killed during its snapshot leaves this.
    store.create(
        f"{layout.chain_name('f' * 40, 4_102_444_800_000)}/{layout.CHAIN_START_MARKER}", b""
    )
    restored = restore(store, "latest", tmp_path / "some")
    assert restored.paused
    assert restored.unfinished_ms == 4_102_444_800_000


def test_refused_restore_changes_nothing(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        for key in ("a", "b"):  # each in an object of its own
            server.call("SET", key, "1")
            wait_until_stored(server)
    (tmp_path / "full").mkdir()
    (tmp_path / "full/file").write_text("mine")
    with pytest.raises(DataError) as exc_info:
        restore(store, "latest", tmp_path / "full")
    assert exc_info.value.code == "data.not_empty"
    assert (tmp_path / "full/file").read_text() == "mine"
    *_others, last = (
        name for name, _size in store.objects() if name.endswith(layout.SEGMENT_SUFFIX)
    )
    path = tmp_path / "archive" / last
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(ArchiveError) as damaged:
        restore(store, "latest", tmp_path / "back")
    assert damaged.value.code == "archive.moment"
    assert not (tmp_path / "back").exists()
    nearest = damaged.value.do.split()[1]
    seen = sturdis("restore", str(store), "--to", nearest, "--dry-run")
    assert re.search(r"^(1 key|2 keys) will be restored$", seen.stdout, re.MULTILINE), seen.stdout
    assert not (tmp_path / "back").exists()
    assert error_code(sturdis("restore", str(store))) == "usage"
    assert restore(store, nearest, tmp_path / "back").time_ms


@pytest.mark.slow
def test_up_restores_lost_data_from_its_backup(store, tmp_path):
    arguments = ("--data", str(tmp_path / "data"), "--archive", str(store))
    with run_local_server(*arguments) as up:
        assert up.next_event("archive-following")["anew"]
        up.cli("set", "greeting", "hello")
        status = json.loads(sturdis("archive", "status", "--json").stdout)
        assert status["problems"] == [], "without an address it is the archive of the running up"
    subprocess.run(["rm", "-rf", tmp_path / "data"], check=True)
    with run_local_server(*arguments) as up:
        assert up.before[0]["event"] == "restored"
        assert up.cli("get", "greeting") == "hello"
        up.cli("set", "greeting", "again")
    with run_local_server(*arguments) as up:
        assert up.cli("get", "greeting") == "again", "data that is there is not replaced"
    result = sturdis("up", "--data", str(tmp_path / "other"), "--archive", str(store))
    assert error_code(result) == "archive.not_ours"
    assert not (tmp_path / "other").exists()
    with run_local_server("--data", str(tmp_path / "other")) as other:
        other.cli("set", "greeting", "of another server")
    with run_local_server("--data", str(tmp_path / "other"), "--archive", str(store)) as other:
        assert "belongs to another server" in other.next_event("archive-failed")["what"]
        with archiving(int(other.url.rpartition(":")[2]), store, claimed=True) as archiver:
            assert archiver.next(InSync).anew
    subprocess.run(["rm", "-rf", tmp_path / "data"], check=True)
    assert error_code(sturdis("up", *arguments)) == "archive.not_ours"
    assert sturdis("restore", str(store), "--into", str(tmp_path / "data")).returncode == 0
    with run_local_server(*arguments) as up:
        assert up.next_event("archive-following")["anew"], "a server on it goes on there"


@pytest.mark.slow
def test_up_does_not_start_empty_where_data_and_backup_are_gone(store, tmp_path):
    arguments = ("--data", str(tmp_path / "data"), "--archive", str(store))
    with run_local_server(*arguments) as up:
        up.next_event("archive-following")
    (tmp_path / "archive").rename(tmp_path / "unmounted")
    shutil.rmtree(tmp_path / "data")
    assert error_code(sturdis("up", *arguments)) == "archive.none"
    assert not (tmp_path / "archive").exists()
    assert not (tmp_path / "data").exists()
    (tmp_path / "unmounted").rename(tmp_path / "archive")
    with run_local_server(*arguments) as up:
        assert up.before[0]["event"] == "restored"


def test_server_with_its_data_never_depends_on_the_backup(tmp_path):
    (tmp_path / "file").write_text("")
    away = (tmp_path / "file/archive").as_uri()
    result = sturdis("up", "--data", str(tmp_path / "data"), "--archive", away)
    assert error_code(result) == "archive.store", "it would look well, and be empty"
    with run_local_server("--data", str(tmp_path / "data")) as up:
        up.cli("set", "greeting", "hello")
    with run_local_server("--data", str(tmp_path / "data"), "--archive", away) as up:
        assert up.cli("get", "greeting") == "hello"
        assert up.next_event("archive-interrupted")
        (tmp_path / "file").unlink()
        assert up.next_event("archive-following")


def test_cli_shows_backup_contents(store, tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        target = f"redis://{LOOPBACK}:{server.port}"
        assert error_code(sturdis("archive", "status", str(store))) == "archive.none"
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            server.call("SET", "bull:mails:7", "1")
            server.call("SET", "bull:mails:77", "1")
            server.call("FLUSHDB")
            wait_until_stored(server)
            report = json.loads(
                sturdis("archive", "status", str(store), "--target", target, "--json").stdout
            )
            assert report["behind"] == 0
            assert report["problems"] == []
        result = sturdis("archive", "status", str(store), "--target", target)
        assert result.returncode == 1
        assert "no backup process is connected to the server" in result.stdout
    lines = sturdis("archive", "log", str(store), "--job", "7").stdout.splitlines()
    assert [line.split()[2:] for line in lines] == [["SET", "bull:mails:7", "1"]]
    result = sturdis("archive", "log", str(store), "--command", "flushdb", "--json")
    flushed = json.loads(result.stdout)
    assert flushed["command"] == ["FLUSHDB"]
    seen = sturdis("restore", str(store), "--to", flushed["position"], "--dry-run")
    assert seen.stdout.startswith("2 keys will be restored")
    assert sturdis("archive", "verify", str(store)).returncode == 0
    for name, _size in store.objects():
        if name.endswith(layout.SNAPSHOT_SUFFIX):
            store.remove(name)
    assert sturdis("archive", "verify", str(store)).returncode == 1
    assert sturdis("archive", "status", str(store)).returncode == 1


def test_restores_into_an_idle_running_server(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call_all(("HSET", f"key:{number}", "field", number) for number in range(1_000))
        server.call("SET", "passing", "1", "EX", 1_000)
        with RedisConnection(Address(LOOPBACK, server.port, db=3)) as conn:
            conn.call("SET", b"\xff\r\n", b"\0")
        server.call("FUNCTION", "LOAD", LIBRARY)
        expected = digest(server)
        server.call("SET", MARKER_KEY, "of a move that is none of the restored server's")
        wait_until_stored(server)
    with start_server(tmp_path / "empty", *SETTINGS) as server:
        target = f"redis://{LOOPBACK}:{server.port}"
        command = ("restore", str(store), "--into", target, "--json")
        assert parse_error_code(sturdis(*command)) == "usage.not_agreed"
        assert server.call("DBSIZE") == 0
        with RedisConnection(Address(LOOPBACK, server.port)):
            assert parse_error_code(sturdis(*command, "--yes")) == "target.in_use"
        server.call("CONFIG", "SET", "maxmemory", "1gb", "maxmemory-policy", "allkeys-lru")
        evicts = sturdis(*command, "--yes")
        assert parse_error_code(evicts) == "target.refused"
        assert server.call("DBSIZE") == 0
        assert "could evict the restored data" in evicts.stdout
        server.call("CONFIG", "SET", "maxmemory-policy", "noeviction")
        result = sturdis(*command, "--yes")
        assert result.returncode == 0, result
        assert digest(server) == expected
        assert server.call("FCALL", "answer", 0) == 42
        assert parse_error_code(sturdis(*command, "--yes")) == "target.in_use"
        server.call("FLUSHALL")
        assert "has Redis functions" in sturdis(*command, "--yes").stdout


def test_failed_restore_keeps_keys_changed_by_other_clients(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("MSET", *(word for number in range(2_000) for word in (number, "archived")))
        wait_until_stored(server)

    with start_server(tmp_path / "empty", *SETTINGS) as server:
        theirs: list[str] = []

        def interfere(step: CopyProgress) -> None:
            if step.doing == "copying keys" and not theirs:
                theirs.append(as_text(server.call("RANDOMKEY")))
                server.call("SET", theirs[0], "archived")  # even the same value is theirs

        request = run.RestoreRequest(str(store), plan.Latest())
        target = TargetRequest(f"redis://{LOOPBACK}:{server.port}")
        with pytest.raises(TargetError) as exc_info:
            restore_into(request, target, lambda _found: None, interfere)
        assert exc_info.value.code == "target.in_use"
        assert "others may have changed them: 1" in exc_info.value.why
        assert server.call("KEYS", "*") == (theirs[0].encode(),)


@pytest.mark.slow
def test_aborted_restore_leaves_nothing(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("MSET", *(word for number in range(40_000) for word in (number, "archived")))
        wait_until_stored(server)

    with start_server(tmp_path / "empty", *SETTINGS) as server:
        request = run.RestoreRequest(str(store), plan.Latest())
        target = TargetRequest(f"redis://{LOOPBACK}:{server.port}")
        sending = threading.Thread(target=os.kill, args=(os.getpid(), signal.SIGINT))

        def interrupt(step: CopyProgress) -> None:
            if step.doing == "copying keys" and sending.ident is None:
                sending.start()  # it comes while replies are read
            elif step.doing == "copying keys" and step.completed > 20_000:
                sending.join()

        with pytest.raises(KeyboardInterrupt):
            restore_into(request, target, lambda _found: None, interrupt)
        assert server.call("DBSIZE") == 0

        def fill(step: CopyProgress) -> None:
            if step.doing == "copying keys":
                server.call("CONFIG", "SET", "maxmemory", 1)

        with pytest.raises(TargetError) as exc_info:
            restore_into(request, target, lambda _found: None, fill)
        assert "OOM" in exc_info.value.why
        assert "is removed again" in exc_info.value.why
        assert server.call("DBSIZE") == 0


@pytest.mark.tier("redis-server")
def test_older_server_gets_the_keys_by_value(store, tmp_path):
    live = start_server(tmp_path / "live", *SETTINGS)
    with live as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("SET", "a", "1")
        wait_until_stored(server)
    (older,) = (row.server for row in matrix.ROWS if str(row) == "redis-7.0")
    with start_server(tmp_path / "older", *SETTINGS, server=older) as server:
        target = f"redis://{LOOPBACK}:{server.port}"
        result = sturdis("restore", str(store), "--into", target, "--yes", "--json")
        assert result.returncode == 0, result.stderr
        assert server.call("GET", "a") == b"1"


@pytest.mark.slow
@pytest.mark.tier("s3")
def test_writes_are_backed_up_after_a_bucket_outage(tmp_path):
    with (
        buckets.s3_server(tmp_path / "s3") as bucket,
        start_server(tmp_path / "live", *SETTINGS) as server,
    ):
        store = open_store(f"s3://{buckets.BUCKET}/a")
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            server.call("SET", "before", "1")
            wait_until_stored(server)
            bucket.stop()
            server.call("SET", "meanwhile", "1")
            assert archiver.next(BackupInterrupted).why
            bucket.start()
            assert archiver.next(BackupRecovered)
            wait_until_stored(server)
            expected = digest(server)
        with restored(store, "latest", tmp_path / "back") as restored_server:
            assert digest(restored_server) == expected


def test_server_that_allows_no_replicas_is_rejected(store, tmp_path):
    def refusal(target):
        with pytest.raises(SturdisError) as exc_info:
            archive_run.run(target, str(store), print, threading.Event())
        return exc_info.value.code

    with start_server(tmp_path / "live", *SETTINGS, "--rename-command", "PSYNC", "") as server:
        target = f"redis://{LOOPBACK}:{server.port}"
        assert refusal(target) == "archive.refused"
        server.call("ACL", "SETUSER", "archiver", "on", ">secret", "+ping", "+info")
        target = target.replace("//", "//archiver:secret@")
        assert refusal(target) == "archive.refused"


@pytest.mark.slow
def test_backup_works_with_four_acl_permissions(store, tmp_path):
    rights = ("user", "archiver", "on", ">secret", "+psync", "+replconf", "+ping", "+info")
    with start_server(tmp_path / "live", *SETTINGS) as server:
        server.call("ACL", "SETUSER", *rights[1:])
        target = f"redis://archiver@{LOOPBACK}:{server.port}"
        command = ("archive", "run", target, str(store), "--json")
        with subprocess.Popen(
            [*STURDIS, *command], stdout=subprocess.PIPE, env={"REDISCLI_AUTH": "secret"}
        ) as archiver:
            assert archiver.stdout is not None
            next(line for line in archiver.stdout if b"archive-following" in line)
            server.call("SET", "a", "1")
            next(line for line in archiver.stdout if b"archive-stored" in line)
            archiver.terminate()
            assert archiver.wait() == 0
    wait_until(lambda: restore(store, "latest", tmp_path / "back").keys == 1, "it is back")
