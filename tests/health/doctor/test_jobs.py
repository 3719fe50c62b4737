"""Tests for detecting inconsistent BullMQ jobs on a real server."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.model.replies import decode_strings
from sturdis.model.report import Severity
from tests.support.examining import (
    SETTINGS,
    add,
    advised_commands,
    diagnose_target,
    get_finding,
    list_finding_ids,
    run_advised_commands,
)
from tests.support.faults import url_of
from tests.support.servers import Server, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with start_server(tmp_path / "data", *SETTINGS) as server:
        yield server


def test_finds_and_fixes_jobs_of_a_rolled_back_queue(server, tmp_path):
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
    report = diagnose_target(server)
    assert list_finding_ids(report) == {
        "ids.behind", "jobs.orphaned", "jobs.missing", "jobs.twice", "repeat.legacy",
        "bullmq.formats", "jobs.stalled", "queue.paused",
    }  # fmt: skip
    assert get_finding(report, "ids.behind").severity is Severity.CRITICAL
    run_advised_commands(advised_commands(get_finding(report, "jobs.orphaned").do)[0], tmp_path)
    for _time in range(2):  # as people do who are not sure that it worked
        run_advised_commands(get_finding(report, "jobs.twice").do, tmp_path)
    waiting = decode_strings(server.call("LRANGE", "bull:mails:wait", 0, -1))
    held = decode_strings(server.call("LRANGE", "bull:mails:paused", 0, -1))
    assert sorted((*waiting, *held)) == ["1", "2", "4", "5", "7", "8", "9"]
    assert not {"ids.behind", "jobs.twice", "jobs.missing", "jobs.orphaned"} & list_finding_ids(
        diagnose_target(server)
    )


@pytest.mark.slow
def test_custom_numeric_id_is_not_a_counter_rollback(server):
    """As Bull and BullMQ 1 to 4 allow: an order's number, for example."""
    asyncio.run(add(url_of(server), 3))
    server.call("HSET", "bull:mails:6000001", "data", "{}", "opts", '{"jobId":"6000001"}')
    server.call("LPUSH", "bull:mails:wait", "6000001")
    assert "ids.behind" not in list_finding_ids(diagnose_target(server))
    server.call("HSET", "bull:mails:6000001", "opts", "{}")
    assert "ids.behind" in list_finding_ids(diagnose_target(server))


def test_custom_ids_do_not_raise_the_counter(server):
    asyncio.run(add(url_of(server), 2))
    for job_id in ("20261125205117000", "9" * 5000):
        server.call("HSET", f"bull:mails:{job_id}", "data", "{}")
        server.call("LPUSH", "bull:mails:wait", job_id)
    for command in (  # as BullMQ Pro keeps the job of a group
        ("HSET", "bull:mails:groups-job", "timestamp", 1, "opts", '{"group":{"id":"a"}}'),
        ("LPUSH", "bull:mails:groups:a", "groups-job"),
        ("ZADD", "bull:mails:groups", 1, "a"),
    ):
        server.call(*command)
    report = diagnose_target(server)
    assert list_finding_ids(report) == {"workers.none", "groups.idle"}
