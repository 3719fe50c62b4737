"""Tests for `verify` on discovered, explicit, protected and unreachable servers."""

import contextlib
import itertools
import json
import os
import signal
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from sturdis.access.local import server_registry
from sturdis.access.metrics import http
from sturdis.access.metrics.samples import MetricSample
from sturdis.access.metrics.server import UP
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import TargetError
from sturdis.health.verify import redis_target
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.facts import ScrapeFailure, ScrapeResult, Unavailable
from tests.support import faults
from tests.support.examining import diagnose_target, get_finding, list_finding_ids
from tests.support.faults import url_of
from tests.support.http_servers import serving
from tests.support.running import error_code, run_local_server, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.verdicts import get_non_passing, get_verdicts, without_unavailable

NOT_ASKED = dict.fromkeys(("roundtrip", "configuration", "bullmq.features", "bullmq.job"), "n/a")
"""Checks that write or need a spec, on a server of others."""


@pytest.fixture
def plain(tmp_path: Path) -> Iterator[str]:
    """A server without any of our settings, and no metrics: `redis://…`."""
    with start_server(tmp_path, "--appendonly", "no", "--protected-mode", "yes") as address:
        yield f"redis://127.0.0.1:{address.port}"


@pytest.mark.tier("embedded")
def test_verifies_server_by_address(plain):
    status, results = get_non_passing(plain, "--metrics", "http://127.0.0.1:1/metrics")
    assert status == 1
    expected = NOT_ASKED | {
        "persistence.appendonly": "fail",
        "persistence.lasting": "n/a",
        "persistence.loaded": "n/a",
        "persistence.fsync": "n/a",
        "persistence.disk": "n/a",
        "persistence.appendfsync": "n/a",
        "persistence.write": "n/a",
        "persistence.rewrite": "n/a",
        "memory.maxmemory": "fail",
        "memory.used": "n/a",
        "memory.room": "n/a",
        "keys.expiry": "n/a",
        "metrics": "fail",
    }
    assert results == without_unavailable(expected)


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_foreign_server_is_not_written_to_or_compared_with_a_config(tmp_path):
    (tmp_path / "sturdis.yaml").write_text("persistence: {fsync: always}\n")
    with start_server(tmp_path / "data", "--appendonly", "yes", "--maxmemory", "100mb") as server:
        url = f"redis://127.0.0.1:{server.port}"
        assert get_non_passing(url, cwd=tmp_path) == (0, NOT_ASKED | {"metrics": "n/a"})
        assert "cmdstat_set" not in server.info("commandstats")
        with_spec = get_non_passing(url, "--write", "--spec", str(tmp_path / "sturdis.yaml"))
        assert with_spec == (
            1,
            {"metrics": "n/a", "configuration": "warn", "persistence.appendfsync": "fail"},
        )
        environ = {**os.environ, "REDIS_URL": url}
        assert json.loads(sturdis("verify", "--json", env=environ).stdout)["target"] == url
        assert f"sturdis verify {url} --" in sturdis("verify", "-v", env=environ).stdout
        assert error_code(sturdis("cli", "flushall", env=environ)) == "target.none"


def test_rejects_write_together_with_read_only():
    result = sturdis("verify", "redis://127.0.0.1:1", "--write", "--read-only")
    assert result.returncode == 2
    assert error_code(result) == "usage"


@pytest.mark.tier("embedded")
def test_reports_aof_enabled_only_at_runtime(plain):
    sturdis("cli", "--target", plain, "config", "set", "appendonly", "yes")
    report = json.loads(sturdis("verify", plain, "--json").stdout)
    (lasting,) = (entry for entry in report["checks"] if entry["id"] == "persistence.lasting")
    assert lasting["verdict"] == "warn"
    assert "before the next restart" in lasting["do"] or "aof_rewrite_in_progress" in lasting["do"]


