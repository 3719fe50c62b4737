"""`advise` on real servers under real load: it measures what they do, and changes nothing."""

import asyncio
import contextlib
import json

import pytest
from bullmq import Queue, Worker

from sturdis.access.redis.client import RedisConnection
from sturdis.drill.load.python_bullmq import connect_bullmq
from sturdis.errors import TargetError
from sturdis.health.advise import benchmark, observe
from sturdis.health.advise.workload import compute_workload
from sturdis.model.address import Address
from tests.support.running import SERVERS, error_code, sturdis
from tests.support.servers import LOOPBACK, Server, start_server

WELL = ("--appendonly", "yes", "--maxmemory", "64mb")


def get_url(server: Server) -> str:
    return f"redis://{LOOPBACK}:{server.port}"


async def add(server: Server, count: int, *, process: int = 0) -> None:
    """Add jobs, and process some of them."""
    all_done = asyncio.Event()
    left = process

    async def work(*_job: object) -> None:
        nonlocal left
        left -= 1
        if not left:
            all_done.set()
            await asyncio.Event().wait()  # holds the worker up: no further job is taken

    address = Address(LOOPBACK, server.port)
    async with connect_bullmq(address) as queue_conn, connect_bullmq(address) as worker_conn:
        queue = Queue("mails", {"connection": queue_conn})
        for _ in range(count):
            await queue.add("job", {"text": "x" * 100})
        if process:
            worker = Worker("mails", work, {"connection": worker_conn, "removeOnComplete": True})
            await all_done.wait()
            await worker.close(force=True)


@pytest.mark.parametrize("program", SERVERS)
def test_jobs_between_the_samples_are_counted(tmp_path, program):
    with start_server(tmp_path / "data", *WELL, server=program) as server:
        asyncio.run(add(server, 3))
        address = Address(LOOPBACK, server.port)
        observation = observe.observe(address, lambda: asyncio.run(add(server, 40, process=11)))
    load = compute_workload(observation.first, observation.last)
    assert load.queues == 1
    assert load.added * load.seconds == pytest.approx(40)
    assert load.finished * load.seconds == pytest.approx(10), "the eleventh is under way"
    assert load.waiting == 3 + 40 - 11
    assert load.script_time_share > 0
    assert load.processor is not None
    assert observation.data_bytes == len('{"text":""}') + 100
    assert observation.complete


@pytest.mark.tier("embedded")
def test_only_reads_the_target_and_benchmarks_a_temporary_server(tmp_path):
    with start_server(tmp_path / "data", *WELL) as server:
        asyncio.run(add(server, 1))
        keys = server.call("DBSIZE")
        changes = server.info("persistence")
        temporary = tmp_path / ("long" * 20)  # too long for the path of a socket
        temporary.mkdir()
        result = sturdis(
            "advise", get_url(server), "--seconds", "1", "--measure", "--json",
            env={"TMPDIR": str(temporary)},
        )  # fmt: skip
        assert server.call("DBSIZE") == keys
        now = server.info("persistence")
        assert now["rdb_changes_since_last_save"] == changes["rdb_changes_since_last_save"]
    advice = json.loads(result.stdout)
    assert advice["benchmark"]["jobs"] > 0
    assert advice["benchmark"]["processor"] > 0
    assert advice["verdict"]["stay"] is None, "no job was added or finished"
    assert not [*temporary.iterdir()]


@pytest.mark.tier("embedded")
def test_reports_missing_acl_permissions(tmp_path):
    with start_server(tmp_path) as server:
        server.call("ACL", "SETUSER", "shy", "on", ">any", "~*", "+ping", "+info")
        result = sturdis(
            "advise", f"redis://shy@{LOOPBACK}:{server.port}", "--seconds", "1",
            env={"REDISCLI_AUTH": "any"},
        )  # fmt: skip
    assert error_code(result) == "target.not_allowed"


@pytest.mark.tier("embedded")
def test_reports_no_load_if_server_restarts_between_samples(tmp_path):
    with contextlib.ExitStack() as running:
        server = running.enter_context(start_server(tmp_path))

        def restart() -> None:
            server.kill()
            running.enter_context(start_server(tmp_path, port=server.port))

        with pytest.raises(TargetError, match="restarted during the measurement"):
            observe.observe(Address(LOOPBACK, server.port), restart)


@pytest.mark.tier("embedded")
def test_advises_starting_the_missing_workers(tmp_path):
    with start_server(tmp_path) as server:
        asyncio.run(add(server, 3))
        result = sturdis("advise", get_url(server), "--seconds", "1")
    assert "jobs are waiting in mails, but no worker is processing them" in result.stdout


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_benchmark_stores_a_limited_amount_of_job_data(tmp_path):
    with (
        start_server(tmp_path) as server,
        RedisConnection(Address(LOOPBACK, server.port)) as conn,
    ):
        result = benchmark.run(conn, 300_000)
    assert 0 < result.jobs * result.data_bytes <= 64 * 2**20
