"""A connection to Redis that returns replies as plain values and raises Sturdis errors.

Uses hiredis directly, because importing redis-py takes longer than most commands take to run.
"""

import math
import selectors
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from itertools import chain, islice
from typing import Any, TypeVar, cast

import hiredis

from sturdis.access.redis import budget, current_task, eviction, sockets, tls
from sturdis.access.redis.bounded import BoundedSocket, UnboundedReplyError
from sturdis.access.redis.connection_errors import (
    MAX_CLIENTS_ERROR_PREFIX,
    PROTECTED_MODE_PREFIX,
    auth_failed_error,
    connection_closed_error,
    connection_lost_error,
    quota_exceeded_error,
    setup_rejected_error,
    unresponsive_error,
)
from sturdis.access.redis.requests import create_request_log
from sturdis.errors import AccessError, SturdisError, TargetError
from sturdis.model import providers
from sturdis.model import replies as infos
from sturdis.model.address import Address, RotatingPassword
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.commands import Commands
from sturdis.model.facts import Unavailable
from sturdis.model.replies import (
    CLIENT_NAME,
    Command,
    ErrorReply,
    Reply,
    as_text,
    command_name,
    sum_command_stats,
)
from sturdis.model.slots import extract_hash_tag
from sturdis.text.units import make_printable


def unexpected_sentinel_error(address: Address, commands: Commands) -> TargetError:
    """Build the error for an address that points to a Sentinel instead of a data server."""
    return TargetError(
        "target.sentinel",
        f"{address} is a Sentinel, not a data server",
        address=address,
        why="INFO reports that it runs in sentinel mode",
        do="look up the master's IP address and port, and use that address instead:\n"
        f"  {commands.redis('sentinel', 'masters')}",
    )


def require_allowed(reply: Reply, refusal: str, do: str) -> Reply:
    """Return the reply, or raise an exception if it is an error.

    Raises:
        TargetError: `target.not_allowed`, with `refusal` as the message.
    """
    if isinstance(reply, ErrorReply):
        raise TargetError("target.not_allowed", refusal, why=reply.text, do=do)
    return reply


REPLY_TIMEOUT_SECONDS = 5.0
"""Reply timeout for non-blocking commands."""

MAX_CONNECTION_SECONDS = 60.0
"""Maximum lifetime of a `verify` connection in seconds, even if replies are still arriving."""

READ_BYTES = 64 << 10
"""Size of the socket read buffer."""

INCOMPLETE = object()
"""Sentinel value that hiredis returns until a complete reply has arrived."""

SET_NAME_COMMAND = ("HELLO", "2", "SETNAME", CLIENT_NAME)
"""Command that sets the client name. Unlike CLIENT SETNAME, HELLO needs no permission."""

AUTH_ERROR_PREFIXES = ("NOAUTH", "WRONGPASS")
"""Prefixes of authentication errors."""


def encode_command(command: Command) -> bytes:
    """Return a command encoded as RESP."""
    pack = cast("Callable[[Command], bytes]", hiredis.pack_command)  # its stub is too narrow
    try:
        return pack(tuple(command))
    except UnicodeEncodeError:  # a name whose bytes are not UTF-8
        return pack(tuple(to_bytes(arg) if isinstance(arg, str) else arg for arg in command))


class ClosedByServerError(ConnectionError):
    """The cause of `target.lost` if the server ended the connection, as opposed to a reset."""


