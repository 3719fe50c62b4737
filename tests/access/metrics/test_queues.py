"""Compares our queue metrics with the counts that BullMQ reports."""

import asyncio
import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from bullmq import FlowProducer, Queue, Worker

from sturdis.access.metrics import samples
from sturdis.access.metrics.source import MetricsSource
from sturdis.access.redis.client import RedisConnection
from sturdis.model import address
from sturdis.model.address import Address
from sturdis.model.bullmq.keys import STATES
from tests import tiers
from tests.support.running import SERVERS, run_local_server
from tests.support.scrapes import ScrapeResult, read, scrape, scrape_source
from tests.support.servers import LOOPBACK, Server, TcpProxy, start_server, wait_until

ODD_NAME = 'with "quotes", \\ and ü'
QUOTED_NAME = 'with"quotes"and\\'  # Python's worker puts it into its client name: no spaces
HOUR_MS = 3_600_000


async def fill(url: str, prefix: str, name: str) -> dict[str, int]:
    """Bring jobs into every state, and give BullMQ's own count of them."""
    options = {"connection": url, "prefix": prefix}
    queue = Queue(name, options)
    flows = FlowProducer(url, {"prefix": prefix})
    worker = Worker(name, None, {**options, "autorun": False})
    await queue.addBulk([{"name": "job", "data": {}} for _ in range(9)])
    for end in ("completed", "completed", "failed", "active"):
        job = await worker.getNextJob("token")
        if end == "completed":
            await job.moveToCompleted("done", "token")
        elif end == "failed":
            await job.moveToFailed(Exception("no"), "token")
    for _ in range(4):
        await queue.add("job", {}, {"delay": HOUR_MS})
    for _ in range(6):
        await queue.add("job", {}, {"priority": 3})
    child = {"name": "child", "queueName": name}
    await flows.add({"name": "parent", "queueName": name, "children": [child, child]})
    counts: dict[str, int] = await queue.getJobCounts()
    await worker.close(force=True)
    await flows.close()
    await queue.close()
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_counts_match_python_bullmq(server):
    with run_local_server("--ephemeral", "--server", server) as up:
        expected = {
            prefix: asyncio.run(fill(up.url, prefix, name))
            for prefix, name in (("bull", "mails"), ("{b}:team", QUOTED_NAME))
        }
        ours = scrape(up.ready["metrics"])
    assert expected["bull"] == {
        "active": 1,
        "completed": 2,
        "delayed": 4,
        "failed": 1,
        "prioritized": 6,
        "waiting": 7,
        "waiting-children": 1,
    }
    mails = ours.states(prefix="bull", queue="mails")
    assert mails == {**expected["bull"], "paused": 0}
    assert ours.states(prefix="{b}:team", queue=QUOTED_NAME) == mails


IN_NODE = """
import { FlowProducer, Queue, Worker } from 'bullmq';

const [port, name] = process.argv.slice(2);
const connection = { host: '127.0.0.1', port: Number(port), maxRetriesPerRequest: null };
const queue = new Queue(name, { connection });
const flows = new FlowProducer({ connection });
const worker = new Worker(name, null, { connection, metrics: { maxDataPoints: 60 } });
await queue.addBulk(Array.from({ length: 9 }, () => ({ name: 'job', data: {} })));
for (const end of ['completed', 'completed', 'failed', 'active']) {
  const job = await worker.getNextJob('token');
  if (end === 'completed') await job.moveToCompleted('done', 'token', false);
  if (end === 'failed') await job.moveToFailed(new Error('no'), 'token', false);
}
for (let i = 0; i < 4; i++) await queue.add('job', {}, { delay: 3600000 });
for (let i = 0; i < 6; i++) await queue.add('job', {}, { priority: 3 });
const child = { name: 'child', queueName: name };
await flows.add({ name: 'parent', queueName: name, children: [child, child, child] });
await queue.pause();
console.log(JSON.stringify(await queue.exportPrometheusMetrics()));
await Promise.all([worker.close(), flows.close(), queue.close()]);
"""


