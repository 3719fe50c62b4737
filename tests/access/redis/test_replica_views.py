"""The sentinels' views of the replicas are combined."""

from itertools import permutations

import pytest

from sturdis.access.redis.sentinels import merge_replica_views
from sturdis.model.facts import ReplicaView

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(("majority", "minority"), [("", "it is down"), ("it is down", "")])
def test_selects_majority_master_in_any_reply_order(majority, minority):
    expected = [ReplicaView("a:1", majority), ReplicaView("b:1", "")]
    for views in permutations([*expected, expected[0], ReplicaView("a:1", minority)]):
        assert set(merge_replica_views(list(views))) == set(expected)
