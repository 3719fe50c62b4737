"""A migration by copying that stops with an error leaves the servers safe to resume."""

import pytest

from sturdis.data.migrate import run
from sturdis.data.migrate.clients import ManualClientSwitch
from sturdis.errors import ClusterError
from tests.support.moves import two_servers, url

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]


def test_old_server_stays_read_only_once_the_switch_is_recorded(tmp_path):
    class FailingSwitch(ManualClientSwitch):
        def send_to(self, server):
            if server.port == new.port:
                raise ClusterError("cluster.unreachable", "no reply", why="timeout", do="retry")

    with two_servers(tmp_path) as (old, new):
        old.call("RPUSH", "bull:mails:wait", "1")
        clients = FailingSwitch(60, print)

        with pytest.raises(ClusterError):
            run.migrate(
                url(old), url(new), agree=lambda _plan: True, clients_of=clients, copies=True
            )

        assert old.info("replication")["role"] == "slave"
