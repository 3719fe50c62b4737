"""Redis address handling for redis://, rediss:// (TLS) and unix:// URLs."""

import ipaddress
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from urllib.parse import parse_qsl, quote, unquote, urlsplit

from sturdis.errors import UsageError

DEFAULT_PORT = 6379
MAX_PORT = 65_535

LOOPBACK_HOSTS = ("127.0.0.1", "::1", "localhost")
"""Host names and addresses of the loopback interface."""

URL_FORMATS_HELP = (
    "redis://[USER@]HOST[:PORT][/DB], rediss://… for TLS, or unix://[USER@]/PATH[?db=DB]"
)
"""The supported URL formats, as shown in help text."""

PASSWORD_ENV_VAR = "REDISCLI_AUTH"  # noqa: S105  its name, not its value
"""The environment variable for the default password, which redis-cli also reads."""

TARGET_ENV_VAR = "STURDIS_TARGET"
"""The environment variable for the default Redis URL. `sturdis up` sets it for its command."""

BACKUP_ENV_VAR = "STURDIS_BACKUP"
"""The environment variable for the backup location of the environment's server."""

URL_ENV_VAR = "REDIS_URL"
"""The environment variable for the application's URL. Read-only commands fall back to it."""

APP_PASSWORD_ENV_VAR = "REDIS_PASSWORD"  # noqa: S105  its name, not its value
"""The environment variable for the application's password, if its URL has none."""

SENTINELS_ENV_VAR = "REDIS_SENTINELS"
"""The environment variable that lists the sentinels as comma-separated HOST:PORT pairs."""

MASTER_NAME_ENV_VAR = "REDIS_MASTER_NAME"
"""The environment variable for the Sentinel master name."""

_TLS_SCHEMES = ("rediss", "valkeys")
_SOCKET_SCHEMES = ("unix", "redis+unix", "redis+socket", "valkey+unix")
SCHEMES = ("redis", "valkey", *_TLS_SCHEMES, *_SOCKET_SCHEMES)


@dataclass(frozen=True)
class Tls:
    """PEM files and certificate verification options for a TLS connection.

    See docs/decisions/clients.md#tls-and-passwords.

    Args:
        ca: CA certificates to trust in addition to the system CAs.
        cert: The client certificate.
        key: The client private key, or None if it is included in `cert`.
        server_name: The expected name in the server certificate. Defaults to the host.
        insecure: Skip certificate verification.
    """

    ca: str | None = None
    cert: str | None = None
    key: str | None = None
    server_name: str | None = None
    insecure: bool = False


DEFAULT_TLS = Tls()


class RotatingPassword(str):
    """A password whose source may change while the process runs.

    Its string value is the initial password. All copies of an `Address` share this object, so a
    rotation reaches each of them without affecting how they compare.
    """

    __slots__ = ("_accepted", "_read")
    _accepted: tuple[str, ...]
    _read: Callable[[], str | None]

    @classmethod
    def create(cls, initial: str, read: Callable[[], str | None]) -> "RotatingPassword":
        """Create a password. `read` returns the current one or None, and must be picklable."""
        password = cls(initial)
        password._accepted = (initial,)
        password._read = read
        return password

    @property
    def last_accepted(self) -> str:
        """The password of the last successful login."""
        return self._accepted[0]

    def list_candidates(self) -> list[str]:
        """Return the passwords to try: the current one, then those that worked last."""
        return [*dict.fromkeys(filter(None, (self._read(), *self._accepted)))]

    def record_accepted(self, password: str) -> None:
        """Remember a password that a server accepted."""
        # The nodes of a cluster do not all switch at once, so the previous password is kept too.
        self._accepted = tuple(dict.fromkeys((password, *self._accepted)))[:2]


