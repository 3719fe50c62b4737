"""Tests for `sturdis queues board` and `sturdis up --board` with real bull-board."""

import contextlib
import json
import os
import re
import signal
import subprocess
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from sturdis.access.local import binaries
from sturdis.queues import board
from tests.support import browser, preloaded
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.failovers import sentinel_group
from tests.support.http_servers import http_request
from tests.support.running import error_code, run_local_server, sturdis
from tests.support.servers import LOOPBACK, Server, start_server, wait_until
from tests.support.special_text import generate_password

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("older-bullmq")]

MODULES = Path(__file__).parents[1] / "bullmq"


@contextlib.contextmanager
def serve_board(address: str, *options: str) -> Iterator[str]:
    """Serve the page of a server, and give its address."""
    arguments = ("queues", "board", "--json", "--modules", str(MODULES), "--target", address)
    reading, writing = os.pipe()
    with os.fdopen(reading) as output, tempfile.TemporaryFile() as errors:
        process = preloaded.Process([*arguments, *options], stdout=writing, stderr=errors)
        os.close(writing)
        try:
            line = output.readline()
            assert line, preloaded.read_output(errors)
            yield json.loads(line)["url"]
        finally:
            process.send_signal(signal.SIGINT)
            assert process.wait() == 0, preloaded.read_output(errors)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with start_server(tmp_path_factory.mktemp("server") / "data") as server:
        server.call("HSET", "bull:mails:meta", "version", "bullmq:5.1.0")
        server.call("HSET", "{b}:reports:meta", "version", "bullmq:6.7.0")
        yield server


@pytest.mark.slow
def test_follows_sentinel_failover(tmp_path):
    with sentinel_group(tmp_path) as group:
        group.master.call("HSET", "bull:mails:meta", "version", "bullmq:6.7.0")
        with serve_board(group.url) as url:
            wait_until(lambda: "mails" in http_request(f"{url}api/queues")[1], "the queue")
            group.fail_over(slow_ms=4000)  # the page hears of it while it waits for an answer
            group.replica.call("LPUSH", "bull:mails:wait", *range(1, 8))
            wait_until(
                lambda: '"waiting":7' in http_request(f"{url}api/queues")[1], "the new master"
            )


@pytest.mark.slow
def test_shows_queues_of_all_cluster_masters_or_refuses(tmp_path):
    with running_cluster(tmp_path, binaries.find_embedded()) as servers:
        target = f"redis://{LOOPBACK}:{servers[0].port}"
        names = ("{a}", "{b}")
        for name in names:
            find_key_owner(servers, name).call(
                "HSET", f"bull:{name}:meta", "version", "bullmq:6.7.0"
            )
        with serve_board(target) as url:
            wait_until(
                lambda: all(name in http_request(f"{url}api/queues")[1] for name in names), "both"
            )
        servers[1].kill()
        result = sturdis("queues", "board", "--modules", str(MODULES), target)
        assert error_code(result) == "target.cluster"


def test_shows_queues_read_only(server):
    with serve_board(f"redis://{LOOPBACK}:{server.port}") as url:
        wait_until(lambda: "reports" in http_request(f"{url}api/queues")[1], "the queues")
        assert http_request(f"{url}api/queues/bull%3Amails/pause", "PUT")[0] == 405
        assert http_request(re.sub(r"/[^/]+/$", "/", url))[0] == 404
        assert http_request(re.sub(r"/[^/]+/$", "/api/queues", url))[0] == 404
    meta = server.call("HGETALL", "bull:mails:meta")
    assert meta == (b"version", b"bullmq:5.1.0"), "what the application wrote"


@pytest.mark.slow
def test_write_mode_can_pause_a_queue(server):
    with serve_board(f"redis://{LOOPBACK}:{server.port}", "--write") as url:
        wait_until(lambda: "reports" in http_request(f"{url}api/queues")[1], "the queues")
        assert http_request(f"{url}api/queues/%7Bb%7D%3Areports/pause", "PUT")[0] == 200
    assert server.call("HEXISTS", "{b}:reports:meta", "paused") == 1


def make_pod_environment(redis: dict[str, Any], passwords: Path) -> dict[str, str]:
    """Return the environment of the page as `render` writes it."""
    settings = {"redis": redis, "port": 0, "path": "/jobs", "passwords": str(passwords)}
    return {**os.environ, "STURDIS_BOARD": json.dumps(settings)}


