"""A connection to a node of a Redis Cluster that follows MOVED and ASK."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from sturdis.address import Address
from sturdis.redis.client import REPLY_SECONDS, Link
from sturdis.replies import Command, ErrorReply, Reply

MOST_REDIRECTS = 5
"""After so many, the redirect itself is the reply."""


class Redirect(NamedTuple):
    """Where a node sends a command; an empty host is that of the node itself."""

    host: str
    port: int
    is_ask: bool


def redirect_of(reply: Reply) -> Redirect | None:
    """Parse `MOVED 3999 10.0.0.2:6379` or `ASK …`; None: any other reply."""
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


def units(commands: Sequence[Command]) -> Iterator[range]:
    """Yield the positions of each command, or of each whole MULTI … EXEC."""
    start, in_transaction = 0, False
    for position, command in enumerate(commands):
        in_transaction = _is_open_after(command, was_open=in_transaction)
        if not in_transaction:
            yield range(start, position + 1)
            start = position + 1


class ClusterLink(Link):
    """A `Link` whose `call` and `call_all` send redirected commands to the node that is named.

    A redirected command has not run, so it is safe to send again; the same holds for a whole
    transaction within one `call_all`. Commands without keys, such as SCAN, stay on this node.
    """

    def __init__(
        self,
        address: Address,
        *,
        reply_seconds: float | None = REPLY_SECONDS,
        life_seconds: float | None = None,
    ) -> None:
        self._nodes: dict[tuple[str, int], Link] = {}
        self._is_in_transaction = False
        """Whether a MULTI of an earlier call is open: what it queues must not run elsewhere."""
        self._reply_seconds = reply_seconds
        super().__init__(address, reply_seconds=reply_seconds, life_seconds=life_seconds)

    def call_all(self, commands: Sequence[Command]) -> tuple[Reply, ...]:
        """Return the replies to several commands, each from the node that serves its keys.

        Raises:
            SturdisError: As for `Link`, also of another node.
        """
        replies = list(super().call_all(commands))
        was_open = self._is_in_transaction
        for command in commands:
            self._is_in_transaction = _is_open_after(command, was_open=self._is_in_transaction)
        if was_open or not any(isinstance(reply, ErrorReply) for reply in replies):
            return tuple(replies)
        for _ in range(MOST_REDIRECTS):
            redirected: dict[Redirect, list[range]] = {}
            for unit in units(commands):
                if to := next(filter(None, (redirect_of(replies[at]) for at in unit)), None):
                    redirected.setdefault(to, []).append(unit)
            if not redirected:
                break
            for to, some in redirected.items():
                self._send_again(to, some, commands, replies)
        return tuple(replies)

    def _send_again(
        self, to: Redirect, some: Sequence[range], commands: Sequence[Command], replies: list[Reply]
    ) -> None:
        """Send the units to another node, and put its replies in the place of the redirects."""
        asking = [None] if to.is_ask else []
        positions = [at for unit in some for at in (*asking, *unit)]
        sent = [("ASKING",) if at is None else commands[at] for at in positions]
        for at, reply in zip(positions, self._node(to).call_all(sent), strict=True):
            if at is not None:
                replies[at] = reply

    def _node(self, to: Redirect) -> Link:
        host = to.host or self._address.host
        if (host, to.port) not in self._nodes:
            self._nodes[host, to.port] = Link(
                replace(self._address, host=host, port=to.port, path=""),
                reply_seconds=self._reply_seconds,
                life_seconds=self._life_seconds,
            )
        return self._nodes[host, to.port]

    def close(self) -> None:
        """Close the connections to all nodes."""
        while self._nodes:
            self._nodes.popitem()[1].close()
        super().close()
