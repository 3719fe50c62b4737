"""Repeated searches for the queues of a real server."""

import pytest

from sturdis.access.bullmq import search
from sturdis.access.bullmq.known_queues import SCAN_SLICE_SIZE, KnownQueues
from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.servers import LOOPBACK

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]

FILL = "for n = 1, ARGV[1] do redis.call('SET', KEYS[1] .. n, n) end"


def test_reads_the_other_queues_of_a_large_master_after_a_slot_has_moved(tmp_path):
    with running_cluster(tmp_path, binaries.find_embedded()) as servers:
        owner = find_key_owner(servers, "{q0}")
        (other,) = (server for server in servers if server is not owner)
        tags = (f"{{q{number}}}" for number in range(50))
        moved, kept = [tag for tag in tags if find_key_owner(servers, tag) is owner][:2]
        for tag in (moved, kept):
            owner.call("SET", f"{tag}:mails:id", 1)
            owner.call("HSET", f"{tag}:mails:meta", "opts.maxLenEvents", 10_000)
        owner.call("EVAL", FILL, 1, kept, 4 * SCAN_SLICE_SIZE)
        known = KnownQueues()

        def list_prefixes():
            known.start_check(is_survey=True)
            with RedisConnection(Address(LOOPBACK, owner.port)) as conn:
                result = search.search_queues(conn, one_node=True, known=known)
            return {snapshot.queue.prefix for snapshot in result.queues}

        assert list_prefixes() == {moved, kept}
        slot, node = owner.call("CLUSTER", "KEYSLOT", moved), other.call("CLUSTER", "MYID")
        owner.call("DEL", f"{moved}:mails:id", f"{moved}:mails:meta")
        for server in (other, owner):
            assert server.call("CLUSTER", "SETSLOT", slot, "NODE", node) == b"OK"
        assert list_prefixes() == {kept}
