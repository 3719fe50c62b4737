"""A Redis Cluster connection that follows MOVED and ASK redirects."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from sturdis.access.redis.client import REPLY_TIMEOUT_SECONDS, RedisConnection
from sturdis.model.address import Address
from sturdis.model.replies import Command, ErrorReply, Reply
from sturdis.text.logs import Logger

logger = Logger(__name__)

MAX_REDIRECTS = 5
"""Maximum number of redirects to follow before returning the redirect as the reply."""


class Redirect(NamedTuple):
    """The destination of a MOVED or ASK redirect. An empty host means the same host."""

    host: str
    port: int
    is_ask: bool


def parse_redirect(reply: Reply) -> Redirect | None:
    """Parse a redirect such as `MOVED 3999 10.0.0.2:6379`, or return None for other replies."""
    if not isinstance(reply, ErrorReply):
        return None
    match reply.text.split(" "):
        case ["MOVED" | "ASK" as word, _slot, endpoint]:
            host, _colon, port = endpoint.rpartition(":")
            if port.isdecimal() and host != "?":
                return Redirect(host.strip("[]"), int(port), word == "ASK")
    return None


def _is_open_after(command: Command, *, was_open: bool) -> bool:
    """Return whether a transaction is open after a command."""
    name = (command[0] if isinstance(command[0], bytes) else str(command[0]).encode()).upper()
    return name == b"MULTI" or (was_open and name not in (b"EXEC", b"DISCARD", b"RESET"))


def iter_atomic_ranges(commands: Sequence[Command]) -> Iterator[range]:
    """Yield the index range of each standalone command or MULTI/EXEC block."""
    start = 0
    in_transaction = False
    for position, command in enumerate(commands):
        in_transaction = _is_open_after(command, was_open=in_transaction)
        if not in_transaction:
            yield range(start, position + 1)
            start = position + 1


class ClusterLink(RedisConnection):
    """A `RedisConnection` that follows Redis Cluster redirects in `call` and `call_all`.

    A redirected command has not run, so it is safe to send again; the same holds for a whole
    transaction within one `call_all`. Commands without keys, such as SCAN, stay on this node.
    """

    def __init__(
        self,
        address: Address,
        *,
        reply_seconds: float | None = REPLY_TIMEOUT_SECONDS,
        life_seconds: float | None = None,
    ) -> None:
        self._nodes: dict[tuple[str, int], RedisConnection] = {}
        self._is_in_transaction = False
        """Whether an earlier call left a MULTI open. Queued commands must not be redirected."""
        super().__init__(address, reply_seconds=reply_seconds, life_seconds=life_seconds)

    @property
    def other_nodes(self) -> list[RedisConnection]:
        """The connections to the nodes that commands have been redirected to."""
        return [*self._nodes.values()]

    def call_all(self, commands: Sequence[Command]) -> tuple[Reply, ...]:
        """Execute each command on the node that serves its keys and return the replies.

        Raises:
            SturdisError: Same as `RedisConnection`, for any of the nodes.
        """
        replies = list(super().call_all(commands))
        was_open = self._is_in_transaction
        for command in commands:
            self._is_in_transaction = _is_open_after(command, was_open=self._is_in_transaction)
        if was_open or not any(isinstance(reply, ErrorReply) for reply in replies):
            return tuple(replies)
        for _ in range(MAX_REDIRECTS):
            redirected: dict[Redirect, list[range]] = {}
            for unit in iter_atomic_ranges(commands):
                if redirect := next(
                    filter(None, (parse_redirect(replies[position]) for position in unit)), None
                ):
                    redirected.setdefault(redirect, []).append(unit)
            if not redirected:
                break
            for redirect, redirected_units in redirected.items():
                self._resend(redirect, redirected_units, commands, replies)
        return tuple(replies)

    def _resend(
        self,
        redirect: Redirect,
        spans: Sequence[range],
        commands: Sequence[Command],
        replies: list[Reply],
    ) -> None:
        """Resend redirected commands to another node and substitute the new replies."""
        logger.debug("retrying %d commands on another node: %s", len(spans), redirect)
        asking = [None] if redirect.is_ask else []
        positions = [position for unit in spans for position in (*asking, *unit)]
        sent = [("ASKING",) if position is None else commands[position] for position in positions]
        for position, reply in zip(
            positions, self._get_node_connection(redirect).call_all(sent), strict=True
        ):
            if position is not None:
                replies[position] = reply

    def _get_node_connection(self, redirect: Redirect) -> RedisConnection:
        host = redirect.host or self._address.host
        node = self._nodes.get((host, redirect.port))
        if node is None or node.fileno() < 0:  # a connection closes itself when it fails
            self._nodes[host, redirect.port] = RedisConnection(
                replace(self._address, host=host, port=redirect.port, path=""),
                reply_seconds=self._reply_seconds,
                life_seconds=self._life_seconds,
            )
        return self._nodes[host, redirect.port]

    def close(self) -> None:
        """Close the connections to all nodes."""
        while self._nodes:
            self._nodes.popitem()[1].close()
        super().close()
