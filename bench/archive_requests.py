"""Counts the HTTP requests that `archive run` sends to MinIO, and scales them to a month on S3.

`python -m bench.archive_requests [SECONDS [PROGRAM...]]` also measures other `sturdis` programs.
The period contains one export, so 600 seconds match the default. It contains no restore test, and
ends before old segments are deleted, which is free on S3.
"""

import os
import re
import socket
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Event, Thread

from tests.support import buckets
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue

from bench.figures import check_at_most
from bench.startup import STURDIS
from bench.throughput import EXAMPLES, has_bullmq

JOBS_PER_SECOND = 3.7
SECONDS = 120.0
WARM_UP_SECONDS = 15.0
MONTH_SECONDS = 30 * 86_400

PRICES = {"PUT": 5.0, "LIST": 5.0, "GET": 0.4, "HEAD": 0.4}
"""Dollars per million requests on S3 Standard."""

MAX_DOLLARS = {"replication": 18, "export": 21}

REQUEST_LINE = re.compile(rb"(GET|HEAD|PUT|POST|DELETE) /(\S+) HTTP/1\.1\r\n")

Request = tuple[str, str]
"""The kind of a request, and the kind of its object."""


def classify_request(method: str, path: str) -> Request:
    """Return a request without the times and numbers in its object's name."""
    if "list-type=" in path:
        return "LIST", ""
    return method, re.sub(r"\d[\w+%-]*(\.\d[\w+%-]*)*", "*", path.split("/", 2)[-1])


@contextmanager
def counting_proxy(port: int, requests: list[Request]) -> Iterator[int]:
    """Forward connections to a local port and record their requests. Yield the proxy's port."""

    def forward(source: socket.socket, destination: socket.socket) -> None:
        with suppress(OSError):
            while chunk := source.recv(1 << 16):
                if line := REQUEST_LINE.match(chunk):
                    requests.append(classify_request(line[1].decode(), line[2].decode()))
                destination.sendall(chunk)
            destination.shutdown(socket.SHUT_WR)

    class Handler(BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection((LOOPBACK, port)) as upstream:
                Thread(target=forward, args=(upstream, self.request), daemon=True).start()
                forward(self.request, upstream)

    with ThreadingTCPServer((LOOPBACK, 0), Handler) as proxy:
        Thread(target=proxy.serve_forever).start()
        try:
            yield proxy.server_address[1]
        finally:
            proxy.shutdown()


@contextmanager
def counted_backup(command: Sequence[str], s3_port: int) -> Iterator[list[Request]]:
    """Run a backup process in a new location, and yield the growing list of its requests."""
    requests: list[Request] = []
    with counting_proxy(s3_port, requests) as port:
        environ = os.environ | {"AWS_ENDPOINT_URL": f"http://{LOOPBACK}:{port}"}
        command = [*command, f"s3://{buckets.BUCKET}/{port}"]
        with subprocess.Popen(command, env=environ, stderr=subprocess.DEVNULL) as process:
            try:
                wait_until(lambda: bool(requests), "the backup has started", seconds=60)
                yield requests
                assert process.poll() is None, f"{command} has ended early"
            finally:
                process.terminate()


def print_month(title: str, requests: Sequence[Request], seconds: float) -> float:
    """Print the requests of a period by kind, and return their price for a month."""
    millions = MONTH_SECONDS / seconds / 1e6
    print(f"archive: requests in {seconds:.0f}s, {title}")
    for (kind, name), count in sorted(Counter(requests).items()):
        print(f"  {kind:6} {name:32} {count:5} {count * millions:6.2f} million a month")
    return millions * sum(PRICES.get(kind, 0) for kind, _name in requests)


def run(seconds: float = SECONDS, other_programs: Sequence[str] = ()) -> bool:
    """Run the benchmark and return whether it passed."""
    if buckets.check_minio() or not has_bullmq():
        print("did not run: counting storage requests needs MinIO, and BullMQ under Node")
        return True
    programs = {"this version": STURDIS} | {path: (path,) for path in other_programs}
    modes = {"replication": (), "export": ("--exports", "--every", str(seconds))}
    backups = {}
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        s3 = stack.enter_context(buckets.s3_server(Path(directory, "s3")))
        for rate in (0, JOBS_PER_SECOND):
            data = Path(directory, str(rate))
            server = stack.enter_context(start_server(data, "--repl-diskless-sync-delay", "0"))
            if rate:
                load = (Path(__file__).with_suffix(".mjs"), EXAMPLES, server.port, rate)
                node = ["node", *map(str, load)]
                stack.enter_context(subprocess.Popen(node, stdin=subprocess.PIPE))
            else:
                server.call_all(build_waiting_queue("mails", 3))
            args = ("archive", "run", "--no-snapshots", f"redis://{LOOPBACK}:{server.port}")
            for mode, options in modes.items():
                for name, program in programs.items():
                    backup = counted_backup([*program, *args, *options], s3.port)
                    backups[mode, rate, name] = stack.enter_context(backup)
        Event().wait(WARM_UP_SECONDS)
        for requests in backups.values():
            requests.clear()
        Event().wait(seconds)
        results = {key: requests.copy() for key, requests in backups.items()}
    kept = []
    for (mode, rate, name), requests in results.items():
        dollars = print_month(f"{mode} mode, {rate} jobs a second, {name}", requests, seconds)
        kept.append(check_at_most("a month on S3", dollars, MAX_DOLLARS[mode], "$"))
    return all(kept)


if __name__ == "__main__":
    sys.exit(0 if run(float(sys.argv[1]) if sys.argv[1:] else SECONDS, sys.argv[2:]) else 1)
