"""Helpers for finding free local TCP ports and probing the servers on them."""

import contextlib
import errno
import os
import random
import socket
from dataclasses import dataclass, field
from pathlib import Path

from sturdis.access.local import files
from sturdis.errors import PortError
from sturdis.model import liveness, replies

REPLY_TIMEOUT_SECONDS = 1.0
"""Timeout for each reply while a server is starting."""

MAX_REPLY_BYTES = 1 << 20
"""Maximum reply size in bytes. Two INFO sections take about 3,000 bytes."""


@dataclass(frozen=True)
class ProbeAddress:
    """Connection details for probing a server: address, redis.conf and optional password."""

    host: str
    port: int
    conf: Path
    password: str | None = field(default=None, repr=False)
    socket: str = ""
    """Private Unix socket for authentication.

    Over TCP, any process that took over the port would receive the password."""


class _Connection(contextlib.AbstractContextManager["_Connection"]):
    """A connection to a server."""

    def __init__(self, host: str, port: int, seconds: float, path: str = "") -> None:
        import hiredis  # not at the top, so that `up` loads it while the server starts

        self._reader = hiredis.Reader()
        if path:
            self._socket = socket.socket(socket.AF_UNIX)
            self._socket.settimeout(seconds)
            self._socket.connect(path)
        else:
            self._socket = socket.create_connection((host, port), timeout=seconds)

    def __exit__(self, *_error: object) -> None:
        self._socket.close()

    def call(self, *words: str) -> object:
        """Send a command and return its reply. An error reply is returned as an exception."""
        import hiredis

        # A server at maxclients may already have replied and closed the connection.
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            # The stub of `pack_command` rejects a tuple of variable length.
            self._socket.sendall(hiredis.pack_command(words))  # type: ignore[arg-type]
        size = 0
        # Any program may be listening. hiredis raises the last two for a huge array and a bad map.
        with contextlib.suppress(hiredis.ProtocolError, MemoryError, TypeError):
            while size < MAX_REPLY_BYTES and (chunk := self._socket.recv(1 << 16)):
                size += len(chunk)
                self._reader.feed(chunk)
                if (reply := self._reader.gets()) is not False:
                    return reply
        if size:
            raise ConnectionError("the reply is not a valid Redis reply")
        raise ConnectionError("the connection was closed without a reply")

    def read_status(self, *words: str) -> str:
        """Send a command and return its status as the server wrote it: `+OK` or `-ERR …`."""
        reply = self.call(*words)
        return f"+{reply.decode(errors='replace')}" if isinstance(reply, bytes) else f"-{reply}"


def ping_port(host: str, port: int, *, seconds: float = REPLY_TIMEOUT_SECONDS) -> str:
    """Send PING and return the reply, such as `+PONG` or `-LOADING …`.

    Raises:
        OSError: The server is unreachable.
    """
    with _Connection(host, port, seconds) as connection:
        return connection.read_status("PING")


def ping(address: ProbeAddress, *, seconds: float) -> str:
    """Like `ping_port`, but authenticate first."""
    with _Connection(address.host, address.port, seconds, address.socket) as connection:
        reply = _log_in(connection, address)
        if reply.startswith(liveness.MAX_CLIENTS_REPLY_PREFIX):
            return reply
        return connection.read_status("PING")


def try_password(address: ProbeAddress) -> str:
    """Return the reply to AUTH, which is `+OK` only if the server requires this password.

    Raises:
        OSError: The server is unreachable, or at `maxclients`.
    """
    with _Connection(address.host, address.port, REPLY_TIMEOUT_SECONDS, address.socket) as conn:
        reply = _log_in(conn, address)
    if reply.startswith(liveness.MAX_CLIENTS_REPLY_PREFIX):
        raise ConnectionError(reply)
    return reply


def read_setting(address: ProbeAddress, name: str) -> str:
    """Return the value of a server setting.

    Raises:
        OSError: The server is unreachable, or did not return the setting.
    """
    with _Connection(address.host, address.port, REPLY_TIMEOUT_SECONDS, address.socket) as conn:
        _log_in(conn, address)
        match conn.call("CONFIG", "GET", name):
            case [_, bytes(value)]:
                return value.decode(errors="surrogateescape")
            case reply:
                raise ConnectionError(str(reply))


