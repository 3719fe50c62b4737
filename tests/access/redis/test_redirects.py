"""Following redirects to another node."""

import pytest

from sturdis.access.redis.cluster import ClusterLink
from sturdis.errors import TargetError
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


def test_reconnects_to_a_redirected_node_after_losing_the_connection(tmp_path):
    with (
        start_server(tmp_path / "entry") as entry,
        start_server(tmp_path / "owner") as owner,
        ClusterLink(Address(LOOPBACK, entry.port)) as conn,
    ):
        entry.call("SET", "reply", f"MOVED 1 {LOOPBACK}:{owner.port}")
        script = "local moved = redis.call('GET', 'reply') return moved and {err = moved} or 1"
        assert conn.call("EVAL", script, 0) == 1
        owner.call("CLIENT", "KILL", "TYPE", "normal")
        with pytest.raises(TargetError, match="lost the connection"):
            conn.call("EVAL", script, 0)
        assert conn.call("EVAL", script, 0) == 1
