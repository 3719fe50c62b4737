"""What `doctor` finds out of place among BullMQ's jobs on a real server."""

import asyncio
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.examining import SETTINGS, add, examined, ids, told
from tests.integration.faults import url_of
from tests.integration.servers import Server, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with start_server(tmp_path / "data", *SETTINGS) as server:
        yield server


def test_jobs_of_a_queue_that_was_rolled_back_are_found_and_put_right(server):
    asyncio.run(add(url_of(server), 9))
    for command in (
        ("SET", "bull:mails:id", 3),
        ("LREM", "bull:mails:wait", 0, "1"),
        ("DEL", "bull:mails:6"),
        ("LPUSH", "bull:mails:wait", "5"),
        ("ZADD", "bull:mails:repeat", 1, "report::::0 1 * * *"),
        ("RPOPLPUSH", "bull:mails:wait", "bull:mails:paused"),
        ("HSET", "bull:mails:meta", "paused", 1),
        ("RPOPLPUSH", "bull:mails:wait", "bull:mails:active"),
    ):
        server.call(*command)
    found = examined(server)
    assert ids(found) == {
        "ids.behind", "jobs.orphaned", "jobs.missing", "jobs.twice", "repeat.legacy",
        "bullmq.formats", "jobs.stalled", "queue.paused",
    }  # fmt: skip
    assert [one.id for one in found.found][:2] == ["ids.behind", "jobs.stalled"]
    assert "sampled jobs: 1" in told(found, "jobs.orphaned").seen
    words = told(found, "ids.behind").do.split(" cli ")[1].split()
    server.call(*words[words.index("incrby") :])
    for _time in range(2):  # as people do who are not sure that it worked
        type_removal(server, told(found, "jobs.twice").do)
        type_removal(server, told(found, "jobs.missing").do)
        server.call("HSET", "bull:mails:6", "data", "{}")
        server.call("LREM", "bull:mails:wait", 0, "6")
        server.call("LPUSH", "bull:mails:wait", "6")
    waiting = server.call("LRANGE", "bull:mails:wait", 0, -1)
    assert isinstance(waiting, tuple)
    assert [waiting.count(job) for job in (b"5", b"6")] == [1, 1]
    assert not {"ids.behind", "jobs.twice", "jobs.missing"} & set(ids(examined(server)))


def test_a_numeric_id_that_a_client_chose_sets_no_counter_back(server):
    """As Bull and BullMQ 1 to 4 allow: an order's number, for example."""
    asyncio.run(add(url_of(server), 3))
    server.call("HSET", "bull:mails:6000001", "data", "{}", "opts", '{"jobId":"6000001"}')
    server.call("LPUSH", "bull:mails:wait", "6000001")
    assert "ids.behind" not in ids(examined(server))
    server.call("HSET", "bull:mails:6000001", "opts", "{}")
    assert "ids.behind" in ids(examined(server))


def type_removal(server: Server, advice: str) -> None:
    words = shlex.split(advice.partition("    ")[0])
    server.call(*words[words.index("eval") :])


def test_ids_that_no_counter_gave_are_no_reason_to_raise_it(server):
    asyncio.run(add(url_of(server), 2))
    for given in ("20261125205117000", "9" * 5000):
        server.call("HSET", f"bull:mails:{given}", "data", "{}")
        server.call("LPUSH", "bull:mails:wait", given)
    for command in (  # as BullMQ Pro keeps the job of a group
        ("HSET", "bull:mails:groups-job", "timestamp", 1, "opts", '{"group":{"id":"a"}}'),
        ("LPUSH", "bull:mails:groups:a", "groups-job"),
        ("ZADD", "bull:mails:groups", 1, "a"),
    ):
        server.call(*command)
    found = examined(server)
    assert ids(found) == {"workers.none"}
