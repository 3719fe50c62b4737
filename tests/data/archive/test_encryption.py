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

from sturdis.access.local import clock
from sturdis.access.reach.server import at_address
from sturdis.data.archive import layout, lease, notices, segments
from sturdis.data.archive.exports import records, taking
from sturdis.data.archive.exports.run import Exported, Exporter
from sturdis.data.archive.keys import using_keys
from sturdis.data.archive.prune import DAY_MS
from sturdis.data.archive.schedule import Schedule
from sturdis.data.archive.stores.key_periods import MAGIC
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.writer.maintenance import Policy, Round
from sturdis.data.restore.maintenance import maintain
from sturdis.errors import ArchiveError
from sturdis.model import formats
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from tests.support.archives import SETTINGS, archiving, digest, restored, wait_until_stored
from tests.support.keys import Key
from tests.support.running import error_code, running, sturdis, type_line
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

QUEUE, CARD = "payroll", "card-4111"


@pytest.fixture
def site(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS, "--rdbcompression", "no") as server:
        folder, url = tmp_path / "store", f"redis://{LOOPBACK}:{server.port}"
        key, new, safe = (Key(tmp_path / name) for name in ("key", "new", "safe"))
        yield SimpleNamespace(
            server=server, url=url, folder=folder, store=str(folder), key=key, new=new, safe=safe
        )


def opened(site, *keys, recipients=()):
    with using_keys(*keys, recipients=recipients):
        return open_store(site.store)


def add_job(site):
    base = f"bull:{QUEUE}"
    job = site.server.call("INCR", f"{base}:id")
    site.server.call("HSET", f"{base}:meta", "version", "bullmq:6.3.2", "opts.maxLenEvents", 100)
    fields = ("name", "pay", "data", f'"{CARD}"', "opts", "{}", "timestamp", job)
    site.server.call("HSET", f"{base}:{job}", *fields)
    site.server.call("LPUSH", f"{base}:wait", job)


def archive_a_job(site, *keys, recipients=()):
    """Run an archiver for one more job; return whether it began a chain, and the job's point."""
    with archiving(site.server, opened(site, *keys, recipients=recipients), known=True) as archiver:
        followed = archiver.next(notices.Followed)
        add_job(site)
        offset = wait_until_stored(site.server)
    history = site.server.info("replication")["master_replid"]
    return followed.anew, layout.position(history, offset)


def readable(site):
    """Return the objects that anyone with the bucket can read, and that show a queue or a job."""
    found = []
    for path in filter(Path.is_file, site.folder.rglob("*")):
        content = path.read_bytes()
        if content and not content.startswith(MAGIC) and path.suffix == ".zst":
            content = zstandard.ZstdDecompressor().decompressobj().decompress(content)
        if re.search(f"{QUEUE}|{CARD}".encode(), content + path.name.encode()):
            found.append(path)
    return found


def contents(site):
    return {path: path.read_bytes() for path in site.folder.rglob("*") if path.is_file()}


def succeeds(*words):
    done = sturdis(*words)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def restored_jobs(site, into, *options):
    shown = succeeds(
        "restore", site.store, "--into", str(site.folder.with_name(f"back-{into}")), *options
    )
    return int(re.search(rf"QUEUE +WAITING\n\S*{QUEUE} +(\d+)", shown)[1])


