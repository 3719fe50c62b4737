"""Tests for cluster hash slots and for parsing CLUSTER NODES."""

import pytest

from sturdis.health.verify import own_keys
from sturdis.model.slots import extract_hash_tag, get_key_slot, parse

pytestmark = pytest.mark.pure

NODES = """\
07c3 127.0.0.1:30004@31004,host4 slave e7d1 0 1426238317239 4 connected
67ed 127.0.0.1:30002@31002 master - 0 1426238316232 2 connected 5461-10922
292f 127.0.0.1:30003@31003 master,fail - 0 1426238318243 3 connected 10923-16382 16383
e7d1 127.0.0.1:30001@31001 myself,master - 0 0 1 connected 0-5460 [93-<-292f]
"""


@pytest.mark.parametrize(
    ("key", "slot"),
    [("123456789", 12739), ("foo", 12182), ("{user1000}.following", 3443), ("bar{foo}{x}", 12182)],
)
def test_slots_match_the_specification(key, slot):
    assert get_key_slot(key) == slot


@pytest.mark.parametrize(
    ("key", "tag"),
    [("bull:{mails}:wait", "mails"), ("{b}:mails:1", "b"), ("a{}{b}", ""), ("a{b", ""), ("a", "")],
)
def test_hash_tag_is_first_pair_of_braces(key, tag):
    assert extract_hash_tag(key) == tag


def test_parses_cluster_nodes():
    cluster = parse(NODES)
    assert cluster.served_slot_count == 10923
    assert [node.id for node in cluster.masters_without_replicas] == ["67ed", "292f"]
    assert cluster.local_slots == [range(5461)]


def test_replica_that_never_fails_over_does_not_protect_its_master():
    cluster = parse(NODES.replace(" slave ", " slave,nofailover "))
    assert "e7d1" in [node.id for node in cluster.masters_without_replicas]


def test_run_writes_only_to_the_nodes_slots():
    cluster = parse(NODES)
    for _ in range(10):
        assert cluster.is_local_key(own_keys.build_key_prefix(own_keys.new_uuid(cluster)))
    assert cluster.is_local_key(own_keys.get_registry_key(cluster))
    replica = parse(NODES.replace("myself,", "").replace("slave", "myself,slave"))
    assert own_keys.get_registry_key(replica) == own_keys.REGISTRY_KEY
    assert own_keys.new_uuid(replica)
