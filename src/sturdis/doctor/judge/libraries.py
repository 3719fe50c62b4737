"""Identifies the libraries of a queue's workers, so that advice names only options they have."""

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from sturdis.doctor.facts import Client, QueueSamples, ServerActivity
from sturdis.doctor.judge.advice import in_code


class Driver(Enum):
    """The Redis client library under Bull or BullMQ."""

    IOREDIS = auto()
    NODE_REDIS = auto()
    PYTHON = auto()
    OTHER = auto()
    """Known to be none of the above, such as Valkey Glide or Bun's client."""
    UNKNOWN = auto()


_DRIVERS = {
    "ioredis": Driver.IOREDIS,
    "iovalkey": Driver.IOREDIS,
    "node-redis": Driver.NODE_REDIS,
    "redis-py": Driver.PYTHON,
}
"""By `lib-name` of CLIENT LIST, without the tag in parentheses that a framework may append."""

SOCKET_TIMEOUT = (
    "give their connection socketTimeout: 30000 (ioredis 5.4 or newer; above drainDelay) and "
    "keepAlive: 10000, so that they notice a dead connection and reconnect"
)
LEAVE_REPLICAS = (
    "give the connections of workers and producers reconnectOnError: (error) => "
    "error.message.includes('READONLY') && 2, so that they follow the next failover"
)


class Library(NamedTuple):
    """The queue library and the Redis client of a queue's workers."""

    is_bull: bool = False
    driver: Driver = Driver.UNKNOWN
    may_be_n8n: bool = False
    """Whether the queue has the library and name of n8n's, whose users can only set variables."""

    @property
    def is_python(self) -> bool:
        """Whether the workers use BullMQ's port to Python."""
        return self.driver is Driver.PYTHON

    @property
    def is_node_bullmq(self) -> bool:
        """Whether to assume BullMQ for Node: nothing points to Bull or to the Python port."""
        return not (self.is_bull or self.is_python)

    @property
    def may_be_ioredis(self) -> bool:
        """Whether nothing rules out ioredis."""
        return self.driver in (Driver.IOREDIS, Driver.UNKNOWN)

    def worker_option(self, name: str) -> str:
        """Return the name of an option such as lockDuration, which Bull has under `settings`."""
        return f"settings.{name}" if self.is_bull else name

    def change(self, step: str, *, in_n8n: str) -> str:
        """Return `step` as advice to change code, preceded by `in_n8n` if this may be n8n."""
        return f"if this is n8n, {in_n8n}\n{in_code(step)}" if self.may_be_n8n else in_code(step)

    def against_dropped_connections(self) -> str:
        """Return the advice that keeps workers from hanging on a silently dropped connection."""
        network = "keep the server's tcp-keepalive below the idle timeout of any NAT or firewall"
        return f"{network}\n{self.notice_dead_connections()}"

    def notice_dead_connections(self) -> str:
        """Return the advice that makes workers detect a dead connection."""
        if self.may_be_ioredis:
            step = self._of_ioredis(SOCKET_TIMEOUT)
            return self.change(step, in_n8n="set QUEUE_BULL_REDIS_KEEP_ALIVE=true")
        if self.is_python:
            return in_code("give their connection socket_timeout=30 and socket_keepalive=True")
        return "let a health check restart workers that fetch nothing: docs/workers.md#probe"

    def follow_failovers(self) -> str:
        """Return the advice that moves workers to the new master after the next failover."""
        disconnect = "after a failover, CLIENT KILL TYPE normal on the former master moves them too"
        if self.may_be_ioredis:
            return f"{disconnect}\n{in_code(self._of_ioredis(LEAVE_REPLICAS))}"
        return disconnect

    def _of_ioredis(self, step: str) -> str:
        return step if self.driver is Driver.IOREDIS else f"if they use ioredis, {step}"


def library_of(queue: QueueSamples, activity: ServerActivity | None) -> Library:
    """Return the libraries of a queue's workers, or of the producers if no worker is connected."""
    if queue.after.is_of_bull:
        return Library(is_bull=True, driver=Driver.IOREDIS, may_be_n8n=queue.queue.name == "jobs")
    if activity is None:
        return Library()
    workers = activity.workers_of(queue.queue)
    driver = driver_of(workers or activity.script_clients)
    # Before Redis 7.2 there is no lib-name, but Node encodes the queue's name and Python does not.
    if driver is Driver.UNKNOWN and workers and all(_is_plain(worker, queue) for worker in workers):
        driver = Driver.PYTHON
    return Library(driver=driver)


def driver_of(clients: Sequence[Client]) -> Driver:
    """Return the client library that all these connections use; UNKNOWN if they differ."""
    drivers = set(map(_driver, clients))
    return drivers.pop() if len(drivers) == 1 else Driver.UNKNOWN


def _driver(client: Client) -> Driver:
    if client.library:
        return _DRIVERS.get(client.library.partition("(")[0], Driver.OTHER)
    # The releases of ioredis that report no name speak only RESP2.
    return Driver.OTHER if client.is_anonymous_resp3 else Driver.UNKNOWN


def _is_plain(worker: Client, queue: QueueSamples) -> bool:
    return worker.name.partition(":w:")[0] == queue.queue.base
