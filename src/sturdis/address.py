"""Addresses of Redis: redis://, rediss:// with TLS, and unix:// with a socket's path."""

import re
from dataclasses import dataclass, field, replace
from urllib.parse import SplitResult, quote, unquote, urlsplit

from sturdis.errors import UsageError

DEFAULT_PORT = 6379

LOOPBACK = ("127.0.0.1", "::1", "localhost")
"""Names of this machine."""

FORMS = "redis://[USER@]HOST[:PORT][/DB], rediss://… over TLS, or unix://[USER@]/PATH[?db=DB]"
"""The forms of an address, for help."""

PASSWORD_VARIABLE = "REDISCLI_AUTH"  # noqa: S105  its name, not its value
"""Variable with the default password; redis-cli reads it too."""

TARGET_VARIABLE = "STURDIS_TARGET"
"""Variable with the default target; `up` sets it for the command that it runs."""

URL_VARIABLE = "REDIS_URL"
"""Variable with an application's server, the target where nothing else names one."""

APPLICATION_PASSWORD_VARIABLE = "REDIS_PASSWORD"  # noqa: S105  its name, not its value
"""Variable with an application's password, where its URL has none."""

SENTINELS_VARIABLE = "REDIS_SENTINELS"
"""Variable with the sentinels that an application asks for the master: HOST:PORT,…"""

MASTER_NAME_VARIABLE = "REDIS_MASTER_NAME"
"""Variable with the name that they know the master by."""

SCHEMES = ("redis", "rediss", "unix")


@dataclass(frozen=True)
class Tls:
    """The PEM files of a TLS connection.

    The server's name is always checked: docs/decisions/clients.md#tls-and-passwords.

    Args:
        ca: Authorities to trust, besides those of this machine.
        cert: The client's certificate.
        key: Its key; None: in the same file.
    """

    ca: str | None = None
    cert: str | None = None
    key: str | None = None


NO_FILES = Tls()


@dataclass(frozen=True)
class Address:
    """The address of a Redis, with credentials. Its text never contains the password."""

    host: str
    port: int = DEFAULT_PORT
    db: int = 0
    username: str | None = None
    password: str | None = field(default=None, repr=False)
    """Bytes that are not UTF-8 are kept as surrogate escapes."""
    password_offered: bool = False
    """Whether the password comes from the environment, and is dropped if the server has none."""
    path: str = ""
    """A Unix socket, instead of host and port."""
    tls: Tls | None = None
    """None: without TLS."""
    is_of_db: bool = field(default=False, compare=False)
    """Whether it names a database, be it 0, and so speaks of that one alone."""

    def reaches(self, host: str, port: int) -> bool:
        """Return whether this is the address of `host`:`port`, by any name of this machine."""
        same = self.host == host or (self.host in LOOPBACK and host in LOOPBACK)
        return same and self.port == port and not self.path

    def with_db(self, db: int | None) -> "Address":
        """Return the address with another database; None: unchanged."""
        return self if db is None else replace(self, db=db, is_of_db=True)

    def without_login(self) -> "Address":
        """Return the address without credentials and database."""
        return replace(
            self, db=0, is_of_db=False, username=None, password=None, password_offered=False
        )

    def __str__(self) -> str:
        user = f"{quote(self.username, safe='')}@" if self.username else ""
        if self.path:
            db = f"?db={self.db}" if self.db else ""
            return f"unix://{user}{quote(self.path, errors='surrogateescape')}{db}"
        scheme = "rediss" if self.tls else "redis"
        host = f"[{self.host}]" if ":" in self.host else self.host
        db = f"/{self.db}" if self.db else ""
        return f"{scheme}://{user}{host}:{self.port}{db}"


@dataclass(frozen=True)
class Sentinels:
    """The sentinels that watch over a master, and the name that they know it by."""

    master_name: str
    addresses: tuple[Address, ...]
    """Without the password, which is that of the servers."""

    def __str__(self) -> str:
        return ",".join(f"{at.host}:{at.port}" for at in self.addresses)


