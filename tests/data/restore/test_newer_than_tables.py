"""A newer version number alone causes no warning. The servers are relabelled stand-ins."""

import json
import os
from contextlib import contextmanager

import pytest

from sturdis.access.local import binaries
from sturdis.data.archive.notices import InSync, RestoreLimited, SnapshotStarted
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.status import status
from sturdis.data.archive.stream.writer.maintenance import MaintenancePolicy
from sturdis.data.restore import restore_testing, run
from sturdis.data.restore.plan import Latest
from sturdis.data.restore.run import RestoreRequest
from sturdis.errors import DataError
from sturdis.health.doctor.observe import files as observe_files
from sturdis.health.verify.run import verify
from sturdis.model import servers
from sturdis.model.report import Verdict
from tests.model.rdb.handmade import SELECT_0, jobs, rdb, record, string
from tests.support.archives import SETTINGS, archiving, maintained, wait_until_stored
from tests.support.contents import dump_keys
from tests.support.moves import url
from tests.support.relabelled import NEWER_FORMATS, REDIS_88, newer_server
from tests.support.running import error_code, sturdis
from tests.support.servers import start_server
from tests.support.watching import build_waiting_queue, hook

pytestmark = pytest.mark.tier("embedded")

each_product = pytest.mark.parametrize(
    "product", [pytest.param("redis", marks=pytest.mark.tier(REDIS_88.tier)), "valkey"]
)

HEALTHY = (*SETTINGS, "--appendonly", "yes", "--maxmemory", "100mb")
LATER = 4_102_444_800_000


@contextmanager
def run_newer_server(product, folder, *settings):
    """Run a stand-in with a queue. Only the embedded server is left to restore with."""
    program = newer_server(product, folder / "stand-in")
    with start_server(folder / "live", *HEALTHY, *settings, server=program) as live:
        live.call_all(build_waiting_queue("mails", 30, age=0))
        # Valkey sends a replica its own RDB format only if a hash field expires.
        live.call_all([("HSET", "hash", "a", 1), ("HPEXPIREAT", "hash", LATER, "FIELDS", 1, "a")])
        os.environ["PATH"] = ""  # the fixture `home` restores it
        yield live


@pytest.mark.slow
@each_product
def test_verify_doctor_and_watch_do_not_warn_about_the_version(product, tmp_path):
    with run_newer_server(product, tmp_path) as live, hook() as team:
        findings = {finding.check: finding for finding in verify(url(live)).findings}
        examined = sturdis("doctor", url(live), "--json")
        watched = sturdis("watch", url(live), "--once", "--notify", team.url)
    assert findings["server.version"].seen.startswith(f"{product} 9.9.")
    assert findings["server.version"].verdict is findings["server.defects"].verdict is Verdict.PASS
    assert not [check for check, finding in findings.items() if finding.verdict is Verdict.UNKNOWN]
    assert "mails" in json.dumps(json.loads(examined.stdout))
    assert watched.returncode == 0, watched.stderr
    output = examined.stdout + watched.stdout + watched.stderr + "".join(team.bodies)
    for fragment in ("server.version", "server.defects", "newer server", "upgrade Sturdis"):
        assert fragment not in output


@pytest.mark.slow
@each_product
def test_backup_starts_without_a_warning_and_restores_everything(product, tmp_path):
    store = open_store(f"file://{tmp_path}/store")
    with (
        run_newer_server(product, tmp_path) as live,
        maintained(url(live), store, MaintenancePolicy(every=3600)) as next_notice,
    ):
        assert isinstance(next_notice((RestoreLimited, SnapshotStarted)), SnapshotStarted)
        next_notice(InSync)
        live.call("RESTORE", "copy", 0, live.call("DUMP", "hash"))
        wait_until_stored(live)
        assert status(str(store), url(live)).problems == ()
        assert restore_testing.run_restore_test(url(live), str(store), None).differences == ()
        expected = dump_keys(live)
    chain = segments.load_chains(store)[0]
    place = chain.snapshots[0]
    snapshot = segments.read_snapshot(
        store, chain, place, segments.read_record(store, chain, place)
    )
    assert b"".join(snapshot).startswith(NEWER_FORMATS[product])
    run.restore(RestoreRequest(str(store), Latest(), pause=False), tmp_path / "restored")
    with start_server(tmp_path / "restored", "--appendonly", "yes") as restored:
        # A restore advances the job ID counter, so that new jobs reuse no lost job's ID.
        assert dump_keys(restored) == expected | {(0, b"bull:mails:id"): (b"1000030", -1)}