@dataclass(frozen=True)
class Address:
    """A Redis address with credentials. Its string form never contains the password."""

    host: str
    port: int = DEFAULT_PORT
    db: int = 0
    username: str | None = field(default=None, repr=False)
    password: str | None = field(default=None, repr=False)
    """The password. Non-UTF-8 bytes are preserved as surrogate escapes."""
    password_offered: bool = False
    """Whether the password came from the environment and should be ignored if the server does not
    require one."""
    path: str = ""
    """Unix socket path, used instead of host and port."""
    tls: Tls | None = None
    """TLS settings, or None for an unencrypted connection."""
    is_of_db: bool = field(default=False, compare=False)
    """Whether a database was specified, even 0. If so, commands cover only that database."""
    lone_user: bool = field(default=False, compare=False)
    """Whether the URL had a single credential before the @, with no separate password.

    ioredis treats this value as the username, while redis-cli treats it as the password. If this
    flag is set, the value is considered secret and is omitted when the address is printed."""
    family: int | None = field(default=None, compare=False)
    """ioredis' `family` option: 4 or 6 for the IP version, 0 for both. Sturdis tries both."""
    provider: str = field(default="", compare=False, repr=False)
    """The managed provider key, if specified by the user or detected from INFO. See
    `providers.detect_provider`."""
    username_offered: bool = field(default=False, compare=False, repr=False)
    """Whether the username was added to REDIS_URL from REDIS_USERNAME, and should be ignored if the
    server rejects it."""

    @property
    def current_password(self) -> str | None:
        """The password to pass to another client, which cannot follow a rotation itself."""
        password = self.password
        return password.last_accepted if isinstance(password, RotatingPassword) else password

    def points_to(self, host: str, port: int) -> bool:
        """Return whether this address is `host`:`port`, treating loopback names as equal."""
        same = self.host == host or (self.host in LOOPBACK_HOSTS and host in LOOPBACK_HOSTS)
        return same and self.port == port and not self.path

    @property
    def explicit_db(self) -> int | None:
        """The explicitly selected database, or None if the address covers all databases."""
        return self.db if self.is_of_db or self.db else None

    def with_db(self, db: int | None) -> "Address":
        """Return a copy with another database, or this address if `db` is None."""
        return self if db is None else replace(self, db=db, is_of_db=True)

    def without_db(self) -> "Address":
        """Return the address without a database, so that commands cover all databases."""
        return replace(self, db=0, is_of_db=False)

    def without_login(self) -> "Address":
        """Return the address without credentials and database."""
        anonymous = replace(self, username=None, password=None, lone_user=False)
        return replace(anonymous, db=0, is_of_db=False, password_offered=False)

    def with_userinfo_as_username(self) -> "Address":
        """Treat `VALUE` in `VALUE@host` as the username, making it safe to print."""
        return replace(self, lone_user=False)

    def with_userinfo_as_password(self) -> "Address":
        """Treat `VALUE` in `VALUE@host`, if present, as the default user's password."""
        if not self.lone_user:
            return self
        return replace(
            self, username=None, password=self.username, password_offered=False, lone_user=False
        )

    @property
    def stored_name(self) -> str:
        """The name under which state is stored. It is the same with and without database 0."""
        return str(replace(self, is_of_db=False))

    def __str__(self) -> str:
        username = None if self.lone_user else self.username
        user = f"{quote(username, safe='', errors='surrogateescape')}@" if username else ""
        has_db = self.explicit_db is not None
        if self.path:
            db = f"?db={self.db}" if has_db else ""
            return f"unix://{user}{quote(self.path, errors='surrogateescape')}{db}"
        scheme = "rediss" if self.tls else "redis"
        host = f"[{self.host}]" if ":" in self.host else self.host
        db = f"/{self.db}" if has_db else ""
        return f"{scheme}://{user}{host}:{self.port}{db}"


@dataclass(frozen=True)
class Sentinels:
    """The sentinels that monitor a master, and the master's name in their configuration."""

    master_name: str
    addresses: tuple[Address, ...]
    """Sentinel addresses. These have a password only if the servers do not share it."""

    def __str__(self) -> str:
        return ",".join(f"{sentinel.host}:{sentinel.port}" for sentinel in self.addresses)


class _InvalidAddressError(Exception):
    """An invalid address. The message never quotes the input, which may contain a password."""


