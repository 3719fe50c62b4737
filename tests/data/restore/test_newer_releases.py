"""Archives of Redis 7.4 and later are proven and restored with the embedded server alone."""

import json
import os
import shutil
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from sturdis.data.archive.notices import (
    InSync,
    RestoreLimited,
    RestoreTestFinished,
    SnapshotStarted,
)
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.status import status
from sturdis.data.archive.stream.writer.maintenance import MaintenancePolicy, MaintenanceRequest
from sturdis.data.restore import restore_testing, run
from sturdis.data.restore.maintenance import run_maintenance
from sturdis.data.restore.plan import Latest
from sturdis.data.restore.run import RestoreRequest
from sturdis.model.address import Address
from tests import matrix, tiers
from tests.support import SUPPORT
from tests.support.archives import SETTINGS, archiving, maintained, wait_until_stored
from tests.support.backup_calls import restore_into
from tests.support.contents import dump_keys
from tests.support.moves import url
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

NEWER = [matrix.BY_NAME[f"redis-{line}"] for line in ("7.4", "8.0", "8.8")]
REDIS_88 = NEWER[-1]
needs_redis_88 = pytest.mark.tier(REDIS_88.tier)

LATER = 4_102_444_800_000
LONG = "x" * 100

WRITES = {
    (7, 4): f"""
        SET @text 1 PXAT {LATER}
        RPUSH @list a b c
        SADD @set 1 2 x
        ZADD @scores 1.5 a 2 b
        HSET @small a 1 b 2 c 3
        HPEXPIREAT @small {LATER} NX FIELDS 2 a b
        HPERSIST @small FIELDS 1 b
        HSET @large a {LONG} b 2 c 3
        HPEXPIREAT @large {LATER} FIELDS 1 a
        HPEXPIREAT @large {LATER + 7} FIELDS 1 c
        PEXPIREAT @large {LATER + 9}
        XADD @stream 1-1 a 1
        XADD @stream 2-1 a 2
        XADD @stream MAXLEN ~ 100 3-1 a 3
        XGROUP CREATE @stream readers 0
        XREADGROUP GROUP readers ann COUNT 2 STREAMS @stream >""",
    (8, 0): f"""
        HSETEX @small FNX PXAT {LATER} FIELDS 1 d 4
        HSETEX @small KEEPTTL FIELDS 1 d 5
        HGETEX @small PXAT {LATER + 1} FIELDS 1 c
        HGETDEL @large FIELDS 1 b""",
    (8, 8): f"""
        HSETEX @small FIELDS 1 e 6 PXAT {LATER}
        HPEXPIREAT @small {LATER + 2} FIELDS 1 a GT
        SET @text 2 IFNE 3 KEEPTTL
        SET @gone 1
        DELEX @gone
        MSETEX 2 @first 1 @second 2 NX PXAT {LATER}
        INCREX @counter BYINT 2
        XADD @stream KEEPREF IDMP producer message * a 4
        XADD @stream IDMP producer message * a 4
        XNACK @stream readers FAIL IDS 1 2-1
        XACKDEL @stream readers IDS 2 1-1 3-1
        XADD @stream ACKED MAXLEN 1 * a 5""",
}
"""Commands by the release that has them; @ stands for a prefix."""


def write(server, row, prefix):
    lines = "".join(text for release, text in WRITES.items() if release <= row.release)
    commands = [line.replace("@", prefix).split() for line in lines.splitlines() if line]
    replies = server.call_all([("SELECT", 2), *commands])
    assert "ErrorReply" not in repr(replies)
    for name in ("small", "large", "stream"):
        _selected, payload = server.call_all([("SELECT", 2), ("DUMP", prefix + name)])
        assert server.call("RESTORE", f"{prefix}restored-{name}", 0, payload) == b"OK"


