"""The limits before a login, on the restore port and on the HTTP ports."""

import select
import socket
import threading
from contextlib import ExitStack, suppress

import pytest

from sturdis.access.local.listeners import MAX_CONNECTIONS, MAX_LOGIN_BYTES
from sturdis.access.metrics.http import MetricsServer
from sturdis.access.redis.client import encode_command
from sturdis.data.restore.serving import RestoreSource, _Listener
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, wait_until

pytestmark = pytest.mark.pure

LOGIN = encode_command(("AUTH", "secret"))
SCRAPE = b"GET /metrics HTTP/1.0\r\n"


@pytest.fixture
def listener(request, capsys):
    if getattr(request, "param", "restore") == "http":
        server = MetricsServer(socket.create_server((LOOPBACK, 0)), list)
    else:
        login = Address(LOOPBACK, 0, password="secret")
        source = RestoreSource(
            store=None, owner="", login=login, notify=print, keep=None, stop=threading.Event()
        )
        server = _Listener(0, source)
    server.login_seconds = 3600
    with server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()
    assert "Traceback" not in capsys.readouterr().err


def connect(listener):
    return socket.create_connection((LOOPBACK, listener.server_address[1]), timeout=30)


def exchange(client, request):
    """Return the start of the reply, which is empty if the server has closed the connection."""
    with suppress(ConnectionError):
        client.sendall(request)
        return client.recv(100)
    return b""


@pytest.mark.parametrize(
    "data",
    [
        b"*1\r\n$-3\r\n",
        b"*1\r\n$999999999\r\n",
        b"*999\r\n",
        b"*-1\r\n",
        b"*0\r\n",
        b"*" + b"0" * 50,
        b"*1\r\n$" + b"0" * 50,
    ],
)
def test_invalid_request_closes_the_restore_connection(listener, data):
    with connect(listener) as client:
        assert exchange(client, data) == b""


def test_replconf_without_arguments_is_an_error(listener):
    with connect(listener) as client:
        assert exchange(client, LOGIN) == b"+OK\r\n"
        for command in (("REPLCONF",), ("REPLCONF", "listening-port")):
            assert exchange(client, encode_command(command)) == b"-ERR syntax error\r\n"


@pytest.mark.parametrize(
    ("listener", "data"),
    [
        ("restore", b"\n" * MAX_LOGIN_BYTES + LOGIN),
        ("http", SCRAPE + b"X: %b\r\n" % (b"x" * 60_000) * 3 + b"\r\n"),
    ],
    indirect=["listener"],
    ids=["restore", "http"],
)
def test_input_is_limited_before_the_login(listener, data):
    with connect(listener) as client:
        assert exchange(client, data) == b""


@pytest.mark.parametrize("listener", ["restore", "http"], indirect=True)
def test_trickling_client_is_disconnected(listener):
    listener.login_seconds = 0.1
    with connect(listener) as client:

        def is_closed():
            with suppress(ConnectionError):
                client.sendall(b" ")
            return select.select([client], [], [], 0)[0]

        wait_until(is_closed, "the deadline has passed")


def test_idle_clients_neither_lock_out_nor_evict_a_login(listener):
    with ExitStack() as stack:
        replica = stack.enter_context(connect(listener))
        assert exchange(replica, LOGIN) == b"+OK\r\n"
        idle = [stack.enter_context(connect(listener)) for _client in range(MAX_CONNECTIONS)]
        assert exchange(stack.enter_context(connect(listener)), LOGIN) == b"+OK\r\n"
        assert idle[0].recv(1) == b""
        assert exchange(replica, b"\n" * MAX_LOGIN_BYTES + LOGIN) == b"+OK\r\n"
