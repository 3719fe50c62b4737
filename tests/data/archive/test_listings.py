"""Routine work lists only the end of a backup, and still sees what has changed."""

import gc
import random
import shutil
import threading

import pytest

from sturdis.access.connect.server import at_address
from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, SegmentObject, StreamPosition
from sturdis.data.archive.notices import DataLossDetected, InSync
from sturdis.data.archive.records import restores, segments
from sturdis.data.archive.status.stream_backup import StreamBackup
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.listing_cache import ListingCache
from sturdis.data.archive.stores.store import list_backup_objects
from sturdis.data.restore.snapshot import create_snapshot
from sturdis.errors import ArchiveError
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.target import TargetRequest
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.counting_store import CountingStore
from tests.support.servers import start_server, wait_until
from tests.support.watching import build_waiting_queue


class RecordingStore(FolderStore):
    """Records each request for a listing or an object."""

    def __init__(self, path):
        super().__init__(str(path))
        self.listings = []
        self.reads = []

    @property
    def complete_listings(self):
        return self.listings.count(("", ""))

    def objects_after(self, after, below=""):
        self.listings.append((after, below))
        return super().objects_after(after, below)

    def read(self, name):
        self.reads.append(name)
        return super().read(name)


@pytest.fixture
def store(tmp_path):
    return RecordingStore(tmp_path / "backup")


@pytest.fixture
def other(tmp_path):
    """The same location, as another process uses it."""
    return FolderStore(str(tmp_path / "backup"))


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "server", *SETTINGS) as running:
        running.call_all(build_waiting_queue("mails", 20))
        yield running


def write_segments(server, count):
    for _ in range(count):
        server.call("INCR", "counter")
        wait_until_stored(server)


def store_chain(server, store, *commands):
    server.call("DEBUG", "CHANGE-REPL-ID")
    with archiving(server, store, every=0.01, known=True) as archiver:
        archiver.next(InSync)
        for command in commands:
            server.call(*command)
        write_segments(server, 10)


def check(store, server=None):
    return StreamBackup(store, str(store)).status(server, use="routine")


def generate_replication_names(rng):
    yield layout.MARKER_FILENAME
    for day in range(1, 4):
        chain = Chain(layout.chain_name("a" * 8, day * 86_400_000), (), ())
        yield chain.snapshot_name(StreamPosition(1, 1, 0))
        yield chain.record_name(StreamPosition(1, 1, 0))
        for number in range(1, rng.randrange(200)):
            yield chain.segment_name(SegmentObject(StreamPosition(number, number, 0)))
            if number % 60 == 0:
                first = number - 59
                yield chain.segment_name(SegmentObject(StreamPosition(first, first, 0), 60))
            if rng.random() < 0.05:
                prefix = rng.choice([f"{chain.name}/accepted-", "restores/auto-", "proofs/"])
                yield f"{prefix}{rng.getrandbits(32):x}"


def generate_export_names(rng):
    yield layout.EXPORTS_MARKER
    for second in range(300):
        time = layout.format_compact_time(1000 * second)
        if rng.random() < 0.2:
            yield f"exports/{time}.jsonl.zst"
            yield f"exports/{time}.json"
        yield rng.choice([f"journal/{time}-a.jsonl.zst", f"restores/auto-{rng.getrandbits(32):x}"])


@pytest.mark.pure
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("generate", [generate_replication_names, generate_export_names])
def test_cached_listing_of_growing_backup_equals_complete_one(
    store, other, tmp_path, generate, seed
):
    rng = random.Random(seed)  # noqa: S311
    cache = ListingCache()
    for count, name in enumerate(generate(rng)):
        path = tmp_path / "backup" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        if count > 2 and rng.random() < 0.1:
            assert cache.refresh(store).objects == other.objects()
    assert store.complete_listings == 1


def test_lists_everything_if_cache_is_old_or_store_lacks_partial_listings(server, store, other):
    store_chain(server, other)
    with listings.reusing_listings(max_age_seconds=0):
        assert list_backup_objects(store) == list_backup_objects(store)
    assert store.complete_listings == 2
    custom = CountingStore(other)
    assert check(custom).faults == check(custom).faults == ()
    assert custom.listings == [len(other.objects())] * 2