@pytest.mark.tier("embedded")
def test_managed_server_falls_back_to_info(tmp_path):
    managed = ("--rename-command", "CONFIG", "", "--maxmemory", "200mb")
    with start_server(tmp_path / "well", *managed, "--appendonly", "yes") as server:
        status, results = get_non_passing(f"redis://127.0.0.1:{server.port}")
        hidden = {check for check, verdict in results.items() if verdict != "n/a"}
        assert status == 3
        assert hidden == {"access", "persistence.appendfsync"}
    evicting = ("--maxmemory-policy", "volatile-lru")
    with start_server(tmp_path / "ill", *managed, *evicting) as server:
        result = sturdis("doctor", f"redis://127.0.0.1:{server.port}", "--json")
    results = {entry["id"]: entry["do"] for entry in json.loads(result.stdout)["findings"]}
    assert {"memory.policy", "persistence.appendonly"} <= set(results)
    assert "config set" not in " ".join(results.values())


CACHE = ("--save", "", "--maxmemory", "8mb", "--maxmemory-policy", "allkeys-lru")


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_full_cache_is_not_modified_until_it_has_a_queue(tmp_path):
    with start_server(tmp_path / "data", *CACHE) as server:
        url = url_of(server)
        with RedisConnection(Address(LOOPBACK, server.port)) as conn:
            conn.call_all([("SET", f"key:{number}", "x" * 1000) for number in range(10_000)])
        assert server.info("stats")["evicted_keys"] != "0"
        report = json.loads(sturdis("verify", url, "--json").stdout)
        (failed,) = (entry for entry in report["checks"] if entry["verdict"] == "fail")
        assert failed["id"] == "memory.policy"
        assert "config set" not in failed["do"]
        assert list_finding_ids(diagnose_target(server)) == set()
        server.call("CONFIG", "SET", "maxmemory", "64mb")
        faults.fill_a_queue(server)
        diagnosis = diagnose_target(server)
    assert list_finding_ids(diagnosis) >= {
        "memory.policy",
        "keys.evicted",
        "persistence.appendonly",
    }
    assert "any restart loses all data" in get_finding(diagnosis, "persistence.appendonly").seen


@pytest.mark.tier("embedded")
def test_uses_metrics_from_given_endpoint(plain, tmp_path):
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        _status, results = get_verdicts(plain, "--metrics", up.ready["metrics"])
    assert results["metrics"] == "pass"


@pytest.mark.parametrize(
    "url",
    ["file:///etc/passwd", "http://", "http://[::1", "http://u:s3cr3t@h/", "http://:s3cr3t@h/"],
)
def test_rejects_invalid_metrics_address(url):
    result = sturdis("verify", "redis://127.0.0.1:1", "--metrics", url)
    assert result.returncode == 2
    assert error_code(result) == "usage.address"
    assert "s3cr3t" not in result.stdout + result.stderr


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_password_from_the_environment_is_never_shown(tmp_path):
    with start_server(tmp_path, "--requirepass", "s3cr3t", ready="") as address:
        url = f"redis://127.0.0.1:{address.port}"
        wrong = [
            sturdis("verify", url),
            sturdis("verify", url, env={**os.environ, "REDISCLI_AUTH": "wr0ng"}),
            sturdis("verify", url.replace("//", "//:wr0ng@")),
            sturdis("cli", "--target", url, "ping"),
        ]
        for result in wrong:
            assert result.returncode == 14
            assert error_code(result) == "access.denied"
            assert "wr0ng" not in result.stdout + result.stderr
        right = sturdis(
            "verify", "-v", "--write", url, env={**os.environ, "REDISCLI_AUTH": "s3cr3t"}
        )
        assert "a password is required" in right.stdout
        assert "pass[bullmq.job]" in right.stdout
        assert "s3cr3t" not in right.stdout + right.stderr
        needless = {**os.environ, "REDISCLI_AUTH": "of-another-server"}
        with run_local_server("--ephemeral", "--server", "embedded") as open_one:
            assert get_non_passing(env=needless) == (0, {})
            assert sturdis("cli", "--target", open_one.url, "ping", env=needless).stdout == "PONG\n"
        given = sturdis("verify", "-v", "--write", url.replace("//", "//:s3cr3t@"))
        assert "pass[bullmq.job]" in given.stdout
        assert "s3cr3t" not in given.stdout + given.stderr


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_reads_password_of_running_local_server_from_the_environment():
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        up.cli("config", "set", "requirepass", "s3cr3t")
        assert sturdis("verify").returncode == 14
        status, results = get_non_passing(env={**os.environ, "REDISCLI_AUTH": "s3cr3t"})
        assert status == 1, "whose scrape knows no password"
        assert results == {"metrics": "fail"}, "whose scrape knows no password"


