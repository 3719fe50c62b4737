"""Servers that take turns: where our own code is tested, a case runs on half of its servers.

`make test` is the first turn and CI the second, so both together run every case on every server.
A bare `pytest` runs all. docs/decisions/tests.md#turns.
"""

import re
import zlib
from collections.abc import Iterable, Sequence

from tests import matrix

TURNS = (1, 2)

PAIRS = dict(zip(map(str, matrix.ROWS), (0, 1, 1, 0), strict=True))
"""Each pair has a Redis and a Valkey, and with them both shells of `shells.IMAGES`."""

SERVER = re.compile(f"({'|'.join(PAIRS)})(?:-busybox|-dash)?")
"""A server or its image, in the name of a test."""


def waiting(turn: int, names: Iterable[str]) -> Sequence[str]:
    """Return the tests that wait for the other turn; each of their cases runs on another server.

    The extra releases of the matrix take no turns: they run only where the release matters.
    """
    turns = {name: _turn_of(name) for name in names if SERVER.search(name)}
    running = {_case(name) for name in turns if turns[name] == turn}
    return [name for name in turns if turns[name] != turn and _case(name) in running]


def _case(name: str) -> str:
    return SERVER.sub("", name)


def _turn_of(name: str) -> int:
    """Return a test's turn. Which pair begins differs from case to case."""
    server = SERVER.findall(name)[0]
    return TURNS[(PAIRS[server] + zlib.crc32(_case(name).encode())) % 2]
