"""CLI tests of encrypted backups of real servers, in both backup modes."""

import json
import os
import re
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import zstandard
from msgspec.structs import replace

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.data.archive import layout, notices
from sturdis.data.archive.exports import export_creation, records
from sturdis.data.archive.exports.run import ContinuousExporter, ExportStoredNotice
from sturdis.data.archive.process import lease
from sturdis.data.archive.process.schedule import RestoreTestSchedule
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.key_periods import MAGIC
from sturdis.data.archive.stores.keys import using_keys
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.prune import DAY_MS
from sturdis.data.archive.stream.writer.maintenance import MaintenancePolicy, MaintenanceRequest
from sturdis.data.restore.maintenance import run_maintenance
from sturdis.errors import ArchiveError
from sturdis.model import formats
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from tests.support.archives import SETTINGS, archiving, digest, restored, wait_until_stored
from tests.support.keys import Key
from tests.support.running import error_code, run_local_server, run_printed_command, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

QUEUE = "payroll"
CARD = "card-4111"


@pytest.fixture
def backup_env(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS, "--rdbcompression", "no") as server:
        folder = tmp_path / "store"
        url = f"redis://{LOOPBACK}:{server.port}"
        key, new, safe = (Key(tmp_path / name) for name in ("key", "new", "safe"))
        yield SimpleNamespace(
            server=server, url=url, folder=folder, store=str(folder), key=key, new=new, safe=safe
        )


def open_with_keys(backup_env, *keys, recipients=()):
    with using_keys(*keys, recipients=recipients):
        return open_store(backup_env.store)


def add_job(backup_env):
    base = f"bull:{QUEUE}"
    job = backup_env.server.call("INCR", f"{base}:id")
    backup_env.server.call(
        "HSET", f"{base}:meta", "version", "bullmq:6.3.2", "opts.maxLenEvents", 100
    )
    fields = ("name", "pay", "data", f'"{CARD}"', "opts", "{}", "timestamp", job)
    backup_env.server.call("HSET", f"{base}:{job}", *fields)
    backup_env.server.call("LPUSH", f"{base}:wait", job)


def archive_a_job(backup_env, *keys, recipients=()):
    """Run an archiver for one more job; return whether it began a chain, and the job's point."""
    with archiving(
        backup_env.server, open_with_keys(backup_env, *keys, recipients=recipients), known=True
    ) as archiver:
        followed = archiver.next(notices.InSync)
        add_job(backup_env)
        offset = wait_until_stored(backup_env.server)
    history = backup_env.server.info("replication")["master_replid"]
    return followed.anew, layout.format_position(history, offset)


def find_plaintext_files(backup_env):
    """Return the objects that anyone with the bucket can read, and that show a queue or a job."""
    paths = []
    for path in filter(Path.is_file, backup_env.folder.rglob("*")):
        content = path.read_bytes()
        if content and not content.startswith(MAGIC) and path.suffix == ".zst":
            content = zstandard.ZstdDecompressor().decompressobj().decompress(content)
        if re.search(f"{QUEUE}|{CARD}".encode(), content + path.name.encode()):
            paths.append(path)
    return paths


def read_all_files(backup_env):
    return {path: path.read_bytes() for path in backup_env.folder.rglob("*") if path.is_file()}


def run_ok(*args):
    result = sturdis(*args)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def restore_and_count_jobs(backup_env, into, *options):
    output = run_ok(
        "restore",
        backup_env.store,
        "--into",
        str(backup_env.folder.with_name(f"back-{into}")),
        *options,
    )
    return int(re.search(rf"QUEUE +WAITING\n\S*{QUEUE} +(\d+)", output)[1])


