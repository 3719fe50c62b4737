"""A webhook on loopback, and queues for `watch` to look at."""

import contextlib
import json
import ssl
import threading
from collections.abc import Iterator, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.model.replies import Command
from tests.support.servers import LOOPBACK


class WebhookServer(ThreadingHTTPServer):
    """Records the requests that it accepts; `status` answers a POST, and `answer` is every body."""

    def __init__(self) -> None:
        super().__init__((LOOPBACK, 0), _Handler)
        self.status = 200
        self.bodies: list[str] = []
        self.paths: list[str] = []
        self.logins: list[str | None] = []
        self.headers: list[Mapping[str, str]] = []
        self.answer = b""
        self.beats = 0
        self.endpoint = f"{LOOPBACK}:{self.server_port}"
        self.url = f"http://{self.endpoint}/s3cret"

    @property
    def notices(self) -> list[dict]:
        return [notice for body in self.bodies for notice in json.loads(body)["notices"]]


class _Handler(BaseHTTPRequestHandler):
    server: WebhookServer

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if self.server.status == 200:
            self.server.bodies.append(body)
            self.server.paths.append(self.path)
            self.server.logins.append(self.headers["Authorization"])
            self.server.headers.append(self.headers)
        self._respond(self.server.status, self.server.answer)

    def do_GET(self) -> None:
        self.server.beats += 1
        self._respond(200, self.server.answer)

    def _respond(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Location", self.server.url)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_arguments: object) -> None:
        pass


@contextlib.contextmanager
def hook(tls: ssl.SSLContext | None = None) -> Iterator[WebhookServer]:
    with WebhookServer() as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def build_waiting_queue(queue: str, jobs: int, age: int = 3600) -> list[Command]:
    """Return the commands that leave a queue as BullMQ 6 does, with jobs of an age in seconds."""
    key = f"bull:{queue}:"
    added = clock.now_ms() - 1000 * age
    fields = ("name", "mail", "data", "{}", "opts", "{}", "timestamp", added)
    ids = range(1, jobs + 1)
    return [
        ("HSET", f"{key}meta", "version", "bullmq:6.7.0", "opts.maxLenEvents", 10_000),
        ("SET", f"{key}id", jobs),
        *(("HSET", f"{key}{job}", *fields) for job in ids),
        *(("LPUSH", f"{key}wait", job) for job in ids),
        *(("XADD", f"{key}events", "*", "event", "waiting", "jobId", job) for job in ids[-100:]),
    ]


FILL = """
local key, jobs = KEYS[1], tonumber(ARGV[1])
redis.call('SET', key .. 'id', jobs)
for job = 2, jobs do
  redis.call('HSET', key .. job, 'name', 'mail', 'data', '{}', 'opts', '{}', 'timestamp', ARGV[2])
  redis.call('XADD', key .. 'events', 'MAXLEN', '~', 10000, '*', 'event', 'waiting', 'jobId', job)
  if job % 2 == 0 then redis.call('LPUSH', key .. 'wait', job)
  else redis.call('ZADD', key .. 'completed', ARGV[2], job) end
end
"""


def fill(conn: RedisConnection, queue: str, jobs: int) -> None:
    """Make a queue without workers, in which half of the jobs wait and half have completed."""
    conn.call_all(build_waiting_queue(queue, 1))
    conn.call("EVAL", FILL, 1, f"bull:{queue}:", jobs, clock.now_ms() - 3_600_000)


def make_idle_queue(conn: RedisConnection, queue: str, jobs: int) -> None:
    """Create a queue with `jobs` completed jobs and no waiting jobs."""
    fill(conn, queue, 2 * jobs)
    conn.call("EVAL", DROP_WAITING, 1, f"bull:{queue}:")


DROP_WAITING = """
for _, job in ipairs(redis.call('LRANGE', KEYS[1] .. 'wait', 0, -1)) do
  redis.call('DEL', KEYS[1] .. job)
end
redis.call('DEL', KEYS[1] .. 'wait')
"""

RUN = """
local key = KEYS[1]
local function add(...) redis.call('XADD', key .. 'events', 'MAXLEN', '~', 10000, '*', ...) end
for _ = 1, tonumber(ARGV[1]) do
  local job = redis.call('INCR', key .. 'id')
  add('event', 'added', 'jobId', job, 'name', ARGV[2])
  add('event', 'waiting', 'jobId', job)
  add('event', 'active', 'jobId', job, 'prev', 'waiting')
  add('event', ARGV[3], 'jobId', job, 'returnvalue', 'null', 'prev', 'active')
end
"""


def run_jobs(
    conn: RedisConnection, queue: str, jobs: int, name: str = "mail", end: str = "completed"
) -> None:
    """Write the events of jobs that end at once and are removed: a stand-in for BullMQ."""
    conn.call("EVAL", RUN, 1, f"bull:{queue}:", jobs, name, end)
