"""`verify` and `doctor` where CONFIG GET shows little or nothing, or the search is cut short."""

import contextlib
import socket
import socketserver
import threading

import hiredis
import pytest

from sturdis.access.redis.client import RedisConnection, encode_command
from sturdis.health.doctor.observe import queues as observe_queues
from sturdis.health.verify import checks
from sturdis.health.verify.redis_target import RedisTarget
from sturdis.health.verify.run import verify
from sturdis.model.address import Address
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

EVICTING = ("--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru", "--appendonly", "yes")

DECLINED = {
    "unknown command": ("NO-SUCH-COMMAND",),
    "empty reply": ("CONFIG", "GET", "no-such-setting"),
    "unsupported": ("EVAL", "return redis.error_reply('ERR Unsupported CONFIG parameter')", 0),
    "forbidden": ("EVAL", "return redis.error_reply('NOPERM not for this user')", 0),
}
"""Commands to which a real server replies as providers do to CONFIG GET."""


@contextlib.contextmanager
def run_provider_proxy(port, declined, visible_settings):
    """Stand in for a provider's proxy, which declines CONFIG except for `visible_settings`."""

    class Proxy(socketserver.BaseRequestHandler):
        def handle(self):
            reader = hiredis.Reader()
            with contextlib.suppress(OSError), socket.create_connection((LOOPBACK, port)) as real:
                threading.Thread(target=self.answer, args=(real,), daemon=True).start()
                while data := self.request.recv(65536):
                    reader.feed(data)
                    while args := reader.gets():
                        is_hidden = args[0] == b"CONFIG" and args[-1] not in visible_settings
                        real.sendall(encode_command(declined if is_hidden else args))
                real.shutdown(socket.SHUT_RDWR)

        def answer(self, real):
            with contextlib.suppress(OSError):
                while data := real.recv(65536):
                    self.request.sendall(data)

    with socketserver.ThreadingTCPServer((LOOPBACK, 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,)).start()
        try:
            yield f"redis://{LOOPBACK}:{proxy.server_address[1]}"
        finally:
            proxy.shutdown()


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with start_server(tmp_path_factory.mktemp("managed"), *EVICTING) as server:
        server.call("HSET", "bull:mails:meta", "version", "bullmq:6.7.0")
        yield server


@pytest.mark.slow
@pytest.mark.parametrize("shown", [(), (b"timeout", b"maxmemory", b"dir")], ids=["none", "some"])
@pytest.mark.parametrize("way", DECLINED)
def test_finds_policy_for_any_config_get_error(server, way, shown):
    with run_provider_proxy(server.port, DECLINED[way], shown) as url:
        findings = {finding.check: finding for finding in verify(url).findings}
    policy = findings["memory.policy"]
    assert policy.verdict == Verdict.FAIL
    assert policy.seen == (
        "with maxmemory-policy volatile-lru, the server can delete keys when it reaches maxmemory"
    )
    for check in ("memory.maxmemory", "persistence.appendonly", "clients"):
        assert findings[check].verdict is Verdict.PASS
    assert findings["persistence.appendfsync"].verdict is Verdict.UNKNOWN
    assert not [finding.do for finding in findings.values() if "config set" in finding.do]


@pytest.mark.slow
def test_timed_out_search_gives_no_verdict_on_cache_or_queues(tmp_path):
    with start_server(
        tmp_path, "--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"
    ) as server:
        server.call("EVAL", "for i = 1, 100000 do redis.call('SET', 'cache:' .. i, 'v') end", 0)
        address = Address(LOOPBACK, server.port)
        target = RedisTarget(address, read_only=True, has_spec=False, search_seconds=0)
        report = checks.check(Spec(), target.observe())
        with RedisConnection(address) as conn:
            search = observe_queues.search(conn, seconds=0)
    findings = {finding.check: finding for finding in report.findings}
    assert report.coverage.keys_searched < report.coverage.keys == 100_000
    assert findings["bullmq.release"].verdict is Verdict.UNKNOWN
    assert "BullMQ queue" not in findings["memory.policy"].seen
    assert "of 100,000 keys" in observe_queues.describe_skipped(
        search.databases, (), search.coverage
    )