@pytest.mark.slow
def test_commands_work_with_the_key_and_objects_hide_queues(backup_env, tmp_path):
    add_job(backup_env)
    key = backup_env.key.option
    store = open_with_keys(backup_env, backup_env.key)
    with archiving(backup_env.server, store) as archiver:
        assert archiver.next(notices.EncryptionEnabled).recipients == (backup_env.key.public,)
        archiver.next(notices.InSync)
        for _ in range(5):  # some are merged
            add_job(backup_env)
            wait_until_stored(backup_env.server)
        assert "Restore test passed" in run_ok(
            "archive", "test", backup_env.url, backup_env.store, *key
        )
        run_ok("archive", "snapshot", backup_env.store, *key)
        with (
            using_keys(backup_env.key),
            restored(store, "latest", tmp_path / "back", pause=False) as back,
        ):
            for server in (back, backup_env.server):
                server.call("SET", f"bull:{QUEUE}:id", 6)  # a restore raises it
            assert digest(back) == digest(backup_env.server)
        backup_env.server.call("FLUSHALL")
        wait_until_stored(backup_env.server)
        assert CARD in run_ok("archive", "log", backup_env.store, "--job", "2", *key)
        status = sturdis("archive", "status", backup_env.url, backup_env.store, *key).stdout
        assert f"encrypted for {backup_env.key.public}" in status
        run_printed_command(re.search(r"sturdis restore .*", status)[0] + " --yes")
        assert backup_env.server.call("LLEN", f"bull:{QUEUE}:wait") == 6
        wait_until_stored(backup_env.server)
    for args in (("list",), ("verify",), ("accept",), ("prune", "--keep", "1d")):
        run_ok("archive", *args, backup_env.store, *key)
    assert find_plaintext_files(backup_env) == []
    plain = [
        path.name
        for path, data in read_all_files(backup_env).items()
        if data[:22] not in (b"", MAGIC)
    ]
    assert plain == [layout.MARKER_FILENAME]


@pytest.mark.slow
@pytest.mark.parametrize("is_wrong", [False, True])
def test_missing_key_causes_no_damage_report_or_write(backup_env, is_wrong):
    archive_a_job(backup_env, backup_env.key)
    before = read_all_files(backup_env)
    key = backup_env.new.option if is_wrong else ()
    for args in (
        ("archive", "run", backup_env.url), ("archive", "run", "--adopt", backup_env.url),
        ("archive", "status"), ("archive", "list"), ("archive", "verify"), ("archive", "log"),
        ("archive", "test", backup_env.url), ("archive", "snapshot"), ("archive", "accept"),
        ("archive", "missing"), ("archive", "prune", "--keep", "1s", "--yes"),
        ("restore", "--into", "back"), ("restore", "--all-queues", "--into", backup_env.url),
        ("up", "--port", "0", "--metrics-port", "0", "--data", "empty", "--archive"),
    ):  # fmt: skip
        result = sturdis(*args, backup_env.store, *key)
        assert error_code(result) == "archive.key", args
        assert backup_env.key.public in result.stderr
    assert read_all_files(backup_env) == before


@pytest.mark.slow
def test_plain_backup_is_continued_and_its_plain_objects_are_pruned(backup_env):
    _anew, plain_point = archive_a_job(backup_env)
    key = backup_env.key.option
    assert "not encrypted" in sturdis("archive", "status", backup_env.store, *key).stdout
    assert json.loads((backup_env.folder / layout.MARKER_FILENAME).read_bytes())["format"] == 1
    assert archive_a_job(backup_env, backup_env.key)[0]
    assert not archive_a_job(backup_env, backup_env.key)[0]
    assert json.loads((backup_env.folder / layout.MARKER_FILENAME).read_bytes())["format"] == 2
    assert restore_and_count_jobs(backup_env, "plain", "--to", plain_point, *key) == 1
    assert restore_and_count_jobs(backup_env, "latest", *key) == 3
    assert find_plaintext_files(backup_env)
    store = open_with_keys(backup_env, backup_env.key)
    record = replace(
        lease.read(store), proofs=RestoreTestSchedule(DAY_MS, clock.now_ms(), keep_ms=DAY_MS)
    )
    store.upload(layout.LEASE_FILENAME, segments.SnapshotUpload((formats.encode(record),)))
    with using_keys(backup_env.key):
        until_ms = segments.load_chains(store)[-1].started_ms + DAY_MS
        assert f"after {layout.format_time_ms(until_ms)}" in run_ok(
            "archive", "status", backup_env.store
        )

    def prune_as_advised():
        status = sturdis("archive", "status", backup_env.store, *key).stdout
        if advice := re.search(r"- Not encrypted: .*\n +(sturdis archive prune .*)", status):
            run_printed_command(advice[1].replace("--dry-run", "--yes"))
        return advice is None

    assert not prune_as_advised()
    wait_until(prune_as_advised, "no plain object is left")
    assert find_plaintext_files(backup_env) == []
    assert restore_and_count_jobs(backup_env, "after", *key) == 3


