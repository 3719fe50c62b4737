"""`sturdis queues clean`, `find`, `retry`, `remove`, `pause` and `memory`, beside real workers."""

import asyncio
import json
import signal
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from bullmq import Queue, Worker
from redis.exceptions import OutOfMemoryError

from sturdis.access.bullmq.reader import MAX_READ_BYTES, read_fields
from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import parse_queue_name
from tests.support import preloaded
from tests.support.running import SERVERS, sturdis
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data") as server:
        yield server


def url(server: Server) -> str:
    return f"redis://{LOOPBACK}:{server.port}"


def run(folder: Path, *arguments: str) -> dict[str, Any]:
    result = sturdis("queues", *arguments, "--json", cwd=folder)
    assert result.returncode == 0, result.stdout + result.stderr
    report: dict[str, Any] = json.loads(result.stdout)
    return report


def get_error_code(folder: Path, *arguments: str) -> str:
    """Return the code of the error that a task ends with, behind its plan."""
    result = json.loads(sturdis("queues", *arguments, "--json", cwd=folder).stdout)
    return str(result["error"]["code"])


def read_saved_jobs(file: str | Path, folder: Path) -> list[dict[str, Any]]:
    """Give the jobs of a file that it would put back."""
    lines = [json.loads(line) for line in (folder / file).read_text().splitlines()]
    kept = {job for line in lines for job in line.get("kept", ())}
    return [line for line in lines if "id" in line and line["id"] not in kept]


def finish(server: Server, queue: str, jobs: int, size: int = 10, state: str = "completed") -> None:
    """Write jobs as a worker leaves them."""
    commands: list[tuple[str | int, ...]] = [
        ("HSET", f"bull:{queue}:meta", "version", "bullmq:6.7.0", "opts.maxLenEvents", 100)
    ]
    for job in range(jobs):
        fields = ("name", "mail", "data", json.dumps({"of": job % 10, "text": "x" * size}))
        ends = ("opts", "{}", "timestamp", "1", "finishedOn", "2", "failedReason", f"no {job % 2}")
        commands.append(("HSET", f"bull:{queue}:{job}", *fields, *ends))
        commands.append(("ZADD", f"bull:{queue}:{state}", 2, job))
    server.call_all(commands)


def has_all_jobs(server: Server, jobs: Iterable[bytes]) -> bool:
    return all(server.call_all(("EXISTS", b"bull:mails:" + job) for job in jobs))


async def add(server: Server, queue: str, jobs: int = 1) -> None:
    client = Queue(queue, {"connection": url(server)})
    try:
        await client.addBulk([{"name": "mail", "data": {}} for _ in range(jobs)])
    finally:
        await client.close()


@pytest.mark.slow
@pytest.mark.parametrize("program", SERVERS)
def test_full_server_accepts_jobs_after_clean(program, tmp_path):
    with start_server(tmp_path / "data", server=program) as server:
        clean_full(server, tmp_path)


def clean_full(server: Server, tmp_path: Path) -> None:
    finish(server, "mails", 300, size=20_000)
    server.call("SET", "bull:mails:id", 300)
    finish(server, "kept", 5, size=1000, state="failed")
    asyncio.run(add(server, "mails", jobs=3))
    server.call("CONFIG", "SET", "maxmemory", server.info("memory")["used_memory"])
    with pytest.raises(OutOfMemoryError):
        asyncio.run(add(server, "mails"))
    plan = run(tmp_path, "clean", "--dry-run", "--target", url(server))
    (part,) = plan["parts"]
    assert part["queue"] == "bull:mails"
    assert part["kind"] == "completed"
    assert part["count"] == 300
    assert 5_000_000 < part["bytes"] < 8_000_000
    cleaned = run(tmp_path, "clean", "--yes", "--target", url(server))
    assert cleaned["jobs"] == 300
    jobs = read_saved_jobs(cleaned["export"], tmp_path)
    assert {job["id"] for job in jobs} == {str(job) for job in range(300)}
    assert json.loads(jobs[0]["fields"]["data"])["text"] == "x" * 20_000
    asyncio.run(add(server, "mails"))
    assert server.call("LLEN", "bull:mails:wait") == 4
    assert server.call("ZCARD", "bull:kept:failed") == 5


def test_interrupted_clean_has_saved_all_deleted_jobs(server, tmp_path):
    finish(server, "mails", 3000, size=100)
    export = tmp_path / "jobs.jsonl"
    arguments = ("queues", "clean", "--yes", "--export", str(export), "--target", url(server))
    with (tmp_path / "errors").open("w+b") as errors:
        process = preloaded.Process(arguments, stdout=errors, stderr=errors, cwd=tmp_path)
        wait_until(lambda: server.call("ZCARD", "bull:mails:completed") != 3000, "a step")
        process.send_signal(signal.SIGINT)
        process.wait()
    left = server.call("ZRANGE", "bull:mails:completed", 0, -1)
    assert isinstance(left, tuple)
    jobs = {job["id"].encode() for job in read_saved_jobs(export, tmp_path)}
    assert jobs | set(left) == {str(job).encode() for job in range(3000)}
    assert has_all_jobs(server, left)