class RedisConnection(AbstractContextManager["RedisConnection"]):
    """A Redis connection that is opened on construction. Not thread-safe.

    Args:
        address: The server address, with credentials.
        reply_seconds: The reply timeout, or None to wait indefinitely (for blocking
            commands).
        life_seconds: The maximum connection lifetime, or None for no limit.

    Raises:
        UsageError: `usage.tls`.
        TargetError: `target.unreachable`, `target.tls`, `target.silent`, `target.refused` or
            `target.lost`.
        AccessError: `access.denied`, here or at the first call.
    """

    def __init__(
        self,
        address: Address,
        *,
        reply_seconds: float | None = REPLY_TIMEOUT_SECONDS,
        life_seconds: float | None = None,
    ) -> None:
        self._address = address
        self.temporary_dbs: dict[object, int] = {}
        """The database of each open `keyspace.using_database` block, innermost last."""
        self._reply_seconds = reply_seconds
        self._life_seconds = life_seconds
        self._ends_at = None if life_seconds is None else time.monotonic() + life_seconds
        self._has_replied = self._is_expired = False
        self._socket: BoundedSocket | None = None
        self._lifetime_timer: threading.Timer | None = None
        self._buffer = bytearray(READ_BYTES)
        self.sent = 0  # command count, as some providers bill per command
        self.round_trip_seconds = math.inf
        """The duration of the fastest call so far."""
        self.round_trips = 0
        self._session: dict[str, Command] = {}
        """The most recent commands that changed connection state, keyed by name."""
        self._is_db_known = True
        self._log = create_request_log(address)
        self._open()

    def _open(self) -> None:
        self._reader = hiredis.Reader(
            replyError=ErrorReply,  # type: ignore[arg-type]  # its stub allows only exceptions
            notEnoughData=INCOMPLETE,
        )
        self._unread = 0
        """Number of outstanding replies, including any abandoned after Ctrl-C."""
        if self._ends_at is not None:
            self._lifetime_timer = threading.Timer(self._ends_at - time.monotonic(), self._abort)
            self._lifetime_timer.daemon = True
            self._lifetime_timer.start()
        try:
            sock = self._socket = BoundedSocket(sockets.connect(self._address))
            if self._is_expired:
                self._abort()
            sock.settimeout(self._reply_seconds or REPLY_TIMEOUT_SECONDS)
            self._log_in()
            reply = self._ping_and_set_name()
            if not isinstance(reply, ErrorReply) and reply != b"PONG":
                raise unresponsive_error(
                    self._address, f"unexpected reply to PING: {as_text(reply)[:40]!r}"
                )
            sock.settimeout(self._reply_seconds)
        except SturdisError:
            self.close()
            raise

    def _ping_and_set_name(self) -> Reply:
        if self._address.password:
            return self.call_all([("PING",), SET_NAME_COMMAND])[0]
        # `doctor` attributes a NOAUTH error for any command but PING to the application.
        reply = self.call("PING")
        if isinstance(reply, ErrorReply) or reply == b"PONG":
            self.call(*SET_NAME_COMMAND)
        return reply

    def reopen(self) -> bool:
        """Reconnect to the same database. Return False if a transaction prevents this.

        Raises:
            SturdisError: Same as the constructor.
        """
        session = dict(self._session)
        if "WATCH" in session or "MULTI" in session or not self._is_db_known:
            return False
        self.close()
        self._open()
        replies = self.call_all([*session.values()])
        return not any(isinstance(reply, ErrorReply) for reply in replies)

    def _log_in(self) -> None:
        """Authenticate, and select the database."""
        if self._address.username or self._address.password:  # a user may have no password
            self._authenticate(self._address.username, self._address.password or "")
        if self._address.db:
            reply = self.call("SELECT", self._address.db)
            if isinstance(reply, ErrorReply):
                raise setup_rejected_error(self._address, reply)

    def _authenticate(self, username: str | None, password: str) -> None:
        if not isinstance(password, RotatingPassword):
            self._send_auth(username, password)
            return
        candidates = password.list_candidates()
        for candidate in candidates:
            try:
                self._send_auth(username, candidate)
            except AccessError:
                if candidate == candidates[-1]:
                    raise
            else:
                password.record_accepted(candidate)
                return

    def _send_auth(self, username: str | None, password: str) -> None:
        secret = password.encode(errors="surrogateescape")
        reply = self.call("AUTH", *([username] if username else []), secret)
        if isinstance(reply, ErrorReply) and "wrong number of arguments" in reply.text:
            reply = self.call("AUTH", secret)  # before Redis 6 there are no users
        if isinstance(reply, ErrorReply):
            if "unknown command" in reply.text.lower():  # the reply quotes the password
                reply = ErrorReply("ERR unknown command 'AUTH'")
            raise auth_failed_error(self._address, reply)

    @property
    def address(self) -> Address:
        """The address that this connection was opened to, with credentials."""
        return self._address

    @property
    def db(self) -> int:
        """The number of the selected database."""
        return self._address.db

    @property
    def has_explicit_db(self) -> bool:
        """Whether the address specifies a database, limiting operations to that database."""
        return self._address.is_of_db

    @property
    def user(self) -> str:
        """The ACL username."""
        return self._address.username or "default"

    def call(self, *words: str | bytes | int) -> Reply:
        """Execute a command and return its reply.

        Raises:
            TargetError: `target.silent` or `target.lost`.
            AccessError: `access.denied`.
        """
        (reply,) = self.call_all((words,))
        return reply

    def call_all(self, commands: Sequence[Command]) -> tuple[Reply, ...]:
        """Execute commands in a pipeline and return their replies.

        Raises:
            TargetError: `target.silent` or `target.lost`.
            AccessError: `access.denied`.
        """
        if submit := current_task.get_submit(self):
            return tuple(submit(commands, 0)) if commands else ()
        with self._translate_errors():
            while self._unread > 0:
                self._next_reply()
        started_at = time.monotonic()
        self.send(*commands)
        with self._translate_errors():
            replies = tuple([self._next_reply() for _ in commands])
        if commands:
            self.round_trips += 1
            self.round_trip_seconds = min(self.round_trip_seconds, time.monotonic() - started_at)
        for command, reply in zip(commands, replies, strict=True):
            if reply == b"OK" or "MULTI" in self._session:
                self._track_session(command, reply)
        return replies

    def _track_session(self, command: Command, reply: Reply) -> None:
        """Record commands that change per-connection state."""
        name = command_name(command)
        if name in ("EXEC", "DISCARD"):  # these end a transaction even if it fails
            self._session.pop("MULTI", None)
            self._session.pop("WATCH", None)
        elif name == "SELECT" and reply == b"QUEUED":
            self._is_db_known = False  # it depends on how the transaction ends
        elif reply != b"OK":
            return
        elif name == "UNWATCH":
            self._session.pop("WATCH", None)
        elif name in ("SELECT", "WATCH", "MULTI"):
            self._session[name] = command
        elif command in (eviction.NO_TOUCH, eviction.TOUCH):
            self._session["NO-TOUCH"] = command

    def _switch_touch_mode(self, commands: Sequence[Command]) -> None:
        """If NO-TOUCH is in use, disable it for writes and enable it for reads.

        See eviction.py for the rationale.
        """
        if "NO-TOUCH" not in self._session or "MULTI" in self._session:
            return
        mode = eviction.choose_touch_mode(commands)
        if mode is not None and mode != self._session["NO-TOUCH"]:
            reply = self.call(*mode)
            if mode == eviction.TOUCH:
                require_allowed(reply, "cannot turn off CLIENT NO-TOUCH", "run the command again")

    def call_many(self, commands: Sequence[tuple[bytes | int, ...]]) -> list[Any]:
        """Like `call_all`, but uses less CPU for thousands of commands with scalar replies.

        Raises:
            TargetError: `target.silent` or `target.lost`.
        """
        self.call_all(())
        self._switch_touch_mode(commands)
        replies: list[Any] = []
        if self._log:
            self._log.record_sent(commands)
        with self._translate_errors():
            self._unread = len(commands)
            self.sent += len(commands)
            self._active_socket.sendall(b"".join(map(hiredis.pack_command, commands)))  # type: ignore[arg-type]
            self._active_socket.begin_reply()
            while self._unread > 0:
                if not (count := self._active_socket.recv_into(self._buffer)):
                    raise ClosedByServerError("the server closed the connection")
                self._reader.feed(self._buffer, 0, count)  # type: ignore[arg-type]
                replies += iter(self._reader.gets, INCOMPLETE)
                if self._unread != len(commands) - len(replies):
                    self._unread = len(commands) - len(replies)
                    self._active_socket.begin_reply()
        if self._log:
            self._log.record_received(*replies)
        return replies

    def send(self, *commands: Command) -> None:
        """Send commands without waiting. Call `receive` for each before the next `call`.

        Raises:
            TargetError: `target.silent` or `target.lost`.
        """
        self._switch_touch_mode(commands)
        sent = b"".join(map(encode_command, commands))
        if self._log:
            self._log.record_sent(commands)
        with self._translate_errors():
            self._unread += len(commands)
            self.sent += len(commands)
            if len(commands) > 1 and len(sent) > READ_BYTES:
                self._reader.feed(self._active_socket.send_while_receiving(sent))
            else:
                self._active_socket.sendall(sent)

    def receive(self) -> Reply:
        """Read the next reply to a command sent with `send`.

        Raises:
            TargetError: `target.silent` or `target.lost`.
            AccessError: `access.denied`.
        """
        with self._translate_errors():
            return self._next_reply()

    def has_pending_reply(self) -> bool:
        """Return whether a reply or message has begun to arrive, or the server has hung up."""
        if self._reader.has_data():
            return True
        with selectors.DefaultSelector() as selector:
            selector.register(self, selectors.EVENT_READ)
            return bool(selector.select(0))

    def fileno(self) -> int:
        """Return the socket's descriptor, for waiting on several connections."""
        return self._socket.inner.fileno() if self._socket else -1

    @contextmanager
    def override_timeout(self, reply_seconds: float) -> Iterator[None]:
        """Use a different reply timeout within the block."""
        with self._translate_errors():
            sock = self._active_socket
            timeout = self._active_socket.inner.gettimeout()
        sock.settimeout(reply_seconds)
        try:
            yield
        finally:
            with suppress(OSError):  # it was closed meanwhile
                sock.settimeout(timeout)

    def detach(self) -> socket.socket:
        """Return the socket for raw use, such as a replication stream.

        After this, the connection cannot run commands but must still be closed.
        """
        self._cancel_timer()
        return self._active_socket.inner

    def _next_reply(self) -> Reply:
        self._active_socket.begin_reply()
        while (reply := self._reader.gets()) is INCOMPLETE:
            count = self._active_socket.recv_into(self._buffer)
            if not count:
                raise ClosedByServerError("the server closed the connection")
            self._reader.feed(self._buffer, 0, count)  # type: ignore[arg-type]  # takes any buffer
        self._has_replied = True
        self._unread -= 1
        if self._log:
            self._log.record_received(reply)
        if isinstance(reply, ErrorReply):
            if reply.text.startswith(AUTH_ERROR_PREFIXES):
                raise auth_failed_error(self._address, reply)
            if reply.text.startswith((MAX_CLIENTS_ERROR_PREFIX, PROTECTED_MODE_PREFIX)):
                raise ConnectionError(reply.text)
            if providers.is_command_quota_error(reply.text):
                raise quota_exceeded_error(self._address, reply)
        return _normalize_reply(reply)

    @property
    def _active_socket(self) -> BoundedSocket:
        if self._socket is None:
            raise ConnectionError("the connection was closed")
        return self._socket

    def _abort(self) -> None:
        """Close the connection from another thread, interrupting any pending read."""
        self._is_expired = True
        if self._socket is not None:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Translate socket errors and close the connection, as a late reply would desync it."""
        try:
            yield
        except (OSError, MemoryError, UnboundedReplyError, hiredis.ProtocolError) as error:
            if self._log:
                self._log.abandon(type(error).__name__)
            target_error = self._to_target_error(error)
            self.close()
            raise target_error from error

    def _to_target_error(self, error: Exception) -> TargetError:
        if self._is_expired:
            why = f"the replies did not arrive within {self._life_seconds:.0f}s"
        elif isinstance(error, UnboundedReplyError):
            why = str(error)
        elif isinstance(error, MemoryError):  # hiredis allocates an array on reading its length
            why = "the reply is too large to fit in memory"
        elif isinstance(error, TimeoutError):
            why = "timed out waiting for a reply"
        elif isinstance(error, hiredis.ProtocolError):
            expects_tls = None if self._has_replied else tls.diagnose_missing_tls(self._address)
            if expects_tls:
                return expects_tls
            why = "the server does not speak the Redis protocol"
        else:
            why = getattr(error, "strerror", None) or str(error)
            make_error = connection_lost_error if self._has_replied else connection_closed_error
            return make_error(self._address, why)
        return unresponsive_error(self._address, why)

    def close(self) -> None:
        """Close the connection."""
        self._cancel_timer()
        if self._log:
            self._log.abandon("not awaited")
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _cancel_timer(self) -> None:
        if self._lifetime_timer is not None:
            self._lifetime_timer.cancel()
            self._lifetime_timer = None  # break the reference cycle so the buffer is freed

    def __exit__(self, *_error: object) -> None:
        self.close()


_NO_PASSWORD_REPLIES = ("without any password configured", "but no password is set")


def resolve_credentials(address: Address) -> Address:
    """Return the address with credentials that the server accepts.

    A password from the environment is dropped if the server does not require one. A single value
    before the @ is treated as the username if a password was provided. Otherwise it is tried as the
    password first.

    Raises:
        UsageError: `usage.tls`.
        TargetError: The server is unreachable or is not a Redis server.
        AccessError: The server rejects the credentials.
    """
    if address.lone_user and address.password is None:
        try:
            return resolve_credentials(address.with_userinfo_as_password())
        except AccessError as error:
            try:
                RedisConnection(
                    address, life_seconds=REPLY_TIMEOUT_SECONDS
                ).close()  # a user without a password
            except AccessError:
                raise error from None
            return address.with_userinfo_as_username()
    try:
        RedisConnection(address, life_seconds=REPLY_TIMEOUT_SECONDS).close()
    except AccessError as error:
        if address.username and address.username_offered:
            try:
                return resolve_credentials(replace(address, username=None))
            except AccessError:
                raise error from None
        is_open = any(text in error.server_text for text in _NO_PASSWORD_REPLIES)
        if not (address.password_offered and is_open):
            raise
        address = replace(address, password=None, password_offered=False)
        RedisConnection(address, life_seconds=REPLY_TIMEOUT_SECONDS).close()
    return address.with_userinfo_as_username()


_SCALAR_TYPES = frozenset({bytes, int, type(None), ErrorReply})


def _normalize_reply(reply: object) -> Reply:
    if isinstance(reply, list):  # a server's settings have a thousand items
        if _SCALAR_TYPES.issuperset(map(type, reply)):
            return tuple(reply)
        return tuple(
            [item if type(item) in _SCALAR_TYPES else _normalize_reply(item) for item in reply]
        )
    if isinstance(reply, dict):  # a RESP3 map, which is a flat array in RESP2
        return tuple(_normalize_reply(item) for pair in reply.items() for item in pair)
    if reply is None or isinstance(reply, (bytes, int, ErrorReply)):
        return reply
    raise hiredis.ProtocolError(f"not a RESP2 reply: {type(reply)}")


Fact = TypeVar("Fact")


MAX_PIPELINE_COMMANDS = 1_000
"""Maximum commands per pipeline. This blocks other clients for about 1 ms."""


class RefusedError(Exception):
    """The server refused a command. The message contains its error reply."""

    def __init__(self, *args: object, server_text: str = "") -> None:
        super().__init__(*args)
        self.server_text = server_text
        """The error reply alone, or empty if there was none."""

    @property
    def is_temporary(self) -> bool:
        """Whether the server will accept the command again without anybody changing it."""
        codes = ("BUSY ", "LOADING", "TRYAGAIN", "CLUSTERDOWN", "MASTERDOWN")
        return self.server_text.startswith(codes)


class ReplyTooLargeError(RefusedError):
    """A reply might not fit into the server's free memory, or exceeds its limit for replies."""

    def __init__(self, command: Command) -> None:
        subject = (
            "CLIENT LIST" if command[0] == "CLIENT" else make_printable(_get_command_key(command))
        )
        super().__init__(f"cannot read {subject}: {budget.REPLY_TOO_LARGE.text}")