@pytest.mark.slow
def test_each_rotated_key_restores_its_own_period(backup_env):
    _anew, early = archive_a_job(backup_env, backup_env.key)
    backup_env.server.call(
        "SET", "between", 1
    )  # or that point would also be the start of the next chain
    assert archive_a_job(
        backup_env, backup_env.key, backup_env.new, recipients=[backup_env.safe.public]
    )[0]
    anew, late = archive_a_job(backup_env, backup_env.new, recipients=[backup_env.safe.public])
    assert not anew
    old = backup_env.key.option
    new = backup_env.new.option
    assert restore_and_count_jobs(backup_env, "safe", "--to", late, *backup_env.safe.option) == 3
    assert restore_and_count_jobs(backup_env, "old", "--to", early, *old) == 1
    assert restore_and_count_jobs(backup_env, "both", "--to", early, *old, *new) == 1
    run_ok("archive", "verify", backup_env.store, *old, *new)
    for args in (
        ("restore", "--into", "none", "--to", early, *new),
        ("restore", "--into", "none", *old),
        ("archive", "prune", "--keep", "1s", "--yes", *old),
        ("restore", "--all-queues", "--dry-run", *old),
        ("archive", "run", backup_env.url, *old),
    ):
        assert error_code(sturdis(*args, backup_env.store)) == "archive.key", args
    chains = json.loads(run_ok("archive", "list", backup_env.store, "--json", *new))
    assert ["a different key" in str(chain["problems"]) for chain in chains] == [True, False]
    status = json.loads(sturdis("archive", "status", backup_env.store, "--json", *new).stdout)
    assert status["encryption"]["recipients"] == sorted(
        [backup_env.new.public, backup_env.safe.public]
    )
    (earlier,) = status["encryption"]["earlier"]
    assert earlier["recipients"] == [backup_env.key.public]
    assert earlier["is_given"] is False
    assert status["problems"] == []
    assert status["losses"] == []
    assert not [*backup_env.folder.rglob(layout.DAMAGE_FILENAME)]


def check_that_prune_keeps_the_first(backup_env):
    """Prune all that the new key allows, and then with both keys."""
    points = {
        path: data
        for path, data in read_all_files(backup_env).items()
        if "journal" not in path.parts
    }
    first = min(re.findall(r"\d{8}T[\d.]+Z", " ".join(map(str, points))))
    locked = {path: data for path, data in points.items() if first in str(path)}
    prune = (
        "archive",
        "prune",
        backup_env.store,
        "--keep",
        "0.001s",
        "--yes",
        *backup_env.new.option,
    )
    assert re.search(f"Kept .* the key of {backup_env.key.public} was not given", run_ok(*prune))
    assert locked.items() <= read_all_files(backup_env).items()
    (kept,) = json.loads(run_ok(*prune, "--json"))["kept"]
    assert {backup_env.folder / name for name in kept["objects"]} == locked.keys()
    assert "kept" not in run_ok(*prune, *backup_env.key.option)
    assert not locked.keys() & read_all_files(backup_env).keys()