def server_info(address: ProbeAddress, *more: str) -> dict[str, str]:
    """Return the INFO fields for `server`, `persistence` and any sections in `more`.

    Raises:
        OSError: The server is unreachable.
    """
    with _Connection(
        address.host, address.port, REPLY_TIMEOUT_SECONDS, address.socket
    ) as connection:
        _log_in(connection, address)
        sections = [connection.call("INFO", name) for name in ("server", "persistence", *more)]
    text = b"\n".join(section for section in sections if isinstance(section, bytes))
    return replies.parse(text.decode(errors="replace"))


def count_keys(port: int) -> int | None:
    """Return the number of keys in database 0 of a local server.

    Returns None if the count is unavailable, for example when a password is required.
    """
    try:
        with _Connection(LOOPBACK, port, REPLY_TIMEOUT_SECONDS) as connection:
            # `doctor` attributes NOAUTH errors for any other command to the application.
            if connection.read_status("PING").startswith("-NOAUTH"):
                return None
            reply = connection.call("DBSIZE")
    except OSError:
        return None
    return reply if isinstance(reply, int) else None


def uses_config_file(info: dict[str, str], conf: Path) -> bool:
    """Check the INFO output to see whether the server was started with `conf`.

    Another program may have taken the port before the server started.
    """
    expected_path = str(conf).encode(errors="surrogateescape").decode(errors="replace")
    reported_path = info.get("config_file", "")
    with contextlib.suppress(OSError, ValueError):  # It may have been started through a link.
        return reported_path == expected_path or conf.samefile(reported_path)
    return False


def _log_in(connection: _Connection, address: ProbeAddress) -> str:
    return "" if address.password is None else connection.read_status("AUTH", address.password)


MAX_SOCKET_PATH_BYTES = 100
"""Maximum portable Unix socket path length in bytes."""


def choose_socket_path(folder: Path, port: int) -> str:
    """Choose a private Unix socket path, or return an empty string if none is usable.

    Args:
        folder: The preferred directory, created if missing. Falls back to a
            directory in /tmp.
        port: The server's port, used in the socket name.
    """
    return _try_socket_path(folder, port) or _try_socket_path(get_fallback_dir(), port)


def get_fallback_dir() -> Path:
    """Return a directory with a short, plain path. Check that it is private before using it."""
    return Path("/tmp", f"sturdis-{os.geteuid()}")  # noqa: S108


def _try_socket_path(folder: Path, port: int) -> str:
    path = str(folder / f"{port}.sock")
    if len(os.fsencode(path)) > MAX_SOCKET_PATH_BYTES:
        return ""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not files.is_private(folder):
            return ""
        Path(path).unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as probe:  # not every file system has sockets
            probe.bind(path)
        Path(path).unlink()
    except OSError:
        return ""
    return path


LOOPBACK = "127.0.0.1"

MIN_PORT = 15_000
PORT_RANGE_PATH = Path("/proc/sys/net/ipv4/ip_local_port_range")
EPHEMERAL_PORT_START = 32_768
"""The default start of Linux's ephemeral port range."""

PORT_ATTEMPTS = 50

LOOPBACK_NAMES = ("127.0.0.1", "localhost")
WILDCARD_ADDRESSES = ("0.0.0.0",)  # noqa: S104  what a user may ask for, with a password
"""Addresses that bind to all network interfaces."""


def ensure_available(port: int, *, option: str, beside: str | None = None) -> int:
    """Check that `port` is available and return it. If it is 0, pick a free port.

    Another process can still take the port, so callers must later verify which server is listening.

    Args:
        port: The port to check on loopback and on `beside`.
        option: The command-line option to suggest for choosing another port.
        beside: An additional local address to check, or None.

    Raises:
        PortError: `port.taken` or `port.refused`.
    """
    if port and _is_listening(port):  # some systems allow a second listener
        raise bind_error(port, OSError(errno.EADDRINUSE, ""), option=option)
    port = port or free_port()
    for address in get_listen_addresses(beside):
        _try_to_listen(address, port, option)
    return port