Connection = budget.Connection


def execute_pipeline(
    connection: Connection, commands: Iterable[Command], *, measure: bool = True
) -> list[Reply]:
    """Execute commands in batches that fit the reply budget, and return the replies.

    Pass `measure=False` if you have already checked that the replies fit.

    Raises:
        RefusedError: Same as `check_reply`.
    """
    replies: list[Reply] = []
    remaining = iter(commands)
    while batch := tuple(islice(remaining, MAX_PIPELINE_COMMANDS)):
        received = budget.call_all(connection, batch) if measure else budget.send(connection, batch)
        for command, reply in zip(batch, received, strict=True):
            is_refused = isinstance(reply, ErrorReply) and reply.is_command_unavailable
            if is_refused and command[0] == "ZMSCORE":  # new in Redis 6.2, and Azure runs 6.0
                replies.append(_emulate_zmscore(connection, command))
            else:
                replies.append(check_reply(command, reply))
    return replies


def _emulate_zmscore(connection: Connection, zmscore: Command) -> Reply:
    """Emulate ZMSCORE using ZSCORE, returning a single error if the key has the wrong type."""
    commands = (("ZSCORE", zmscore[1], member) for member in zmscore[2:])
    scores = tuple(execute_pipeline(connection, commands))
    return next((score for score in scores if isinstance(score, ErrorReply)), scores)


