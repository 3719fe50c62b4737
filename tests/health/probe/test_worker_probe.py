"""Tests for the worker probe against a real server and real workers."""

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from bullmq import Queue, Worker

from sturdis.access.local import binaries, ports
from sturdis.drill.load.python_bullmq import connect_bullmq
from sturdis.health.probe import run
from sturdis.health.probe.evaluation import ProbeStatus
from sturdis.model.address import Address
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, Server, start_server

pytestmark = pytest.mark.tier("embedded")

ROOT = Path(__file__).parents[3]
PACKAGES = ROOT / "examples/bullmq/node_modules"

PASSWORD = "secret"

LANGUAGES = {"js": ("probe.mjs", "node"), "python": ("probe.py", sys.executable)}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with start_server(tmp_path_factory.mktemp("server") / "data") as running:
        yield running


async def add(
    server: Server, name: str, *, paused: bool = False, password: str | None = None
) -> None:
    async with connect_bullmq(Address(LOOPBACK, server.port, password=password)) as client:
        queue = Queue(name, {"connection": client})
        await queue.add("job", {})
        if paused:
            await queue.pause()


async def run_with_lifo_producer(server: Server, probe: Callable[[], int]) -> int:
    """Run a probe while new jobs keep replacing the next job in line."""
    async with connect_bullmq(Address(LOOPBACK, server.port, password=PASSWORD)) as client:
        queue = Queue("left", {"connection": client})
        result = asyncio.create_task(asyncio.to_thread(probe))
        while not result.done():
            job = await queue.add("job", {}, {"lifo": True})
            assert await client.lindex("bull:left:wait", -1) == job.id
            await asyncio.wait([result], timeout=0.1)
        return result.result()


def probe_queue(server: Server, name: str, seconds: float = 1) -> tuple[ProbeStatus, str]:
    address = f"redis://{LOOPBACK}:{server.port}"
    (verdict,) = run.probe([name], address, seconds=seconds).queues
    return verdict.state, verdict.why


def test_stuck_jobs_fail_the_read_only_probe(server):
    asyncio.run(add(server, "left"))
    before = server.info("persistence")["rdb_changes_since_last_save"]
    target = f"redis://{LOOPBACK}:{server.port}"
    result = sturdis("probe", "--target", target, "--seconds", "1", "left", "none")
    assert result.returncode == 1
    assert result.stdout == (
        "stuck    bull:left: 1 job is waiting, and no job was picked up in 1s. "
        "Restart the workers\n"
        "unknown  bull:none: queue not found\n"
    )
    assert server.info("persistence")["rdb_changes_since_last_save"] == before


def test_does_not_blame_workers_while_writes_are_paused(tmp_path):
    with start_server(tmp_path / "data") as server:
        asyncio.run(add(server, "left"))
        server.call("CLIENT", "PAUSE", 600_000, "WRITE")
        state, why = probe_queue(server, "left")
        server.call("CLIENT", "UNPAUSE")
    assert state is ProbeStatus.UNKNOWN
    assert "paused writes" in why


@pytest.mark.slow
def test_detects_paused_writes_on_every_master_of_a_cluster(tmp_path):
    with running_cluster(tmp_path, binaries.find_embedded()) as servers:
        names = [f"{{queue-{number}}}" for number in range(10)]
        name_by_port = {find_key_owner(servers, name).port: name for name in names}
        for server in servers:
            name = name_by_port[server.port]
            asyncio.run(add(server, name))
            server.call("CLIENT", "PAUSE", 600_000, "WRITE")
            state, why = probe_queue(server, name)
            server.call("CLIENT", "UNPAUSE")
            assert state is ProbeStatus.UNKNOWN
            assert "paused writes" in why


def test_paused_and_rate_limited_queues_are_healthy(server):
    asyncio.run(add(server, "paused", paused=True))
    asyncio.run(add(server, "limited"))
    server.call("SET", "bull:limited:limiter", 1, "PX", 600_000)  # as a worker at its limit does
    assert probe_queue(server, "paused") == (ProbeStatus.TAKEN, "the queue is paused")
    assert probe_queue(server, "limited") == (
        ProbeStatus.TAKEN,
        "the queue is rate limited, with 1 job waiting",
    )


def test_worker_on_a_long_job_is_healthy(server):
    async def work() -> list[tuple[ProbeStatus, str]]:
        taken = asyncio.Event()
        done = asyncio.Event()

        async def process(_job: object, _token: str) -> None:
            taken.set()
            await done.wait()

        await add(server, "long")
        connection = connect_bullmq(Address(LOOPBACK, server.port))
        worker = Worker("long", process, {"connection": connection})
        await taken.wait()
        await add(server, "long")
        verdicts = [await asyncio.to_thread(probe_queue, server, "long")]
        # a worker that computes renews no lock
        server.call("DEL", *get_lock_keys(server))
        verdicts.append(await asyncio.to_thread(probe_queue, server, "long"))
        done.set()
        await worker.close(force=True)
        return verdicts

    with_lock, without = asyncio.run(work())
    assert with_lock == (ProbeStatus.TAKEN, "1 job active, 1 waiting")
    assert without[0] is ProbeStatus.TAKEN
    assert "lost its lock" in without[1]


def get_lock_keys(server: Server) -> tuple[bytes, ...]:
    keys = server.call("KEYS", "bull:long:*:lock")
    assert isinstance(keys, tuple)
    return tuple(key for key in keys if isinstance(key, bytes))


def test_unreachable_server_fails_only_a_strict_probe():
    target = ("--target", f"redis://{LOOPBACK}:{ports.free_port()}")
    result = sturdis("probe", *target, "mails")
    assert result.returncode == 0
    assert result.stdout.startswith("unknown  bull:mails: cannot connect to")
    assert sturdis("probe", "--strict", *target, "mails").returncode == 3


@pytest.mark.slow
@pytest.mark.parametrize("language", [pytest.param("js", marks=pytest.mark.tier("node")), "python"])
def test_standalone_probe_snippet_matches_probe_command(language, tmp_path):
    text = (ROOT / "docs/workers.md").read_text()
    file, program = LANGUAGES[language]
    (lines,) = re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)
    (tmp_path / file).write_text(lines)
    (tmp_path / "node_modules").symlink_to(PACKAGES)

    def status(name: str, port: int, password: str = PASSWORD, seconds: int = 1) -> int:
        login = {"REDIS_URL": f"redis://{LOOPBACK}:{port}", "REDIS_PASSWORD": password}
        command = [program, str(tmp_path / file), name, str(seconds)]
        return subprocess.run(command, env=os.environ | login, check=False).returncode

    with start_server(tmp_path / "data", "--requirepass", PASSWORD, ready="-NOAUTH") as closed:
        asyncio.run(add(closed, "left", password=PASSWORD))
        asyncio.run(add(closed, "held", paused=True, password=PASSWORD))
        assert status("left", closed.port) == 1
        assert status("held", closed.port) == 0
        assert status("empty", closed.port) == 0
        assert status("left", closed.port, "wrong") == 0
        assert status("left", ports.free_port()) == 0
        assert (
            asyncio.run(
                run_with_lifo_producer(closed, lambda: status("left", closed.port, seconds=2))
            )
            == 1
        )
