"""Tests for write routing with the rendered haproxy.cfg and real servers.

The sentinels never fail over by themselves here. Each test tells them whom to name.
"""

import contextlib
import http.client
import os
import signal
import socket
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from sturdis.access.local import ports
from sturdis.model.render import haproxy_conf, metadata
from sturdis.model.spec import Spec
from sturdis.model.spec.failover import Failover
from tests.support.servers import WAIT_TIMEOUT_SECONDS, wait_until
from tests.support.special_text import generate_password

pytestmark = [pytest.mark.tier(name) for name in ("redis-server", "haproxy", "loopback-range")]

SPEC = Spec(topology="sentinel", failover=Failover(8))
NAME = metadata.master_name(SPEC)
PASSWORD = f"{generate_password('proxy')}\n"
PROXY = "127.0.0.1"
HOSTS = ("127.0.0.2", "127.0.0.21", "127.0.0.22")
"""The first is a prefix of the others."""


class Client:
    def __init__(self, host, port):
        self.socket = socket.create_connection((host, port), WAIT_TIMEOUT_SECONDS)

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        self.socket.close()

    def call(self, *args):
        """Return the raw reply; empty: the connection has ended."""
        body = "".join(f"${len(str(word))}\r\n{word}\r\n" for word in args)
        try:
            self.socket.sendall(f"*{len(args)}\r\n{body}".encode())
            return self.socket.recv(4096).decode()
        except ConnectionError:
            return ""

    def server(self):
        """Return the address of the server that answers; empty: none does."""
        reply = self.call("CONFIG", "GET", "bind")
        return reply.split()[-1] if reply else ""


def call(host, port, *args):
    try:
        with Client(host, port) as client:
            return client.call(*args)
    except ConnectionRefusedError:
        return ""


