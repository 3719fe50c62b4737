"""Version-dependent behavior, tested on every server in the matrix."""

import json
import os

import pytest

from sturdis.access.local import binaries
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import limits
from sturdis.data.restore import restore_testing, snapshot
from sturdis.data.restore.plan import Latest
from sturdis.data.restore.run import RestoreRequest
from sturdis.drill.events import JobProcessed
from sturdis.drill.ledger import JobOutcome
from sturdis.errors import TargetError
from sturdis.model import servers
from tests import matrix
from tests.support.archives import archiving, wait_until_stored
from tests.support.backup_calls import restore_into
from tests.support.loads import (
    account,
    count_events,
    drain,
    get_unacknowledged_adds,
    load,
    wait_for_events,
)
from tests.support.moves import NO_SYNC_DELAY, Service, migrate, run_migration, two_servers, url
from tests.support.running import error_code, run_local_server, sturdis
from tests.support.servers import WAIT_TIMEOUT_SECONDS, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

REDIS_62, REDIS_72, REDIS_88 = (matrix.BY_NAME[f"redis-{line}"] for line in ("6.2", "7.2", "8.8"))
EXPIRY_MS = 4_102_444_800_000
LIBRARY = "#!lua name=mails\nredis.register_function('answer', function() return 42 end)"

WRITES = (
    ("SET", b"bytes\xff", b"\x00\r\n"),
    ("SET", "lock", "1"),
    ("PEXPIREAT", "lock", EXPIRY_MS),
    ("RPUSH", "bull:mails:wait", *range(2_500)),
    ("HSET", "bull:mails:1", "data", "{}", "timestamp", 1),
    ("ZADD", "bull:mails:delayed", 7_000_000_000_004_096, "a", "0.5", "b"),
    ("SADD", "bull:mails:stalled", "x", "y"),
    *(
        ("XADD", "bull:mails:events", f"{entry_id}-0", "event", "added")
        for entry_id in (1, 2, 3, 4)
    ),
    ("XDEL", "bull:mails:events", "4-0"),
    ("XGROUP", "CREATE", "bull:mails:events", "audit", "0"),
    ("XREADGROUP", "GROUP", "audit", "reader", "COUNT", 2, "STREAMS", "bull:mails:events", ">"),
    ("SELECT", 3),
    ("SET", "elsewhere", "1"),
)

READS = (
    ("GET", b"bytes\xff"),
    ("LRANGE", "bull:mails:wait", 0, -1),
    ("HMGET", "bull:mails:1", "data", "timestamp"),
    ("ZRANGE", "bull:mails:delayed", 0, -1),
    ("ZCOUNT", "bull:mails:delayed", 7_000_000_000_004_096, 7_000_000_000_004_096),
    ("SORT", "bull:mails:stalled", "ALPHA", "LIMIT", 0, 9),
    ("XRANGE", "bull:mails:events", "-", "+"),
    ("XPENDING", "bull:mails:events", "audit"),
    ("SELECT", 3),
    ("GET", "elsewhere"),
)