@pytest.mark.slow
def test_commands_work_with_the_key_and_objects_hide_queues(site, tmp_path):
    add_job(site)
    key, store = site.key.option, opened(site, site.key)
    with archiving(site.server, store) as archiver:
        assert archiver.next(notices.Encrypted).recipients == (site.key.public,)
        archiver.next(notices.Followed)
        for _ in range(5):  # some are merged
            add_job(site)
            wait_until_stored(site.server)
        assert "Restore test passed" in succeeds("archive", "prove", site.url, site.store, *key)
        succeeds("archive", "snapshot", site.store, *key)
        with using_keys(site.key), restored(store, "latest", tmp_path / "back") as back:
            for server in (back, site.server):
                server.call("SET", f"bull:{QUEUE}:id", 6)  # a restore raises it
            assert digest(back) == digest(site.server)
        site.server.call("FLUSHALL")
        wait_until_stored(site.server)
        assert CARD in succeeds("archive", "log", site.store, "--job", "2", *key)
        status = sturdis("archive", "status", site.url, site.store, *key).stdout
        assert f"encrypted for {site.key.public}" in status
        type_line(re.search(r"sturdis restore .*", status)[0] + " --yes")
        assert site.server.call("LLEN", f"bull:{QUEUE}:wait") == 6
        wait_until_stored(site.server)
    for words in (("list",), ("verify",), ("accept",), ("prune", "--keep", "1d")):
        succeeds("archive", *words, site.store, *key)
    assert readable(site) == []
    plain = [path.name for path, data in contents(site).items() if data[:22] not in (b"", MAGIC)]
    assert plain == [layout.MARKER]


@pytest.mark.slow
@pytest.mark.parametrize("is_wrong", [False, True])
def test_missing_key_causes_no_damage_report_or_write(site, is_wrong):
    archive_a_job(site, site.key)
    before, key = contents(site), site.new.option if is_wrong else ()
    for words in (
        ("archive", "run", site.url), ("archive", "run", "--adopt", site.url),
        ("archive", "status"), ("archive", "list"), ("archive", "verify"), ("archive", "log"),
        ("archive", "prove", site.url), ("archive", "snapshot"), ("archive", "accept"),
        ("archive", "missing"), ("archive", "prune", "--keep", "1s", "--yes"),
        ("restore", "--into", "back"), ("restore", "--all-queues", "--into", site.url),
        ("up", "--port", "0", "--metrics-port", "0", "--data", "empty", "--archive"),
    ):  # fmt: skip
        refused = sturdis(*words, site.store, *key)
        assert error_code(refused) == "archive.key", words
        assert site.key.public in refused.stderr
    assert contents(site) == before


@pytest.mark.slow
def test_a_plain_archive_is_continued_and_its_plain_objects_are_pruned(site):
    _anew, plain_point = archive_a_job(site)
    key = site.key.option
    assert "not encrypted" in sturdis("archive", "status", site.store, *key).stdout
    assert json.loads((site.folder / layout.MARKER).read_bytes())["format"] == 1
    assert archive_a_job(site, site.key)[0]
    assert not archive_a_job(site, site.key)[0]
    assert json.loads((site.folder / layout.MARKER).read_bytes())["format"] == 2
    assert restored_jobs(site, "plain", "--to", plain_point, *key) == 1
    assert restored_jobs(site, "latest", *key) == 3
    assert readable(site)
    store = opened(site, site.key)
    record = replace(lease.read(store), proofs=Schedule(DAY_MS, clock.now_ms(), keep_ms=DAY_MS))
    store.upload(layout.ARCHIVER, segments.SnapshotUpload((formats.encode(record),)))
    with using_keys(site.key):
        until_ms = segments.chains(store)[-1].begun_ms + DAY_MS
        assert f"after {layout.shown_time(until_ms)}" in succeeds("archive", "status", site.store)

    def prune_as_advised():
        status = sturdis("archive", "status", site.store, *key).stdout
        if advice := re.search(r"- Not encrypted: .*\n +(sturdis archive prune .*)", status):
            type_line(advice[1].replace("--dry-run", "--yes"))
        return advice is None

    assert not prune_as_advised()
    wait_until(prune_as_advised, "no plain object is left")
    assert readable(site) == []
    assert restored_jobs(site, "after", *key) == 3


