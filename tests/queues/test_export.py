"""`queues export` saves whole queues while they are in use, and `queues restore` revives them."""

import contextlib
import json
import subprocess
from collections import Counter

import pytest

from sturdis.access.bullmq.lists import ListScanner
from sturdis.access.connect.server import at_address
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.data.archive.exports import export_creation
from sturdis.data.archive.stores.opening import open_store
from sturdis.errors import OutputError
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from sturdis.queues.export_run import export
from tests import tiers
from tests.support import SUPPORT, empty_server
from tests.support.queue_exports import add, dump_exported_keys, queues, restore_file
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, wait_until

pytestmark = pytest.mark.tier("embedded")

PACKAGES = ["bullmq", "bullmq-5", "bullmq-4", "bull"]

started = empty_server.started
conn = empty_server.conn


@contextlib.contextmanager
def run_node(conn, package, task):
    script = SUPPORT / "exporting.mjs"
    command = [tiers.program("node"), str(script), str(conn.address.port), package, task]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def read_records(file, kind="job"):
    lines = map(json.loads, file.read_text().splitlines())
    return [line for line in lines if line.get("kind", "job") == kind]


def work_until(conn, package, wanted):
    with run_node(conn, package, "work") as workers:
        seen = Counter()
        while wanted - seen:
            line = workers.stdout.readline()
            assert line, seen
            seen[line.strip()] += 1


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("package", PACKAGES)
def test_restored_queues_are_identical_and_work(conn, package, tmp_path):
    with run_node(conn, package, "fill") as filling:
        assert filling.wait() == 0
    before = dump_exported_keys(conn)
    assert export(conn, tmp_path / "all").tally.idle_schedulers == 0
    conn.call("FLUSHALL")
    restore_file(conn, tmp_path / "all")
    assert dump_exported_keys(conn) == before
    assert restore_file(conn, tmp_path / "all").back == 0
    flows = {} if package == "bull" else {"leaf 0": 3, "middle 2": 1, "root 2": 1}
    work_until(conn, package, Counter({"plain 0": 3, "tick 0": 3, **flows}))


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("package", PACKAGES)
def test_every_job_is_exported_once_while_workers_move_it(conn, package, tmp_path):
    with run_node(conn, package, "churn") as churning:
        assert churning.stdout.readline() == "ready\n"
        states = set()
        if package != "bull":  # a queue that first appears during an export is not in it
            wait_until(lambda: conn.call("EXISTS", "other:parts:completed"), "a finished flow")

        def let_jobs_move(_jobs):
            last = conn.call("INFO", "commandstats").partition(b"cmdstat_evalsha:")[2][:20]
            wait_until(
                lambda: last not in conn.call("INFO", "commandstats"), "a script of a worker"
            )

        for attempt in range(50):
            if attempt >= 5 and len(states) >= 3:  # which states an export meets is chance
                break
            file = tmp_path / str(attempt)
            assert export(conn, file, progress=let_jobs_move).tally.idle_schedulers == 0
            jobs = {
                f"{job['prefix']}:{job['queue']}:{job['id']}": job for job in read_records(file)
            }
            assert len(jobs) == len(read_records(file))
            assert sum(job["id"].startswith("stays") for job in jobs.values()) == 600
            for job in jobs.values():
                states.add(job["state"])
                is_finished = job["state"] in ("completed", "failed")
                if package != "bull":  # whose retry of a completed job only deletes the field
                    assert ("finishedOn" in job["fields"]) == is_finished
                for child in job.get("dependencies", ()):
                    assert jobs[child]["state"] != "completed"
    assert "orphaned" not in states
    assert len(states) >= 3
    conn.call("FLUSHALL")
    assert restore_file(conn, file).back == len(jobs)
    if conn.call("HGET", "bull:mails:meta", "paused") or conn.call("GET", "bull:mails:meta-paused"):
        assert queues(conn, "resume", "mails").returncode == 0
    with run_node(conn, package, "work") as workers:
        ticks = 0
        while ticks < 5 or conn.call("EXISTS", "other:parts:waiting-children"):
            line = workers.stdout.readline()
            assert line
            ticks += line.startswith("tick")


def test_paging_skips_nothing_while_the_list_shifts(conn):
    conn.call("RPUSH", "list", *range(1000))
    walk = ListScanner(conn, "list", page=50)
    seen = []
    for step, page in enumerate(walk):
        seen += map(int, page)
        if step == 1:
            conn.call("LPUSH", "list", *range(2000, 2400))
        if step == 8:
            conn.call("LTRIM", "list", 700, -1)
    assert walk.is_complete
    assert seen == [*range(1000)]


def test_orphans_and_binary_data_round_trip(conn, tmp_path):
    add(conn, 1, data=b"\xff\x00")
    add(conn, 2, listed=False)
    conn.call("RPUSH", "bull:mails:1:logs", *range(1200))
    conn.call("SET", "bull:mails:id", 9)
    before = dump_exported_keys(conn)
    conn.call("SET", "bull:mails:de:leak", "gone")
    conn.call("ZADD", "bull:mails:groups:a", 1, "b")
    result = queues(conn, "export", "--output", tmp_path / "all")
    assert "1 orphaned" in result.stdout
    assert "skipped 1 unrecognized key" in result.stderr
    conn.call("FLUSHALL")
    assert (
        "will run again" in queues(conn, "restore", tmp_path / "all", "--yes", "--no-pause").stderr
    )
    assert dump_exported_keys(conn) == before


