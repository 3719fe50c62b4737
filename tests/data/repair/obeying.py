"""Execute a sequence of queue operations with the Python BullMQ client."""

import asyncio
import itertools
import warnings
from collections import deque
from collections.abc import Iterable
from typing import Any

from bullmq import FlowProducer, Queue, Worker
from redis.asyncio import Redis

from tests.data.repair.orders import HOUR_MS, QUEUES, QueueOperation

TOKEN = "worker:0"
OPTIONS: dict[str, dict[str, Any]] = {
    "plain": {},
    "delayed": {"delay": HOUR_MS},
    "prioritised": {"priority": 3},
    "removed": {"removeOnComplete": True},
}


DATABASES = (0, 2)


def execute_orders(socket: str, *orders: Iterable[QueueOperation]) -> None:
    """Run one sequence of operations per database, interleaved, over a Unix socket."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # BullMQ warns of the server's policy
        asyncio.run(_execute_orders(socket, *orders))


async def _execute_orders(socket: str, *orders: Iterable[QueueOperation]) -> None:
    clients = [_Clients(socket, db) for db, _orders in zip(DATABASES, orders, strict=False)]
    try:
        for row in itertools.zip_longest(*orders):
            for client, order in zip(clients, row, strict=True):
                if order is not None:
                    await client.obey(order)
    finally:
        for client in clients:
            await client.close()


def connect(socket: str, db: int = 0) -> "Redis":
    """Create a Redis client configured for BullMQ."""
    return Redis(
        unix_socket_path=socket,
        db=db,
        decode_responses=True,
        socket_timeout=None,
        socket_connect_timeout=None,
    )


class _Clients:
    def __init__(self, socket: str, db: int) -> None:
        self._client = connect(socket, db)
        self._cache = connect(socket, db=1)
        options = {"connection": self._client}
        self._queues = {name: Queue(name, dict(options)) for name in QUEUES}
        self._workers = {
            name: Worker(name, _noop_processor, {**options, "autorun": False}) for name in QUEUES
        }
        self._flows = FlowProducer(dict(options))
        self._active: dict[str, deque[Any]] = {name: deque() for name in QUEUES}

    async def obey(self, order: QueueOperation) -> None:
        verb, name, *rest = map(str, order)
        if verb == "cache":
            await self._cache.set(name, rest[0])
        elif verb == "add":
            await self._add(name, *rest)
        elif verb == "flow":
            await self._flow(name, *rest)
        elif verb == "take":
            if job := await self._workers[name].moveToActive(TOKEN):
                self._active[name].append(job)
        elif verb in {"complete", "fail"}:
            await self._end(verb, name)
        else:
            await getattr(self._queues[name], verb)()

    async def _add(self, name: str, uuid: str, text: str, kind: str) -> None:
        options = {"jobId": f"order-{uuid[:8]}"} if kind == "named" else OPTIONS[kind]
        data = {"uuid": uuid, "text": text}
        await self._queues[name].add(kind, data, {"attempts": 1, **options})

    async def _flow(self, name: str, uuid: str, text: str, *children: str) -> None:
        node = {"name": "flow", "queueName": name, "opts": {"attempts": 1}}
        below = [{**node, "data": {"uuid": child, "text": text}} for child in children]
        await self._flows.add({**node, "data": {"uuid": uuid, "text": text}, "children": below})

    async def _end(self, verb: str, name: str) -> None:
        if not self._active[name]:
            return
        job = self._active[name].popleft()
        if verb == "complete":
            await job.moveToCompleted({"sent": True}, TOKEN)
        else:
            await job.moveToFailed(ValueError("no such address"), TOKEN)

    async def close(self) -> None:
        for resource in (*self._workers.values(), *self._queues.values(), self._flows):
            await resource.close()
        for client in (self._client, self._cache):
            await client.aclose()


async def _noop_processor(_job: Any, _token: str) -> None:
    """Do nothing, since jobs are only fetched manually."""
