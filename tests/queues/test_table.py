"""Tests for `sturdis queues` and `sturdis queues show` with each BullMQ version."""

import asyncio
import json
import shlex
from typing import Any

import pytest
from bullmq import Queue, Worker

from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.model import address
from sturdis.queues import queue_reader, table
from tests.support.clusters import running_cluster
from tests.support.queue_samples import COUNTS, RECORDED
from tests.support.running import SERVERS, STURDIS, error_code, sturdis
from tests.support.servers import LOOPBACK, Server, start_server
from tests.support.terminals import measure_lines, run_in_terminal

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with start_server(tmp_path_factory.mktemp("server") / "data") as server:
        for line in RECORDED:
            server.call(*shlex.split(line))
        server.call("SET", b"\xff\xfe:\x80:id", "x")
        server.call("SET", "cart:42:id", "17")
        server.call("RPUSH", "cart:42:wait", "7")
        yield server


def url(server: Server, user: str = "", db: int = 0) -> str:
    return f"redis://{user}{LOOPBACK}:{server.port}/{db}"


def list_queues(*arguments: str) -> dict[str, dict[str, Any]]:
    result = sturdis("queues", *arguments, "--json")
    assert result.returncode == 0, result.stdout + result.stderr
    return {row["queue"]: row for row in json.loads(result.stdout)["queues"]}


def test_table_lists_exactly_the_queues_of_every_release(server):
    report = list_queues(url(server))
    assert report.keys() == COUNTS.keys()
    for name, counts in COUNTS.items():
        waiting = sum(counts.get(state, 0) for state in ("waiting", "paused", "prioritized"))
        due = report[name]["waiting"] - waiting
        assert report[name]["delayed"] == counts.get("delayed", 0) - due, name
        assert report[name]["failed"] == counts.get("failed", 0)
        assert report[name]["paused"] == name.endswith("paused")


def test_restricted_user_sees_what_is_unknown(server):
    readable = "~bull:bullmq6-waiting:*"
    server.call("ACL", "SETUSER", "some", "on", ">x", readable, "+@read", "+@connection", "+eval")
    server.call("ACL", "SETUSER", "plain", "on", ">x", readable, "+@read", "+ping", "+select")
    for user in ("some", "plain"):
        result = sturdis("queues", url(server, f"{user}:x@"), "--json")
        assert result.returncode == 0, result.stdout
        report = json.loads(result.stdout)
        assert [row["queue"] for row in report["queues"]] == ["bullmq6-waiting"], user
        assert report["queues"][0]["waiting"] == 1
        assert report["unreadable"] >= len(COUNTS) - 1
    assert report["queues"][0]["workers"] is None
    server.call("ACL", "SETUSER", "blind", "on", ">x", "+ping")
    assert error_code(sturdis("queues", url(server, "blind:x@"))) == "target.not_allowed"


def test_long_name_is_not_truncated_in_a_pipe_and_widens_no_other_row(server):
    name = "a" * 300 + "\x1b[2J\n"
    server.call("HSET", f"bull:{name}:meta", "version", "bullmq:6.7.0")
    try:
        lines = sturdis("queues", url(server)).stdout.splitlines()
    finally:
        server.call("DEL", f"bull:{name}:meta")
    head, *rows = lines[2 : lines.index("", 2)]
    assert head.split() == [
        "QUEUE", "WAITING", "ACTIVE", "DELAYED", "FAILED", "OLDEST", "RUNNING", "IN/S", "OUT/S",
        "WORKERS", "PARENTS",
    ]  # fmt: skip
    assert len(rows) == len(COUNTS) + 1
    assert {len(row.split()) for row in rows} == {len(head.split())}
    (long,) = (row for row in rows if len(row) > 120)
    assert long.split()[0] == "a" * 300 + r"\x1b[2J\n"
    assert all(line.isprintable() for line in lines)


@pytest.mark.parametrize("columns", [80, 120])
def test_table_fits_the_terminal_with_all_its_columns(tmp_path, columns):
    base = "bull:" + "a-long-name-" * 8
    with start_server(tmp_path) as server:
        server.call("HSET", f"{base}:meta", "version", "bullmq:6.7.0")
        server.call("HSET", f"{base}:1", "timestamp", 1000, "processedOn", 1000)
        server.call("LPUSH", f"{base}:active", 1)
        server.call("ZADD", f"{base}:waiting-children", 1, 2)
        status, written = run_in_terminal([*STURDIS, "queues", url(server)], columns=columns)
    lines = measure_lines(written)
    head, row = [*lines][2:4]
    assert status == 0
    assert head.split()[6] == "RUNNING"
    assert head.split()[-1] == "PARENTS"
    assert len(row.split()) == len(head.split())
    assert max(lines.values()) <= columns