def get_node_metrics(url: str, name: str, folder: Path) -> ScrapeResult:
    """Fill a queue in Node, and read what BullMQ exports of it."""
    packages = Path(__file__).parents[3] / "examples/bullmq/node_modules"
    (folder / "node_modules").symlink_to(packages)
    (folder / "fill.mjs").write_text(IN_NODE)
    port = str(address.parse(url).port)
    result = subprocess.run(
        [tiers.program("node"), "fill.mjs", port, name],
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return read(json.loads(result.stdout) + "\n")


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.tier("node")
@pytest.mark.parametrize("server", SERVERS)
def test_metrics_match_node_bullmq(server, tmp_path):
    with run_local_server("--ephemeral", "--server", server) as up:
        theirs = get_node_metrics(up.url, ODD_NAME, tmp_path)
        ours = scrape(up.ready["metrics"])
    counted = [labels for name, labels in theirs.values if name == "bullmq_job_count"]
    assert len(counted) == len(STATES) - 1, "all but paused"
    bull = frozenset({("prefix", "bull")})
    for labels in counted:
        value = theirs.values["bullmq_job_count", labels]
        assert ours.values["bullmq_job_count", labels | bull] == value, labels
    assert ours.kinds["bullmq_job_count"] == theirs.kinds["bullmq_job_count"]
    assert theirs.states(queue=ODD_NAME)["waiting"] > 0
    assert ours.value("bullmq_queue_paused", prefix="bull", queue=ODD_NAME) == 1


@contextmanager
def source(server: Server, **options: float) -> Iterator[MetricsSource]:
    """Read the metrics of a server without an `up`."""
    with closing(MetricsSource(Address(LOOPBACK, server.port), **options)) as reader:
        yield reader


MAILS = {"prefix": "bull", "queue": "mails"}
SETTINGS = ("HSET", "bull:mails:meta", "opts.maxLenEvents", "10000")


@pytest.mark.tier("embedded")
def test_counts_legacy_paused_list(tmp_path):
    with start_server(tmp_path / "data") as server, source(server) as reader:
        server.call("HSET", "bull:mails:meta", "paused", 1, "version", "bullmq:5.81.5")
        server.call("RPUSH", "bull:mails:paused", "2", "1")
        server.call("HSET", "bull:mails:1", "timestamp", 1_000)
        ours = scrape_source(reader)
    assert ours.states(**MAILS) == {state.name: 0 for state in STATES} | {"paused": 2}
    assert ours.value("bullmq_queue_paused", **MAILS) == 1
    assert ours.value("bullmq_oldest_waiting_job_age_seconds", **MAILS) > 1_000_000_000


@pytest.mark.tier("embedded")
def test_queue_that_old_bull_has_resumed_is_not_paused(tmp_path):
    with start_server(tmp_path / "data") as server, source(server) as reader:
        server.call("HSET", "bull:mails:meta", "paused", 1)
        server.call("SET", "bull:mails:id", 2)
        ours = scrape_source(reader)
    assert ours.value("bullmq_queue_paused", **MAILS) == 0


@pytest.mark.tier("embedded")
def test_reports_overdue_jobs_and_event_stream_length(tmp_path):
    with start_server(tmp_path / "data") as server, source(server) as reader:
        server.call(*SETTINGS)
        just_now = (int(time.time() * 1000) - 1) * 4096
        server.call("ZADD", "bull:mails:delayed", 1_000 * 4096, "1", "+inf", "2", just_now, "3")
        for _ in range(5):
            server.call("XADD", "bull:mails:events", "*", "event", "added")
        ours = scrape_source(reader)
    assert ours.states(**MAILS)["delayed"] == 3
    assert ours.value("bullmq_overdue_delayed_jobs", **MAILS) == 2
    assert ours.value("bullmq_events_stream_length", **MAILS) == 5
    assert ours.value("bullmq_oldest_waiting_job_age_seconds", **MAILS) == 0


@pytest.mark.tier("embedded")
def test_tolerates_queue_keys_of_the_wrong_type(tmp_path):
    with start_server(tmp_path / "data") as server, source(server) as reader:
        for part in ("meta", "wait", "events", "delayed", "paused"):
            server.call("SET", f"bull:mails:{part}", "x")
        server.call("SET", "bull:mails:id", "x")
        server.call("ZADD", "bull:mails:failed", 1, "1")
        server.call("HSET", "bull:mails:1", "opts", "{}", "timestamp", "1")
        server.call("SET", "user:42:id", "x")
        server.call("HSET", "article:7:meta", "version", "3")
        server.call("SET", b"bull:\xff:id", "x")
        ours = scrape_source(reader)
    assert ours.value("redis_up") == 1
    assert ours.states(**MAILS) == {
        "active": 0,
        "completed": 0,
        "failed": 1,
        "prioritized": 0,
        "waiting-children": 0,
    }
    assert {dict(labels)["queue"] for labels in ours.get_label_sets("bullmq_job_count")} == {
        "mails"
    }


@pytest.mark.tier("embedded")
def test_next_search_sees_added_and_removed_queues(tmp_path):
    with start_server(tmp_path / "data") as server, source(server, search_seconds=0.05) as reader:
        assert scrape_source(reader).states(**MAILS) == {}
        server.call(*SETTINGS)
        server.call("LPUSH", "bull:mails:wait", "1")
        wait_until(
            lambda: scrape_source(reader).states(**MAILS).get("waiting") == 1, "the new queue"
        )
        server.call("LPUSH", "bull:mails:wait", "2")
        assert scrape_source(reader).states(**MAILS)["waiting"] == 2, "counted anew at every scrape"
        server.call("DEL", "bull:mails:wait", "bull:mails:meta")
        wait_until(lambda: scrape_source(reader).states(**MAILS) == {}, "the end of the queue")


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_scrapes_do_not_scan_keys(tmp_path):
    with start_server(tmp_path / "data") as server, source(server, search_seconds=600) as reader:
        with RedisConnection(Address(LOOPBACK, server.port)) as conn:
            conn.call_all([("SET", f"key:{number}", "x") for number in range(20_000)])
        server.call(*SETTINGS)
        server.call("LPUSH", "bull:mails:wait", "1")
        wait_until(lambda: scrape_source(reader).states(**MAILS) != {}, "the queue")
        reader.close()  # ends the search, so that only scrapes ask from here on
        walked = server.info("commandstats")["cmdstat_scan"]
        for _ in range(5):
            assert scrape_source(reader).states(**MAILS)["waiting"] == 1
        assert server.info("commandstats")["cmdstat_scan"] == walked


class SlowSearch(TcpProxy):
    """Makes each step of a search take as long as on a server that is busy."""

    def asks(self, sent: bytes) -> None:
        if b"SCAN" in sent:
            time.sleep(0.05)


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_queues_are_shown_while_the_first_search_is_under_way(tmp_path):
    with start_server(tmp_path / "data") as server, SlowSearch(server.port) as proxy:
        with RedisConnection(Address(LOOPBACK, server.port)) as conn:
            conn.call_all([("SET", f"key:{n}", "x") for n in range(100_000)])  # 100 steps
            conn.call_all([("HSET", f"bull:{n}:meta", *SETTINGS[2:]) for n in range(1_000)])
        with closing(MetricsSource(Address(LOOPBACK, proxy.port))) as reader:
            wait_until(lambda: "bullmq_queue_paused" in scrape_source(reader).kinds, "a queue")
            steps = server.info("commandstats")["cmdstat_scan"]
    assert int(steps.split("calls=")[1].split(",")[0]) < 90


@pytest.mark.tier("embedded")
def test_omits_the_test_queue_of_verify():
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        up.cli("HSET", "sturdis:verify:5f1c:probe:meta", "version", "bullmq:6.7.0")
        up.cli("HSET", "bull:mails:meta", "version", "bullmq:6.7.0")
        ours = scrape(up.ready["metrics"])
    assert {dict(labels)["queue"] for labels in ours.get_label_sets("bullmq_job_count")} == {
        "mails"
    }


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_reports_number_of_queues_over_limit(tmp_path):
    with start_server(tmp_path / "data") as server, source(server) as reader:
        server.call_all(
            ("HSET", f"bull:{n}:meta", *SETTINGS[2:]) for n in range(samples.MAX_QUEUES + 2)
        )
        wait_until(lambda: scrape_source(reader).value("bullmq_queues_searched") == 1, "the search")
        ours = scrape_source(reader)
    assert ours.value("bullmq_queues_left_out") == 2
    assert len(ours.get_label_sets("bullmq_queue_paused")) == samples.MAX_QUEUES


def test_reports_number_of_unscanned_keys(tmp_path):
    with (
        start_server(tmp_path / "data") as server,
        closing(MetricsSource(Address(LOOPBACK, server.port))) as source,
    ):
        server.call_all([("SET", "here", 1), ("SELECT", 4), ("MSET", "a", 1, "b", 2)])
        wait_until(lambda: samples.SEARCH_COMPLETE(1) in source.read(), "the search")
        assert samples.KEYS_NOT_SEARCHED(2) in source.read()