@pytest.mark.slow
def test_concurrent_cleans_remove_all_and_save_each_job_once(server, tmp_path):
    finish(server, "mails", 3000)
    commands = [
        ("queues", "clean", "--yes", "--export", name, "--target", url(server)) for name in "ab"
    ]
    with ThreadPoolExecutor() as both:
        results = [*both.map(lambda command: sturdis(*command, cwd=tmp_path), commands)]
    assert [result.returncode for result in results] == [0, 0], results
    assert server.call("ZCARD", "bull:mails:completed") == 0
    files = [tmp_path / name for name in "ab" if (tmp_path / name).exists()]
    assert sum(read_summary(file).jobs.total() for file in files) == 3000


@pytest.mark.slow
def test_server_crash_leaves_each_job_in_one_place(tmp_path):
    settings = ("--appendonly", "yes", "--appendfsync", "always")
    export = tmp_path / "jobs.jsonl"
    arguments = ("clean", "--yes", "--export", str(export), "--json")
    with start_server(tmp_path / "data", *settings) as server:
        finish(server, "mails", 3000)
        with (tmp_path / "output").open("w+b") as output:
            command = ("queues", *arguments, "--target", url(server))
            process = preloaded.Process(command, stdout=output, stderr=output, cwd=tmp_path)
            wait_until(lambda: server.call("ZCARD", "bull:mails:completed") != 3000, "a step")
            server.kill()
            process.wait()
            assert '"code": "target.' in preloaded.read_output(output)
    with start_server(tmp_path / "data", *settings) as server:
        left = server.call("ZRANGE", "bull:mails:completed", 0, -1)
        assert isinstance(left, tuple)
        assert has_all_jobs(server, left)
        jobs = {job["id"].encode() for job in read_saved_jobs(export, tmp_path)}
        assert jobs | set(left) == {str(job).encode() for job in range(3000)}


def test_does_not_delete_jobs_if_export_fails(server, tmp_path):
    finish(server, "mails", 10)
    (tmp_path / "there").touch()
    for file in ("there", "missing/folder/jobs"):
        command = ("clean", "--yes", "--export", file, "--target", url(server))
        assert get_error_code(tmp_path, *command) == "output.file"
    assert server.call("ZCARD", "bull:mails:completed") == 10


@pytest.mark.slow
@pytest.mark.tier("cel")
def test_jobs_are_found_by_their_data_and_retried_or_removed(server, tmp_path):
    finish(server, "mails", 100, state="failed")
    where = ("--where", 'data.of == 4 && failedReason.contains("no 0")')
    report = run(tmp_path, "find", "mails", *where, "--target", url(server))
    ids = [str(job) for job in range(4, 100, 10)]
    assert sorted(job["id"] for job in report["jobs"]) == sorted(ids)
    assert report["searched"] == 100
    code = get_error_code(tmp_path, "retry", "mails", *where, "--target", url(server))
    assert code == "usage.not_agreed"
    assert server.call("LLEN", "bull:mails:wait") == 0
    retried = run(tmp_path, "retry", "mails", *where, "--yes", "--target", url(server))
    assert retried["changed_jobs"] == server.call("LLEN", "bull:mails:wait") == 10
    assert get_error_code(tmp_path, "remove", "mails", "--yes", "--target", url(server)) == "usage"
    reason = ("--reason", "NO 1")
    removed = run(tmp_path, "remove", "mails", *reason, "--yes", "--target", url(server))
    assert removed["changed_jobs"] == 50
    assert len(read_saved_jobs(removed["export"], tmp_path)) == 50
    assert server.call("ZCARD", "bull:mails:failed") == 40
    for back in (50, 0):
        restored = run(tmp_path, "restore", removed["export"], "--yes", "--target", url(server))
        assert restored["jobs"] == back
        assert restored["left_out"] == 50 - back
    assert server.call("ZCARD", "bull:mails:failed") == 90
    (tmp_path / "other").write_text('{"a": 1}\n')
    assert get_error_code(tmp_path, "restore", "other", "--yes", "--target", url(server)) == "usage"


@pytest.mark.slow
def test_jobs_are_restored_to_their_database(server, tmp_path):
    finish(server, "mails", 12)
    keys = server.call("KEYS", "*")
    assert isinstance(keys, tuple)
    assert all(server.call("MOVE", str(key, "ascii"), 2) for key in keys)
    finish(server, "mails", 10)
    cleaned = run(tmp_path, "clean", "--keep", "0s", "--yes", "--target", url(server))
    assert cleaned["jobs"] == 22
    run(tmp_path, "restore", cleaned["export"], "--yes", "--target", url(server))
    for db, jobs in ((0, 10), (2, 12)):
        with RedisConnection(Address(LOOPBACK, server.port, db=db)) as conn:
            assert conn.call("ZCARD", "bull:mails:completed") == jobs


