"""Start a server on a data directory, read its BullMQ jobs, and add new jobs.

Jobs are read with a separate script, so that the check shares no code with `repair`.
"""

import asyncio
import contextlib
import functools
import hashlib
import json
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import redis
from bullmq import Queue
from redis.backoff import NoBackoff
from redis.retry import Retry

from sturdis.access.local import binaries
from tests.data.repair.obeying import connect
from tests.data.repair.orders import QUEUES
from tests.support.servers import wait_until

LISTS = ("wait", "paused", "active")
SETS = ("delayed", "prioritized", "waiting-children", "completed", "failed")

READ_JOBS_SCRIPT = """
local out = {}
for _, queue in ipairs(ARGV) do
  local base, ids, hashes = 'bull:' .. queue .. ':', {}, {}
  for _, state in ipairs({'wait', 'paused', 'active'}) do
    for _, id in ipairs(redis.call('LRANGE', base .. state, 0, -1)) do
      ids[#ids + 1] = {id, state}
    end
  end
  for _, state in ipairs({'delayed', 'prioritized', 'waiting-children', 'completed', 'failed'}) do
    for _, id in ipairs(redis.call('ZRANGE', base .. state, 0, -1)) do
      ids[#ids + 1] = {id, state}
    end
  end
  for _, key in ipairs(redis.call('KEYS', base .. '*')) do
    local id = string.sub(key, #base + 1)
    if not string.find(id, ':', 1, true) and id ~= 'meta' and
        redis.call('TYPE', key)['ok'] == 'hash' then
      hashes[#hashes + 1] = {id, redis.call('HGET', key, 'data') or ''}
    end
  end
  out[#out + 1] = {queue, ids, hashes, redis.call('GET', base .. 'id') or '0'}
end
return out
"""


READ_ALL_SCRIPT = """
local out = {}
for _, key in ipairs(redis.call('KEYS', '*')) do
  local kind = redis.call('TYPE', key)['ok']
  local found
  if kind == 'string' then found = {redis.call('GET', key)}
  elseif kind == 'list' then found = redis.call('LRANGE', key, 0, -1)
  elseif kind == 'set' then found = redis.call('SMEMBERS', key)
  elseif kind == 'zset' then found = redis.call('ZRANGE', key, 0, -1)
  elseif kind == 'hash' then
    found = {}
    local fields = redis.call('HGETALL', key)
    for n = 1, #fields, 2 do found[#found + 1] = fields[n] .. '=' .. fields[n + 1] end
  else found = {kind} end
  out[#out + 1] = {key, found}
end
return out
"""


@dataclass(frozen=True)
class ComparisonScope:
    """Selects the data to compare."""

    databases: tuple[int, ...] = (0,)
    """The databases that contain queues."""
    has_queues: bool = True
    """Whether to compare jobs. If false, each element of each key is treated as a job."""


JOBS = ComparisonScope()


@dataclass(frozen=True)
class Job:
    """A job's identity, payload digest and states."""

    uuid: str
    """The UUID from the job data, or an empty string if it is unreadable."""
    payload: str
    """SHA-256 of its data."""
    states: tuple[str, ...]


@dataclass(frozen=True)
class ServerContents:
    """The jobs on a server by queue and ID, and any IDs without a job hash."""

    jobs: Mapping[tuple[str, str], Job]
    ghosts: tuple[tuple[str, str, str], ...]
    """Queue, id and state."""
    strays: int
    """Keys in a database that they were never written to."""

    @property
    def by_uuid(self) -> Mapping[str, Sequence[Job]]:
        """Jobs by the UUID in their data."""
        jobs: dict[str, list[Job]] = {}
        for job in self.jobs.values():
            jobs.setdefault(job.uuid, []).append(job)
        return jobs

    def highest(self, queue: str) -> int:
        """Highest id that BullMQ's counter gave."""
        ids = (int(job_id) for name, job_id in self.jobs if name == queue and job_id.isdecimal())
        return max(ids, default=0)


class LoadedServer:
    """A server that has loaded its folder."""

    def __init__(self, socket: str) -> None:
        self.socket = socket
        self.conn = _client(socket)

    def held(self, view: ComparisonScope = JOBS) -> ServerContents:
        """Read all jobs."""
        if not view.has_queues:
            return _parse_elements(self.conn.eval(READ_ALL_SCRIPT, 0))
        per_database = []
        for db in view.databases:
            with _client(self.socket, db) as conn:
                reply: Any = conn.eval(READ_JOBS_SCRIPT, 0, *QUEUES)
            per_database.append(_parse_contents(reply, db))
        jobs = {key: job for contents in per_database for key, job in contents.jobs.items()}
        return ServerContents(
            jobs,
            tuple(ghost for contents in per_database for ghost in contents.ghosts),
            self._strays(),
        )

    def add(self, view: ComparisonScope = JOBS) -> Mapping[str, str]:
        """Add a job to each queue with BullMQ, and return the IDs by queue."""
        return asyncio.run(_add_jobs(self.socket)) if view.has_queues else {}

    def _strays(self) -> int:
        with _client(self.socket, db=1) as cache:
            ours: Any = cache.keys("bull:*")
        pages: Any = self.conn.keys("page:*")
        return len(ours) + len(pages)


