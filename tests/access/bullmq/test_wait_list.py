"""Scripts add waiting jobs to the list that survives `Queue.resume`."""

import pytest

from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from tests.support.servers import LOOPBACK, start_server

UNKNOWN_VERSION = 0


@pytest.mark.tier("embedded")
def test_paused_queue_of_an_unknown_version_uses_the_list_that_all_versions_resume(tmp_path):
    with (
        start_server(tmp_path / "data") as server,
        RedisConnection(Address(LOOPBACK, server.port)) as conn,
    ):
        destination = DestinationQueue(conn, Queue("bull", "mails"), UNKNOWN_VERSION, again=False)
        assert destination.get_wait_list_key() == "bull:mails:wait"

        conn.call("HSET", "bull:mails:meta", "paused", 1)
        assert destination.get_wait_list_key() == "bull:mails:paused"

        conn.call("RPUSH", "bull:mails:wait", 1)  # only BullMQ 6 does this while paused
        assert destination.get_wait_list_key() == "bull:mails:wait"
