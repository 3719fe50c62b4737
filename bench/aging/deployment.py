"""A server, its application and a bucket, with a hundredth of the data of a 200 MB server."""

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.support.archives import SETTINGS
from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, start_server

from bench.aging.bucket import ADDRESS, start_bucket
from bench.throughput import EXAMPLES
from sturdis.access.connect.server import at_address
from sturdis.access.local import ports
from sturdis.data.archive.stores.opening import open_store
from sturdis.model.target import TargetRequest

SCALE = 100
JOBS = 110_000 // SCALE
JOBS_PER_SECOND = 3
LOST_JOBS = 50
RETENTION_DAYS = 30


class BenchDeployment:
    def __init__(self, stack: ExitStack) -> None:
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.bucket = stack.enter_context(start_bucket())
        os.environ.update(self.bucket.build_environ())
        self.store = open_store(ADDRESS)
        self.port = ports.free_port()
        self.url = f"redis://{LOOPBACK}:{self.port}"
        self._server_stack = stack.enter_context(ExitStack())
        self.restart_server()
        node = ["node", Path(__file__).with_name("application.mjs"), EXAMPLES, str(self.port)]
        self._application = stack.enter_context(
            subprocess.Popen(node, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        self.call("process", "mails", JOBS, JOBS)

    def restart_server(self) -> None:
        self._server_stack.close()
        # Without pings, the replication offset only depends on the commands.
        settings = (*SETTINGS, "--appendonly", "yes", "--repl-ping-replica-period", "3600")
        self.server = self._server_stack.enter_context(
            start_server(self.folder / "server", *settings, port=self.port)
        )
        self.connected = at_address(TargetRequest(self.url), reads_only=True)

    def call(self, method: str, queue: str, *args: int) -> None:
        """Call a method in application.mjs."""
        print(json.dumps([method, queue, *args]), file=self._application.stdin, flush=True)
        assert self._application.stdout.readline() == "done\n"

    def count_waiting_jobs(self, queue: str) -> int:
        return self.server.call("LLEN", f"bull:{queue}:wait")

    def build_environ(self, client: str) -> dict[str, str]:
        own = {"HOME": str(self.folder), "REDIS_URL": self.url, "STURDIS_BACKUP": ADDRESS}
        return os.environ | self.bucket.build_environ(client) | own

    def run(self, *args: str, exit_code: int = 0) -> str:
        """Run a command, and return its output."""
        environ = self.build_environ("command")
        result = subprocess.run(
            [*STURDIS, *args], env=environ, capture_output=True, text=True, check=False, timeout=300
        )
        assert result.returncode == exit_code, (args, result.stdout, result.stderr)
        return result.stdout

    @contextmanager
    def protecting(self, *options: str) -> Iterator[int]:
        """Run `protect` with its default intervals, and yield its process ID."""
        listen = ("--listen", f"{LOOPBACK}:0")
        command = [*STURDIS, "protect", "--keep", f"{RETENTION_DAYS}d", *listen, *options]
        environ = self.build_environ("protect")
        with (
            (self.folder / "protect.log").open("w") as log,
            subprocess.Popen(command, env=environ, stdout=log, stderr=log) as process,
        ):
            try:
                yield process.pid
                assert process.poll() is None, self.read_log()
            finally:
                process.terminate()

    def read_log(self) -> str:
        return (self.folder / "protect.log").read_text()
