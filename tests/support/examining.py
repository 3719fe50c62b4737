"""Helpers that run `doctor` and ignore findings caused by the test machine."""

import asyncio
import os
import re
import subprocess
from pathlib import Path

from bullmq import Queue

from sturdis.health.doctor import run
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.text.pasteable import format_advice_lines
from tests.support import preloaded
from tests.support.answers import require_properties
from tests.support.faults import url_of
from tests.support.servers import Server

HOST_FINDING_IDS = {
    "persistence.fsync",
    "disk.slow",
    "persistence.disk",
    "memory.overcommit",
    "metrics",
}
"""Findings that the test machine itself can cause while other tests are running."""

SETTINGS = ("--maxmemory", "200mb", "--appendonly", "yes", "--timeout", "0")
"""Settings of a correctly configured server."""


def diagnose_target(target: Server | str) -> Diagnoses:
    """Run doctor. Whatever the incident, its output must have the properties in `answers`."""
    result = run.doctor(target if isinstance(target, str) else url_of(target))
    require_properties(result)
    return result


def list_finding_ids(found: Diagnoses) -> set[str]:
    return {finding.id for finding in found.found} - HOST_FINDING_IDS - {"configuration"}


def get_finding(found: Diagnoses, name: str) -> Diagnosis:
    return next(finding for finding in found.found if finding.id == name)


def advised_commands(advice: str) -> list[str]:
    """Return the lines of advice that are shown as commands to copy."""
    return [line for line, is_command in format_advice_lines(advice) if is_command]


def run_advised_commands(advice: str, folder: Path) -> None:
    """Run each Sturdis command in the advice in a shell, confirming any prompts."""
    path = f"{preloaded.get_script_directory()}{os.pathsep}{os.environ['PATH']}"
    for command in (line for line in advised_commands(advice) if line.startswith("sturdis ")):
        prompts = re.match(r"sturdis queues (retry|remove|promote|repair) ", command)
        command_line = f"{command} --yes" if prompts else command
        result = subprocess.run(
            ["sh", "-c", command_line],
            cwd=folder,
            env=os.environ | {"PATH": path},
            capture_output=True,
            text=True,
            check=False,
        )
        allowed = (0, 1) if " repair " in command else (0,)  # 1: other problems remain
        assert result.returncode in allowed, f"{command_line}\n{result.stdout}{result.stderr}"


async def add(url: str, count: int, queue: str = "mails") -> None:
    producer = Queue(queue, {"connection": url})
    try:
        await asyncio.gather(*(producer.add("job", {"n": n}) for n in range(count)))
    finally:
        await producer.close()


COMPLETED = 200


def fill_with_completed_jobs(server: Server, queue: str = "mails") -> None:
    """Write completed jobs of 20 KB each, and set maxmemory just above what is then in use."""
    base = f"bull:{queue}"
    server.call("HSET", f"{base}:meta", "version", "bullmq:6.7.0")
    fields = ("name", "job", "opts", "{}", "timestamp", 1, "data", "x" * 20_000)
    server.call_all(("HSET", f"{base}:{job}", *fields) for job in range(COMPLETED))
    server.call_all(("ZADD", f"{base}:completed", job + 1, job) for job in range(COMPLETED))
    server.call("CONFIG", "SET", "maxmemory", int(server.info("memory")["used_memory"]) * 11 // 10)