_ANY_SCHEME = "|".join(map(re.escape, sorted(SCHEMES, key=len, reverse=True)))
_SCHEME_PATTERN = re.compile(rf"(?:({_ANY_SCHEME}|tcp)://|(unix):(?=/))", re.IGNORECASE)
_MISTYPED_SCHEME_PATTERN = re.compile(rf"(?:{_ANY_SCHEME})\s*[:;]*\s*[/\\]", re.IGNORECASE)
_QUOTES = {'"': '"', "'": "'", "`": "`", "\u201c": "\u201d", "\u2018": "\u2019"}
_EARLY_HOST_PATTERN = re.compile(r"#|(?:[^/#]*@)?(?:\[[^\]]*\]|[^:@/#]+)(?::[0-9]*)?[/#]")
"""Matches a login in which ioredis finds a host, because its authority ends at a / or #."""
_BARE_AT_PATTERN = re.compile(r"[?&][^=&]*@")
"""Matches an @ in the name of an option, which must be the end of a password with a ?."""
_HOST_PORT_PATTERN = re.compile(r"(?:\[(?P<ipv6>[^\]]*)\]|(?P<name>[^:]*))(?::(?P<port>[^:]*))?")
_FILENAME_PATTERN = re.compile(r"[^@:]*\.(?:ya?ml|json|conf|env|rdb|aof)|\.\.?(?:/.*)?|~.*")


def parse(text: str, *, origin: str = "") -> Address:
    """Parse an address in any form that ioredis or redis-cli accepts.

    Args:
        text: The address, possibly with the quotes and white space of a .env file.
        origin: Where the text came from, for errors: "REDIS_URL", "--target".

    Raises:
        UsageError: `usage.address`. The message omits the text, which may contain a password.
    """
    try:
        return _parse(_clean(text))
    except _InvalidAddressError as error:
        raise _invalid_address_error(str(error), origin) from None


def has_scheme(word: str) -> bool:
    """Return whether a string starts with a Redis URL scheme."""
    scheme = _SCHEME_PATTERN.match(_clean(word).lstrip("".join(_QUOTES)))
    return scheme is not None and scheme[0].lower() != "tcp://"


def widen_url_to_databases(printed: str, databases: Collection[int] = ()) -> str:
    """Return a target URL that covers all of `databases`, dropping its database if needed.

    An empty `databases` means all databases. A value that is not a URL, such as a placeholder, is
    returned unchanged.
    """
    if not has_scheme(printed):
        return printed
    server = parse(printed).with_userinfo_as_username()  # a printed URL never has a password
    return (
        printed if not server.is_of_db or {*databases} == {server.db} else str(server.without_db())
    )


def resembles_address(word: str) -> bool:
    """Return whether a string without a Redis scheme looks like an address.

    Matches a mistyped scheme, or a port combined with credentials, an IP address or a dotted
    hostname.
    """
    location = r"(?:.*@[\w.-]+|localhost|[\w-]+(?:\.[\w-]+)+|\[[0-9a-f:]+\]):[0-9]{2,5}(?:/[0-9]+)?"
    mistyped = rf"(?:{_ANY_SCHEME})(?:[:;]+[/\\]|//).*"
    return re.fullmatch(rf"{location}|{mistyped}", _clean(word), re.IGNORECASE) is not None


def from_host_and_port(host: str | None, port: str | None) -> str:
    """Build a URL from REDIS_HOST and REDIS_PORT, either of which may be unset.

    Kubernetes sets REDIS_PORT to tcp://IP:PORT in every pod if the namespace has a Service named
    redis. That IP is only used if REDIS_HOST is unset. A port in REDIS_HOST takes precedence.

    Raises:
        UsageError: `usage.address`.
    """
    host = _clean(host or "")
    port = _clean(port or "")
    if "://" in port:
        service = parse(port, origin="REDIS_PORT")
        host = host or service.host
        port = str(service.port)
    try:
        number = _parse_port(port)
    except _InvalidAddressError as error:
        raise _invalid_address_error(str(error), "REDIS_PORT") from None
    host = f"[{host}]" if _is_ipv6(host) else host or "localhost"
    if not (_SCHEME_PATTERN.match(host) or host.startswith("/")):
        host = f"redis://{host}"
    if not parse(host, origin="REDIS_HOST").path:
        prefix, login, location, query = _split_url(host)
        endpoint, slash, db = location.partition("/")
        if not re.search(r":[0-9]+$", endpoint):
            return f"{prefix}{login}{endpoint.removesuffix(':')}:{number}{slash}{db}{query}"
    return host