@pytest.mark.tier("embedded")
def test_recognizes_up_by_any_local_host_name():
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        aim = server_registry.resolve(up.url.replace("127.0.0.1", "localhost"))
        assert aim.running is not None
        assert aim.running.at.url == up.url


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_scrape_ignores_proxies():
    with run_local_server("--ephemeral", "--server", "embedded"):
        assert get_non_passing(env={**os.environ, "http_proxy": "http://127.0.0.1:1"}) == (0, {})


@pytest.mark.tier("embedded")
def test_server_without_a_free_connection_leaves_access_unknown(tmp_path):
    with start_server(tmp_path) as server:
        address = Address("127.0.0.1", server.port)
        with RedisConnection(address) as only:
            wait_until(lambda: str(only.call("CLIENT", "LIST")).count("id=") == 1, "being alone")
            only.call("CONFIG", "SET", "maxclients", 1)
            seen = redis_target.is_password_required(address)
    assert isinstance(seen, Unavailable)
    assert seen.reason


@pytest.mark.tier("embedded")
def test_password_check_is_not_mistaken_for_a_refused_application(tmp_path):
    with start_server(tmp_path, "--requirepass", "hunter2", ready="-NOAUTH") as server:
        address = Address("127.0.0.1", server.port, password="hunter2")
        assert redis_target.is_password_required(address) is True
        with RedisConnection(address) as connection:
            info = replies.parse(connection.call("INFO", "everything").decode())
    refused_pings = replies.sum_command_stats(info, "ping", counter="rejected_calls")
    assert replies.get_error_count(info, "NOAUTH") == refused_pings > 0


@pytest.mark.tier("embedded")
def test_checks_denied_by_acl_are_unknown(tmp_path):
    rules = ("on", "nopass", "~*", "+ping", "+select", "+client|setinfo")
    with start_server(tmp_path, "--user", "looker", *rules) as address:
        url = f"redis://looker@127.0.0.1:{address.port}"
        status, results = get_non_passing(
            "--write", url, env={**os.environ, "REDISCLI_AUTH": "any"}
        )
    assert status == 3
    assert results["roundtrip"] == results["bullmq.job"] == results["role"] == "unknown"


def test_address_where_nothing_listens_is_unreachable():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    result = sturdis("verify", f"redis://127.0.0.1:{port}")
    assert result.returncode == 13
    assert error_code(result) == "target.unreachable"


def test_host_that_does_not_exist_is_unreachable():
    result = sturdis("verify", "redis://no-such-host.invalid")
    assert result.returncode == 13
    assert error_code(result) == "target.unreachable"


@pytest.mark.slow
def test_endpoint_without_replies_is_unresponsive():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        result = sturdis("verify", f"redis://127.0.0.1:{listener.getsockname()[1]}")
    assert result.returncode == 13
    assert error_code(result) == "target.silent"


@pytest.mark.parametrize(
    "says",
    [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"\x00\x00\x00", b"%1\r\n+a\r\n+b\r\n" * 9],
    ids=["HTTP", "zeros", "RESP3"],
)
def test_non_redis_endpoint_is_unresponsive(says):
    with serve_fixed_reply(says) as port:
        result = sturdis("cli", "--target", f"redis://127.0.0.1:{port}", "ping")
    assert (result.returncode, error_code(result)) in {(13, "target.silent"), (13, "target.lost")}


@pytest.mark.slow
@pytest.mark.parametrize("words", ["verify ADDRESS", "cli --target ADDRESS ping"])
def test_trickling_server_times_out(words):
    with serve_endless_reply() as port:
        result = sturdis(*words.replace("ADDRESS", f"redis://127.0.0.1:{port}").split())
    assert result.returncode == 13
    assert error_code(result) == "target.silent"
    assert "within 5s" in result.stderr


