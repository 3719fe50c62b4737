"""Cleanup that is derived from a listing: merged segments, and snapshots after an open loss."""

import random

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, SegmentObject, StreamPosition
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import retention
from sturdis.data.archive.stream.writer.leftovers import find_leftovers
from tests.support.archives import SETTINGS, archiving, digest, restored, wait_until_stored
from tests.support.servers import start_server, wait_until

START_MS = 1_700_000_000_000


def locate(number):
    return StreamPosition(number, 100 * number, START_MS + 1000 * number)


def generate_listing(rng):
    """Return 60 segments, and what overlapping or killed processes may have merged them into."""
    chain = Chain(layout.chain_name("a" * 40, START_MS), (), ())
    objects = [SegmentObject(locate(number)) for number in range(1, 61)]
    objects += (SegmentObject(locate(rng.randint(1, 45)), rng.randint(2, 15)) for _ in range(8))
    names = [*map(chain.segment_name, objects)]
    for snapshot in map(locate, (1, *rng.sample(range(2, 60), 6))):
        names += (chain.snapshot_name(snapshot), chain.record_name(snapshot))
    return dict.fromkeys(sorted(names), 1)


@pytest.mark.parametrize("seed", range(20))
def test_readers_see_the_same_chain_after_each_deletion(seed):
    sizes = generate_listing(random.Random(seed))  # noqa: S311
    chains = layout.group_chains(sizes.items())
    assert not [*find_leftovers(sizes, START_MS)]
    leftovers = [*find_leftovers(sizes, locate(100).time_ms)]
    assert leftovers
    for leftover in leftovers:
        del sizes[leftover.name]
        assert layout.group_chains(sizes.items()) == chains


@pytest.mark.parametrize("seed", range(20))
def test_keeps_only_the_snapshots_that_losses_and_the_retention_need(seed):
    rng = random.Random(seed)  # noqa: S311
    sizes = generate_listing(rng)
    chains = layout.group_chains(sizes.items())
    *losses_ms, until_ms = sorted(locate(rng.randint(2, 60)).time_ms for _ in range(3))
    removed = {*retention.find_redundant_snapshots(sizes, chains, until_ms, losses_ms)}
    (chain,) = layout.group_chains(pair for pair in sizes.items() if pair[0] not in removed)
    needed = {retention.oldest_snapshot_to_keep(chains, ms)[1] for ms in (*losses_ms, until_ms)}
    others = {
        place for place in chains[0].snapshots if not losses_ms[0] < place.time_ms <= until_ms
    }
    assert {*chain.snapshots} == needed | others
    assert chain.segments == chains[0].segments


@pytest.mark.slow
def test_next_process_deletes_merged_segments_unless_their_copy_is_damaged(tmp_path):
    store = open_store(str(tmp_path / "store"))

    def list_objects(count):
        parts = ((name, layout.parse(name)) for name, _size in store.objects())
        return {
            part.stored.number: name
            for name, part in parts
            if part and part.kind == layout.SEGMENT_SUFFIX and part.stored.count == count
        }

    with start_server(tmp_path / "live", *SETTINGS) as server:
        with archiving(server, store) as archiver:
            archiver.next(InSync)
            for _ in range(18):
                server.call("INCR", "counter")
                wait_until_stored(server)
        damaged = list_objects(4)[1]
        store.upload(damaged, [b"damaged"])
        with archiving(server, store, known=True, kept_seconds=0):
            wait_until(lambda: 8 not in list_objects(1), "the merged segments are deleted")
        expected = digest(server)
    assert [number for number in list_objects(1) if number <= 8] == [1, 2, 3, 4]
    store.remove(damaged)
    with restored(store, "latest", tmp_path / "latest") as restored_server:
        assert digest(restored_server) == expected
