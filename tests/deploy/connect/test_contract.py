"""The connection that `up` prints, pasted into real programs, on servers that fail."""

import contextlib
import functools
import itertools
import signal
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.model.address import Address
from sturdis.model.bullmq import connection as bullmq_connection
from sturdis.model.bullmq.connection import AppConnectionInfo
from tests import tiers
from tests.support.loads import PACKAGES
from tests.support.servers import LOOPBACK, Server, TcpProxy, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

languages = pytest.mark.parametrize(
    "language", [pytest.param("typescript", marks=pytest.mark.tier("node")), "python"]
)

# Each line of input, a number and a delay in ms, asks for one job; each line of output is an event.
DRIVER_IN_NODE = """
import { createInterface } from 'node:readline';

const tell = (...words) => console.log(...words);
worker.on('completed', (job) => tell('done', job.data.number, job.id));
for await (const line of createInterface({ input: process.stdin })) {
  const [number, delay] = line.split(' ').map(Number);
  tell('asked', number);
  queue.add('job', { number }, { delay }).then(
    (job) => tell('acknowledged', number, job.id),
    (error) => tell('refused', number, error.message),
  );
}
await worker.close();
await queue.close();
"""

DRIVER_IN_PYTHON = """
import asyncio, pathlib, sys

def tell(*words):
    print(*words, flush=True)

async def add(queue, number, delay):
    tell("asked", number)
    try:
        job = await queue.add("job", {"number": number}, {"delay": delay})
    except Exception as error:
        tell("refused", number, error)
    else:
        tell("acknowledged", number, job.id)

async def main():
    pasted = {}
    exec(pathlib.Path(sys.argv[1]).read_text(), pasted)
    worker, queue = pasted["worker"], pasted["queue"]
    worker.on("completed", lambda job, _result: tell("done", job.data["number"], job.id))
    while line := await asyncio.to_thread(sys.stdin.readline):
        await add(queue, *map(int, line.split()))
    await worker.close()
    await queue.close()

asyncio.run(main())
"""


SHORTER_TIMEOUTS = {
    "socketTimeout: 15000": "socketTimeout: 3000",
    "commandTimeout: 30000": "commandTimeout: 6000",
    "socket_timeout=15": "socket_timeout=6",
    "count: 1000": "count: 0",  # a removed job frees its ID
    '"count": 1000': '"count": 0',
}


class Program:
    """A running producer and worker, and the events that it has printed."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self._numbers = itertools.count(1)
        self._events: list[tuple[str, ...]] = []
        self._listening = threading.Thread(target=self._listen)
        self._listening.start()

    def add(self, jobs: int, *, delay: int = 0) -> None:
        """Ask for `jobs` more jobs, `delay` ms from now, without waiting for any."""
        assert self._process.stdin is not None
        for number in itertools.islice(self._numbers, jobs):
            self._process.stdin.write(f"{number} {delay}\n")
        self._process.stdin.flush()

    def get_events(self, event: str) -> list[str]:
        """Give the rest of every line that tells of `event`."""
        return [rest for name, rest in list(self._events) if name == event]

    def wait(self, event: str, times: int) -> None:
        """Wait until `event` has been printed at least that many times."""

        def holds() -> bool:
            ended = self._process.poll()
            if len(self.get_events(event)) >= times:
                return True
            assert ended is None, f"it ended with status {ended}"
            return False

        wait_until(holds, f"{times} {event}")

    def end(self) -> int:
        """Let it close its worker and its queue, and give its exit status."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        status = self._process.wait()
        self._listening.join()
        return status

    def kill(self) -> None:
        """End it at once."""
        self._process.kill()
        self._listening.join()

    def _listen(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            self._events.append(line.strip().partition(" ")[::2])


@contextlib.contextmanager
def run_snippet(language: str, snippet: str, folder: Path) -> Iterator[Program]:
    """Run a program made of the printed connection and a driver, until the block ends."""
    if language == "python":
        (folder / "pasted.py").write_text(snippet)
        (folder / "driver.py").write_text(DRIVER_IN_PYTHON)
        command = [sys.executable, str(folder / "driver.py"), str(folder / "pasted.py")]
    else:
        (folder / "node_modules").symlink_to(PACKAGES)
        (folder / "pasted.mjs").write_text(snippet + DRIVER_IN_NODE)
        command = [tiers.program("node"), str(folder / "pasted.mjs")]
    pipe = subprocess.PIPE
    with (
        (folder / "stderr").open("w") as log,
        subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=log, text=True) as process,
    ):
        program = Program(process)
        try:
            yield program
        finally:
            program.kill()