@contextmanager
def start_archived_server(row, folder, before=lambda _server: None):
    """Yield a server and its store, with no server on PATH; `before` fills the snapshot."""
    store = open_store(f"file://{folder}/store")
    with start_server(folder / "live", *SETTINGS, server=row.server) as live:
        before(live)
        os.environ["PATH"] = ""  # the fixture `home` restores it
        with archiving(live, store) as archiver:
            archiver.next(InSync)
            yield live, str(store)


def fill_queue(node, server, name):
    command = [node, SUPPORT / "undo.mjs", str(server.port), "bullmq"]
    code = f"await fill('{name}')\n"
    subprocess.run(command, input=code, text=True, check=True, capture_output=True)


def restore_latest(store, target):
    return restore_into(RestoreRequest(store, Latest()), url(target), lambda _plan: None)


@pytest.mark.slow
@pytest.mark.parametrize("row", matrix.params(NEWER))
def test_full_restore_matches_original_server(row, tmp_path):
    with start_archived_server(row, tmp_path, lambda live: write(live, row, "snapshot:")) as (
        live,
        store,
    ):
        write(live, row, "stream:")
        assert restore_testing.run_restore_test(url(live), store, None).differences == ()
        assert status(store, url(live)).problems == ()
        expected = dump_keys(live)
    with start_server(tmp_path / "twin", server=row.server) as twin:
        restored = restore_latest(store, twin)
        assert dump_keys(twin) == expected
    assert ("stream:stream in database 2" in restored.idempotent_streams) == (row is REDIS_88)
    assert ("snapshot:stream in database 2" in restored.idempotent_streams) == (row is REDIS_88)
    run.restore(RestoreRequest(store, Latest()), tmp_path / "folder")
    for program in (None, row.server):  # the files suit the archived release, too
        with start_server(tmp_path / "folder", "--appendonly", "yes", server=program) as started:
            assert dump_keys(started) == expected


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("row", matrix.params(NEWER))
def test_flush_of_queues_is_undone_next_to_keys_of_any_type(row, tmp_path):
    node = shutil.which(tiers.program("node"))

    def fill(server, name):
        fill_queue(node, server, name)
        write(server, row, name)
        server.call("VADD", f"{name}:vectors", "VALUES", 2, 1, 1, "a")  # unknown to Redis 7.4
        server.call("ARSET", f"{name}:array", 0, "a")

    def job_states(server):
        parts = (b":wait", b":delayed", b":prioritized", b":completed", b":failed")
        return {key: value for key, value in dump_keys(server).items() if key[1].endswith(parts)}

    with start_archived_server(row, tmp_path, lambda live: fill(live, "early")) as (live, store):
        fill(live, "late")
        expected = job_states(live)
        live.call("FLUSHALL")
        wait_until_stored(live)
        missing = sturdis("archive", "missing", url(live), store)
        assert missing.returncode == 1, missing.stderr
        result = sturdis("restore", store, "--all-queues", "--into", url(live), "--yes")
        assert result.returncode == 0, result.stderr
        assert len(expected) == 10
        assert job_states(live) == expected


@needs_redis_88
def test_whole_restore_shows_keys_that_need_a_newer_server(tmp_path):
    def fill(live):
        live.call_all([("ARSET", "seats", 0, "a"), ("VADD", "faces", "VALUES", 2, 1, 1, "a")])

    with start_archived_server(REDIS_88, tmp_path, fill) as (live, store):
        live.call_all([("ARSET", "draft", 0, "a"), ("RENAME", "draft", "rows"), ("DEL", "seats")])
        wait_until_stored(live)
    with start_server(tmp_path / "twin", server=REDIS_88.server) as twin:
        for destination in (url(twin), str(tmp_path / "folder")):
            result = sturdis("restore", store, "--to", "latest", "--into", destination, "--yes")
            assert error_code(result) == "data.newer_server"
            assert "store faces (module type vectorset), rows (array)\n" in result.stderr
            assert "redis-server=8.8" in result.stderr
        assert twin.call("DBSIZE") == 0
        assert not (tmp_path / "folder").exists()
        request = RestoreRequest(store, Latest(), REDIS_88.server)
        restore_into(request, url(twin), lambda _plan: None)
        assert twin.call("ARGET", "rows", 0) == b"a"