def _clean(text: str) -> str:
    """Strip the spaces, quotes and comment that surround a value in a .env file."""
    text = re.sub(r"\s+#[^@]*$", "", text.lstrip("\ufeff")).strip()
    while len(text) > 1 and _QUOTES.get(text[0]) == text[-1]:
        text = text[1:-1].strip()
    return text


def _parse(text: str) -> Address:
    if not text:
        raise _InvalidAddressError(
            "the address is empty, which usually means that an environment variable is not set"
        )
    scheme_match = _SCHEME_PATTERN.match(text)
    if scheme_match is None:
        return _parse(_add_scheme(text))
    scheme = (scheme_match[1] or scheme_match[2]).lower()
    rest = text[scheme_match.end() :]
    if _SCHEME_PATTERN.match(rest):
        raise _InvalidAddressError("the address has two schemes")
    if scheme in _SOCKET_SCHEMES:
        return _parse_socket(rest)
    _, login, location, query = _split_url(text)
    if re.search(r"[\t\r\n]", text):
        raise _InvalidAddressError("the address contains a tab or a line break")
    _check_login(login, query)
    options = _parse_options(query)
    endpoint, _, db = location.partition("/")
    if login.startswith("/"):
        raise _InvalidAddressError(
            "there are three slashes after the scheme. For a socket, write unix:///PATH"
        )
    if "#" in location:
        raise _InvalidAddressError("there is a # after the host")
    if options.get("path"):
        address = Address("", path=_validate_socket_path(options["path"]))
    else:
        _check_order(login, endpoint)
        host, port = _parse_endpoint(endpoint, options)
        family = {"0": 0, "4": 4, "6": 6}.get(options.get("family", ""))
        address = Address(host, port, tls=_parse_tls(scheme, options), family=family)
    return _apply_credentials(
        address.with_db(_parse_database(db.rstrip("/"), options)), login, options
    )


def _add_scheme(text: str) -> str:
    """Convert an address without a scheme to a URL."""
    if text[0] in _QUOTES:
        raise _InvalidAddressError("the address starts with a quote that is not closed")
    if re.match(r"(?:export\s+)?\w+=.*://", text):
        raise _InvalidAddressError("the address starts with NAME=. Pass only the value")
    if re.match(r"(?:redis|valkey)-cli\s|-", text):
        raise _InvalidAddressError("this is a whole command line. Pass only the address")
    if _MISTYPED_SCHEME_PATTERN.match(text) or re.match(r"[^@]*://|[^@:]+//", text):
        raise _InvalidAddressError(
            "the scheme must be redis://, rediss://, valkey://, valkeys:// or unix://"
        )
    if text.startswith("//"):
        return f"redis:{text}"
    if text.startswith("/") or re.fullmatch(r"[^@:]*\.sock", text):
        path, mark, query = text.partition("?")
        return f"unix://{quote(path, errors='surrogateescape')}{mark}{query}"
    if _FILENAME_PATTERN.fullmatch(text):
        raise _InvalidAddressError("the address looks like a file name")
    return f"redis://:{text}" if text.isascii() and text.isdigit() else f"redis://{text}"


def _split_url(url: str) -> tuple[str, str, str, str]:
    """Split a URL into `scheme://`, `login@`, `host:port/db` and `?options`.

    As in ioredis, the options start at the first ?. The login ends at the last @ before them.
    """
    scheme, separator, rest = url.partition("://")
    authority, mark, query = rest.partition("?")
    login, at, location = authority.rpartition("@")
    return scheme + separator, login + at, location, mark + query