@functools.cache
def compile_snippet() -> str:
    """Return the connection in TypeScript, on port 6379, as its compiler makes JavaScript of it."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "node_modules").symlink_to(PACKAGES)
        (folder / "pasted.mts").write_text(
            bullmq_connection.render_typescript(AppConnectionInfo(Address(LOOPBACK, 6379)))
        )
        compiler = compile_strictly(folder)
        assert compiler.returncode == 0
        assert compiler.stdout == ""
        return (folder / "pasted.mjs").read_text()


def compile_strictly(folder: Path) -> subprocess.CompletedProcess[str]:
    # BullMQ's own types need those of Node.
    how = ("--strict", "--module", "nodenext", "--target", "es2022", "--types", "node")
    command = [str(PACKAGES / ".bin/tsc"), *how, "--pretty", "false", "pasted.mts"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def get_snippet(language: str, port: int) -> str:
    """Return the connection that is printed for a port, to be run."""
    if language == "python":
        return bullmq_connection.render_python(AppConnectionInfo(Address(LOOPBACK, port)))
    return compile_snippet().replace("port: 6379", f"port: {port}")


def fail_over(old: Server, new: Server) -> None:
    """Let `new` take over all data, and `old` follow it, read-only, with its clients connected."""
    assert old.call("FAILOVER") == b"OK"
    wait_until(lambda: new.info("replication")["role"] == "master", "the promotion")
    wait_until(lambda: old.info("replication")["role"] == "slave", "the demotion")


def wait_until_idle(server: Server) -> None:
    """Return when a worker waits on `server` for jobs: one that reconnects does not close."""
    wait_until(lambda: "cmd=bzpopmin" in str(server.call("CLIENT", "LIST")), "an idle worker")


@contextlib.contextmanager
def run_with_replica(folder: Path) -> Iterator[tuple[Server, Server]]:
    """Run a server and its replica in sync."""
    at_once = ("--repl-diskless-sync-delay", "0")
    with (
        start_server(folder / "a", *at_once) as first,
        start_server(folder / "b", *at_once) as second,
    ):
        second.call("REPLICAOF", LOOPBACK, first.port)
        wait_until(
            lambda: "state=online" in first.info("replication").get("slave0", ""), "the sync"
        )
        yield first, second


@pytest.mark.slow
@pytest.mark.tier("node")
def test_typescript_connection_compiles_under_strict():
    assert "reconnectOnError: (error = new Error()) =>" in compile_snippet()


@pytest.mark.slow
@languages
def test_jobs_continue_after_a_failover_behind_a_service(language, tmp_path):
    with (
        run_with_replica(tmp_path) as (old, new),
        TcpProxy(old.port) as service,
        run_snippet(language, get_snippet(language, service.port), tmp_path) as program,
    ):
        program.add(50)
        program.wait("done", 1)
        fail_over(old, new)
        program.add(50)
        wait_until(lambda: "errorstat_READONLY" in old.info("errorstats"), "a refusal")
        service.target = new.port
        program.add(50)
        program.wait("done", 150)
        wait_until_idle(new)
        assert program.end() == 0
        acknowledged = program.get_events("acknowledged")
        done = program.get_events("done")
        assert int(old.info("errorstats")["errorstat_READONLY"].removeprefix("count=")) > 0
    assert len(set(acknowledged)) == 150
    assert Counter(done) == Counter(acknowledged)


@pytest.mark.slow
@languages
def test_producer_without_reconnect_stays_on_the_read_only_server(language, tmp_path):
    with run_with_replica(tmp_path) as (old, new), TcpProxy(old.port) as service:
        usual = strip_readonly_handling(get_snippet(language, service.port))
        with run_snippet(language, usual, tmp_path) as program:
            program.add(1)
            program.wait("done", 1)
            fail_over(old, new)
            service.target = new.port
            for refused in range(1, 4):  # in turn, for redis-py would open more connections
                program.add(1)
                program.wait("refused", refused)
    assert all("read only replica" in refused for refused in program.get_events("refused"))


def strip_readonly_handling(snippet: str) -> str:
    """Take out of a printed connection what makes it leave a read-only server."""
    python = snippet.replace("ReadOnlyError, TimeoutError]", "TimeoutError]")
    lines = python.replace(" ReadOnlyError))", "))").splitlines()
    usual = "\n".join(line for line in lines if "reconnectOnError" not in line)
    assert usual != snippet
    return usual


class CountingProxy(TcpProxy):
    """Counts the connections that clients open, whether the server is there or not."""

    opened = 0

    def verify_request(self, _request: object, _client: object) -> bool:
        self.opened += 1
        return True

    def wait_for_attempts(self, attempts: int) -> None:
        """Wait for that many more connections. BullMQ's own pauses would take minutes."""
        expected = self.opened + attempts
        wait_until(lambda: self.opened >= expected, "attempts to reconnect", seconds=60)