@pytest.mark.slow
def test_pod_requires_password_and_serves_under_its_path(server, tmp_path):
    (tmp_path / "page").write_text("right\n")
    redis = {"host": LOOPBACK, "port": server.port}
    process = subprocess.Popen(
        board.build_command(MODULES),
        env=make_pod_environment(redis, tmp_path),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
    )
    with process:
        assert process.stdout is not None
        url = f"http://{LOOPBACK}:{int(process.stdout.readline())}"
        assert http_request(f"{url}/healthz")[0] == 200
        assert (
            http_request(f"{url}/jobs/")[0]
            == http_request(f"{url}/jobs/", password="wrong")[0]
            == 401
        )
        assert '<base href="/jobs/"' in http_request(url, password="right")[1]
        (tmp_path / "page").write_text("new")
        assert http_request(url, password="right")[0] == 401
        process.terminate()
    assert process.returncode == 0


@pytest.mark.slow
def test_exits_on_a_stale_server_password(tmp_path):
    with start_server(tmp_path / "data", "--requirepass", "new", ready="") as server:
        (tmp_path / "redis").write_text("outdated")
        redis = {"host": LOOPBACK, "port": server.port, "hasPassword": True}
        result = subprocess.run(
            board.build_command(MODULES),
            env=make_pod_environment(redis, tmp_path),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
    assert result.returncode == 1
    assert "WRONGPASS" in result.stderr
    assert "outdated" not in result.stderr


JOBS = {
    "mails": {"wait": 12, "failed": 3, "completed": 240},
    "reports": {"delayed": 5, "completed": 31},
    "thumbnails": {"active": 2, "completed": 88},
}
"""What the picture in docs/board.md shows: jobs by queue and state."""


def fill(server: Server) -> None:
    for queue, states in JOBS.items():
        key = f"bull:{queue}:"
        server.call("HSET", f"{key}meta", "version", "bullmq:6.3.2", "opts.maxLenEvents", 10_000)
        for state, count in states.items():
            ids = [f"{state}-{number}" for number in range(count)]
            if state in {"wait", "active"}:
                server.call("LPUSH", key + state, *ids)
            else:
                server.call("ZADD", key + state, *(word for job in ids for word in (1, job)))


@pytest.mark.slow
@pytest.mark.tier("browser")
def test_browser_draws_the_docs_picture(tmp_path):
    """`make picture` keeps what it draws."""
    picture = os.environ.get("BOARD_PICTURE") or tmp_path / "board.png"
    with start_server(tmp_path / "data") as server:
        fill(server)
        with serve_board(f"redis://{LOOPBACK}:{server.port}") as url:
            wait_until(lambda: "thumbnails" in http_request(f"{url}api/queues")[1], "the queues")
            options = ("--virtual-time-budget=20000", "--window-size=1000,400")
            drawn = browser.take_screenshot(url, picture, tmp_path, *options)
    texts = re.findall(r">([^<>]+)<", drawn[drawn.index("<main") :])
    read = " ".join(texts)
    assert re.search(r"\bmails No workers Failed 3 255 Jobs\b", read), read
    assert re.search(r"\breports No workers 36 Jobs\b", read), read
    assert re.search(r"\bthumbnails No workers Active 2 90 Jobs\b", read), read


@pytest.mark.slow
def test_up_serves_the_board_or_says_what_is_missing(tmp_path):
    folder = Path.cwd()
    missing = sturdis("up", "--ephemeral", "--board", cwd=tmp_path)
    assert error_code(missing) == "machine.no_board"
    os.chdir(MODULES)
    try:
        with run_local_server("--ephemeral", "--board") as up:
            url = up.next_event("board")["url"]
            assert http_request(url)[0] == 200
    finally:
        os.chdir(folder)
    with pytest.raises(urllib.error.URLError):
        http_request(url)


@pytest.mark.slow
def test_pod_sends_the_server_password_unchanged(tmp_path):
    password = f"{generate_password('board')} \n"
    (tmp_path / "redis").write_text(password)
    (tmp_path / "page").write_text("page")
    with start_server(tmp_path / "data") as server:
        server.call("HSET", "bull:mails:meta", "version", "bullmq:5.1.0")
        server.call("CONFIG", "SET", "requirepass", password)
        redis = {"host": LOOPBACK, "port": server.port, "hasPassword": True}
        environ = make_pod_environment(redis, tmp_path)
        with subprocess.Popen(
            board.build_command(MODULES), env=environ, stdout=subprocess.PIPE
        ) as process:
            try:
                url = f"http://{LOOPBACK}:{int(process.stdout.readline())}/jobs/api/queues"
                wait_until(lambda: "mails" in http_request(url, password="page")[1], "the queue")
            finally:
                process.terminate()