def test_large_jobs_after_small_ones_are_read_in_batches(server):
    """The server would hold up its other clients, and need memory that it may not have."""
    finish(server, "mails", 20)
    large = "x" * (MAX_READ_BYTES * 2 // 5)
    for job in range(20, 30):
        server.call("HSET", f"bull:mails:{job}", "timestamp", 1, "data", large, "progress", "7")
    server.call("SET", "bull:mails:counter", "no job")
    ids = [str(job).encode() for job in range(30)]
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        for names, at_once in (((), 2), ((b"data",), 2), ((b"progress", b"timestamp"), 30)):
            read = [*read_fields(conn, parse_queue_name("mails"), [b"counter", *ids], names)]
            assert [job.id for batch in read for job in batch] == ids
            assert len(read[-1]) == at_once, names


@pytest.mark.slow
def test_concurrent_retries_run_each_job_once(server, tmp_path):
    run_counts: Counter[str] = Counter()

    async def work() -> None:
        all_done = asyncio.Event()

        async def process(job: Any, _token: str) -> None:
            run_counts[job.id] += 1
            if len(run_counts) == 2000:
                all_done.set()

        options = {"connection": url(server), "concurrency": 10}
        worker = Worker("mails", process, options)
        command = ("queues", "retry", "mails", "--yes", "--target", url(server))
        retries = (asyncio.to_thread(sturdis, *command, cwd=tmp_path) for _ in range(2))
        results = await asyncio.gather(*retries)
        assert [result.returncode for result in results] == [0, 0], results
        await all_done.wait()
        await worker.close()

    finish(server, "mails", 2000, state="failed")
    asyncio.run(work())
    assert set(run_counts.values()) == {1}
    assert server.call("ZCARD", "bull:mails:completed") == 2000
    assert server.call("ZCARD", "bull:mails:failed") == 0


def test_paused_queue_says_who_paused_it_and_why(server, tmp_path):
    finish(server, "mails", 1)
    why = ("--reason", "the printer is broken")
    assert run(tmp_path, "pause", "mails", *why, "--target", url(server))["changed"]
    assert not run(tmp_path, "pause", "mails", "--target", url(server))["changed"]
    (row,) = run(tmp_path, url(server))["queues"]
    assert row["state"] == "paused"
    assert row["pause"].endswith(": the printer is broken")
    assert "the printer is broken" in sturdis("queues", url(server)).stdout
    assert run(tmp_path, "show", "mails", "--target", url(server))["pause"] == row["pause"]
    assert run(tmp_path, "resume", "mails", "--target", url(server))["changed"]
    (row,) = run(tmp_path, url(server))["queues"]
    assert row["paused"] is False
    assert row["pause"] == ""


def test_queue_of_bull_3_is_paused_and_its_jobs_are_retried(server, tmp_path):
    server.call("HSET", "bull:old:1", "opts", "{}", "timestamp", "1", "failedReason", "no")
    server.call("ZADD", "bull:old:failed", 1, "1")
    assert run(tmp_path, "pause", "old", "--target", url(server))["changed"]
    assert run(tmp_path, "retry", "old", "--yes", "--target", url(server))["changed_jobs"] == 1
    assert server.call("LRANGE", "bull:old:paused", 0, -1) == (b"1",)
    assert run(tmp_path, "resume", "old", "--target", url(server))["changed"]
    assert server.call("LRANGE", "bull:old:wait", 0, -1) == (b"1",)
    assert server.call("EXISTS", "bull:old:meta-paused", "bull:old:events", "bull:old:marker") == 0


def test_reports_memory_by_queue_state_and_prefix(server, tmp_path):
    finish(server, "mails", 300, size=5000)
    for key in range(50):
        server.call("SET", f"cache:{key}", "x" * 10_000)
    shares = run(tmp_path, "memory", "--target", url(server))["shares"]
    sizes = {share["what"]: share["bytes"] for share in shares}
    assert list(sizes)[:2] == ["completed jobs in bull:mails", "other keys cache:*"]
    assert 1_500_000 < sizes["completed jobs in bull:mails"] < 2_500_000
    assert 500_000 < sizes["other keys cache:*"] < 700_000


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--where", "--reason", "--name"])
@pytest.mark.parametrize("verb", ["retry", "remove", "promote", "find"])
def test_empty_condition_does_not_select_all_jobs(verb, option):
    result = sturdis("queues", verb, "mails", option, "", "--target", "redis://127.0.0.1:1")
    assert result.returncode == 2
    assert f"{option}': the value must not be empty" in result.stderr
