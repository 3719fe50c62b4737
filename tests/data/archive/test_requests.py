"""A running backup sends no avoidable requests to its location."""

from contextlib import closing

import pytest

from sturdis.access.connect.server import at_address
from sturdis.data.archive import layout
from sturdis.data.archive.exports import cost as exports_cost
from sturdis.data.archive.exports import export_creation
from sturdis.data.archive.exports.journal.recorder import DEFAULT_INTERVALS, JournalRecorder
from sturdis.data.archive.exports.journal.segments import JOURNAL_PREFIX
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.caching_store import ENTRY_OVERHEAD_BYTES, CachingStore
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import ExistsError
from sturdis.data.archive.stream import cost
from sturdis.data.archive.stream.writer.integrity import ChainMonitor
from sturdis.errors import ArchiveError
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.counting_store import CountingStore
from tests.support.servers import LOOPBACK, start_server
from tests.support.watching import build_waiting_queue

pytestmark = pytest.mark.tier("embedded")

HOUR_MS = 3_600_000


class LookupCountingStore(CountingStore):
    """Counts a HEAD request as a read."""

    def exists(self, name):
        self.read_names.append(name)
        return self._store.exists(name)


@pytest.fixture
def store(tmp_path):
    return LookupCountingStore(open_store(str(tmp_path / "store")))


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data", *SETTINGS) as started:
        yield started


@pytest.mark.slow
def test_export_does_not_download_its_own_change_log(server, store):
    server.call_all(build_waiting_queue("mails", 3))
    target = at_address(f"redis://{LOOPBACK}:{server.port}")
    with closing(
        JournalRecorder(target, store, lambda _notice: None, DEFAULT_INTERVALS)
    ) as journal:
        first = export_creation.create_export(target, store, HOUR_MS, journal=journal)
        for _segment in range(10):
            assert journal.uploader.flush(30)
        assert len(store.objects(JOURNAL_PREFIX)) >= 10
        store.read_names.clear()
        store.listings.clear()
        export_creation.create_export(target, store, HOUR_MS, previous=first, journal=journal)
    assert len(store.read_names) <= exports_cost.REQUESTS_PER_EXPORT.reads, store.read_names
    assert len(store.listings) <= exports_cost.REQUESTS_PER_EXPORT.listings


@pytest.mark.slow
def test_periodic_check_skips_the_snapshot_only_after_an_upload(server, store):
    with archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("SET", "key", 1)
        wait_until_stored(server)
    for number in range(50):  # so that the next listing is 20 seconds away
        store.create(f"other-{number}", b"")
    (chain,) = segments.load_chains(store)
    watch = ChainMonitor(store, chain, 600)
    watch.check(1)

    store.read_names.clear()
    watch.check(1)
    assert len(store.read_names) == cost.READS_PER_SNAPSHOT_CHECK + 1

    store.read_names.clear()
    watch.require_snapshot()
    watch.check(1)
    assert store.read_names[cost.READS_PER_SNAPSHOT_CHECK :] == [
        f"{chain.name}/{layout.DAMAGE_FILENAME}"
    ]


def test_cache_holds_only_the_newest_stored_objects(store):
    cached = CachingStore(store, max_bytes=2 * (ENTRY_OVERHEAD_BYTES + 1))
    for name in "abcc":
        cached.create(name, name.encode())
    with pytest.raises(ExistsError):
        cached.create("c", b"other")
    assert [b"".join(cached.read(name)) for name in "abc"] == [b"a", b"b", b"c"]
    assert store.read_names == ["a"]

    cached.upload("b", [b"new"])
    assert b"".join(cached.read("b")) == b"new"
    cached.remove("c")
    with pytest.raises(ArchiveError, match="c is missing"):
        b"".join(cached.read("c"))
