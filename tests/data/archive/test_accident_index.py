"""The bulk deletion index matches the stream, and the store is rarely listed."""

import json
import random

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.layout import (
    Chain,
    ChainEnd,
    SegmentObject,
    StreamPosition,
    StreamSegmentHeader,
)
from sturdis.data.archive.notices import DataLossDetected, InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream import log, retention
from sturdis.data.archive.stream.loss import deletion_index
from sturdis.data.archive.stream.loss.deletions import BULK_DELETION_KINDS, DeletionDetector
from sturdis.data.archive.stream.loss.state_keys import StateKeys
from sturdis.data.archive.stream.parsing import parse_units
from sturdis.data.archive.stream.writer.integrity import ChainMonitor
from sturdis.data.archive.stream.writer.merging import BATCH_SIZE, SegmentMerger
from sturdis.data.restore import points
from sturdis.data.restore.plan import BeforeBulkDeletion
from sturdis.model.bullmq.queues import Queue
from sturdis.model.replies import ErrorReply
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.backup_calls import iter_events
from tests.support.counting_store import CountingStore
from tests.support.export_sites import ExportBackupEnv, application, build_finish_script, seed_jobs
from tests.support.running import sturdis
from tests.support.servers import start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def backup_env(tmp_path):
    with start_server(tmp_path / "live", *SETTINGS) as server:
        yield ExportBackupEnv(server, tmp_path / "store")


def load_index_parts(store):
    names = [
        name
        for chain_names in deletion_index.list_index_objects(store).values()
        for name in chain_names
    ]
    return [deletion_index.load(store, name) for name in names]


def pad(server):
    """Write enough for the index to be saved, and wait until it is stored."""
    server.call("SET", "padding", b"x" * (1 << 20))
    return wait_until_stored(server)


def wait_until_indexed(backup_env):
    end = pad(backup_env.server)
    wait_until(
        lambda: any(part.end >= end for part in load_index_parts(backup_env.store)),
        "the index is saved",
    )


def search(store, *queues):
    chains = segments.load_chains(store)
    matches, _damaged = points.search_deletions(
        store,
        whole=chains,
        wanted=BeforeBulkDeletion(),
        queues=queues,
        on_progress=lambda _step: None,
    )
    return [event for _chain, event in matches]


def get_deletion_positions(events):
    return [
        (event.kind, event.base, event.offset, event.end)
        for event in events
        if event.kind in BULK_DELETION_KINDS
    ]


def parse_deletions(store, *bases):
    """Return the bulk deletions found by parsing every command."""
    (chain,) = segments.load_chains(store)
    stored_segments = segments.read_segments(store, chain, chain.segments)
    return get_deletion_positions(
        iter_events(
            (unit for segment in stored_segments for unit in parse_units(segment)),
            DeletionDetector(bases),
        )
    )


@pytest.mark.slow
@pytest.mark.tier("node")
def test_index_finds_losses_without_reading_the_stream(backup_env):
    with application(backup_env) as app:
        app("for (let n = 0; n < 150; n++) await add('mails');")
        with archiving(backup_env.server, backup_env.store) as archiver:
            archiver.next(InSync)
            app("for (let n = 0; n < 24; n++) await add('mails', { removeOnComplete: true });")
            app(build_finish_script(2) + "await queue('mails').remove('9');")
            backup_env.server.call("DEL", "bull:mails:wait")
            wait_until_indexed(backup_env)
        # The archiver is away meanwhile, and goes on with the same index.
        app("await fill('other'); await queue('other').clean(0, 0, 'failed');")
        with archiving(backup_env.server, backup_env.store, known=True):
            app("await queue('other').drain(); await queue('other').obliterate({ force: true });")
            backup_env.server.call("FLUSHALL")
            wait_until_indexed(backup_env)
            pad(backup_env.server)

    counting = CountingStore(backup_env.store)
    assert get_deletion_positions(search(counting)) == parse_deletions(backup_env.store)
    assert len({name for name in counting.read_names if name.endswith(layout.SEGMENT_SUFFIX)}) == 1
    assert len(load_index_parts(backup_env.store)) == 1
    assert get_deletion_positions(
        search(backup_env.store, Queue("bull", "other"))
    ) == parse_deletions(backup_env.store, b"bull:other")

    def list_deletions():
        lines = sturdis(
            "archive", "log", backup_env.address, "--losses", "--json"
        ).stdout.splitlines()
        return [(event["accident"], event["jobs"]) for event in map(json.loads, lines)]

    indexed = list_deletions()
    assert [kind for kind, _jobs in indexed] == ["del", "clean", "drain", "obliterate", "flushall"]
    assert indexed[0][1] == 171
    assert indexed[-1][1] == 173
    (name,) = (name for name, _size in backup_env.store.objects(layout.DELETION_INDEX_PREFIX))
    backup_env.store.upload(name, [b"damaged"])
    assert list_deletions() == indexed


def test_builds_missing_index_and_finds_unusual_prefixes(backup_env):
    backup_env.server.call("HSET", "app:idle:1", "timestamp", 1, "opts", "{}")
    with archiving(backup_env.server, backup_env.store) as archiver:
        archiver.next(InSync)
        backup_env.server.call(
            "DEL", "app:idle:1"
        )  # nothing in the stream shows that this is a queue
        backup_env.server.call("LPUSH", "app:busy:wait", 1, 2, 3)
        backup_env.server.call("DEL", "app:busy:wait")
        pad(backup_env.server)
    for name, _size in backup_env.store.objects(layout.DELETION_INDEX_PREFIX):
        backup_env.store.remove(name)
    with archiving(backup_env.server, backup_env.store, known=True):
        wait_until_indexed(backup_env)

    (part,) = load_index_parts(backup_env.store)
    assert part.start == segments.load_chains(backup_env.store)[0].snapshots[0].offset
    assert [str(event) for event in log.iter_bulk_deletions(backup_env.address)] == [
        "DEL on keys of app:busy: 3 jobs"
    ]
    for name, jobs in (("idle", 1), ("busy", 3)):
        assert [event.jobs for event in search(backup_env.store, Queue("app", name))] == [jobs]