@pytest.mark.slow
def test_newer_chains_work_without_the_old_key(backup_env):
    archive_a_job(backup_env, backup_env.key)
    new = backup_env.new.option
    backup_env.server.call("SET", "between", 1)
    undo = ("restore", backup_env.store, "--all-queues", "--into", backup_env.url, "--yes", *new)
    unseen = f"could not be checked: the key of {backup_env.key.public} was not given"
    with archiving(
        backup_env.server, open_with_keys(backup_env, backup_env.key, backup_env.new), known=True
    ) as archiver:
        archiver.next(notices.InSync)
        add_job(backup_env)
        wait_until_stored(backup_env.server)
        for args in ((), ("--to", "1h ago")):
            nothing = sturdis(*undo, *args)
            assert nothing.returncode == 19, nothing.stderr
            assert unseen in nothing.stderr, nothing.stderr
        for args, status in (((), 0), (("--to", "1h ago"), 3)):
            backup_env.server.call("FLUSHALL")
            wait_until_stored(backup_env.server)
            result = sturdis(*undo, *args)
            assert result.returncode == status, result
            assert unseen in result.stdout + result.stderr, result
            assert backup_env.server.call("LLEN", f"bull:{QUEUE}:wait") == 2
            wait_until_stored(backup_env.server)
    full_restore = sturdis(
        "restore", backup_env.store, "--to", "before:flushall", "--dry-run", *new
    )
    assert full_restore.returncode == 0, full_restore.stderr
    assert unseen in full_restore.stderr, full_restore.stderr
    logged = sturdis("archive", "log", backup_env.store, "--losses", *new)
    assert logged.stdout.count("FLUSHALL") == 2
    assert error_code(logged) == "archive.key"
    verified = sturdis("archive", "verify", backup_env.store, *new)
    verdicts = re.findall(r"(?m)^(ok|damaged|unknown)\b", verified.stdout)
    assert verified.returncode == 3
    assert verdicts == ["ok", "unknown"]
    check_that_prune_keeps_the_first(backup_env)


@pytest.mark.slow
def test_ignores_recipient_named_only_in_the_marker(backup_env):
    key = backup_env.key.option
    stranger = backup_env.safe
    with archiving(backup_env.server, open_with_keys(backup_env, backup_env.key)) as archiver:
        archiver.next(notices.InSync)
        marker = json.loads((backup_env.folder / layout.MARKER_FILENAME).read_bytes())
        marker["encryption"][-1]["recipients"].append(stranger.public)
        (backup_env.folder / layout.MARKER_FILENAME).write_text(json.dumps(marker))
        add_job(backup_env)
        with using_keys(backup_env.key):
            outcome = run_maintenance(
                MaintenanceRequest(
                    backup_env.store, Address(LOOPBACK, backup_env.server.port), MaintenancePolicy()
                )
            )
        assert stranger.public in outcome.obstacle
        assert error_code(sturdis("archive", "snapshot", backup_env.store, *key)) == "archive.key"
    status = sturdis("archive", "status", backup_env.store, *key).stdout
    assert f"recipient {stranger.public}, which you did not pass" in status
    assert archive_a_job(backup_env, backup_env.key, backup_env.new)[
        0
    ]  # a new key goes on without it
    theirs = open_with_keys(backup_env, stranger)
    for name, size in theirs.objects():
        if size and name != layout.MARKER_FILENAME:
            with pytest.raises(ArchiveError):
                [*theirs.read(name)]


