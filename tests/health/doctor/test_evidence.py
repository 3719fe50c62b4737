"""Flushes, abandoned queues, missing users and Python workers, on a real server."""

import asyncio

import pytest
from bullmq import Worker

from sturdis.access.bullmq import queues
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import AccessError
from sturdis.health.doctor.observe.server import sample_server
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from sturdis.model.precautions import RESTORE_FIRST_MESSAGE
from tests.support.examining import (
    SETTINGS,
    add,
    diagnose_target,
    get_finding,
    run_advised_commands,
)
from tests.support.faults import url_of
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data", *SETTINGS) as started:
        yield started


@pytest.mark.slow
def test_flush_is_reported_while_nobody_is_connected(server):
    asyncio.run(add(url_of(server), 3))
    server.call("FLUSHDB")
    finding = get_finding(diagnose_target(server), "keys.flushed")
    assert finding.is_active_problem
    assert finding.do.startswith(RESTORE_FIRST_MESSAGE)


@pytest.mark.slow
def test_advice_on_abandoned_queues_deletes_only_the_named_one(server, tmp_path):
    # Stand-ins for the keys that closed queues of Bull and BullMQ leave.
    server.call_all(("SET", f"bull:order-{number}:id", 1) for number in range(1100))
    server.call_all(
        ("HSET", f"bull:order-{number}:meta", "opts.maxLenEvents", 10_000) for number in range(500)
    )
    server.call("XADD", "bull:order-7:events", "1000-0", "event", "drained")
    others = set(server.call("KEYS", "*")) - set(server.call("KEYS", "bull:order-7:*"))
    advice = get_finding(diagnose_target(server), "queues.abandoned").do
    run_advised_commands(advice.replace("--abandoned", "--abandoned --yes"), tmp_path)
    assert set(server.call("KEYS", "*")) == others


@pytest.mark.slow
def test_missing_user_is_not_reported_as_a_wrong_password(server):
    address = Address(LOOPBACK, server.port, username="shop", password="secret")
    for _attempt in range(3):
        with pytest.raises(AccessError), RedisConnection(address) as conn:
            conn.call("PING")
    finding = get_finding(diagnose_target(server), "clients.denied")
    assert "the user does not exist" in finding.what
    assert "password" not in finding.do


def test_python_worker_is_counted_once(server):
    address = Address(LOOPBACK, server.port)

    async def count_workers():
        started = asyncio.Event()
        finish = asyncio.Event()

        async def process(_job, _token):
            started.set()
            await finish.wait()

        await add(url_of(server), 1)
        worker = Worker("mails", process, {"connection": url_of(server)})
        try:
            await started.wait()
            activity = await asyncio.to_thread(sample_server, address, seconds=0.1)
            with RedisConnection(address) as conn:
                return len(activity.get_workers(Queue("bull", "mails"))), len(
                    queues.list_worker_connections(conn)
                )
        finally:
            finish.set()
            await worker.close()

    assert asyncio.run(count_workers()) == (1, 1)