def check_reply(command: Command, reply: Reply) -> Reply:
    """Return a command's reply, raising an exception if the command failed.

    Raises:
        ReplyTooLargeError: The command was skipped because its reply is too large.
        RefusedError: The command was rejected. Errors for non-BullMQ keys are
            returned instead.
    """
    if isinstance(reply, ErrorReply) and not _is_foreign(command, reply):
        if reply is budget.REPLY_TOO_LARGE:
            raise ReplyTooLargeError(command)
        raise RefusedError(
            f"the server rejected {command[0]!s}: {reply.text}", server_text=reply.text
        )
    return reply


def _get_command_key(command: Command) -> str:
    return as_text(command[1]) if isinstance(command[1], bytes) else str(command[1])


def _is_foreign(command: Command, reply: ErrorReply) -> bool:
    """Return whether an error indicates that the key does not belong to BullMQ.

    Either the key has the wrong type, or it is on another cluster node and lacks the hash tag that
    queues require.
    """
    if reply.is_redirect:
        return not extract_hash_tag(_get_command_key(command))
    return reply.text.startswith(("WRONGTYPE", "CROSSSLOT"))


def execute_batches(
    connection: Connection, batches: Iterable[Sequence[Command]]
) -> list[list[Reply]]:
    """Execute several batches of commands and return the replies grouped by batch.

    Raises:
        RefusedError: Same as `execute_pipeline`.
    """
    batches = tuple(batches)
    replies = iter(execute_pipeline(connection, chain.from_iterable(batches)))
    return [list(islice(replies, len(batch))) for batch in batches]