@pytest.mark.slow
def test_offline_key_is_dropped_only_by_rotation_and_still_restores(backup_env):
    _anew, point = archive_a_job(backup_env, backup_env.key, recipients=[backup_env.safe.public])
    before = read_all_files(backup_env)
    setting = f"add --recipient {backup_env.safe.public} "
    for args in (("run", backup_env.url), ("snapshot",)):
        result = sturdis("archive", *args, backup_env.store, *backup_env.key.option)
        assert error_code(result) == "archive.key"
        assert setting in result.stderr
    assert read_all_files(backup_env) == before
    with using_keys(backup_env.key, recipients=[backup_env.safe.public]):
        run_ok("archive", "snapshot", backup_env.store)
    _anew, later = archive_a_job(backup_env, backup_env.key, recipients=[backup_env.safe.public])
    backup_env.server.call("SET", "between", 1)
    assert archive_a_job(backup_env, backup_env.key, backup_env.new)[0]
    assert restore_and_count_jobs(backup_env, "first", "--to", point, *backup_env.safe.option) == 1
    assert restore_and_count_jobs(backup_env, "last", "--to", later, *backup_env.safe.option) == 2


@pytest.mark.slow
def test_advice_keeps_the_offline_key_as_a_recipient(backup_env):
    key = backup_env.key.option
    safe = backup_env.safe.public
    with archiving(
        backup_env.server, open_with_keys(backup_env, backup_env.key, recipients=[safe])
    ) as archiver:
        archiver.next(notices.InSync)
        add_job(backup_env)
        wait_until_stored(backup_env.server)
        status = ("archive", "status", backup_env.url, backup_env.store, *key)
        added = re.search(r"If it is yours, add (.*) to this", run_ok(*status))[1].split()
        advice = re.search(r"(sturdis archive test .*)", run_ok(*status, *added))[1]
        assert advice in sturdis(*status, env={**os.environ, "STURDIS_RECIPIENTS": safe}).stdout
        run_printed_command(advice)
    store = open_with_keys(backup_env, backup_env.safe)
    assert segments.last_restore_test(store).jobs == 1
    assert all(b"".join(store.read(name)) for name, size in store.objects() if size)


def test_backup_process_of_another_server_does_not_change_the_keys(backup_env, tmp_path):
    archive_a_job(backup_env)
    with start_server(tmp_path / "other", *SETTINGS) as other:
        url = f"redis://{LOOPBACK}:{other.port}"
        result = sturdis("archive", "run", url, backup_env.store, *backup_env.key.option, "--json")
    assert "archive.other_writer" in result.stdout
    assert not archive_a_job(backup_env)[0]


def export_a_job(backup_env, *keys):
    add_job(backup_env)
    stop = threading.Event()

    def tell(notice):
        if isinstance(notice, ExportStoredNotice):
            stop.set()

    ContinuousExporter(at_address(backup_env.url), open_with_keys(backup_env, *keys), tell).run(
        stop
    )


@pytest.mark.slow
def test_exports_can_be_encrypted_rotated_and_restored(backup_env):
    add_job(backup_env)
    plain_store = open_with_keys(backup_env)
    first = export_creation.create_export(at_address(backup_env.url), plain_store, 3_600_000)
    plain = find_plaintext_files(backup_env)
    export_a_job(backup_env, backup_env.key)
    export_a_job(backup_env, backup_env.key, backup_env.new)
    assert find_plaintext_files(backup_env) == plain
    with pytest.raises(ArchiveError, match="no key was given"):  # an exporter that still runs
        export_creation.create_export(
            at_address(backup_env.url), plain_store, 3_600_000, previous=first
        )
    new = backup_env.new.option
    for args in (("archive", "run", "--exports", backup_env.url), ("archive", "verify")):
        assert error_code(sturdis(*args, backup_env.store)) == "archive.key"
        assert (
            error_code(sturdis(*args, backup_env.store, *backup_env.safe.option)) == "archive.key"
        )
    status = run_ok("archive", "status", backup_env.url, backup_env.store, *new)
    assert f"{len(plain)} files from before" in status
    assert f"need the key of {backup_env.key.public}" in status
    run_ok("archive", "verify", backup_env.store, *new, *backup_env.key.option)
    backup_env.server.call("FLUSHALL")
    run_ok("restore", backup_env.store, "--queue", QUEUE, "--into", backup_env.url, "--yes", *new)
    assert backup_env.server.call("LLEN", f"bull:{QUEUE}:wait") == 3