def add_to(conn, base, *ids):
    conn.call("HSET", base + b":meta", "version", "bullmq:6.7.0", "opts.maxLenEvents", 100)
    conn.call("SET", base + b":id", 9)
    for job in ids:
        conn.call("HSET", base + b":" + job, "name", "x", "opts", "{}", "timestamp", 1)
        conn.call("LPUSH", base + b":wait", job)


@pytest.mark.slow
def test_reports_that_are_not_utf8_are_listed_exported_removed_and_restored(conn, tmp_path):
    conn.call("FLUSHALL")
    for base in (b"bull:caf\xe9", b"bull:caf\xe8", b"\xff:mails"):
        add_to(conn, base, b"1", b"\xfe")
    before = dump_exported_keys(conn)
    listed = json.loads(queues(conn, "list", "--json").stdout.encode())["queues"]
    assert [row["queue"] for row in listed] == ["caf\udce8", "caf\udce9", "mails"]
    assert "6 jobs from 3 queues" in queues(conn, "export", "--output", tmp_path / "all").stdout
    conn.call("FLUSHALL")
    queues(conn, "restore", tmp_path / "all", "--yes", "--no-pause")
    assert dump_exported_keys(conn) == before
    queues(conn, "remove", "caf\udce9", "\udcfe", "--export", tmp_path / "one", "--yes")
    assert conn.call("LRANGE", b"bull:caf\xe9:wait", 0, -1) == (b"1",)
    queues(conn, "restore", tmp_path / "one", "--yes", "--no-pause")
    assert dump_exported_keys(conn) == before


def test_periodic_export_has_a_queue_whose_name_is_not_utf8(conn, tmp_path):
    add_to(conn, b"bull:caf\xe9", b"1", b"2")
    url = f"redis://{LOOPBACK}:{conn.address.port}"
    store = str(tmp_path / "store")
    export_creation.create_export(at_address(url), open_store(store), 3_600_000)
    conn.call("FLUSHALL")
    result = sturdis("restore", store, "--queue", "caf\udce9", "--into", url, "--yes")
    assert result.returncode == 0, result.stderr
    lists = (conn.call("LRANGE", b"bull:caf\xe9:" + part, 0, -1) for part in (b"wait", b"paused"))
    assert [job for entries in lists for job in entries] == [b"2", b"1"]


def test_reserved_words_as_ids_are_jobs_and_not_queues(conn, tmp_path):
    conn.call("FLUSHALL")
    add_to(conn, b"bull:mails", b"limiter", b"delay", b"priority", b"meta-paused")
    for name in ("id", "stalled-check", "meta-paused"):
        conn.call("SET", f"bull:mails:de:{name}", 1, "EX", 3600)
    before = dump_exported_keys(conn)
    assert "4 jobs from bull:mails" in queues(conn, "export", "--output", tmp_path / "all").stdout
    conn.call("FLUSHALL")
    queues(conn, "restore", tmp_path / "all", "--yes", "--no-pause")
    assert dump_exported_keys(conn) == before


def test_unreadable_keys_stop_an_export_only_if_they_name_a_queue(conn, tmp_path):
    add(conn, 1)
    conn.call("SET", "cache:user:1", "x")
    conn.call("ACL", "SETUSER", "app", "on", ">x", "~bull:*", "+@read", "+info", "+ping")
    with RedisConnection(Address(LOOPBACK, conn.address.port, username="app", password="x")) as app:
        assert export(app, tmp_path / "all").coverage.is_complete
        add_to(conn, b"other:mails", b"1")
        with pytest.raises(RefusedError):
            export(app, tmp_path / "part")


def test_read_only_user_exports_from_a_full_replica(conn, tmp_path):
    add(conn, 1, 2)
    conn.call("ACL", "SETUSER", "reader", "on", ">x", "~*", "+@read", "+info", "+ping")
    conn.call("CONFIG", "SET", "maxmemory", 1)
    conn.call("REPLICAOF", LOOPBACK, 1)
    try:
        with RedisConnection(
            Address(LOOPBACK, conn.address.port, username="reader", password="x")
        ) as reader:
            assert export(reader, tmp_path / "all").tally.jobs.total() == 2
    finally:
        conn.call("REPLICAOF", "NO", "ONE")
        conn.call("CONFIG", "SET", "maxmemory", 0)


def test_export_is_atomic_and_never_overwrites(conn, tmp_path):
    add(conn, 1)
    folder = tmp_path / "exports"
    folder.mkdir()

    def interrupt(_jobs):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        export(conn, folder / "all", progress=interrupt)
    assert not [*folder.iterdir()]
    with pytest.raises(OutputError):
        export(conn, folder / "all", progress=lambda _jobs: (folder / "all").write_text("mine"))
    assert [file.read_text() for file in folder.iterdir()] == ["mine"]


