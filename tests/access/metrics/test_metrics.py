"""The metrics endpoint: on every server, with a password, and when the server is gone."""

import http.client
import os
import signal
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from sturdis.access.metrics.endpoint import MetricsEndpoint
from sturdis.model.address import Address
from tests.support.running import SERVERS, run_local_server
from tests.support.scrapes import scrape
from tests.support.servers import LOOPBACK, start_server, wait_until


@contextmanager
def endpoint(address: Address) -> Iterator[str]:
    """Serve the metrics of the server at `address`; give their URL."""
    with closing(MetricsEndpoint(LOOPBACK, 0)) as served:
        served.serve(address)
        yield f"http://{LOOPBACK}:{served.port}/metrics"


@pytest.mark.in_turns
@pytest.mark.parametrize("server", SERVERS)
def test_each_scrape_queries_the_server(server):
    with run_local_server("--ephemeral", "--server", server) as up:
        before = scrape(up.ready["metrics"])
        up.cli("ping")
        after = scrape(up.ready["metrics"])
    assert before.value("redis_up") == 1
    assert before.value("redis_memory_max_bytes") == 644245094
    ping = {"cmd": "ping"}
    assert after.value("redis_commands_total", **ping) > before.value(
        "redis_commands_total", **ping
    )
    assert after.value("redis_exporter_scrapes_total") == 2


@pytest.mark.tier("embedded")
def test_supports_head_requests():
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        netloc = up.ready["metrics"].removeprefix("http://").removesuffix("/metrics")
        with closing(http.client.HTTPConnection(netloc)) as connection:
            connection.request("HEAD", "/metrics")
            reply = connection.getresponse()
            assert reply.status == 200
            assert reply.read() == b""
            assert reply.headers["Content-Type"].startswith("text/plain; version=0.0.4")
            assert int(reply.headers["Content-Length"]) > 1000
        for method in ("GET", "HEAD"):
            request = urllib.request.Request(f"http://{netloc}/", method=method)
            with pytest.raises(urllib.error.HTTPError, match="404") as exc_info:
                urllib.request.urlopen(request)
            exc_info.value.close()


@pytest.mark.parametrize(
    ("host", "is_ours"),
    [
        ("127.0.0.1:9121", True), ("localhost", True), ("[::1]:9121", True), ("", True),
        ("host.docker.internal:9121", True), ("evil.example:9121", False),
        ("127.0.0.1.evil.example", False), ("localhost.evil.example:80", False),
    ],
)  # fmt: skip
def test_rejects_dns_rebinding(host, is_ours):
    with endpoint(Address(LOOPBACK, 1)) as url:
        netloc = url.removeprefix("http://").removesuffix("/metrics")
        with closing(http.client.HTTPConnection(netloc)) as connection:
            connection.request("GET", "/metrics", headers={"Host": host})
            assert (connection.getresponse().status == 200) == is_ours


@pytest.mark.tier("embedded")
def test_frozen_server_is_down_until_it_resumes():
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        pid = int(next(x for x in up.cli("info", "server").splitlines() if "process_id" in x)[11:])
        os.kill(pid, signal.SIGSTOP)
        try:
            down = scrape(up.ready["metrics"])
        finally:
            os.kill(pid, signal.SIGCONT)
        assert scrape(up.ready["metrics"]).value("redis_up") == 1
    assert down.value("redis_up") == 0
    assert down.value("redis_exporter_last_scrape_error", err="target.silent") == 1
    assert "redis_uptime_in_seconds" not in down.kinds


@pytest.mark.tier("embedded")
def test_stopped_server_is_down_until_restarted(tmp_path):
    with start_server(tmp_path / "data") as server, endpoint(Address(LOOPBACK, server.port)) as url:
        assert scrape(url).value("redis_up") == 1
        server.kill()
        assert scrape(url).value("redis_up") == 0
        down = scrape(url)
        assert down.value("redis_up") == 0
        assert down.value("redis_exporter_last_scrape_error", err="target.unreachable") == 1
        with start_server(tmp_path / "data", port=server.port):
            assert scrape(url).value("redis_up") == 1


@pytest.mark.tier("embedded")
def test_restart_between_scrapes_is_not_reported_as_down(tmp_path):
    with start_server(tmp_path / "data") as server, endpoint(Address(LOOPBACK, server.port)) as url:
        assert scrape(url).value("redis_up") == 1
        server.kill()
        with start_server(tmp_path / "data", port=server.port):
            assert scrape(url).value("redis_up") == 1


@pytest.mark.tier("embedded")
def test_password_is_used_and_never_shown(tmp_path):
    with start_server(tmp_path / "data") as server:
        server.call("CONFIG", "SET", "requirepass", "a-secret")
        address = Address(LOOPBACK, server.port)
        with endpoint(Address(LOOPBACK, server.port, password="a-secret")) as url:
            assert scrape(url).value("redis_up") == 1
            with urllib.request.urlopen(url) as reply:
                assert b"a-secret" not in reply.read()
        for wrong in (address, Address(LOOPBACK, server.port, password="not-it")):
            with endpoint(wrong) as url:
                down = scrape(url)
            assert down.value("redis_up") == 0
            assert down.value("redis_exporter_last_scrape_error", err="access.denied") == 1


@pytest.mark.tier("embedded")
@pytest.mark.parametrize(
    ("may", "up", "databases", "error"),
    [("+info +ping", 1, 16, ""), ("+info +ping +config|get", 1, 3, ""), ("+ping", 0, 0, "NOPERM")],
)
def test_omits_metrics_denied_by_acl(may, up, databases, error, tmp_path):
    with start_server(tmp_path / "data", "--databases", "3") as server:
        server.call("ACL", "SETUSER", "scraper", "on", ">a-secret", "~*", *may.split())
        address = Address(LOOPBACK, server.port, username="scraper", password="a-secret")
        with endpoint(address) as url:
            metrics = scrape(url)
    assert metrics.value("redis_up") == up
    assert len(metrics.get_label_sets("redis_db_keys")) == databases
    assert metrics.value("redis_exporter_last_scrape_error", err=error) == (not up)


@pytest.mark.tier("embedded")
def test_loading_server_is_up_and_marked_loading(tmp_path):
    with start_server(tmp_path / "data", "--appendonly", "yes") as server:
        for number in range(100):
            server.call("SET", f"key:{number}", os.urandom(2000).hex())
        server.call("BGREWRITEAOF")
        wait_until(
            lambda: server.info("persistence")["aof_rewrite_in_progress"] == "0", "the rewrite"
        )
    slow = ("--key-load-delay", "50000", "--loading-process-events-interval-bytes", "1024")
    with (
        start_server(tmp_path / "data", "--appendonly", "yes", *slow, ready="-LOADING") as server,
        endpoint(Address(LOOPBACK, server.port)) as url,
    ):
        loading = scrape(url)
    assert loading.value("redis_up") == 1
    assert loading.value("redis_loading_dump_file") == 1
