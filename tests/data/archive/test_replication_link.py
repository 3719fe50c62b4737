"""The replication link keeps up over TLS, and outlasts temporary refusals."""

import math
from threading import Event

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stream.primary import ReplicationConnection
from sturdis.data.archive.stream.writer.link_guard import LinkGuard
from sturdis.model.address import Address, Tls
from tests.support.archives import SETTINGS, archiving
from tests.support.servers import LOOPBACK, TcpProxy, start_server, wait_until
from tests.support.tls_servers import Authority, start_tls_server


class RefusingProxy(TcpProxy):
    """Replaces the reply to the first partial resync."""

    refusal = None

    def answers(self, sent):
        if not sent.startswith(b"+CONTINUE"):
            return None
        refusal, self.refusal = self.refusal, None
        return refusal


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize(
    "refusal",
    [b"-BUSY Redis is busy running a script.", b"-ERR BGSAVE failed, replication can't continue"],
)
def test_resumes_after_a_temporary_refusal(tmp_path, refusal):
    with (
        start_server(tmp_path / "live", *SETTINGS) as server,
        RefusingProxy(server.port) as proxy,
        archiving(proxy.port, FolderStore(str(tmp_path / "backup"))) as archiver,
    ):
        archiver.next(InSync)
        proxy.refusal = refusal + b"\r\n"
        server.call("CLIENT", "KILL", "TYPE", "replica")
        archiver.next(InSync)
        assert not proxy.refusal


@pytest.mark.tier("redis-server")
def test_one_read_returns_many_tls_records(tmp_path):
    authority = Authority(tmp_path / "ca")
    files = authority.certificate("server", LOOPBACK)
    with start_tls_server(tmp_path, authority, files, "--repl-diskless-sync", "no") as server:
        address = Address(LOOPBACK, server.port, tls=Tls(ca=authority.ca))
        with ReplicationConnection(address, Event()) as replica, RedisConnection(address) as conn:
            replica.send_psync("?", -1)
            assert b"".join(replica.read_snapshot())
            wait_until(lambda: b"state=online" in conn.call("INFO"), "the link is online")
            for number in range(100):
                conn.call("SET", "key", number)
            assert replica.receive(10).count(b"key") >= 10


@pytest.mark.tier("embedded")
def test_max_loss_counts_writes_in_server_buffer(tmp_path):
    with (
        start_server(tmp_path / "live", *SETTINGS) as server,
        ReplicationConnection(Address(LOOPBACK, server.port), Event()) as conn,
    ):
        guard = LinkGuard(conn, lambda: {"master_repl_offset": "100"}, tracks_lag=True)
        with guard.running():
            wait_until(lambda: guard.get_unread_since(99) < math.inf, "the offset is sampled")
            assert guard.get_unread_since(100) == math.inf
