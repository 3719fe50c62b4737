"""The bulk deletion index matches the stream, and the store is rarely listed."""

import json
import random

import pytest

from sturdis.data.archive import layout, log, segments
from sturdis.data.archive.layout import Chain, ChainEnd, Place, SegmentHead, SegmentObject
from sturdis.data.archive.notices import Followed, Shrunk
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import retention
from sturdis.data.archive.stream.loss import accident_index, deletions
from sturdis.data.archive.stream.loss.deletions import ACCIDENTS, Detector
from sturdis.data.archive.stream.loss.state_keys import StateKeys
from sturdis.data.archive.stream.parsing import units
from sturdis.data.archive.stream.writer.integrity import ChainWatch
from sturdis.data.archive.stream.writer.merging import AT_ONCE, Merging
from sturdis.data.restore import points
from sturdis.data.restore.plan import BeforeAccident
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import ErrorReply
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.counting_store import CountingStore
from tests.support.export_sites import Site, application, finish, plant
from tests.support.running import sturdis
from tests.support.servers import start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def site(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        yield Site(server, tmp_path / "store")


def parts(store):
    names = [name for some in accident_index.names(store).values() for name in some]
    return [accident_index.load(store, name) for name in names]


def pad(server):
    """Write enough for the index to be saved, and wait until it is stored."""
    server.call("SET", "padding", b"x" * (1 << 20))
    return wait_until_stored(server)


def wait_until_indexed(site):
    end = pad(site.server)
    wait_until(lambda: any(part.end >= end for part in parts(site.store)), "the index is saved")


def search(store, *queues):
    chains = segments.chains(store)
    found, _damaged = points.search(store, chains, BeforeAccident(), queues, lambda _step: None)
    return [event for _chain, event in found]


def places(events):
    return [(one.kind, one.base, one.offset, one.end) for one in events if one.kind in ACCIDENTS]


def parsed(store, *bases):
    """Return the bulk deletions found by parsing every command."""
    (chain,) = segments.chains(store)
    found = segments.read_segments(store, chain, chain.segments)
    return places(deletions.events((unit for one in found for unit in units(one)), Detector(bases)))


@pytest.mark.slow
@pytest.mark.tier("node")
def test_index_finds_accidents_without_reading_the_stream(site):
    with application(site) as app:
        app("for (let n = 0; n < 150; n++) await add('mails');")
        with archiving(site.server, site.store) as archiver:
            archiver.next(Followed)
            app("for (let n = 0; n < 24; n++) await add('mails', { removeOnComplete: true });")
            app(finish(2) + "await queue('mails').remove('9');")
            site.server.call("DEL", "bull:mails:wait")
            wait_until_indexed(site)
        # The archiver is away meanwhile, and goes on with the same index.
        app("await fill('other'); await queue('other').clean(0, 0, 'failed');")
        with archiving(site.server, site.store, known=True):
            app("await queue('other').drain(); await queue('other').obliterate({ force: true });")
            site.server.call("FLUSHALL")
            wait_until_indexed(site)
            pad(site.server)

    counting = CountingStore(site.store)
    assert places(search(counting)) == parsed(site.store)
    assert len({name for name in counting.read_names if name.endswith(layout.SEGMENT)}) == 1
    assert len(parts(site.store)) == 1
    assert places(search(site.store, Queue("bull", "other"))) == parsed(site.store, b"bull:other")

    def listed():
        lines = sturdis("archive", "log", site.address, "--accidents", "--json").stdout.splitlines()
        return [(one["accident"], one["jobs"]) for one in map(json.loads, lines)]

    indexed = listed()
    assert [kind for kind, _jobs in indexed] == ["del", "clean", "drain", "obliterate", "flushall"]
    assert (indexed[0][1], indexed[-1][1]) == (171, 173)
    (name,) = (name for name, _size in site.store.objects(layout.ACCIDENTS))
    site.store.upload(name, [b"damaged"])
    assert listed() == indexed


def test_builds_missing_index_and_finds_unusual_prefixes(site):
    site.server.call("HSET", "app:idle:1", "timestamp", 1, "opts", "{}")
    with archiving(site.server, site.store) as archiver:
        archiver.next(Followed)
        site.server.call("DEL", "app:idle:1")  # nothing in the stream shows that this is a queue
        site.server.call("LPUSH", "app:busy:wait", 1, 2, 3)
        site.server.call("DEL", "app:busy:wait")
        pad(site.server)
    for name, _size in site.store.objects(layout.ACCIDENTS):
        site.store.remove(name)
    with archiving(site.server, site.store, known=True):
        wait_until_indexed(site)

    (part,) = parts(site.store)
    assert part.start == segments.chains(site.store)[0].snapshots[0].offset
    assert [str(one) for one in log.accidents(site.address)] == ["DEL on keys of app:busy: 3 jobs"]
    for name, jobs in (("idle", 1), ("busy", 3)):
        assert [one.jobs for one in search(site.store, Queue("app", name))] == [jobs]


def test_states_of_a_snapshot_are_counted(site):
    for size in (3, 300):  # packed, and not
        members = [word for job in range(size) for word in (job, f"job-{job}")]
        site.server.call("ZADD", f"bull:q{size}:failed", *members)
    with archiving(site.server, site.store) as archiver:
        archiver.next(Followed)
        for size in (3, 300):
            site.server.call("ZREMRANGEBYSCORE", f"bull:q{size}:failed", "-inf", 1)
            site.server.call("DEL", f"bull:q{size}:failed")
        wait_until_stored(site.server)
    assert [one.jobs for one in log.accidents(site.address)] == [1, 298]


@pytest.mark.slow
def test_state_keys_follow_a_server(site):
    draw, model = random.Random(1), StateKeys()  # noqa: S311  no secret
    wait, active, failed = (f"bull:q:{state}" for state in ("wait", "active", "failed"))
    for _step in range(1500):
        job, other, number = draw.randrange(1, 9), draw.randrange(1, 9), draw.randrange(-3, 4)
        command = draw.choice([
            ("LPUSH", wait, job, other), ("RPUSH", wait, job, other), ("RPOPLPUSH", wait, active),
            ("LMOVE", active, wait, "LEFT", "RIGHT"), ("LREM", wait, number, job), ("RPOP", wait),
            ("LTRIM", active, 0, number), ("LSET", wait, number, job), ("RENAME", active, wait),
            ("LINSERT", wait, "BEFORE", job, other), ("ZADD", failed, number, job, 1, other),
            ("ZREM", failed, job, other), ("ZPOPMIN", failed), ("DEL", active),
            ("ZREMRANGEBYRANK", failed, 0, number), ("ZREMRANGEBYSCORE", failed, "-inf", number),
        ])  # fmt: skip
        reply = site.server.call(*command)
        if (reply and reply != -1 and not isinstance(reply, ErrorReply)) or command[0] == "ZADD":
            words = [str(word).encode() for word in command]  # only changes are replicated
            model.apply((0, words[0], words))
        for verb, key in (("LLEN", wait), ("LLEN", active), ("ZCARD", failed)):
            assert model.jobs(0, key.encode()) == site.server.call(verb, key), command


@pytest.mark.pure
def test_parts_of_the_index_are_pruned_with_their_stream():
    old, kept = "20260101T000000.000Z-aaaaaaaa", "20260102T000000.000Z-bbbbbbbb"
    chain = Chain(kept, (Place(1, 10, 1), Place(9, 500, 2)), ())
    names = [layout.index_name(*one) for one in ((old, 9), (kept, 10), (kept, 400), (kept, 600))]
    assert retention.expired(names, [chain], 2) == tuple(names[:2])
    assert retention.expired(names[:1], [chain], 2) == tuple(names[:1])


@pytest.mark.slow
def test_large_store_is_listed_rarely_except_after_a_flush(site, tmp_path):
    plant(site.server, "mails", 3)
    segments.begin_archive(site.store)
    for number in range(900):
        (tmp_path / "store" / f"other-{number}").touch()
    store = CountingStore(open_store(site.address))
    with archiving(site.server, store) as archiver:
        archiver.next(Followed)
    store.listings.clear()
    needs = []
    watch = ChainWatch(store, segments.chains(site.store)[0], 10, keep_up=lambda: not needs)
    for _check in range(5):
        watch.check(1)
    assert len(store.listings) == 1
    needs.append("a flush")
    watch.check(1)
    assert len(store.listings) == 2

    with archiving(site.server, store, known=True, watch=0.05) as archiver:
        archiver.next(Followed)
        site.server.call("FLUSHALL")
        assert "3 jobs" in archiver.next(Shrunk).what


@pytest.mark.slow
@pytest.mark.pure
def test_merged_objects_are_merged_again_and_hold_every_segment(tmp_path):
    store, name = open_store(str(tmp_path)), "20260101T000000.000Z-aaaaaaaa"
    merging, previous = Merging(store, at_once=2, kept_seconds=0), ""
    for number in range(1, 2 * AT_ONCE + 4):
        head = SegmentHead(number, "a" * 40, number, number + 1, 0, number, previous, 1)
        content, previous = segments.packed_segment(head, b"x")
        place = Place(number, number, number)
        store.create(f"{name}/{SegmentObject(place)}", content)
        merging.add(name, place, content)
    (chain,) = layout.chains(store.objects())
    assert [one.count for one in chain.segments] == [2 * AT_ONCE, 2, 1]
    assert len(store.objects()) == 3
    found = segments.read_chained(store, chain, chain.segments, 1, ChainEnd(1, ""))
    assert len([*found]) == 2 * AT_ONCE + 3