def _client(socket: str, db: int = 0) -> redis.Redis:
    """Return a client with no retries and no timeouts."""
    return redis.Redis(
        unix_socket_path=socket,
        db=db,
        retry=Retry(NoBackoff(), 0),
        socket_timeout=None,
        socket_connect_timeout=None,
    )


async def _add_jobs(socket: str) -> Mapping[str, str]:
    client = connect(socket)
    ids = {}
    for name in QUEUES:
        job = await Queue(name, {"connection": client}).add("after", {"uuid": "after"})
        ids[name] = str(job.id)
    await client.aclose()
    return ids


@dataclass(frozen=True)
class LoadFailure:
    """The exit details of a server that failed to load its data."""

    status: int
    last: str
    """The last line that it logged."""


@functools.cache
def is_before_7(server: str) -> bool:
    """Return whether a server has one append-only file, without annotations."""
    return binaries.inspect(server).is_too_old


@contextlib.contextmanager
def serve_directory(
    server: str, data: Path, *settings: str
) -> Iterator[LoadedServer | LoadFailure]:
    """Start a server on a folder as it is, and kill it at the end."""
    with tempfile.TemporaryDirectory(prefix="rep-", dir="/tmp") as home:
        socket = f"{home}/s"
        command = [server, "--port", "0", "--unixsocket", socket, "--dir", str(data)]
        options = ["--save", "", "--appendonly", "yes"]
        options += [] if is_before_7(server) else ["--aof-timestamp-enabled", "yes"]
        # without an fsync no write waits for one that is under way: all is written before its reply
        options += ["--appendfsync", "no"]
        with (
            (Path(home) / "log").open("wb") as log,
            subprocess.Popen([*command, *options, *settings], stdout=log, stderr=log) as process,
        ):
            try:
                instance = LoadedServer(socket)
                wait_until(
                    lambda: _is_loaded(instance) or process.poll() is not None, "PONG", seconds=60
                )
                status = process.poll()
                yield (
                    instance
                    if status is None
                    else LoadFailure(status, _read_last_line(Path(home) / "log"))
                )
            finally:
                instance.conn.close()
                process.kill()


def _read_last_line(log: Path) -> str:
    return log.read_text(errors="replace").strip().rpartition("\n")[2]


def _is_loaded(instance: LoadedServer) -> bool:
    with contextlib.suppress(redis.ConnectionError):  # also BusyLoadingError
        return bool(instance.conn.ping())
    return False


def _parse_elements(reply: Any) -> ServerContents:
    """Treat each element of each key as a job, for data that is not from BullMQ."""
    jobs = {}
    for key, elements in reply:
        seen = Counter[bytes]()
        for element in elements:
            seen[element] += 1
            uuid = f"{_text(key)} {_text(element)} {seen[element]}"
            jobs[_text(key), uuid] = Job(uuid, "", ("wait",))
    return ServerContents(jobs, (), 0)


def _parse_contents(reply: Sequence[Any], db: int) -> ServerContents:
    """Parse a database's jobs, prefixing queues and digests with a nonzero database number."""
    jobs = {}
    ghosts = []
    of = f"{db}:" if db else ""
    for name, ids, hashes, _counter in reply:
        queue = of + name.decode()
        states: dict[bytes, list[str]] = {}
        for job_id, state in ids:
            states.setdefault(job_id, []).append(state.decode())
        for job_id, data in hashes:
            where = tuple(states.pop(job_id, ()))
            payload = of + hashlib.sha256(data).hexdigest()
            jobs[queue, _text(job_id)] = Job(_uuid(data), payload, where)
        ghosts += [
            (queue, _text(job_id), state) for job_id, all_ in states.items() for state in all_
        ]
    return ServerContents(jobs, tuple(ghosts), 0)


def _uuid(data: bytes) -> str:
    try:
        return str(json.loads(data)["uuid"])
    except (ValueError, KeyError, TypeError):
        return ""


def _text(raw: bytes) -> str:
    return raw.decode(errors="backslashreplace")


def count_states(held: ServerContents) -> Counter[str]:
    """Count jobs by state; a job in two counts twice, one in none as an orphan."""
    return Counter(state for job in held.jobs.values() for state in job.states or ("orphan",))