def dump_data(server):
    """Return the data of `WRITES` in a form that is the same on every release."""
    stream = server.call("XINFO", "STREAM", "bull:mails:events")
    seconds_left, (now, _micros) = server.call_all([("TTL", "lock"), ("TIME",)])
    assert abs(int(now) + seconds_left - EXPIRY_MS // 1000) < WAIT_TIMEOUT_SECONDS
    return stream[stream.index(b"last-generated-id") + 1], server.call_all(READS)


def get_version(row):
    return binaries.inspect(row.server).release


def create_backup(row, folder, *writes):
    """Return an archive with `WRITES` in its stream, and what the server had."""
    store = open_store(f"file://{folder}/store")
    with (
        start_server(folder / "live", *NO_SYNC_DELAY, server=row.server) as live,
        archiving(live, store) as archiver,
    ):
        archiver.next(InSync)
        live.call_all([*writes, *WRITES])
        wait_until_stored(live)
        return str(store), dump_data(live)


def restore_latest(store, target):
    return restore_into(RestoreRequest(store, Latest()), url(target), lambda _plan: None)


@pytest.mark.parametrize("row", matrix.params())
def test_table_has_the_rdb_version_that_a_release_writes(row, tmp_path):
    with start_server(tmp_path, server=row.server) as server:
        server.call("SAVE")
    written = servers.parse_rdb_format((tmp_path / "dump.rdb").read_bytes())
    assert written.version == dict(servers.MAX_RDB_VERSIONS[row.product])[row.release]


@pytest.mark.slow
@pytest.mark.parametrize("source", matrix.params())
def test_dump_and_replication_match_compatibility_tables(source, tmp_path):
    with start_server(tmp_path / "source", *NO_SYNC_DELAY, server=source.server) as leader:
        leader.call_all(WRITES)
        payload = leader.call("DUMP", "bull:mails:events")
        for row in (row for row in matrix.ALL_ROWS if not row.missing()):
            with start_server(tmp_path / str(row), server=row.server) as other:
                is_accepted = other.call("RESTORE", "key", 0, payload) == b"OK"
                assert is_accepted == servers.can_restore_dump(
                    get_version(row), get_version(source)
                ), row
                if not servers.can_replicate(get_version(row), get_version(source), relaxed=True):
                    continue
                other.call("CONFIG", "SET", "rdb-version-check", "relaxed")
                other.call("REPLICAOF", "127.0.0.1", leader.port)
                wait_until(lambda: other.call("EXISTS", "lock") == 1, f"{row} has the data")
                other.call("REPLICAOF", "NO", "ONE")
                assert dump_data(other) == dump_data(leader), row


@pytest.mark.slow
@pytest.mark.parametrize("row", matrix.params())
def test_embedded_server_suffices_to_restore_into_the_same_release(row, tmp_path):
    has_functions = row.can_run_up
    store, before = create_backup(
        row, tmp_path, *([("FUNCTION", "LOAD", LIBRARY)] if has_functions else [])
    )
    program = row.server
    os.environ["PATH"] = ""  # only the embedded server is left
    with start_server(tmp_path / "target", server=program) as target:
        restore_latest(store, target)
        assert dump_data(target) == before
        assert not has_functions or target.call("FCALL", "answer", 0) == 42


@pytest.mark.parametrize(
    ("archived", "installed", "is_warned"),
    [
        ("redis 8.8.0", "valkey 9.1.2", False),
        ("redis 8.8.0", "redis 7.0.15", True),
        ("redis 99.0.0", "valkey 9.1.2", False),
        ("valkey 99.0.0", "valkey 9.1.2", False),
        ("redis 99.0.0", "redis 7.0.15", True),
    ],
)
def test_warns_if_no_installed_server_can_load_the_backup(archived, installed, is_warned):
    warnings = limits.iter_restore_limits(
        servers.parse_server_version(archived), [servers.parse_server_version(installed)]
    )
    assert any("no server on this machine" in warning.what for warning in warnings) == is_warned


@pytest.mark.slow
@pytest.mark.tier(REDIS_62.tier)
@pytest.mark.parametrize(
    ("write", "why"),
    [
        (("FUNCTION", "LOAD", LIBRARY), "functions"),
        (("HSETEX", "hash", "EX", 9_000, "FIELDS", 1, "field", 1), "hash fields"),
        (("ARSET", "array", 0, "a"), "the type array"),
    ],
)
@pytest.mark.tier(REDIS_88.tier)
def test_rejects_incompatible_data_before_the_prompt(write, why, tmp_path):
    store, _before = create_backup(REDIS_88, tmp_path, write)
    request = RestoreRequest(store, Latest(), REDIS_88.server)
    with start_server(tmp_path / "target", server=REDIS_62.server) as target:
        with pytest.raises(TargetError) as exc_info:
            restore_into(request, url(target), lambda _plan: pytest.fail("it asked"))
        assert why in exc_info.value.why
        assert target.call("DBSIZE") == 0


@pytest.mark.tier(REDIS_72.tier)
def test_rejected_copy_by_value_leaves_the_target_empty(tmp_path):
    store, _before = create_backup(REDIS_72, tmp_path)
    os.environ["PATH"] = ""
    with start_server(tmp_path / "target", server=REDIS_72.server) as target:
        target.call("ACL", "SETUSER", "default", "-xgroup")
        with pytest.raises(TargetError) as exc_info:
            restore_latest(store, target)
        assert "is removed again" in exc_info.value.why
        assert target.info("keyspace") == {}


@pytest.mark.slow
@pytest.mark.parametrize("row", matrix.params(matrix.EXTRA_ROWS))
def test_restore_test_passes_before_and_after_new_snapshot(row, tmp_path):
    store = open_store(f"file://{tmp_path}/store")
    log = tmp_path / "log"
    program = row.server if row.can_run_up else None
    with (
        start_server(tmp_path / "live", *NO_SYNC_DELAY, server=row.server) as live,
        archiving(live, store) as archiver,
    ):
        archiver.next(InSync)
        with load(live, log, "python", rate=100.0) as jobs:
            wait_for_events(log, JobProcessed, 20)
            assert not restore_testing.run_restore_test(url(live), str(store), program).differences
            assert snapshot.create_snapshot(str(store), program).size > 0
            wait_for_events(log, JobProcessed, count_events(log, JobProcessed) + 20)
            jobs.end()
        proof = restore_testing.run_restore_test(url(live), str(store), program)
    assert proof.jobs > 0
    assert not proof.differences


@pytest.mark.slow
@pytest.mark.tier(REDIS_88.tier)
@pytest.mark.parametrize("row", matrix.params(matrix.EXTRA_ROWS))
def test_no_job_is_lost_in_a_move_to_the_newest_release(row, tmp_path):
    log = tmp_path / "log"
    with (
        two_servers(tmp_path, row.server, REDIS_88.server) as (old, new),
        Service(old) as service,
        load(service.address, log, "python", rate=50.0) as jobs,
    ):
        wait_for_events(log, JobProcessed, 20)
        assert run_migration(old, new, service).strays == 0
        wait_for_events(log, JobProcessed, count_events(log, JobProcessed) + 20)
        jobs.stop_adding()
        jobs.wait_until_added(WAIT_TIMEOUT_SECONDS)
        drain(service.address)
        jobs.end()
        ledger = account(service.address, log)
    assert not get_unacknowledged_adds(log)
    assert ledger.outcome_counts == {JobOutcome.PROCESSED: ledger.asked}
    assert ledger.duplicates == {}
    assert ledger.done_twice == 0


@pytest.mark.slow
@pytest.mark.parametrize("row", matrix.params(matrix.EXTRA_ROWS))
def test_keys_are_copied_to_valkey_and_back(row, tmp_path):
    with two_servers(tmp_path, row.server) as (old, new):
        old.call_all(WRITES)
        before = dump_data(old)
        there = migrate(old, new, "--copy")
        assert there.returncode == 0, there.stderr
        assert dump_data(new) == before
        old.call_all([("REPLICAOF", "NO", "ONE"), ("FLUSHALL",)])
        back = migrate(old, new, "--abort", "--copy")
        assert back.returncode == 0, back.stderr
        assert dump_data(old) == before


@pytest.mark.slow
@pytest.mark.parametrize("row", matrix.params(row for row in matrix.EXTRA_ROWS if row.can_run_up))
def test_local_server_passes_verify_and_starts_from_its_copy(row, tmp_path):
    with run_local_server("--data", str(tmp_path / "data"), "--server", row.server) as up:
        assert up.ready["tested"]
        up.cli("set", "kept", "1")
        report = json.loads(sturdis("verify", "--json").stdout)
        copied = json.loads(sturdis("copy", str(tmp_path / "copy"), "--json").stdout)
    verdicts = {finding["id"]: finding["verdict"] for finding in report["checks"]}
    assert verdicts["server.version"] == "pass"
    assert not {"fail", "unknown"} & {*verdicts.values()}
    assert copied["server"] == str(get_version(row))
    with run_local_server("--data", copied["folder"]) as up:
        assert up.ready["server"] == copied["server"]
        assert up.cli("get", "kept").strip() == "1"


@pytest.mark.tier(REDIS_62.tier)
def test_redis_62_passes_verify_but_is_rejected_where_unsupported(tmp_path):
    up = sturdis("up", "--ephemeral", "--server", REDIS_62.server)
    assert error_code(up) == "server.too_old"
    with (
        start_server(tmp_path / "old", "--appendonly", "yes", server=REDIS_62.server) as old,
        start_server(tmp_path / "new") as new,
    ):
        copied = sturdis("copy", str(tmp_path / "copy"), "--target", url(old))
        assert error_code(copied) == "server.too_old"
        assert not (tmp_path / "copy").exists()
        assert "too old to migrate to" in migrate(new, old).stderr
        report = json.loads(sturdis("verify", url(old), "--write", "--json").stdout)
    findings = {finding["id"]: finding for finding in report["checks"]}
    assert "clients can run code" in findings["server.defects"]["seen"]
    assert not [check for check, finding in findings.items() if finding["verdict"] == "unknown"]