@pytest.mark.parametrize("missing", [1, -1], ids=["a job", "the end"])
def test_partial_export_is_restored_only_on_request(conn, tmp_path, missing):
    add(conn, 1, 2)
    export(conn, tmp_path / "all")
    lines = (tmp_path / "all").read_bytes().splitlines()
    del lines[missing]
    (tmp_path / "all").write_bytes(b"\r\n\r\n".join(lines))
    conn.call("FLUSHALL")
    assert "is an incomplete export" in queues(conn, "restore", tmp_path / "all", "--yes").stderr
    assert conn.call("DBSIZE") == 0
    assert queues(conn, "restore", tmp_path / "all", "--yes", "--skip-damaged").returncode == 0
    assert conn.call("LINDEX", "bull:mails:wait", 0) == b"2"


def test_restores_to_the_original_or_named_database(conn, tmp_path):
    add(conn, 1)
    conn.call("SELECT", 2)
    add(conn, 2)
    conn.call("SELECT", 0)
    assert "2 databases" in queues(conn, "export", "-o", tmp_path / "all").stdout
    queues(conn, "export", "-o", tmp_path / "two", db="/2")
    assert [job["id"] for job in read_records(tmp_path / "two")] == ["2"]
    conn.call("FLUSHALL")
    assert error_code(queues(conn, "restore", tmp_path / "all", "--yes", db="/3")) == "usage"
    moved = queues(conn, "restore", tmp_path / "all", "--yes", "--source-db", 2, db="/3")
    assert "from database 2, and will be restored into database 3" in moved.stderr
    restore_file(conn, tmp_path / "all")
    for db, job in ((3, b"2"), (2, b"2"), (0, b"1")):
        conn.call("SELECT", db)
        assert conn.call("LRANGE", "bull:mails:wait", 0, -1) == (job,)


def test_flow_with_conflicting_ids_is_restored_under_new_ids(conn, tmp_path):
    parent = json.dumps({"id": "1", "queueKey": "bull:mails"})
    add(conn, 1, listed=False, opts='{"jobId":"1"}')
    add(conn, 2, 3, parentKey="bull:mails:1", parent=parent)
    add(conn, 4)
    conn.call("ZADD", "bull:mails:waiting-children", 5, 1)
    conn.call("SADD", "bull:mails:1:dependencies", "bull:mails:2", "bull:mails:3")
    export(conn, tmp_path / "all", [Queue("bull", "mails")])
    conn.call("FLUSHALL")
    add(conn, 1, 2, timestamp=99)
    assert "mails 1" in queues(conn, "restore", tmp_path / "all", "--dry-run").stdout
    assert conn.call("EXISTS", "bull:mails:4") == 0
    result = queues(conn, "restore", tmp_path / "all", "--yes")
    assert "now has the same ID.\nSkipped 1 more job in the same flows" in result.stdout
    assert "--new-ids" in result.stdout
    assert [restore_file(conn, tmp_path / "all", new_ids=True).back for _ in range(2)] == [3, 0]
    actual = dump_exported_keys(conn)
    assert actual[b"bull:mails:1-1:dependencies"] == {b"bull:mails:2-1", b"bull:mails:3"}
    assert actual[b"bull:mails:3"][b"parentKey"] == b"bull:mails:1-1"
    assert json.loads(actual[b"bull:mails:2-1"][b"parent"])["id"] == "1-1"
    assert actual[b"bull:mails:1"][b"timestamp"] == b"99"
    assert actual[b"bull:mails:id"] == b"4"


def test_resumed_queue_is_not_paused_again(conn, tmp_path):
    add(conn, 1)
    conn.call("SET", "bull:mails:id", 1)
    conn.call("HSET", "bull:mails:meta", "paused", 1)
    export(conn, tmp_path / "all")
    conn.call("HDEL", "bull:mails:meta", "paused")
    assert restore_file(conn, tmp_path / "all").not_paused == [Queue("bull", "mails")]
    assert conn.call("HEXISTS", "bull:mails:meta", "paused") == 0


@pytest.mark.parametrize("is_busy", [False, True])
def test_queue_is_exported_without_the_queues_nested_under_its_name(conn, tmp_path, is_busy):
    for name, jobs in {"email": ["1"], "email:bulk": ["1", "order:7"]}.items():
        conn.call("SET", f"bull:{name}:id", 2)
        conn.call("LPUSH", f"bull:{name}:wait", *jobs)
        for job in jobs:
            conn.call("HSET", f"bull:{name}:{job}", "timestamp", 1, "data", "{}", "opts", "{}")
    conn.call("HSET", "bull:email:lost:7", "timestamp", 1, "data", "{}", "opts", "{}")

    def work(_jobs):
        if is_busy:
            conn.call("HINCRBY", "bull:email:bulk:1", "progress", 1)

    export(conn, tmp_path / "email", [Queue("bull", "email")], progress=work)
    states = {job["id"]: job["state"] for job in read_records(tmp_path / "email")}
    assert states == {"1": "waiting", "lost:7": "orphaned"}