def test_trickling_metrics_time_out():
    with serve_endless_reply() as port:
        seen = http.fetch(f"http://127.0.0.1:{port}/metrics", seconds=0.2, again=0.2)
    assert isinstance(seen, ScrapeFailure)
    assert seen.timed_out


def test_retries_slow_metrics():
    with serve_slow_metrics(scrapes=1) as url:
        assert http.fetch(url, seconds=0.1, again=60) == ScrapeResult(url, {"redis_up": 1})
    with serve_slow_metrics(scrapes=2) as url:
        seen = http.fetch(url, seconds=0.1, again=0.1)
    assert isinstance(seen, ScrapeFailure)
    assert seen.timed_out


@contextlib.contextmanager
def serve_slow_metrics(scrapes: int) -> Iterator[str]:
    """Serve metrics whose first `scrapes` are answered only when the block ends."""
    numbers = itertools.count()
    over = threading.Event()

    def read() -> list[MetricSample]:
        if next(numbers) < scrapes:
            over.wait()
        return [MetricSample(UP, 1)]

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        http.MetricsServer(listener, read) as server,
    ):
        port = listener.getsockname()[1]
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{port}/metrics"
        over.set()
        server.shutdown()


@pytest.mark.tier("embedded")
def test_connection_deadline_interrupts_a_pending_reply(tmp_path):
    with start_server(tmp_path) as server:
        address = Address("127.0.0.1", server.port)
        with RedisConnection(address, reply_seconds=None, life_seconds=0.2) as conn:
            for _again in range(2):
                with pytest.raises(TargetError) as exc_info:
                    conn.call("BLPOP", "nothing", 0)
                assert exc_info.value.code == "target.silent"


@contextlib.contextmanager
def serve_connections(respond: Callable[[socket.socket], None]) -> Iterator[int]:
    # A thread that is left in `accept` can take the connections of a later test's listener.
    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):
                respond(self.request)

    with serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)) as server:
        yield server.server_address[1]


@contextlib.contextmanager
def serve_endless_reply() -> Iterator[int]:
    """Listen, and answer everyone with a line that never ends, a byte at a time."""
    done = threading.Event()

    def drip(conn: socket.socket) -> None:
        while not done.wait(0.1):
            conn.sendall(b"+")

    with serve_connections(drip) as port:
        yield port
        done.set()


def serve_fixed_reply(says: bytes) -> contextlib.AbstractContextManager[int]:
    """Listen, and say the same to everyone."""

    def speak(conn: socket.socket) -> None:
        conn.sendall(says)
        conn.recv(4096)

    return serve_connections(speak)


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_suspended_server_is_unresponsive(tmp_path):
    with start_server(tmp_path) as address:
        os.kill(address.process.pid, signal.SIGSTOP)
        try:
            result = sturdis("verify", f"redis://127.0.0.1:{address.port}")
        finally:
            os.kill(address.process.pid, signal.SIGCONT)
    assert result.returncode == 13
    assert error_code(result) == "target.silent"


def test_missing_target_gets_a_hint():
    result = sturdis("verify")
    assert result.returncode == 13
    assert error_code(result) == "target.none"
    assert "set REDIS_URL" in result.stderr
    assert "\n    sturdis verify redis://localhost:6379\n" in result.stderr


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_prefers_persistent_local_server_or_requires_address(tmp_path):
    lasting = ("--data", str(tmp_path / "lasting"), "--server", "embedded")
    with (
        run_local_server("--ephemeral", "--server", "embedded") as first,
        run_local_server("--ephemeral", "--server", "embedded") as second,
    ):
        result = sturdis("verify")
        assert result.returncode == 13
        assert error_code(result) == "target.ambiguous"
        assert first.url in result.stderr
        assert second.url in result.stderr
        assert get_verdicts(second.url)[0] == 0
        with run_local_server(*lasting) as meant:
            assert json.loads(sturdis("verify", "--json").stdout)["target"] == meant.url


def test_json_output_includes_errors():
    result = sturdis("verify", "--json")
    error = json.loads(result.stdout)["error"]
    assert result.returncode == 13
    assert error["exit"] == 13
    assert error["code"] == "target.none"
    assert error["what"]
    assert error["why"]
    assert error["do"]
