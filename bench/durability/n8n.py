"""Test doctor, watch, backup and restore with a real n8n in queue mode.

Usage: `python -m bench.durability.n8n PROGRAM`

PROGRAM is `node_modules/.bin/n8n` of an installed n8n 2, and PATH must have a Node that it accepts.
Run this as root on Linux: it moves into a network namespace that has only loopback.
It prints what Sturdis says in each scene, and the outcomes from n8n's own database.
"""

import argparse
import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import sys
import tempfile
import urllib.request
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.support.running import STURDIS, run_printed_command
from tests.support.servers import LOOPBACK, Server, start_server, wait_until

WEB_PORT = 5678
JOBS = 25
INTERRUPTED_JOBS = 5
TIMEOUT_SECONDS = 300
SERVER_SETTINGS = ("--appendonly", "yes", "--maxmemory", "256mb")
ENVIRONMENT = {
    "EXECUTIONS_MODE": "queue",
    "QUEUE_BULL_REDIS_HOST": LOOPBACK,
    "N8N_LISTEN_ADDRESS": LOOPBACK,
    "N8N_PORT": str(WEB_PORT),
    "N8N_DIAGNOSTICS_ENABLED": "false",
    "N8N_VERSION_NOTIFICATIONS_ENABLED": "false",
    "N8N_TEMPLATES_ENABLED": "false",
    "N8N_DISABLED_MODULES": "mcp-registry",  # It calls an outside service at the start.
    "N8N_COMMUNITY_PACKAGES_ENABLED": "false",
    "N8N_LICENSE_AUTO_RENEW_ENABLED": "false",
    "OFFLOAD_MANUAL_EXECUTIONS_TO_WORKERS": "true",
}
WORKFLOW = {
    "id": "record",
    "name": "record",
    "active": False,
    "nodes": [
        {
            "name": "Webhook",
            "type": "n8n-nodes-base.webhook",
            "typeVersion": 2,
            "position": [0, 0],
            "webhookId": "record",
            "parameters": {"path": "record"},
        },
        {
            "name": "Wait",
            "type": "n8n-nodes-base.wait",
            "typeVersion": 1.1,
            "position": [200, 0],
            "parameters": {"amount": "={{ Number($json.query.seconds) }}"},
        },
    ],
    "connections": {"Webhook": {"main": [[{"node": "Wait", "type": "main", "index": 0}]]}},
}
"""Each call of the webhook adds a job that takes as many seconds as its query says.
A negative number makes the execution fail."""


