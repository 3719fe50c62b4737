"""Generate the seeded BullMQ operations that populate a directory before it is damaged.

An order is a row that JSON can carry, so that the Python and the Node BullMQ obey the same ones.
Jobs are known by the UUID in their data, never by BullMQ's id.
"""

import random
from collections.abc import Iterator, Sequence
from typing import Literal
from uuid import UUID

QueueOperation = tuple[str | int, ...]
"""`add QUEUE UUID TEXT KIND`, `flow QUEUE UUID TEXT UUID UUID`, `take QUEUE`, `complete QUEUE`,
`fail QUEUE`, `pause QUEUE`, `resume QUEUE`, `cache KEY VALUE`."""

Kind = Literal["plain", "delayed", "prioritised", "named", "removed"]
KINDS: Sequence[Kind] = ("plain", "plain", "plain", "delayed", "prioritised", "named", "removed")
"""`named` jobs have an id of their own; `removed` ones leave nothing when they are completed."""

QUEUES = ("mails", "thumbs", "reports")

ADDS_PER_PHASE = 45
"""Produces about 60 KB of commands per phase, including job processing."""

HOUR_MS = 3_600_000
"""Milliseconds; a delayed job stays delayed while the tests run."""


def generate_phase(seed: int, number: int) -> Iterator[QueueOperation]:
    """Yield the operations for one phase between AOF rewrites."""
    rng = random.Random(f"{seed}:{number}")  # noqa: S311  nothing secret
    taken: list[str] = []
    for _ in range(ADDS_PER_PHASE):
        queue = rng.choice(QUEUES)
        yield _add(rng, queue)
        if rng.random() < 0.2:
            yield ("cache", f"page:{rng.randrange(9)}", "c" * rng.randrange(200))
        if rng.random() < 0.6:
            yield ("take", queue)
            taken.append(queue)
        while taken and rng.random() < 0.6:
            done = taken.pop(rng.randrange(len(taken)))
            yield (rng.choice(("complete", "complete", "complete", "fail")), done)
        if rng.random() < 0.05:
            yield ("pause", queue)
            yield ("resume", queue)
    for queue in QUEUES:
        yield ("take", queue)


def _add(rng: random.Random, queue: str) -> QueueOperation:
    uuid = _uuid(rng)
    text = _generate_payload(rng)
    if rng.random() < 0.1:
        return ("flow", queue, uuid, text, _uuid(rng), _uuid(rng))
    return ("add", queue, uuid, text, rng.choice(KINDS))


def _uuid(rng: random.Random) -> str:
    return str(UUID(int=rng.getrandbits(128), version=4))


def _generate_payload(rng: random.Random) -> str:
    """Return a payload; some are long, and some look like the file's own syntax."""
    if rng.random() < 0.05:
        return "*1\r\n$5\r\nMULTI\r\n*1\r\n$4\r\nEXEC\r\n"
    return rng.randbytes(rng.choice((4, 20, 60, 700))).hex()