@pytest.mark.slow
def test_each_rotated_key_restores_its_own_period(site):
    _anew, early = archive_a_job(site, site.key)
    site.server.call("SET", "between", 1)  # or that point would also be the start of the next chain
    assert archive_a_job(site, site.key, site.new, recipients=[site.safe.public])[0]
    anew, late = archive_a_job(site, site.new, recipients=[site.safe.public])
    assert not anew
    old, new = site.key.option, site.new.option
    assert restored_jobs(site, "safe", "--to", late, *site.safe.option) == 3
    assert restored_jobs(site, "old", "--to", early, *old) == 1
    assert restored_jobs(site, "both", "--to", early, *old, *new) == 1
    succeeds("archive", "verify", site.store, *old, *new)
    for words in (
        ("restore", "--into", "none", "--to", early, *new),
        ("restore", "--into", "none", *old),
        ("archive", "prune", "--keep", "1s", "--yes", *old),
        ("restore", "--all-queues", "--dry-run", *old),
        ("archive", "run", site.url, *old),
    ):
        assert error_code(sturdis(*words, site.store)) == "archive.key", words
    chains = json.loads(succeeds("archive", "list", site.store, "--json", *new))
    assert ["a different key" in str(one["problems"]) for one in chains] == [True, False]
    status = json.loads(sturdis("archive", "status", site.store, "--json", *new).stdout)
    assert status["encryption"]["recipients"] == sorted([site.new.public, site.safe.public])
    (earlier,) = status["encryption"]["earlier"]
    assert (earlier["recipients"], earlier["is_given"]) == ([site.key.public], False)
    assert (status["problems"], status["losses"]) == ([], [])
    assert not [*site.folder.rglob(layout.DAMAGED)]


def check_that_prune_keeps_the_first(site):
    """Prune all that the new key allows, and then with both keys."""
    points = {path: data for path, data in contents(site).items() if "journal" not in path.parts}
    first = min(re.findall(r"\d{8}T[\d.]+Z", " ".join(map(str, points))))
    locked = {path: data for path, data in points.items() if first in str(path)}
    prune = ("archive", "prune", site.store, "--keep", "0.001s", "--yes", *site.new.option)
    assert re.search(f"Kept .* the key of {site.key.public} was not given", succeeds(*prune))
    assert locked.items() <= contents(site).items()
    (kept,) = json.loads(succeeds(*prune, "--json"))["kept"]
    assert {site.folder / name for name in kept["objects"]} == locked.keys()
    assert "kept" not in succeeds(*prune, *site.key.option)
    assert not locked.keys() & contents(site).keys()


@pytest.mark.slow
def test_newer_chains_work_without_the_old_key(site):
    archive_a_job(site, site.key)
    new = site.new.option
    site.server.call("SET", "between", 1)
    undo = ("restore", site.store, "--all-queues", "--into", site.url, "--yes", *new)
    unseen = f"could not be checked: the key of {site.key.public} was not given"
    with archiving(site.server, opened(site, site.key, site.new), known=True) as archiver:
        archiver.next(notices.Followed)
        add_job(site)
        wait_until_stored(site.server)
        for words in ((), ("--to", "1h ago")):
            nothing = sturdis(*undo, *words)
            assert (nothing.returncode, unseen in nothing.stderr) == (19, True), nothing.stderr
        for words, status in (((), 0), (("--to", "1h ago"), 3)):
            site.server.call("FLUSHALL")
            wait_until_stored(site.server)
            done = sturdis(*undo, *words)
            assert (done.returncode, unseen in done.stdout + done.stderr) == (status, True), done
            assert site.server.call("LLEN", f"bull:{QUEUE}:wait") == 2
            wait_until_stored(site.server)
    whole = sturdis("restore", site.store, "--to", "before:flushall", "--dry-run", *new)
    assert (whole.returncode, unseen in whole.stderr) == (0, True), whole.stderr
    logged = sturdis("archive", "log", site.store, "--accidents", *new)
    assert (logged.stdout.count("FLUSHALL"), error_code(logged)) == (2, "archive.key")
    verified = sturdis("archive", "verify", site.store, *new)
    verdicts = re.findall(r"(?m)^(ok|damaged|unknown)\b", verified.stdout)
    assert (verified.returncode, verdicts) == (3, ["ok", "unknown"])
    check_that_prune_keeps_the_first(site)