def _try_to_listen(address: str, port: int, option: str) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            listener.bind((address, port))
            listener.listen(1)
        except OSError as error:
            raise bind_error(port, error, option=option, address=address) from error


def free_port() -> int:
    """Return a free loopback port below the ephemeral port range.

    A client that keeps retrying an unused ephemeral port may be given that same port as its source.
    It is then connected to itself, and blocks the server's port.

    The port stays reserved against other callers for a minute, so its server has time to start.

    Raises:
        PortError: No free port was found.
    """
    end = EPHEMERAL_PORT_START
    if PORT_RANGE_PATH.exists():
        end = max(MIN_PORT + 1, int(PORT_RANGE_PATH.read_text(encoding="ascii").split()[0]))
    rng = random.SystemRandom()  # Avoid the global RNG, which many processes seed identically.
    for _attempt in range(PORT_ATTEMPTS - 1):
        with contextlib.suppress(OSError):
            return _reserve(rng.randrange(MIN_PORT, end))
    try:
        return _reserve(0)
    except OSError as error:
        raise bind_error(0, error, option="--port") from error


def _reserve(port: int) -> int:
    """Reserve `port` (any port if 0) by leaving a connection in TIME_WAIT, and return it.

    Until it expires, only sockets with SO_REUSEADDR, which all servers set, can bind to the port.

    Raises:
        OSError: The port is in use, or reserved.
    """
    with socket.socket() as listener:
        listener.bind((LOOPBACK, port))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.listen(1)
        with socket.create_connection(listener.getsockname()):
            listener.accept()[0].close()  # TIME_WAIT is on the side that closes first
        return int(listener.getsockname()[1])


def get_listen_addresses(bind: str | None) -> tuple[str, ...]:
    """Return the server's listen addresses: loopback, plus `bind` if it differs."""
    if bind is None or bind in LOOPBACK_NAMES:
        return (LOOPBACK,)
    return (bind,) if bind in WILDCARD_ADDRESSES else (LOOPBACK, bind)


def get_display_address(bind: str | None) -> str:
    """Return the address to show to clients: `bind`, or loopback for a wildcard address."""
    return LOOPBACK if bind is None or bind in (*WILDCARD_ADDRESSES, *LOOPBACK_NAMES) else bind


def bind_error(port: int, error: OSError, *, option: str, address: str = LOOPBACK) -> PortError:
    """Build the error for a failed bind. `option` is the flag that selects another port."""
    if error.errno == errno.EADDRINUSE:
        return PortError(
            "port.taken",
            f"port {port} is already in use",
            why=f"{_describe_listener(port)} is listening on {address}:{port}",
            do=f"stop it, or choose another port with {option}",
        )
    if error.errno == errno.ENETUNREACH:
        return PortError(
            "port.refused",
            f"clients would not be able to connect to {address}",
            why="the loopback interface is down, which is the default in a new network namespace",
            do="bring the interface up:\n  ip link set lo up",
        )
    if error.errno == errno.EADDRNOTAVAIL or isinstance(error, socket.gaierror):
        return PortError(
            "port.refused",
            f"cannot listen on {address}",
            why="no network interface on this machine has that address",
            do="listen on an address that `ip address` or `ifconfig` lists",
        )
    return PortError(
        "port.refused",
        f"cannot listen on port {port}",
        why=error.strerror or str(error),
        do=f"choose another port with {option}",
    )


def _is_listening(port: int) -> bool:
    try:
        socket.create_connection((LOOPBACK, port), timeout=1).close()
    except OSError as error:
        if error.errno == errno.ENETUNREACH:
            raise bind_error(port, error, option="--port") from error
        return False
    return True


def _describe_listener(port: int) -> str:
    try:
        reply = ping_port(LOOPBACK, port, seconds=0.5)
    except OSError:
        return "another process"
    is_redis = reply.startswith(("+PONG", "-NOAUTH", "-LOADING", "-MISCONF", "-DENIED"))
    return "a Redis or Valkey server" if is_redis else "another process"
