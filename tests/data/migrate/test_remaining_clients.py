"""A migration succeeds only if no application client is on the read-only server."""

import json
import socket

import pytest

from tests.support.moves import Service, migrate, run_migration, two_servers
from tests.support.servers import LOOPBACK

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]


def connect(client: socket.socket, port: int, command: bytes) -> str:
    """Connect, send one command, and return the client's address."""
    client.connect((LOOPBACK, port))
    client.sendall(command + b"\r\n")
    client.recv(1)
    return f"{LOOPBACK}:{client.getsockname()[1]}"


def test_reports_idle_client_that_connects_at_the_last_moment(tmp_path):
    addresses = []

    class SlowService(Service):
        def see_off(self, _server):
            addresses.append(connect(client, old.port, b"INFO"))
            return ()

    with (
        two_servers(tmp_path) as (old, new),
        SlowService(old) as service,
        socket.socket() as client,
    ):
        assert list(run_migration(old, new, service).astray) == addresses


@pytest.mark.parametrize("options", [(), pytest.param(("--confirm",), marks=pytest.mark.thorough)])
def test_later_run_fails_until_the_client_has_left(options, tmp_path):
    with two_servers(tmp_path) as (old, new), socket.socket() as monitor:
        assert migrate(old, new, "--copy").returncode == 0
        connect(monitor, old.port, b"SLOWLOG LEN")
        with socket.socket() as client:
            address = connect(client, old.port, b"INFO")
            result = migrate(old, new, "--json", *options)
        assert result.returncode == 1
        assert json.loads(result.stdout)["astray"] == [address]
        assert migrate(old, new, *options).returncode == 0