@needs_redis_88
def test_next_step_keeps_server_option(tmp_path):
    with start_archived_server(REDIS_88, tmp_path) as (live, store):
        live.call("ARSET", "seats", 0, "a")
        wait_until_stored(live)
    folder = tmp_path / "folder"
    program = str(REDIS_88.server)
    result = sturdis("restore", store, "--into", str(folder), "--server", program, "--yes")
    assert f"up --data {folder} --server {program}\n" in result.stdout


@needs_redis_88
def test_plan_names_streams_that_lose_their_idempotency_records(tmp_path):
    with start_archived_server(REDIS_88, tmp_path) as (live, store):
        live.call("XADD", "orders", "IDMPAUTO", "shop", "*", "item", 1)
        wait_until_stored(live)
    plan = sturdis("restore", store, "--to", "latest", "--dry-run").stdout
    assert "XADD IDMP records of orders are not restored" in plan


@needs_redis_88
def test_only_the_queues_are_tested_while_a_key_needs_a_newer_server(tmp_path):
    def problems():
        wait_until_stored(live)
        return " ".join(status(store, url(live)).problems)

    with start_archived_server(REDIS_88, tmp_path) as (live, store):
        live.call("ARSET", "seats", 0, "a")
        assert "seats (array)" in problems()  # before any proof
        outcome = run_maintenance(
            MaintenanceRequest(store, Address(LOOPBACK, live.port), MaintenancePolicy(keep=0.001))
        )
        assert "seats (array)" in outcome.proven.proof.left_out
        assert outcome.renewed is None
        assert outcome.needs_full_resync
        assert problems() == ""
        for verb in ("test", "status"):
            result = sturdis("archive", verb, url(live), store)
            assert result.returncode == 0
            assert "only the queues" in (result.stdout + result.stderr).lower()
            assert "seats (array)" in result.stdout + result.stderr
        live.call("DEL", "seats")
        full_test = restore_testing.run_restore_test(url(live), store, None)
        assert full_test.differences == ()
        assert full_test.left_out == ""
        assert problems() == ""


@pytest.mark.slow
@needs_redis_88
def test_backup_takes_snapshot_from_server_after_restore_test(tmp_path):
    store = open_store(f"file://{tmp_path}/store")
    with start_server(tmp_path / "live", *SETTINGS, server=REDIS_88.server) as live:
        os.environ["PATH"] = ""
        with maintained(url(live), store, MaintenancePolicy(every=0.2)) as next_notice:
            assert isinstance(next_notice((RestoreLimited, SnapshotStarted)), SnapshotStarted)
            next_notice(InSync)
            write(live, REDIS_88, "")
            assert next_notice(RestoreTestFinished).proof.differences == ()
            next_notice(InSync)
    assert len(segments.load_chains(store)) > 1


@pytest.mark.tier(NEWER[1].tier)
def test_server_on_path_without_a_module_still_restores_queues(tmp_path):
    """The stream of a server with RedisJSON is stood in for by a renamed command."""
    row = NEWER[1]
    store = open_store(f"file://{tmp_path}/store")
    renamed = ("--rename-command", "HSET", "JSON.SET")
    with (
        start_server(tmp_path / "live", *SETTINGS, *renamed, server=row.server) as live,
        archiving(live, store) as archiver,
    ):
        archiver.next(InSync)
        live.call_all([("JSON.SET", "user", "$", json.dumps({})), ("RPUSH", "bull:mails:wait", 1)])
        wait_until_stored(live)
    os.environ["PATH"] = str(Path(row.server).parent)
    restoring = run.RestoreSession(RestoreRequest(str(store), Latest()), lambda _step: None)
    with run.temporary_server_at(restoring) as (fetched, scratch):
        assert fetched.left_out == ("user (JSON document)",)
        assert scratch.conn.call("LLEN", "bull:mails:wait") == 1