_HOST_AND_PORT = re.compile(r"[A-Za-z0-9.-]+:\d{1,5}(/\d+)?")


def parse(text: str) -> Address:
    """Parse an address.

    Raises:
        UsageError: `usage.address`. The message omits the text, which may contain a password.
    """
    if not text:
        raise _refusal("it is empty; perhaps a variable is not set")
    if "://" not in text:
        meant = f"redis://{text}" if _HOST_AND_PORT.fullmatch(text) else ""
        raise _refusal("it does not start with redis://, rediss:// or unix://", meant)
    try:
        parts = urlsplit(text)
        if parts.scheme not in SCHEMES:
            raise _refusal(f"{parts.scheme}:// is not redis://, rediss:// or unix://")
        place = _of_socket(parts) if parts.scheme == "unix" else _of_network(parts)
        username = unquote(parts.username or "", errors="strict")
        username.encode()
        password = unquote(parts.password or "", errors="surrogateescape")
    except ValueError as error:
        raise _refusal("its user, host, port or database is invalid") from error
    if parts.fragment:
        raise _refusal("nothing may follow the database; write # as %23")
    return replace(place, username=username or None, password=password or None)


def _of_network(parts: SplitResult) -> Address:
    port = DEFAULT_PORT if parts.port is None else parts.port
    db = _database(parts.path.strip("/"))
    (parts.hostname or "").encode("idna")  # raises UnicodeError, as connecting would
    if not parts.hostname or port == 0:
        raise _refusal("it needs a host, and a port above 0")
    if parts.query:
        raise _refusal("nothing may follow the database; write ? as %3F")
    tls = NO_FILES if parts.scheme == "rediss" else None
    return Address(parts.hostname, port, db, is_of_db=parts.path.strip("/") != "", tls=tls)


def _of_socket(parts: SplitResult) -> Address:
    path = unquote(parts.path, errors="surrogateescape")
    if parts.netloc.rpartition("@")[2] or len(path) <= 1 or "\0" in path:
        raise _refusal("it needs the full path of the socket: unix:///PATH, or unix://USER@/PATH")
    name, equals, db = parts.query.partition("=")
    if parts.query and (name != "db" or not equals):
        raise _refusal("only ?db=DB may follow the path; write ? as %3F")
    return Address("", db=_database(db), is_of_db=db != "", path=path)


def _database(text: str) -> int:
    if text and not (text.isascii() and text.isdigit()):
        raise ValueError(text)
    return int(text or "0")


_WITH_PASSWORD = re.compile(r"\b(rediss?:/{1,2}|unix:/{1,2})([^\s:@/]*):\S*@")
"""The beginning of an address with a password, also as a path has it."""


def without_passwords(text: str) -> str:
    """Return a text that may repeat what was typed, without the passwords in its addresses."""
    return _WITH_PASSWORD.sub(r"\1\2:…@", text)


def parse_metrics_url(text: str) -> str:
    """Return the URL of a metrics endpoint if it is valid.

    Raises:
        UsageError: `usage.address`. The message omits the text, which may contain a password.
    """
    try:
        parts = urlsplit(text)
        known = parts.scheme in ("http", "https") and bool(parts.hostname) and not parts.username
        (parts.hostname or "").encode("idna")
    except ValueError:
        known = False
    if known:
        return text
    raise UsageError(
        "usage.address",
        "the URL of the metrics is not valid",
        why="it must be http:// or https:// with a host, and without a user",
        do="sturdis verify TARGET --metrics http://HOST:9121/metrics",
    )


def _refusal(why: str, meant: str = "") -> UsageError:
    general = "use redis://HOST:PORT, or redis://USER@HOST:PORT/DB with REDISCLI_AUTH set"
    return UsageError(
        "usage.address",
        "the target is not a valid address",
        why=why,
        do=f"use {meant}" if meant else general,
    )