@pytest.mark.slow
def test_ignores_recipient_named_only_in_the_marker(site):
    key, stranger = site.key.option, site.safe
    with archiving(site.server, opened(site, site.key)) as archiver:
        archiver.next(notices.Followed)
        marker = json.loads((site.folder / layout.MARKER).read_bytes())
        marker["encryption"][-1]["recipients"].append(stranger.public)
        (site.folder / layout.MARKER).write_text(json.dumps(marker))
        add_job(site)
        with using_keys(site.key):
            outcome = maintain(Round(site.store, Address(LOOPBACK, site.server.port), Policy()))
        assert stranger.public in outcome.obstacle
        assert error_code(sturdis("archive", "snapshot", site.store, *key)) == "archive.key"
    status = sturdis("archive", "status", site.store, *key).stdout
    assert f"recipient {stranger.public}, which you did not pass" in status
    assert archive_a_job(site, site.key, site.new)[0]  # a new key goes on without it
    theirs = opened(site, stranger)
    for name, size in theirs.objects():
        if size and name != layout.MARKER:
            with pytest.raises(ArchiveError):
                [*theirs.read(name)]


@pytest.mark.slow
def test_offline_key_is_dropped_only_by_rotation_and_still_restores(site):
    _anew, point = archive_a_job(site, site.key, recipients=[site.safe.public])
    before, setting = contents(site), f"add --recipient {site.safe.public} "
    for words in (("run", site.url), ("snapshot",)):
        refused = sturdis("archive", *words, site.store, *site.key.option)
        assert (error_code(refused), setting in refused.stderr) == ("archive.key", True)
    assert contents(site) == before
    with using_keys(site.key, recipients=[site.safe.public]):
        succeeds("archive", "snapshot", site.store)
    _anew, later = archive_a_job(site, site.key, recipients=[site.safe.public])
    site.server.call("SET", "between", 1)
    assert archive_a_job(site, site.key, site.new)[0]
    assert restored_jobs(site, "first", "--to", point, *site.safe.option) == 1
    assert restored_jobs(site, "last", "--to", later, *site.safe.option) == 2


@pytest.mark.slow
def test_advice_keeps_the_offline_key_as_a_recipient(site):
    key, safe = site.key.option, site.safe.public
    with archiving(site.server, opened(site, site.key, recipients=[safe])) as archiver:
        archiver.next(notices.Followed)
        add_job(site)
        wait_until_stored(site.server)
        status = ("archive", "status", site.url, site.store, *key)
        added = re.search(r"If it is yours, add (.*) to this", succeeds(*status))[1].split()
        advice = re.search(r"(sturdis archive prove .*)", succeeds(*status, *added))[1]
        assert advice in sturdis(*status, env={**os.environ, "STURDIS_RECIPIENTS": safe}).stdout
        type_line(advice)
    store = opened(site, site.safe)
    assert segments.last_proof(store).jobs == 1
    assert all(b"".join(store.read(name)) for name, size in store.objects() if size)


def test_the_archiver_of_another_server_does_not_change_the_keys(site, tmp_path):
    archive_a_job(site)
    with start_server(tmp_path / "other", *SETTINGS) as other:
        url = f"redis://{LOOPBACK}:{other.port}"
        refused = sturdis("archive", "run", url, site.store, *site.key.option, "--json")
    assert "archive.other_writer" in refused.stdout
    assert not archive_a_job(site)[0]


def export_a_job(site, *keys):
    add_job(site)
    stop = threading.Event()

    def tell(notice):
        if isinstance(notice, Exported):
            stop.set()

    Exporter(at_address(site.url), opened(site, *keys), tell).run(stop)


@pytest.mark.slow
def test_exports_can_be_encrypted_rotated_and_restored(site):
    add_job(site)
    plain_store = opened(site)
    first = taking.take(at_address(site.url), plain_store, 3_600_000)
    plain = readable(site)
    export_a_job(site, site.key)
    export_a_job(site, site.key, site.new)
    assert readable(site) == plain
    with pytest.raises(ArchiveError, match="no key was given"):  # an exporter that still runs
        taking.take(at_address(site.url), plain_store, 3_600_000, previous=first)
    new = site.new.option
    for words in (("archive", "run", "--exports", site.url), ("archive", "verify")):
        assert error_code(sturdis(*words, site.store)) == "archive.key"
        assert error_code(sturdis(*words, site.store, *site.safe.option)) == "archive.key"
    status = succeeds("archive", "status", site.url, site.store, *new)
    assert f"{len(plain)} files from before" in status
    assert f"need the key of {site.key.public}" in status
    succeeds("archive", "verify", site.store, *new, *site.key.option)
    site.server.call("FLUSHALL")
    succeeds("restore", site.store, "--queue", QUEUE, "--into", site.url, "--yes", *new)
    assert site.server.call("LLEN", f"bull:{QUEUE}:wait") == 3