@dataclass(frozen=True)
class N8n:
    """An installation of n8n, with its data folder and its Redis."""

    program: Path
    folder: Path
    server: Server

    @property
    def target(self) -> str:
        """The URL of its Redis."""
        return f"redis://{LOOPBACK}:{self.server.port}"

    @contextlib.contextmanager
    def process(self, log_name: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run a command of n8n, and kill it with its children when the block ends."""
        environment = {
            **ENVIRONMENT,
            "PATH": os.environ["PATH"],
            "HOME": str(self.folder),
            "QUEUE_BULL_REDIS_PORT": str(self.server.port),
        }
        with (
            (self.folder / log_name).open("ab") as log,
            subprocess.Popen(
                (self.program, *arguments), env=environment, stdout=log, stderr=log, process_group=0
            ) as process,
        ):
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def publish_workflow(self) -> None:
        """Create n8n's database with the workflow in it."""
        file = self.folder / "workflow.json"
        file.write_text(json.dumps(WORKFLOW))
        for command in ("import:workflow", f"--input={file}"), ("publish:workflow", "--id=record"):
            with self.process("setup.log", *command) as process:
                if process.wait(TIMEOUT_SECONDS):
                    sys.exit((self.folder / "setup.log").read_text())

    def statuses(self) -> list[str]:
        """Return the status of every execution, the oldest first."""
        with contextlib.closing(sqlite3.connect(self.folder / ".n8n/database.sqlite")) as database:
            rows = database.execute("SELECT status FROM execution_entity ORDER BY id")
            return [status for (status,) in rows]

    def report_outcomes(self, count: int) -> None:
        """Wait until all executions have ended, and print how the last `count` did."""
        wait_until(
            lambda: not {"new", "running"}.intersection(self.statuses()),
            "the end of all executions",
            seconds=TIMEOUT_SECONDS,
            every=1,
        )
        print_line(f"n8n's executions: {dict(Counter(self.statuses()[-count:]))}")

    def doctor(self) -> None:
        """Run doctor on the server alone, and then with n8n's logs."""
        sturdis("doctor", self.target)
        logs = [f"--logs={self.folder / name}" for name in ("main.log", "worker.log")]
        sturdis("doctor", self.target, *logs)


def main(words: list[str]) -> int:
    """Run all scenarios."""
    parser = argparse.ArgumentParser(prog="python -m bench.durability.n8n")
    parser.add_argument("program", type=Path, help="node_modules/.bin/n8n of an installed n8n")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args(words)
    if not options.program.is_file():
        parser.error(f"{options.program} is not a file")
    if not options.isolated:
        command = (
            "unshare",
            "--net",
            sys.executable,
            "-m",
            "bench.durability.n8n",
            "--isolated",
            *words,
        )
        return subprocess.call(command)
    loopback_up = ("ip", "link", "set", "lo", "up")
    subprocess.run(loopback_up, check=True)
    folder = Path(tempfile.mkdtemp(prefix="n8n-"))
    print_line(f"n8n's logs and database stay in {folder}")
    with start_server(folder / "redis", *SERVER_SETTINGS) as server:
        n8n = N8n(options.program.resolve(), folder, server)
        n8n.publish_workflow()
        with n8n.process("main.log", "start"):
            wait_until(
                lambda: "Editor is now accessible" in (folder / "main.log").read_text(),
                "the start of n8n",
                seconds=TIMEOUT_SECONDS,
            )
            run_healthy_scenario(n8n)
            run_failing_workflow_scenario(n8n)
            run_killed_worker_scenario(n8n)
            flush_and_undo(n8n)
    return 0


def run_healthy_scenario(n8n: N8n) -> None:
    """Let a worker run short jobs."""
    print_line("\n# Healthy")
    with n8n.process("worker.log", "worker"):
        add_jobs(JOBS, seconds=1)
        n8n.report_outcomes(JOBS)
        n8n.doctor()


def run_failing_workflow_scenario(n8n: N8n) -> None:
    """Let every execution fail, and wait for the watcher's alert."""
    print_line("\n# A failing workflow")
    log_path = n8n.folder / "watch.log"
    command = (*STURDIS, "watch", n8n.target, "--every=5s", f"--state={n8n.folder / 'watch'}")
    with (
        n8n.process("worker.log", "worker"),
        log_path.open("wb") as log,
        subprocess.Popen(command, stdout=log, stderr=log) as watcher,
    ):
        try:
            wait_until(lambda: n8n.server.call("PUBSUB", "NUMPAT") != 0, "a subscription")
            for seconds in (1, -1):
                add_jobs(JOBS, seconds=seconds)
                n8n.report_outcomes(JOBS)
            wait_until(
                lambda: "failing]" in log_path.read_text(), "the alert", seconds=TIMEOUT_SECONDS
            )
        finally:
            watcher.terminate()
            print_line(log_path.read_text())


def run_killed_worker_scenario(n8n: N8n) -> None:
    """Kill a worker in the middle of its jobs, and start another."""
    print_line("\n# A killed worker")
    with n8n.process("worker.log", "worker"):
        add_jobs(INTERRUPTED_JOBS, seconds=50)
        wait_until(
            lambda: n8n.statuses().count("running") == INTERRUPTED_JOBS,
            "running executions",
            seconds=TIMEOUT_SECONDS,
            every=1,
        )
    sturdis("doctor", n8n.target)
    with n8n.process("worker.log", "worker"):
        # Bull gives the jobs up only after their locks have expired.
        wait_until(
            lambda: n8n.server.call("LLEN", "bull:jobs:active") == 0,
            "the check for stalled jobs",
            seconds=TIMEOUT_SECONDS,
            every=1,
        )
        n8n.report_outcomes(INTERRUPTED_JOBS)
        n8n.doctor()


def flush_and_undo(n8n: N8n) -> None:
    """Flush waiting jobs while no worker runs, then run the suggested restore command."""
    print_line("\n# A flush and its undo")
    store = str(n8n.folder / "archive")
    command = (*STURDIS, "archive", "run", n8n.target, store, "--json")
    with subprocess.Popen(command, stdout=subprocess.PIPE) as archiver:
        try:
            next(line for line in archiver.stdout or () if b"archive-following" in line)
            add_jobs(JOBS, seconds=1)
            wait_until(lambda: n8n.server.call("LLEN", "bull:jobs:wait") == JOBS, "waiting jobs")
            # The archiver acknowledges only what it has stored.
            n8n.server.call_all([("FLUSHALL",), ("WAIT", 1, 0)])
            sturdis("doctor", n8n.target)
            losses = sturdis("restore", store, "--into", n8n.target, "--yes")
            print_line(
                run_printed_command(
                    next(line for line in losses.splitlines() if " --loss " in line).strip()
                )
            )
            with n8n.process("worker.log", "worker"):
                n8n.report_outcomes(JOBS)
                sturdis("doctor", n8n.target, "--archive", store)
        finally:
            archiver.terminate()


def add_jobs(count: int, *, seconds: int) -> None:
    """Call the webhook once for each job."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for _ in range(count):
        url = f"http://{LOOPBACK}:{WEB_PORT}/webhook/record?seconds={seconds}"
        opener.open(url, timeout=TIMEOUT_SECONDS).close()


def sturdis(*arguments: str) -> str:
    """Run a command, print it with all its output, and return its standard output."""
    result = subprocess.run((*STURDIS, *arguments), capture_output=True, text=True, check=False)
    print_line(f"$ sturdis {' '.join(arguments)}")
    print_line(f"{result.stdout}{result.stderr}status {result.returncode}")
    return result.stdout


def print_line(text: str) -> None:
    """Print a line and flush it, because a scenario takes minutes."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
