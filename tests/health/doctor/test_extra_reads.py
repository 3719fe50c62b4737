"""What `doctor` reads from backlogs, replicas, shared servers and slow servers."""

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from bullmq import Queue
from msgspec.structs import replace

from sturdis.access.redis.client import RedisConnection
from sturdis.health.doctor import run
from sturdis.health.doctor.facts import QueueSample
from sturdis.health.doctor.observe import backlog, key_check, queues
from sturdis.health.doctor.observe.server import sample_server
from sturdis.model import address
from sturdis.model.spec import Spec
from tests.support.answers import render_output
from tests.support.examining import SETTINGS, add, get_finding
from tests.support.faults import url_of
from tests.support.live_facts import MAILS, make_running_server, queue
from tests.support.servers import start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data", *SETTINGS) as started:
        yield started


def connect(server):
    return RedisConnection(address.parse(url_of(server)))


@pytest.mark.parametrize(("size", "compared"), [(1, 60), (100_000, 20)])
def test_counts_copies_within_the_size_limit(server, size, compared):
    tasks = random.Random(size).choices(range(25), k=60)  # noqa: S311

    async def add_tasks():
        producer = Queue("mails", {"connection": url_of(server)})
        for task in tasks:
            await producer.add("job", {"task": task, "text": "x" * size})
        await producer.close()

    asyncio.run(add_tasks())
    with connect(server) as conn:
        (sample,) = backlog.add_backlog_contents(
            conn, queue(QueueSample(MAILS, {"waiting": 60, "active": 1}))
        )
    assert sample.backlog.compared == compared
    assert sample.backlog.copies == compared - len(set(tasks[-compared:]))


def test_finds_all_orphaned_jobs_among_cache_keys(server):
    asyncio.run(add(url_of(server), 51))
    server.call("LTRIM", "bull:mails:wait", 0, 0)
    for job in range(1, 52):
        server.call("HSET", f"bull:mails:{job}", "timestamp", 1_700_000_000_000)
    server.call("EVAL", "for n = 1, 60000 do redis.call('SET', 'cache:' .. n, n) end", 0)
    with connect(server) as conn:
        check, _memory = key_check.check_sample(conn, queues.search(conn))
    counts = {problem.ids[1]: problem.count for problem in check.problems}
    assert counts["jobs.orphaned"] == 50


@pytest.mark.slow
def test_reports_clients_that_write_to_a_replica(server, tmp_path):
    server.call("CONFIG", "SET", "repl-diskless-sync-delay", 0)
    with (
        start_server(tmp_path / "replica") as replica,
        connect(replica) as conn,
        ThreadPoolExecutor() as pool,
    ):
        replica.call("REPLICAOF", "127.0.0.1", server.port)
        wait_until(lambda: b"link_status:up" in replica.call("INFO"), "the replica has synced")
        wait_until(lambda: b"state=online" in server.call("INFO"), "the master lists the replica")
        conn.call("CLIENT", "SETNAME", "producer")
        report = pool.submit(run.doctor, url_of(server))

        def write_until_reported():
            conn.call("EVAL", "return redis.call('INCR', KEYS[1])", 1, "bull:mails:id")
            return report.done()

        wait_until(write_until_reported, "doctor has finished")
    assert str(replica.port) in get_finding(report.result(), "clients.replica").seen
    assert report.result().job_health == "trouble"


@pytest.mark.slow
def test_reports_a_timeout_as_a_problem(tmp_path):
    with start_server(tmp_path / "data") as server:
        server.call("CLIENT", "PAUSE", 60_000)
        activity = sample_server(address.parse(url_of(server)))
    result = run.diagnose_server(Spec(), replace(make_running_server(), activity=activity))
    assert get_finding(result, "server.slow").is_active_problem
    assert "no problems" not in render_output(result)