def _parse_socket(rest: str) -> Address:
    login = ""
    if not rest.startswith("/") and "@/" in rest:
        end = rest.rindex("@/") + 1
        login = rest[:end]
        rest = rest[end:]
    if re.search(r"[?&]password=", login):  # the path would be the rest of that password
        raise _InvalidAddressError(
            "the options come before the path. If the password contains an @, write it as %40"
        )
    if login and "@" in rest and "sock" not in rest:  # the rest of a password, and then a host
        raise _InvalidAddressError(
            "a socket address cannot have a host. If the path contains an @, write it as %40"
        )
    path, _, query = rest.partition("?")
    if "#" in path:
        raise _InvalidAddressError("the path contains a #. Write it as %23")
    options = _parse_options(query)
    address = Address("", path=_validate_socket_path(unquote(path, errors="surrogateescape")))
    return _apply_credentials(address.with_db(_parse_database("", options)), login, options)


def _validate_socket_path(path: str) -> str:
    if not path.startswith("/") or path == "/" or "\0" in path:
        raise _InvalidAddressError("a socket address needs an absolute path, as in unix:///PATH")
    return path


def _parse_options(query: str) -> Mapping[str, str]:
    """Parse a URL's query string. Like ioredis, callers ignore unknown options."""
    if "#" in query.removesuffix("#"):
        raise _InvalidAddressError("the options contain a #. Write it as %23")
    query = query.removeprefix("?").removesuffix("#")
    options: dict[str, str] = {}
    for name, value in parse_qsl(query, keep_blank_values=True, errors="surrogateescape"):
        if options.setdefault(name, value) != value:
            raise _InvalidAddressError("an option appears twice with different values")
        if name != "db" and name.lower() in ("db", "database"):
            raise _InvalidAddressError(
                "ioredis ignores this spelling of the database option. Write ?db=NUMBER"
            )
        if name == "db" and not value:
            raise _InvalidAddressError("?db= needs a number")
        if name == "sentinels":
            raise _InvalidAddressError(
                "?sentinels= is not supported. Pass the address of one Sentinel instead"
            )
    return options


def _check_login(login: str, query: str) -> None:
    """Reject a login that ioredis would split differently, or would not combine with an option."""
    if _EARLY_HOST_PATTERN.match(login) or _BARE_AT_PATTERN.search(query):
        raise _InvalidAddressError(
            "the login contains a /, ? or #, so clients disagree on the host. Write these "
            "characters as %2F, %3F and %23"
        )
    user, _, password = login.removesuffix("@").partition(":")
    ignored = "password" if not password else "username" if not user else ""
    if (user or password) and ignored and _parse_options(query).get(ignored):
        raise _InvalidAddressError(
            f"ioredis ignores ?{ignored}= if there is a login before the @. Write "
            "USER:PASSWORD@HOST"
        )


def _check_order(login: str, endpoint: str) -> None:
    """Reject HOST:PORT@PASSWORD, which would expose the password as the hostname."""
    looks_like_server = re.fullmatch(r"(?:localhost|[0-9.]{7,}):[0-9]+@|[^:]+:2?63(79|80)@", login)
    if looks_like_server and not re.search(r":[0-9]+$", endpoint):
        raise _InvalidAddressError("the host and port come before the @, but they belong after it")


def _parse_endpoint(text: str, options: Mapping[str, str]) -> tuple[str, int]:
    if re.search(r"[$<{]", text):
        raise _InvalidAddressError(
            "the host or port is a placeholder, or an environment variable that was not expanded"
        )
    if "," in text:
        raise _InvalidAddressError(
            "there is a comma after the host. Pass a single server, and put options after a ?"
        )
    if _is_ipv6(text) and not re.search(r":[0-9]{4}$", text):
        text = f"[{text}]"
    match = _HOST_PORT_PATTERN.fullmatch(text)
    if match is None:
        raise _InvalidAddressError(
            "there are several colons after the host. An IPv6 host needs brackets, as in "
            "[::1]:6379, and a password must be followed by an @"
        )
    port = match["port"] or options.get("port", "")
    if match["ipv6"] is not None:
        host = match["ipv6"].replace("%25", "%")
        if not _is_ipv6(host):
            raise _InvalidAddressError("the host in brackets is not an IPv6 address")
        number, percent, zone = host.partition("%")
        return number.lower() + percent + zone, _parse_port(port)
    host = match["name"] or options.get("host") or ("localhost" if port else "")
    return _parse_host_name(host), _parse_port(port)


