"""Tests for diagnosing why jobs are not picked up, using real workers."""

import itertools
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from sturdis.health.doctor.diagnosis import Diagnoses
from sturdis.model.replies import as_int
from tests import tiers
from tests.support import SUPPORT
from tests.support.examining import SETTINGS, diagnose_target, get_finding, list_finding_ids
from tests.support.servers import Server, start_server, wait_until

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]

SCRIPT = SUPPORT / "workers.mjs"
NOW = int(time.time() * 1000)


@contextmanager
def run_workers(port: int) -> Iterator[subprocess.Popen[str]]:
    """Run the workers of `run_workers.mjs` until the block ends."""
    command = [tiers.program("node"), str(SCRIPT), str(port)]
    with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as process:
        try:
            await_word(process, "ready")
            yield process
        finally:
            process.kill()


def await_word(process: subprocess.Popen[str], word: str) -> None:
    assert process.stdout is not None
    assert any(line.strip() == word for line in process.stdout), f"no {word}"


def start_worker(process: subprocess.Popen[str], queue: str) -> None:
    assert process.stdin is not None
    process.stdin.write(queue)
    process.stdin.flush()
    await_word(process, "started")


def get_ttl_ms(server: Server, key: str) -> int:
    """Return the milliseconds after which a key expires."""
    return as_int(server.call("PTTL", key))


def get_affected_queues(found: Diagnoses, name: str) -> list[str]:
    """Return the queues that have a problem."""
    return [finding.queue_label for finding in found.found if finding.id == name]


def add_by_hand(server: Server, queue: str, job: int = 1) -> None:
    key = f"bull:{queue}:"
    server.call("HSET", f"{key}{job}", "timestamp", NOW, "opts", "{}", "data", "{}")
    server.call("SET", f"{key}id", job)
    server.call("LPUSH", f"{key}wait", job)
    server.call("ZADD", f"{key}marker", 0, "0")


def wait_until_connected(server: Server) -> None:
    wait_until(lambda: server.call("LLEN", "bull:bull-3:wait") == 0, "a healthy worker")
    wait_until(lambda: get_ttl_ms(server, "bull:stuck:stalled-check") > 9000, "a sign of life")


@contextmanager
def run_stuck_worker(folder: Path) -> Iterator[tuple[Server, subprocess.Popen[str]]]:
    """Run workers on a server that was away, so that the defective one never takes its job.

    It only hangs if it gives up while it is not connecting, which a busy machine may prevent.
    """
    lasting = (*SETTINGS, "--appendfsync", "always")
    with ExitStack() as stack:
        server = stack.enter_context(start_server(folder, *lasting))
        process = stack.enter_context(run_workers(server.port))
        for job in itertools.count(1):
            server.kill()
            await_word(process, "parked")
            server = stack.enter_context(start_server(folder, *lasting, port=server.port))
            add_by_hand(server, "stuck", job)
            wait_until_connected(server)
            if server.call("LLEN", "bull:stuck:wait") == 1:
                break
        yield server, process


@pytest.mark.slow
def test_explains_why_jobs_wait(tmp_path):
    with run_stuck_worker(tmp_path / "data") as (server, process):
        add_by_hand(server, "nobody")
        report = diagnose_target(server)
        # Well below what is used: buffers that shrink would let the new worker fetch its job.
        server.call("CONFIG", "SET", "maxmemory", int(server.info("memory")["used_memory"]) // 2)
        start_worker(process, "nobody")
        full = diagnose_target(server)
    assert get_affected_queues(report, "workers.none") == ["bull:nobody"]
    assert get_affected_queues(report, "workers.idle") == ["bull:stuck"]
    idle = get_finding(report, "workers.idle")
    assert "BullMQ 6.3.2 has a known bug" in idle.seen
    assert "It is fixed in 6.3.3" in idle.seen
    assert get_affected_queues(report, "queue.paused") == ["bull:paused"]
    assert get_affected_queues(report, "jobs.failing") == ["bull:failing"]
    assert re.search(r"(\d+) of the last \1 jobs failed", get_finding(report, "jobs.failing").seen)
    assert "no route to the printer" in get_finding(report, "jobs.failing").seen
    notes = {note.partition(": ")[0]: note for note in report.notes if "backup" not in note}
    (restart,) = (note for note in notes if note.startswith("Redis restarted"))
    assert notes.keys() == {"bull:busy", "bull:limited", restart}
    assert "busy with 1" in notes["bull:busy"]
    assert "rate limit, which expires in" in notes["bull:limited"]
    assert list_finding_ids(report) == {
        "workers.none",
        "workers.idle",
        "queue.paused",
        "jobs.failing",
        "bullmq.release",
    }
    assert "bull:nobody" in get_affected_queues(full, "workers.refused")
    assert get_finding(full, "workers.refused").do.startswith("free memory first")