def test_unchanged_check_takes_one_partial_listing(server, store, other):
    store_chain(server, other)
    store_chain(server, other)
    old = AutoRestore(run_id="a", time_ms=1, state="restored", cause="restart", losses=())
    restores.update(other, old)
    connected = at_address(TargetRequest(f"redis://127.0.0.1:{server.port}"))
    with archiving(server, other, known=True) as archiver:
        archiver.next(InSync)
        check(store, connected)
        store.listings.clear()
        store.reads.clear()
        for _ in range(3):
            write_segments(server, 3)
            status = check(store, connected)
            assert status.lag_bytes == 0
            assert status.auto_restores == [old]
    assert len(store.listings) == 3
    assert store.complete_listings == 0
    assert not [name for name in store.reads if name.startswith(layout.RESTORES_PREFIX)]


def test_status_lists_everything_once(server, store, other):
    store_chain(server, other)
    connected = at_address(TargetRequest(f"redis://127.0.0.1:{server.port}"))
    StreamBackup(store, str(store)).status(connected, use="restore")
    assert store.complete_listings == 1


def test_next_check_sees_missing_snapshot_and_wiped_location(server, store, other, tmp_path):
    store_chain(server, other)
    assert not check(store).faults
    (snapshot,) = tmp_path.glob(f"backup/*/*{layout.SNAPSHOT_SUFFIX}")
    moved = snapshot.rename(tmp_path / "moved")
    assert [fault.code for fault in check(store).faults] == ["damaged"]
    moved.rename(snapshot)
    assert not check(store).faults
    shutil.rmtree(tmp_path / "backup")
    with pytest.raises(ArchiveError) as raised:
        check(store)
    assert raised.value.code == "archive.none"


def test_next_check_sees_new_chain_and_acknowledgement_in_older_one(server, store, other):
    store_chain(server, other, ("FLUSHALL",))
    assert len(check(store).losses) == 1
    store_chain(server, other)
    assert check(store).values["chain"]["name"] == segments.load_chains(other)[-1].name
    assert len(check(store).losses) == 1
    assert store.complete_listings == 1
    StreamBackup(other, str(other)).accept()
    assert not check(store).losses


def test_check_does_not_report_pruned_objects_as_damage(server, store, other):
    store_chain(server, other)
    create_snapshot(str(other), None, lambda _step: None)
    with archiving(server, other, known=True) as archiver:
        archiver.next(InSync)
        write_segments(server, 10)
    assert not check(store).faults
    StreamBackup(other, str(other)).prune(0, lambda _plan: None, dry_run=False)
    assert len(segments.load_chains(other)[0].snapshots) == 1
    assert not check(store).faults


def test_backup_process_follows_open_loss_without_complete_listings(server, store, other, tmp_path):
    store_chain(server, other, ("FLUSHALL",))
    server.call("DEBUG", "CHANGE-REPL-ID")
    (tmp_path / "backup" / "0-other").mkdir()
    for number in range(3000):  # postpones the periodic listing
        (tmp_path / "backup" / "0-other" / str(number)).touch()
    with archiving(server, store, known=True, watch=0.2) as archiver:
        archiver.next(DataLossDetected)
        write_segments(server, 1)
        store.listings.clear()
        store.reads.clear()
        StreamBackup(other, str(other)).accept()
        wait_until(lambda: archiver.is_healthy, "the acknowledgement is seen")
        assert store.complete_listings == 0
        assert not [name for name in store.reads if name.endswith(layout.SEGMENT_SUFFIX)]


def test_nothing_is_listed_completely_between_psync_and_snapshot(server, other, tmp_path):
    events = []

    class Store(FolderStore):
        def objects(self, below=""):
            events.append(("list", server.info("stats")["sync_full"]))
            return super().objects(below)

        def upload(self, name, chunks):
            if name.endswith(layout.SNAPSHOT_SUFFIX):
                events.append("snapshot")
            super().upload(name, chunks)

    store_chain(server, other)
    server.call("DEBUG", "CHANGE-REPL-ID")
    with archiving(server, Store(str(tmp_path / "backup"))) as archiver:
        assert archiver.next(InSync).anew
    # The first listing is the test helper's own.
    assert events[1 : events.index("snapshot")] == [("list", "1")]


def test_finding_a_loss_leaves_no_download_threads(server, store):
    store_chain(server, store, ("FLUSHALL",))
    before = set(threading.enumerate())
    gc.disable()  # a long-running process rarely collects old objects
    try:
        assert check(store).losses
        wait_until(lambda: set(threading.enumerate()) <= before, "the threads end", seconds=10)
    finally:
        gc.enable()