def _parse_host_name(host: str) -> str:
    if not host:
        raise _InvalidAddressError(
            "the address has no host, which usually means that an environment variable is not set"
        )
    if not is_host_name(host):
        raise _InvalidAddressError("the host is not a valid host name")
    return host.lower()


def is_host_name(text: str) -> bool:
    """Return whether a string is a well-formed hostname or IPv4 address."""
    try:
        return re.fullmatch(rb"[\w.-]+", text.encode("idna")) is not None
    except UnicodeError:
        return False


def _is_ipv6(text: str) -> bool:
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def _parse_port(text: str) -> int:
    if not text:
        return DEFAULT_PORT
    if not re.fullmatch(r"[0-9]{1,9}", text):
        raise _InvalidAddressError(
            "the port is not a number. If that is a password, it must be followed by an @ and "
            "the host, and any ? in it must be written as %3F"
        )
    if not 0 < int(text) <= MAX_PORT:
        raise _InvalidAddressError(f"the port is not between 1 and {MAX_PORT}")
    return int(text)


def _parse_database(in_path: str, options: Mapping[str, str]) -> int | None:
    spellings = [text for text in (in_path, options.get("db")) if text]
    if not all(re.fullmatch(r"[0-9]{1,10}", text) for text in spellings):
        hint = ". For a socket, write unix:///PATH" if ".sock" in in_path else ""
        raise _InvalidAddressError(f"the database is not a number{hint}")
    numbers = set(map(int, spellings))
    if len(numbers) > 1:
        raise _InvalidAddressError(
            "the path and ?db= specify different databases, and clients disagree on which one to "
            "use"
        )
    return numbers.pop() if numbers else None


def _parse_tls(scheme: str, options: Mapping[str, str]) -> Tls | None:
    if options.get("tls", "").lower() in ("false", "0", "no") and scheme not in _TLS_SCHEMES:
        raise _InvalidAddressError(
            "ioredis enables TLS for any value of ?tls=. Remove the option, or use rediss://"
        )
    is_requested = options.get("tls") or options.get("ssl", "").lower() in ("true", "1", "yes")
    return DEFAULT_TLS if is_requested or scheme in _TLS_SCHEMES else None


def _apply_credentials(address: Address, login: str, options: Mapping[str, str]) -> Address:
    url_user, _, url_password = login.removesuffix("@").partition(":")
    url_user, url_password = (
        unquote(part, errors="surrogateescape") for part in (url_user, url_password)
    )
    for name, value in (("username", url_user), ("password", url_password)):
        if value and options.get(name, value) != value:
            raise _InvalidAddressError(
                f"there is one {name} before the @ and a different one in ?{name}="
            )
    username = url_user or options.get("username")
    password = url_password or options.get("password")
    if re.search("[\ud800-\udfff]", username or ""):
        raise _InvalidAddressError("the username is not valid UTF-8")
    is_lone_user = bool(url_user) and not password and "username" not in options
    return replace(
        address, username=username or None, password=password or None, lone_user=is_lone_user
    )


def parse_metrics_url(text: str) -> str:
    """Validate and return a metrics endpoint URL.

    Raises:
        UsageError: `usage.address`. The message omits the text, which may contain a password.
    """
    try:
        parts = urlsplit(text)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname)
        is_valid = is_valid and not (parts.username or parts.password)
        (parts.hostname or "").encode("idna")
    except ValueError:
        is_valid = False
    if is_valid:
        return text
    raise UsageError(
        "usage.address",
        "the metrics URL is not valid",
        why="it must start with http:// or https://, and have a host but no username",
        do="pass the URL of the exporter, as in --metrics http://HOST:9121/metrics",
    )


def _invalid_address_error(why: str, origin: str) -> UsageError:
    return UsageError(
        "usage.address",
        f"{origin or 'the argument'} is not a valid Redis address",
        why=why,
        do="use redis://HOST:PORT. To log in, use redis://USER@HOST:PORT/DB and put the "
        "password in REDISCLI_AUTH",
    )