def info(connection: RedisConnection, *section: str) -> Mapping[str, str] | Unavailable:
    """Run INFO, optionally for a given section, and return the parsed fields."""
    return parse_info_reply(connection.call("INFO", *section))


def count_calls(connection: RedisConnection, *commands: str) -> int | None:
    """Return how often the server has run these commands, or None if it does not report that."""
    calls = info(connection, "commandstats")
    return sum_command_stats(calls, *commands) if isinstance(calls, Mapping) and calls else None


def parse_info_reply(reply: Reply) -> Mapping[str, str] | Unavailable:
    """Return the fields of a reply to INFO."""
    if isinstance(reply, ErrorReply):
        return Unavailable(f"the server rejected INFO: {reply.text}")
    return infos.parse(as_text(reply))


def call_or_unavailable(look: Callable[[], Fact]) -> Fact | Unavailable:
    """Return the result of `look`, or `Unavailable` if the server refused a command."""
    try:
        return look()
    except RefusedError as error:
        return Unavailable(str(error))


DEFAULT_SCAN_COUNT = 1000
"""Default number of keys examined per SCAN call."""


def scan_batches(
    conn: Connection, *words: str, at_once: int = DEFAULT_SCAN_COUNT
) -> Iterator[list[bytes]]:
    """Yield the keys of each SCAN call, possibly with duplicates. `words` are SCAN's options.

    Raises:
        TargetError: The server does not respond or rejects SCAN (`target.refused`).
    """
    cursor = b"0"
    at_once = budget.clamp_page_size(conn, at_once)
    while True:
        (step,) = conn.call_all([("SCAN", cursor, *words, "COUNT", at_once)])
        if isinstance(step, ErrorReply):
            raise TargetError(
                "target.refused",
                "the server refused to list its keys",
                why=step.text,
                do="grant this user permission to run SCAN and to read the queues' keys",
            )
        cursor, keys = step if isinstance(step, tuple) else (b"0", ())
        yield [key for key in keys if isinstance(key, bytes)]
        if cursor == b"0":
            return
