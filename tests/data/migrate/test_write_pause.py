"""Writes to the former master wait while its clients are being disconnected."""

import socket

import pytest

from sturdis.data.migrate.drain import drain_clients
from sturdis.data.migrate.server import MigrationServer
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data") as server:
        yield server


@pytest.fixture
def former_master(server):
    with MigrationServer(Address(LOOPBACK, server.port)) as moving:
        moving.reject_concurrent_run()  # This names the connection, so that it is not a client.
        yield moving


def test_an_expired_pause_is_renewed_while_clients_are_disconnected(server, former_master):
    former_master.pause_and_disconnect(WAIT_TIMEOUT_SECONDS, grace=0)
    former_master.close()
    server.call("CLIENT", "UNPAUSE")  # As if the pause had expired.
    assert drain_clients(former_master) == ()
    with socket.create_connection((LOOPBACK, server.port)) as client:
        client.sendall(b"""EVAL "return redis.call('INCR', 'id')" 0\r\n""")
        wait_until(lambda: server.info("clients")["blocked_clients"] == "1", "the write waits")
        former_master.resume()
        assert b"READONLY" in client.recv(1000)


def test_renewing_does_not_start_a_pause(server, former_master):
    former_master.renew_pause()
    assert server.call("INCR", "id") == 1
    former_master.pause_and_disconnect(WAIT_TIMEOUT_SECONDS, grace=0)
    former_master.resume()
    former_master.renew_pause()
    assert server.call("INCR", "id") == 2