@pytest.mark.slow
def test_newer_exports_work_without_the_old_key(backup_env):
    export_a_job(backup_env, backup_env.key)
    new = backup_env.new.option
    export_a_job(backup_env, backup_env.key, backup_env.new)
    verified = sturdis("archive", "verify", backup_env.store, *new)
    verdicts = re.findall(r"(?m)^(ok|damaged|unknown)\b", verified.stdout)
    assert verified.returncode == 3
    assert verdicts == ["ok", "unknown"]
    backup_env.server.call("FLUSHALL")
    undo = (
        "restore",
        backup_env.store,
        "--all-queues",
        "--into",
        backup_env.url,
        "--yes",
        "--to",
        "1h ago",
    )
    result = sturdis(*undo, *new)
    assert result.returncode == 3, result
    assert "could not be checked" in result.stdout + result.stderr, result
    assert backup_env.server.call("LLEN", f"bull:{QUEUE}:wait") == 2
    check_that_prune_keeps_the_first(backup_env)


def test_accepting_a_loss_stores_no_hash_of_the_queue_name(backup_env):
    export_a_job(backup_env, backup_env.key)
    backup_env.server.call("FLUSHALL")
    export_creation.create_export(
        at_address(backup_env.url), open_with_keys(backup_env, backup_env.key), 3_600_000
    )
    key = backup_env.key.option
    assert sturdis("archive", "status", backup_env.store, *key).returncode == 1
    run_ok("archive", "accept", backup_env.store, "--queue", QUEUE, *key)
    run_ok("archive", "status", backup_env.store, *key)
    (name,) = (
        name
        for name, _size in open_with_keys(backup_env, backup_env.key).objects()
        if "accepted-" in name
    )
    assert name.endswith(records.get_accepted_suffix(Queue("bull", QUEUE, None)))
    assert not (backup_env.folder / name).exists()
    assert find_plaintext_files(backup_env) == []


@pytest.mark.slow
def test_up_shares_its_key_and_restores_a_lost_directory(tmp_path):
    key = Key(tmp_path / "key")
    data = tmp_path / "data"
    store = str(tmp_path / "store")
    options = ("--data", str(data), "--archive", store)
    safe = Key(tmp_path / "safe").public
    with run_local_server(*options, *key.option, "--recipient", safe) as up:
        wait_until(lambda: sturdis("archive", "status").returncode == 0, "it is archived")
        run_ok("archive", "snapshot")
        for command in (
            "hset bull:q:1 name pay data {} opts {} timestamp 1",
            "lpush bull:q:wait 1",
            "incr bull:q:id",
            "hset bull:q:meta version bullmq:6.3.2 opts.maxLenEvents 100",
            "flushall",
        ):
            run_ok("cli", *command.split())
        run_ok("cli", "set", "greeting", "hello")
        advice = re.compile(rf"sturdis restore [^\\]* --key-file {key.path} --recipient {safe}")
        up.next_event("archive-shrunk")
        assert advice.search(sturdis("doctor", "--json").stdout)
        assert error_code(sturdis("archive", "list", store)) == "archive.key"
    data.rename(tmp_path / "lost")
    with run_local_server(*options, STURDIS_KEY=key.secret, STURDIS_RECIPIENTS=safe):
        assert run_ok("cli", "get", "greeting") == "hello\n"
    with run_local_server(
        *options
    ) as up:  # a server that has its data does not depend on the archive
        events = iter(lambda: up.before.pop(0) if up.before else up.next_event(), None)
        failed = next(event for event in events if event["event"] == "archive-failed")
        assert "no key was given" in failed["what"]
        report = json.loads(sturdis("doctor", "--json").stdout)
        assert "archive" not in [finding["id"] for finding in report["findings"]]
        assert key.public in str(report["unseen"])
        assert run_ok("cli", "get", "greeting") == "hello\n"
    assert error_code(sturdis("up", "--ephemeral", *key.option)) == "usage"