def test_counts_jobs_by_state_in_snapshot(backup_env):
    for size in (3, 300):  # packed, and not
        members = [word for job in range(size) for word in (job, f"job-{job}")]
        backup_env.server.call("ZADD", f"bull:q{size}:failed", *members)
    with archiving(backup_env.server, backup_env.store) as archiver:
        archiver.next(InSync)
        for size in (3, 300):
            backup_env.server.call("ZREMRANGEBYSCORE", f"bull:q{size}:failed", "-inf", 1)
            backup_env.server.call("DEL", f"bull:q{size}:failed")
        wait_until_stored(backup_env.server)
    assert [event.jobs for event in log.iter_bulk_deletions(backup_env.address)] == [1, 298]


@pytest.mark.slow
def test_replayed_state_keys_match_real_server(backup_env):
    rng, model = random.Random(1), StateKeys()  # noqa: S311  no secret
    wait, active, failed = (f"bull:q:{state}" for state in ("wait", "active", "failed"))
    for _step in range(1500):
        job = rng.randrange(1, 9)
        other = rng.randrange(1, 9)
        number = rng.randrange(-3, 4)
        command = rng.choice(
            [
                ("LPUSH", wait, job, other),
                ("RPUSH", wait, job, other),
                ("RPOPLPUSH", wait, active),
                ("LMOVE", active, wait, "LEFT", "RIGHT"),
                ("LREM", wait, number, job),
                ("RPOP", wait),
                ("LTRIM", active, 0, number),
                ("LSET", wait, number, job),
                ("RENAME", active, wait),
                ("LINSERT", wait, "BEFORE", job, other),
                ("ZADD", failed, number, job, 1, other),
                ("ZREM", failed, job, other),
                ("ZPOPMIN", failed),
                ("DEL", active),
                ("ZREMRANGEBYRANK", failed, 0, number),
                ("ZREMRANGEBYSCORE", failed, "-inf", number),
            ]
        )
        reply = backup_env.server.call(*command)
        if (reply and reply != -1 and not isinstance(reply, ErrorReply)) or command[0] == "ZADD":
            args = [str(word).encode() for word in command]  # only changes are replicated
            model.apply((0, args[0], args))
        for verb, key in (("LLEN", wait), ("LLEN", active), ("ZCARD", failed)):
            assert model.count_jobs(0, key.encode()) == backup_env.server.call(verb, key), command


@pytest.mark.pure
def test_parts_of_the_index_are_pruned_with_their_stream():
    old = "20260101T000000.000Z-aaaaaaaa"
    kept = "20260102T000000.000Z-bbbbbbbb"
    chain = Chain(kept, (StreamPosition(1, 10, 1), StreamPosition(9, 500, 2)), ())
    names = [
        layout.index_name(*entry) for entry in ((old, 9), (kept, 10), (kept, 400), (kept, 600))
    ]
    assert retention.find_expired_objects(names, [chain], 2) == tuple(names[:2])
    assert retention.find_expired_objects(names[:1], [chain], 2) == tuple(names[:1])


@pytest.mark.slow
def test_large_store_is_listed_rarely_except_after_a_flush(backup_env, tmp_path):
    seed_jobs(backup_env.server, "mails", 3)
    segments.open_for_writing(backup_env.store)
    for number in range(900):
        (tmp_path / "store" / f"other-{number}").touch()
    store = CountingStore(open_store(backup_env.address))
    with archiving(backup_env.server, store) as archiver:
        archiver.next(InSync)
    store.listings.clear()
    needs = []
    watch = ChainMonitor(
        store, segments.load_chains(backup_env.store)[0], 10, keep_up=lambda: not needs
    )
    for _check in range(5):
        watch.check(1)
    assert len(store.listings) == 1
    needs.append("a flush")
    watch.check(1)
    assert len(store.listings) == 2

    with archiving(backup_env.server, store, known=True, watch=0.05) as archiver:
        archiver.next(InSync)
        backup_env.server.call("FLUSHALL")
        assert "3 jobs" in archiver.next(DataLossDetected).what


@pytest.mark.slow
@pytest.mark.pure
def test_repeated_merges_keep_every_segment(tmp_path):
    store = open_store(str(tmp_path))
    name = "20260101T000000.000Z-aaaaaaaa"
    merging = SegmentMerger(store, at_once=2, kept_seconds=0)
    previous = ""
    for number in range(1, 2 * BATCH_SIZE + 4):
        head = StreamSegmentHeader(
            number=number,
            history="a" * 40,
            start=number,
            end=number + 1,
            db=0,
            time_ms=number,
            previous=previous,
            size=1,
        )
        content, previous = segments.pack_segment(head, b"x")
        position = StreamPosition(number, number, number)
        store.create(f"{name}/{SegmentObject(position)}", content)
        merging.add(name, position, content)
    (chain,) = layout.group_chains(store.objects())
    assert [segment.count for segment in chain.segments] == [2 * BATCH_SIZE, 2, 1]
    assert len(store.objects()) == 3
    stored_segments = segments.read_chained(
        store, chain, objects=chain.segments, number=1, before=ChainEnd(1, "")
    )
    assert len([*stored_segments]) == 2 * BATCH_SIZE + 3