@pytest.mark.slow
def test_newer_exports_work_without_the_old_key(site):
    export_a_job(site, site.key)
    new = site.new.option
    export_a_job(site, site.key, site.new)
    verified = sturdis("archive", "verify", site.store, *new)
    verdicts = re.findall(r"(?m)^(ok|damaged|unknown)\b", verified.stdout)
    assert (verified.returncode, verdicts) == (3, ["ok", "unknown"])
    site.server.call("FLUSHALL")
    undo = ("restore", site.store, "--all-queues", "--into", site.url, "--yes", "--to", "1h ago")
    done = sturdis(*undo, *new)
    assert (done.returncode, "could not be checked" in done.stdout + done.stderr) == (3, True), done
    assert site.server.call("LLEN", f"bull:{QUEUE}:wait") == 2
    check_that_prune_keeps_the_first(site)


def test_accepting_a_loss_stores_no_hash_of_the_queue_name(site):
    export_a_job(site, site.key)
    site.server.call("FLUSHALL")
    taking.take(at_address(site.url), opened(site, site.key), 3_600_000)
    key = site.key.option
    assert sturdis("archive", "status", site.store, *key).returncode == 1
    succeeds("archive", "accept", site.store, "--queue", QUEUE, *key)
    succeeds("archive", "status", site.store, *key)
    (name,) = (name for name, _size in opened(site, site.key).objects() if "accepted-" in name)
    assert name.endswith(records.acceptance(Queue("bull", QUEUE, None)))
    assert not (site.folder / name).exists()
    assert readable(site) == []


@pytest.mark.slow
def test_up_shares_its_key_and_restores_a_lost_folder(tmp_path):
    key, data, store = Key(tmp_path / "key"), tmp_path / "data", str(tmp_path / "store")
    options = ("--data", str(data), "--archive", store)
    safe = Key(tmp_path / "safe").public
    with running(*options, *key.option, "--recipient", safe) as up:
        wait_until(lambda: sturdis("archive", "status").returncode == 0, "it is archived")
        succeeds("archive", "snapshot")
        for command in (
            "hset bull:q:1 name pay data {} opts {} timestamp 1",
            "lpush bull:q:wait 1",
            "incr bull:q:id",
            "hset bull:q:meta version bullmq:6.3.2 opts.maxLenEvents 100",
            "flushall",
        ):
            succeeds("cli", *command.split())
        succeeds("cli", "set", "greeting", "hello")
        advice = re.compile(rf"sturdis restore [^\\]* --key-file {key.path} --recipient {safe}")
        up.next_event("archive-shrunk")
        assert advice.search(sturdis("doctor", "--json").stdout)
        assert error_code(sturdis("archive", "list", store)) == "archive.key"
    data.rename(tmp_path / "lost")
    with running(*options, STURDIS_KEY=key.secret, STURDIS_RECIPIENTS=safe):
        assert succeeds("cli", "get", "greeting") == "hello\n"
    with running(*options) as up:  # a server that has its data does not depend on the archive
        events = iter(lambda: up.before.pop(0) if up.before else up.next_event(), None)
        failed = next(one for one in events if one["event"] == "archive-failed")
        assert "no key was given" in failed["what"]
        found = json.loads(sturdis("doctor", "--json").stdout)
        assert "archive" not in [one["id"] for one in found["findings"]]
        assert key.public in str(found["unseen"])
        assert succeeds("cli", "get", "greeting") == "hello\n"
    assert error_code(sturdis("up", "--ephemeral", *key.option)) == "usage"