async def work(address: str, prefix: str) -> None:
    """Let one job of three fail in each of two ways."""
    queue = Queue("seen", {"connection": address, "prefix": prefix})
    options = {"connection": address, "prefix": prefix, "autorun": False}
    worker = Worker("seen", None, options)
    await queue.addBulk([{"name": "mail", "data": {}} for _ in range(6)])
    for number in range(6):
        job = await worker.getNextJob("token")
        if number % 3:
            await job.moveToFailed(Exception(f"no route to 10.0.0.{number}"), "token")
        else:
            await job.moveToCompleted("done", "token")
    await worker.close(force=True)
    await queue.close()


@pytest.mark.parametrize(("prefix", "name"), [("bull", "seen"), ("", ":seen")])
def test_one_queue_is_shown_with_the_reasons_of_its_failures(server, prefix, name):
    address = url(server, db=3)
    asyncio.run(work(address, prefix))
    queues = json.loads(sturdis("queues", address, "--json").stdout)["queues"]
    assert ("seen", prefix) in {(row["queue"], row["prefix"]) for row in queues}
    result = sturdis("queues", "show", name, "--target", address, "--json")
    report = json.loads(result.stdout)
    assert {state: jobs for state, jobs in report["jobs"].items() if jobs} == {
        "completed": 2,
        "failed": 4,
    }
    assert [(group["jobs"], group["reason"]) for group in report["failures"]] == [
        (4, "no route to 10.0.0.5")
    ]
    assert len(report["slowest"]) == 2
    text = sturdis("queues", "show", name, "--target", address).stdout
    assert "no route to 10.0.0.5" in text
    assert "No workers connected" in text
    missing = sturdis("queues", "show", "nowhere", "--target", address)
    assert error_code(missing) == "usage"


@pytest.mark.slow
@pytest.mark.parametrize("program", SERVERS)
def test_all_queues_of_a_cluster_node_are_in_the_table(program, tmp_path):
    """A script may read keys of one slot alone there."""
    with (
        running_cluster(tmp_path, program, masters=1) as (server,),
        RedisConnection(address.parse(url(server))) as conn,
    ):
        for name in ("orders", "reports", "mails"):
            conn.call("HSET", f"{{{name}}}:{name}:meta", "opts.maxLenEvents", 10_000)
        assert list_queues(url(server)).keys() == {"orders", "reports", "mails"}


def test_column_gaps_shrink_before_a_name_is_shortened(tmp_path):
    name = "customer-notifications"
    with start_server(tmp_path) as server:
        server.call("HSET", f"bull:{name}:meta", "version", "bullmq:6.7.0")
        _status, written = run_in_terminal([*STURDIS, "queues", url(server)], columns=80)
    assert name in written


def test_rejected_duplicates_count_as_neither_added_nor_finished(tmp_path):
    async def add_jobs():
        queue = Queue("mails", {"connection": url(server)})
        for number in range(30):
            await queue.add("job", {}, {"jobId": f"order-{number % 10}"})
        await queue.close()

    with start_server(tmp_path / "data") as server:
        server.call("HSET", "bull:mails:meta", "opts.maxLenEvents", 10000)
        with RedisConnection(address.parse(url(server))) as conn, Masters(conn) as masters:
            names = queue_reader.find_queue_names(masters)
            before = queue_reader.read_queues(masters, names)
            asyncio.run(add_jobs())
            after = queue_reader.read_queues(masters, names, before)
    (row,) = table.build_rows(after, before)
    assert (round(row.added * (after.at - before.at)), row.finished) == (10, 0)


@pytest.mark.parametrize("command", ["show", "find"])
@pytest.mark.parametrize(("prefixes", "exit_code"), [(["shop"], 0), (["shop", "mail"], 2)])
def test_reading_finds_a_unique_name_without_its_prefix(tmp_path, command, prefixes, exit_code):
    with start_server(tmp_path / "data") as server:
        for prefix in prefixes:
            server.call("HSET", f"{prefix}:events:meta", "opts.maxLenEvents", 10000)
            server.call("SET", f"{prefix}:events:id", 1)
        assert sturdis("queues", command, url(server), "events").returncode == exit_code
        assert sturdis("queues", "pause", url(server), "events", "--yes").returncode == 2