@pytest.mark.slow
@each_product
def test_flush_is_reported_and_its_jobs_are_restored(product, tmp_path):
    store = open_store(f"file://{tmp_path}/store")
    with run_newer_server(product, tmp_path) as live, archiving(live, store) as backup:
        backup.next(InSync)
        live.call("FLUSHALL")
        wait_until_stored(live)
        assert sturdis("archive", "missing", url(live), str(store)).returncode == 1
        result = sturdis("restore", str(store), "--all-queues", "--into", url(live), "--yes")
        assert result.returncode == 0, result.stderr
        assert live.call("LLEN", "bull:mails:wait") == 30


@each_product
def test_unknown_command_in_a_queue_fails_the_status_and_the_restore_test(product, tmp_path):
    store = open_store(f"file://{tmp_path}/store")
    new_command = ("--rename-command", "SADD", "NEWADD")
    with (
        run_newer_server(product, tmp_path, *new_command) as live,
        archiving(live, store) as backup,
    ):
        backup.next(InSync)
        live.call("NEWADD", "tags", "a")
        wait_until_stored(live)
        (problem,) = status(str(store), url(live)).problems
        partial_test = restore_testing.run_restore_test(url(live), str(store), None)
        assert "tags (written by NEWADD)" in partial_test.left_out
        live.call("NEWADD", "bull:mails:tags", "a")
        with pytest.raises(DataError) as failure:
            restore_testing.run_restore_test(url(live), str(store), None)
    assert "tags (written by NEWADD)" in problem
    assert "tags (written by NEWADD)" in failure.value.why
    assert f"{product}-server>=9.9" in failure.value.do


@pytest.mark.slow
@each_product
def test_doctor_reads_a_newer_data_directory_and_up_refuses_to_downgrade(product, tmp_path):
    with run_newer_server(product, tmp_path):
        pass
    (tmp_path / "live/server.log").unlink()  # `up` refuses a directory with other files
    (base,) = (tmp_path / "live").glob("appendonlydir/*.base.rdb")
    assert base.read_bytes().startswith(NEWER_FORMATS[product])
    inspection = observe_files.inspect_data_dir(tmp_path / "live")
    assert not inspection.problems
    assert not [note for note in inspection.notes if "newer" in note]
    older = ("--server", binaries.find_embedded(), "--port", "0", "--metrics-port", "0")
    started = sturdis("up", "--data", str(tmp_path / "live"), *older, "--", "/usr/bin/env")
    assert error_code(started) == "data.newer_server"


@pytest.mark.parametrize("header", NEWER_FORMATS.values())
def test_doctor_reports_the_record_that_it_cannot_read(header, tmp_path):
    directory = tmp_path / "appendonlydir"
    directory.mkdir()
    unknown_type = record(99, b"bull:mails:new", string(b"value"))
    (directory / "appendonly.aof.1.base.rdb").write_bytes(
        rdb(header, SELECT_0, jobs(range(3)), unknown_type)
    )
    (directory / "appendonly.aof.manifest").write_text(
        "file appendonly.aof.1.base.rdb seq 1 type b\n"
    )
    (note,) = (
        note for note in observe_files.inspect_data_dir(tmp_path).notes if "newer version" in note
    )
    assert f"its format is {servers.parse_rdb_format(header)}" in note
    assert "type 99" in note