@pytest.mark.slow
@languages
@pytest.mark.every_other
def test_job_added_during_an_outage_is_processed_afterwards(language, tmp_path):
    # everysec would hold writes back on a slow disk, and a job done before the kill be done again
    lasting = ("--appendonly", "yes", "--appendfsync", "always")
    with (
        start_server(tmp_path / "data", *lasting) as killed,
        CountingProxy(killed.port) as service,
        run_snippet(language, get_snippet(language, service.port), tmp_path) as program,
    ):
        program.add(3)
        program.wait("done", 3)
        killed.kill()
        service.wait_for_attempts(15)  # an add on a connection that only seems alive is not resent
        program.add(3)
        program.wait("asked", 4)
        assert len(program.get_events("acknowledged")) == 3
        service.wait_for_attempts(30)  # two connections of the worker, and one of the queue
        with start_server(tmp_path / "data", *lasting, port=killed.port) as restarted:
            program.wait("done", 6)
            wait_until_idle(restarted)
            assert program.end() == 0
    assert len(set(program.get_events("acknowledged"))) == 6
    assert Counter(program.get_events("done")) == Counter(program.get_events("acknowledged"))


@pytest.mark.slow
@languages
@pytest.mark.every_other
def test_client_recovers_from_half_open_connection(language, tmp_path):
    with (
        start_server(tmp_path / "gone") as gone,
        start_server(tmp_path / "new") as new,
        TcpProxy(gone.port) as service,
        run_snippet(language, get_snippet(language, service.port), tmp_path) as program,
    ):
        program.add(1)
        program.wait("done", 1)
        gone.process.send_signal(signal.SIGSTOP)  # as a node without power, it never answers
        service.target = new.port
        program.add(1)
        program.wait("refused", 1)  # the client cannot know whether the old server has this job
        program.add(1)
        program.wait("done", 2)


class ReplyDroppingProxy(TcpProxy):
    """Withholds the reply that has the ID of the second job, as a connection that has just died."""

    def answers(self, sent):
        return b"" if sent == b"$1\r\n2\r\n" else None


@pytest.mark.slow
@languages
@pytest.mark.parametrize("fault", ["stall", "dead connection", "restart"])
@pytest.mark.each_value
def test_add_whose_reply_is_lost_stores_one_job(language, fault, tmp_path):
    durable = ("--appendonly", "yes", "--appendfsync", "always")
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(start_server(tmp_path / "data", *durable))
        proxy = stack.enter_context(ReplyDroppingProxy(server.port))
        snippet = get_snippet(language, proxy.port)
        for printed, shortened in SHORTER_TIMEOUTS.items():
            snippet = snippet.replace(printed, shortened)
        program = stack.enter_context(run_snippet(language, snippet, tmp_path))
        program.add(1)
        program.wait("done", 1)

        if fault == "stall":
            server.process.send_signal(signal.SIGSTOP)
            program.add(1)
            program.wait("refused", 1)
            server.process.send_signal(signal.SIGCONT)
        else:
            program.add(1)
            program.wait("done", 2)
            if fault == "restart":
                server.kill()
                server = stack.enter_context(
                    start_server(tmp_path / "data", *durable, port=server.port)
                )
            program.wait("refused", 1)

        def has_added_again():
            if len(program.get_events("asked")) == sum(
                len(program.get_events(event)) for event in ("acknowledged", "refused")
            ):
                program.add(1)
            return len(program.get_events("acknowledged")) > 1

        wait_until(has_added_again, "the client has recovered", every=0.5)
        last = program.get_events("acknowledged")[-1]
        wait_until(lambda: last in program.get_events("done"), "the last job has run")
    runs = Counter(line.split()[0] for line in program.get_events("done"))
    assert runs["2"] == 1
    assert set(runs.values()) == {1}


@pytest.mark.slow
@languages
def test_idle_worker_keeps_its_connections_until_a_job_is_due(language, tmp_path):
    with (
        start_server(tmp_path / "data") as server,
        CountingProxy(server.port) as service,
        run_snippet(language, get_snippet(language, service.port), tmp_path) as program,
    ):
        program.add(1)
        program.wait("done", 1)
        wait_until_idle(server)
        before = service.opened
        program.add(1, delay=11_000)  # the longest blocking read takes 10 s
        program.wait("done", 2)
        assert service.opened == before
        wait_until_idle(server)
        assert program.end() == 0