@dataclass
class Rig:
    port: int
    sentinel_port: int
    health_port: int
    servers: dict[str, subprocess.Popen]

    def name(self, master, *sentinels):
        for host in sentinels:
            with Client(host, self.sentinel_port) as sentinel:
                sentinel.call("SENTINEL", "REMOVE", NAME)
                assert sentinel.call("SENTINEL", "MONITOR", NAME, master, self.port, 9) == "+OK\r\n"

    def connect(self, host):
        """Return a connection through the proxy, once that leads to `host`."""
        clients = []

        def leads_there():
            with contextlib.suppress(ConnectionRefusedError):
                client = Client(PROXY, self.port)
                reached = client.server()
                if reached == host:
                    clients.append(client)
                else:
                    client.socket.close()
                    assert not reached, f"the proxy leads to {reached}"
            return bool(clients)

        wait_until(leads_there, f"the proxy to lead to {host}", seconds=60)
        return clients[0]

    def health(self, path):
        with contextlib.closing(http.client.HTTPConnection(PROXY, self.health_port)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status


def start(stack, *command, **options):
    process = stack.enter_context(subprocess.Popen(command, **options))
    stack.callback(process.kill)
    return process


def start_redis(stack, folder: Path, host, port, *extra_args):
    folder.mkdir()
    conf = folder / "redis.conf"
    quoted = PASSWORD.encode().hex("x").replace("x", "\\x")
    users = f'user sturdis on ">\\x{quoted}" ~* &* +@all'
    conf.write_text(f"bind {host}\nport {port}\ndir {folder}\nprotected-mode no\n{users}\n")
    process = start(stack, "redis-server", conf, *extra_args, stdout=subprocess.DEVNULL)
    wait_until(lambda: call(host, port, "PING") == "+PONG\r\n", f"{host}:{port}")
    return process


@pytest.fixture
def rig(tmp_path):
    """Three servers that all say they are master, and sentinels that name the second."""
    port, sentinel_port, health_port = (ports.free_port() for _ in range(3))
    conf = haproxy_conf.haproxy_conf(SPEC)
    for usual, free in ((6379, port), (26379, sentinel_port), (8404, health_port)):
        conf = conf.replace(f':{usual}"', f':{free}"').replace(f"port {usual}", f"port {free}")
    (tmp_path / "haproxy.cfg").write_text(conf)
    environ = {haproxy_conf.address_variable(number): host for number, host in enumerate(HOSTS)}
    environ |= {haproxy_conf.POD_IP_ENV_VAR: PROXY, "STURDIS_PASSWORD": PASSWORD}
    with contextlib.ExitStack() as stack:
        test_rig = Rig(port, sentinel_port, health_port, {})
        for host in HOSTS:
            options = ("--replica-announce-ip", host, "--enable-debug-command", "yes")
            test_rig.servers[host] = start_redis(stack, tmp_path / host, host, port, *options)
            start_redis(stack, tmp_path / f"{host}-sentinel", host, sentinel_port, "--sentinel")
        test_rig.name(HOSTS[1], *HOSTS)
        start(stack, "haproxy", "-db", "-f", tmp_path / "haproxy.cfg", env=os.environ | environ)
        yield test_rig


@pytest.mark.slow
def test_routes_to_the_master_that_most_sentinels_name(rig):
    with rig.connect(HOSTS[1]) as before:
        assert rig.health(haproxy_conf.READY_PATH) == 200
        assert HOSTS[1] in call(PROXY, rig.sentinel_port, "SENTINEL", "MASTERS")
        rig.name(HOSTS[0], *HOSTS[:2])
        wait_until(lambda: not before.server(), "the former master's connection to end")
        with rig.connect(HOSTS[0]) as after:
            call(HOSTS[0], rig.port, "REPLICAOF", HOSTS[2], rig.port)
            wait_until(lambda: not after.server(), "the connection to a replica to end")
    assert not call(PROXY, rig.port, "PING")
    assert rig.health(haproxy_conf.READY_PATH) == rig.health(haproxy_conf.ALIVE_PATH) == 200


@pytest.mark.slow
def test_busy_master_keeps_clients_and_frozen_master_is_fenced(rig):
    with rig.connect(HOSTS[1]) as client:
        assert client.call("DEBUG", "SLEEP", 3) == "+OK\r\n"
        rig.servers[HOSTS[1]].send_signal(signal.SIGSTOP)
        assert client.call("SET", "job", "1") == ""
    rig.name(HOSTS[2], *HOSTS)
    rig.servers[HOSTS[1]].send_signal(signal.SIGCONT)
    with rig.connect(HOSTS[2]) as client:
        assert client.call("SET", "job", "1") == "+OK\r\n"


@pytest.mark.slow
def test_routes_to_master_with_both_replicas_before_sentinels_agree(rig):
    with rig.connect(HOSTS[1]) as before:
        call(HOSTS[0], rig.port, "CONFIG", "SET", "repl-diskless-sync-delay", 0)
        call(HOSTS[1], rig.port, "REPLICAOF", HOSTS[0], rig.port)
        wait_until(lambda: not before.server(), "the former master's connection to end")
    assert not call(PROXY, rig.port, "PING"), "the third server still says that it is master"
    call(HOSTS[2], rig.port, "REPLICAOF", HOSTS[0], rig.port)
    rig.connect(HOSTS[0]).socket.close()


@pytest.mark.slow
def test_single_server_needs_no_votes_until_sentinels_name_another(rig):
    for host in HOSTS:
        call(host, rig.sentinel_port, "SENTINEL", "REMOVE", NAME)
    call(HOSTS[0], rig.port, "CONFIG", "SET", "replica-announce-ip", "")
    with rig.connect(HOSTS[0]) as single:
        rig.name(HOSTS[1], *HOSTS[1:])
        wait_until(lambda: not single.server(), "the single server's connection to end")


def test_proxy_with_a_rejected_password_requests_a_restart(rig):
    rig.connect(HOSTS[1]).socket.close()
    call(HOSTS[1], rig.port, "ACL", "SETUSER", "sturdis", "resetpass", ">another")
    wait_until(lambda: rig.health(haproxy_conf.ALIVE_PATH) == 503, "the probe to fail")


@pytest.mark.slow
def test_master_at_maxclients_keeps_its_clients_until_it_is_replaced(rig):
    with rig.connect(HOSTS[1]) as client, Client(HOSTS[2], rig.port) as other:

        def read_counter(name):
            reply = client.call("INFO", "stats")
            assert reply, "the proxy closed the connection"
            return int(reply.partition(f"{name}:")[2].split()[0])

        for connection in (client, other):
            connection.call("CONFIG", "SET", "maxclients", 1)
        wait_until(lambda: read_counter("rejected_connections") > 10, "rejected checks")
        client.call("CONFIG", "SET", "maxclients", 100)
        accepted = read_counter("total_connections_received")
        wait_until(lambda: read_counter("total_connections_received") > accepted + 6, "checks")
        assert call(PROXY, rig.port, "PING") == "+PONG\r\n", "a full server without votes is up"
        client.call("CONFIG", "SET", "maxclients", 1)
        rig.name(HOSTS[0], *HOSTS[:2])
        wait_until(lambda: not client.server(), "the former master's connection to end")
