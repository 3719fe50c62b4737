"""The queues of a restore point are the same with and without the filter."""

import random
from contextlib import ExitStack

import pytest
import zstandard

from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.restore import run
from sturdis.data.restore.plan import Latest
from sturdis.data.restore.queue_fetching import QueueFetcher
from sturdis.data.restore.queue_filter import QueueFilter
from sturdis.errors import ArchiveError
from tests import matrix
from tests.support import round_trip
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.contents import DATABASES, read_value
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

PREFIXES = ("bull", "{tag}", "app:jobs", "", "cache")
FIXED_KEY_WRITES = ("HSET @meta a 1", "INCR @id", "LPUSH @wait 1", "ZADD @delayed 1 1")

CACHE_WRITES = (
    "SET cache:pages:#:other #",
    "SET cache:other:active #",
    "HSET other# a #",
    "MSET other:a:# 1 other:b:# 2",
    "RENAME other:a:# other:b:#",
    "PUBLISH news #",
)
MIXED_WRITES = (
    "HSET @# opts {} timestamp #",
    "SADD @#:dependencies @#",
    "SET @#:lock # PXAT 4102444800000",
    "SET sturdis:restore:spare #",
    "DEL other# @# @meta",
    "unlink @id other:a:#",
    "MSET other:a:# 1 @de:# #",
    "MSETEX 2 other:a:# 1 @de:# # PXAT 4102444800000",
    "RPUSH parked# # #",
    "RENAME parked# parked#",
    "RENAME parked# @paused",
    "RENAME @paused parked#",
    "RPOPLPUSH parked# @active",
    "SORT parked# STORE @#:logs",
    "COPY parked# @#:logs DB # REPLACE",
    "ZADD scores# # #",
    "ZUNIONSTORE @failed 2 scores# @delayed",
    "XGROUP CREATE @events group# 0 MKSTREAM",
    "MOVE @# #",
    "SWAPDB # #",
    "EVAL redis.call('incr','other')redis.call('rpush',ARGV[1],#) 0 @#:logs",
)


def generate_commands(generator, templates, count, bases=()):
    """Yield commands, in which # stands for a small number and @ for a queue."""
    choices = {"#": "012", "@": bases}
    for template in generator.choices(templates, k=count):
        yield "".join(generator.choice(choices.get(char, char)) for char in template).split()


def load_keys(store, fetcher=None):
    session = run.RestoreSession(run.RestoreRequest(str(store), Latest()), lambda _step: None)
    with run.temporary_server_at(session, fetcher=fetcher) as (_fetched, server):
        run.require_loaded(server)
        conn = server.conn
        keys = {}
        for db in DATABASES:
            conn.call("SELECT", db)
            for key in conn.call("KEYS", "*"):
                if not 0 <= conn.call("TTL", key) < 600:  # it could expire between two loads
                    keys[db, key.decode()] = read_value(conn, key), conn.call("PEXPIRETIME", key)
    return keys


def assert_same_queues(store, prefixes):
    everything = load_keys(store)
    filtered = load_keys(store, QueueFetcher(must_filter=True))
    needed = {key for key in everything if key[1].startswith(prefixes)}
    assert len(needed) > 10
    assert needed <= filtered.keys()
    assert filtered == {key: everything[key] for key in filtered}
    assert [name for _db, name in everything if "other" in name]
    assert not [name for _db, name in filtered if "other" in name]


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.thorough) for n in range(1, 8))]
)
@pytest.mark.parametrize("row", matrix.params(matrix.ALL_ROWS))
def test_generated_commands_restore_the_same_queues(tmp_path, row, seed):
    generator = random.Random(f"{row}{seed}")  # noqa: S311
    bases = [f"{prefix}:{name}:" for name in ("early", "{late}") for prefix in PREFIXES]
    store = open_store(str(tmp_path / "store"))

    def write(queues):
        for _batch in range(30):
            commands = [*generate_commands(generator, CACHE_WRITES + MIXED_WRITES, 10, queues)]
            if generator.randrange(2):
                commands = [("MULTI",), *commands, ("EXEC",)]
            live.call_all([("SELECT", generator.choice(DATABASES)), *commands])

    with start_server(
        tmp_path / "live", "--repl-diskless-sync-delay", "0", server=row.server
    ) as live:
        write(bases[: len(PREFIXES)])
        with archiving(live, store) as archiver:
            archiver.next(InSync)
            write(bases)
            live.call("FLUSHALL" if generator.random() < 0.2 else "FLUSHDB")
            write(bases)
            for base in bases:
                live.call_all([*generate_commands(generator, FIXED_KEY_WRITES, 1, [base])])
            wait_until_stored(live)
    assert_same_queues(store, (*bases, "sturdis:"))


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize(
    "package", ["bullmq", pytest.param("bull", marks=pytest.mark.tier("older-bullmq"))]
)
@pytest.mark.every_other
def test_generated_programs_restore_the_same_jobs(tmp_path, package):
    generator = random.Random(106)  # noqa: S311
    trial = round_trip.Trial("stream", package=package)
    steps = round_trip.Program(0).steps
    with ExitStack() as stack:
        env = round_trip.Stream(trial, tmp_path, stack)
        app = stack.enter_context(round_trip.application(trial, env.port))
        app("open", [{"name": f"p{n}", "seed": n, "steps": steps, "db": n % 2} for n in range(6)])
        for step in steps:
            if step == round_trip.BEFORE_BACKUP:
                stack.enter_context(env.backed_up())
            app("play", step, step + 1, round_trip.documented_limits(trial))
            env.servers[0].call_all([*generate_commands(generator, CACHE_WRITES, 20)])
        env.catch_up()
    assert_same_queues(env.store, ("{p",))


def back_up_jobs(folder, other_writes):
    store = open_store(str(folder / "store"))
    jobs = [("HSET", f"app:mails:{n}", "opts", "{}", "timestamp", 1) for n in range(500)]
    with start_server(folder / "live", *SETTINGS) as live:
        live.call_all([*jobs, ("INCR", "app:mails:id"), *other_writes])
        with archiving(live, store) as archiver:
            archiver.next(InSync)
    return store


@pytest.mark.parametrize(("db", "other_keys"), [(0, 0), (0, 1000), (1, 1000)])
def test_filters_only_if_there_is_other_data(tmp_path, db, other_keys):
    cache = [("SET", f"app:cache:{n}", 1) for n in range(other_keys)]
    store = back_up_jobs(tmp_path, [("SELECT", db), *cache])
    fetcher = QueueFetcher()
    assert len(load_keys(store, fetcher)) == 501
    assert fetcher.must_filter == bool(other_keys)


@pytest.mark.parametrize("damaged", [b"\x00\x04page\x04HTML", b"\x63\x04page\x04html"])
def test_detects_damage_in_an_omitted_key(tmp_path, damaged):
    store = back_up_jobs(tmp_path, [("SET", "page", "html")])
    (path,) = tmp_path.glob("store/*/*.rdb.zst")
    data = zstandard.decompress(path.read_bytes(), 1 << 20)
    path.write_bytes(zstandard.compress(data.replace(b"\x00\x04page\x04html", damaged)))
    with pytest.raises(ArchiveError, match="is damaged"):
        load_keys(store, QueueFetcher(must_filter=True))


def test_cache_counter_does_not_make_cache_keys_look_like_a_queue():
    keys = QueueFilter()
    assert keys.keeps_key(b"app:page:id", is_string=True)
    assert not keys.keeps_key(b"app:page:1", is_string=True)
    assert keys.keeps_key(b"app:page:2")
