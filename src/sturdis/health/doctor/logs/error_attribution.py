"""Determine whether a network error involves Redis, and which parts are safe to print."""

import re
from functools import lru_cache
from typing import Literal

from sturdis.model import providers

ErrorSource = Literal["redis", "other", "unknown"]

REDIS_PORTS = frozenset({*range(6378, 6400), 16379, 25061, 26379, 26380, 26381})
"""Common Redis ports, including 6378 (Memorystore with TLS) and 25061 (DigitalOcean)."""

NON_REDIS_PORTS = frozenset({11211, 11434, 15672, 25060, 26257, 27017, 27018, 27019, 50051, 54322})
"""High ports used by well-known non-Redis services. Any other could be a managed Redis."""

FIRST_HIGH_PORT = 10_000
CLUSTER_PORTS = range(7000, 7006)
"""The ports that the Redis Cluster tutorial uses."""

_REDIS_HOST_PATTERN = re.compile(r"(?<![a-z])(?:redis|valkey|keydb|dragonfly)|redis(?![a-z0-9])")
_NON_REDIS_HOST_PATTERN = re.compile(
    r"postgres|mysql|maria|mongo|rabbit|kafka|elasticsearch|minio|smtp|clickhouse|memcache"
    r"|(?<![a-z])(?:db|pg|database|api|mail|s3)(?![a-z])"
)
_ADDRESS_PATTERN = re.compile(
    r"(?P<host>[a-z0-9_.-]{1,253}|\[?[0-9a-f:]+\]?)(?::(?P<port>\d{1,5}))?"
)
_IP_OR_LOCALHOST_PATTERN = re.compile(r"[0-9.]+|\[?[0-9a-f]*:[0-9a-f:]+\]?|localhost")

_REDIS_CLIENT_PATTERN = re.compile(
    rb"ioredis|@redis/|redis-parser|redis\.exceptions|redis-connection"
    rb"|valkey-glide|err_redis_"
)
_REDIS_NAME_PATTERN = re.compile(rb"(?<![a-z])redis(?!tr|cov|pl)|valkey|redis(?![a-z])")
_OTHER_SERVICE_PATTERN = re.compile(
    rb"postgres|\bpg\b|mysql|maria|mongo|prisma|sequelize|typeorm|knex|sqlalchemy|psycopg|axios"
    rb"|undici|fetch ?(?:failed|error)|_http_|clientrequest|socket hang up|https?://|smtp|amqp"
    rb"|kafka|grpc|elasticsearch|clickhouse|aws-sdk|smithy|websocket|puppeteer|npm err|\bdatabase\b"
    rb"|\bdb\b|nginx|upstream|nodemailer|\bimap|\bs?ftp\b|\bldap|rabbit|minio|\bs3\b|playwright"
    rb"|mssql|tedious|opensearch|meilisearch|memcache|\bnats\b|mqtt|webhook"
)
_ERROR_PATTERN = re.compile(
    rb"err|fail|exception|fatal|unable|denied|refused|not permitted|unsupported|wrongpass|noperm"
    rb"|crossslot|econn|enotfound|eai_|etimedout|epipe|enoent|eacces|emfile|eaddr|unreach|already"
)
_CONTINUATION_PATTERN = re.compile(
    rb"(?:^|\s)at \S.*[:)]|  \W?\w+\W?: |\w: .*,\s*$|\b(?:port|hostname): | code: .err_|"
    rb"[\[\]{}],?\s*$|--> |--- |   \|"
)
"""Matches a stack frame, property or bracket in a multi-line Node.js error."""

_PROPERTY = rb"""\b%s\\?["']?[:=] ?\\?["']?([^\s'",\\}]+)"""
_HOST_PROPERTY = re.compile(_PROPERTY % b"(?:address|hostname)")
_PORT_PROPERTY = re.compile(_PROPERTY % b"port")

_ATTEMPT_PATTERN = re.compile(
    rb"connecting|sending|calling|fetching|querying|uploading|downloading|retrying"
)
_INDENT_PATTERN = re.compile(rb"(?:[^|]*\| )?\s")

PROCESS_PREFIX_REGEX = r"\[pod/[^\]]+\]|(?:\d+\|)?[a-zA-Z][\w.@-]{0,80}(?= *\|) *"
"""Matches the process name that kubectl, pm2 and Compose prepend to each line."""
_PREFIX_PATTERN = re.compile(rb"(?:\x1b(?: |\[[\d;]+m))?(%s)" % PROCESS_PREFIX_REGEX.encode())

MAX_RECORD_LINES = 16
"""Maximum number of lines after an error to search for its stack trace."""

CONTEXT_LINES = 2
"""Number of lines before and after an error to search for a service name."""


def extract_prefix(line: bytes) -> bytes:
    """Return a line's container or process name prefix, if any."""
    match = _PREFIX_PATTERN.match(line)
    return match[1].rstrip() if match else b""


def is_continuation(line: bytes) -> bool:
    """Return whether a line is indented like a stack frame or error property."""
    return _INDENT_PATTERN.match(line) is not None


def extract_record(line: bytes, following: bytes) -> bytes:
    """Return a line with the stack trace and the properties that follow it."""
    lines = [line]
    prefix = extract_prefix(line)
    for next_line in following.split(b"\n", MAX_RECORD_LINES)[:MAX_RECORD_LINES]:
        if prefix and extract_prefix(next_line) not in (prefix, b""):
            continue
        is_json_entry = (
            b'{"' in next_line and b'"    at ' not in next_line and b'"  ' not in next_line
        )
        if is_json_entry or not _CONTINUATION_PATTERN.search(next_line):
            break
        lines.append(next_line)
    return b"\n".join(lines)


def classify_by_context(error: bytes, preceding: bytes, following: bytes) -> ErrorSource:
    """Return `other` if nearby lines from the same process point to another service.

    Args:
        error: The error's line with its stack trace and properties.
        preceding: The text before its first line.
        following: The text after its first line.
    """
    prefix = extract_prefix(error)
    length = error.count(b"\n")
    before = [
        line
        for line in preceding.splitlines()[-MAX_RECORD_LINES:]
        if extract_prefix(line) == prefix
    ]
    after = [
        line
        for line in following.splitlines()[: 2 * MAX_RECORD_LINES]
        if extract_prefix(line) == prefix
    ]
    if b"[cause]" in error.partition(b"\n")[0]:  # the outer error precedes its stack frames
        before = [line for line in before if not _CONTINUATION_PATTERN.search(line)]
    adjacent = [*before[-CONTEXT_LINES:], *after[length : length + CONTEXT_LINES]]
    related = b"\n".join(
        line for line in adjacent if _ERROR_PATTERN.search(line) or _ATTEMPT_PATTERN.search(line)
    )
    return (
        "other"
        if _OTHER_SERVICE_PATTERN.search(related) and not mentions_redis(related)
        else "unknown"
    )


def mentions_redis(text: bytes) -> bool:
    """Return whether lowercase text mentions Redis, Valkey or one of their clients."""
    return bool(_REDIS_CLIENT_PATTERN.search(text) or _REDIS_NAME_PATTERN.search(text))


def extract_address(error: bytes) -> str:
    """Extract the address from a Node.js error's properties, or return an empty string."""
    host = _HOST_PROPERTY.search(error)
    port = _PORT_PROPERTY.search(error)
    if not host:
        return ""
    is_address = host[0].startswith(b"address")  # DNS lookups have no port
    return (host[1] + (b":" + port[1] if port and is_address else b"")).decode(errors="replace")


def _split_host_port(address: str) -> tuple[str, int | None]:
    host, colon, port = address.rpartition(":")
    is_port = colon and port.isdecimal() and len(port) <= len("65535")
    return (host, int(port)) if is_port else (address, None)


def _is_redis_host(host: str) -> bool:
    return bool(_REDIS_HOST_PATTERN.search(host) or providers.detect_by_host(host))


@lru_cache(maxsize=256)
def classify_by_address(address: str, target: tuple[str, int] | None) -> ErrorSource:
    """Return which service an address belongs to.

    `target` is the Redis host and port, if known.
    """
    host, port = _split_host_port(address)
    if port in REDIS_PORTS or (target and port == target[1]):
        return "redis"
    if target and port is None and host == target[0]:
        return "redis"
    if port in NON_REDIS_PORTS or port in (80, 443, 3306, 5432):
        return "other"
    if _is_redis_host(host):
        return "redis"
    return "other" if _NON_REDIS_HOST_PATTERN.search(host) else "unknown"


def classify_by_text(error: bytes, address: str) -> ErrorSource:
    """Attribute an error to a service by its text when the address is inconclusive."""
    if _REDIS_CLIENT_PATTERN.search(error):
        return "redis"
    if _OTHER_SERVICE_PATTERN.search(error):
        return "other"
    if _REDIS_NAME_PATTERN.search(error):
        return "redis"
    host, port = _split_host_port(address)
    if port is None:
        return "other" if "." in host else "unknown"  # a public hostname with no mention of Redis
    return "unknown" if port >= FIRST_HIGH_PORT or port in CLUSTER_PORTS else "other"


def is_error(before: bytes, after: bytes) -> bool:
    """Return whether a line reports an error, given the text before and from the match.

    A match at the start of a line counts as an error, since it was either pasted or printed without
    a label.
    """
    return not before.strip(b" >`\"'") or _ERROR_PATTERN.search(before + after) is not None


@lru_cache(maxsize=256)
def redact_address(address: str) -> str:
    """Redact an address unless it is known to be safe.

    A misparsed URL can put the password in the host field.
    """
    host, port = _split_host_port(address)
    if _ADDRESS_PATTERN.fullmatch(address) and (
        _IP_OR_LOCALHOST_PATTERN.fullmatch(host) or _is_redis_host(host)
    ):
        return address
    return "…" if port is None or "@" in address or port not in REDIS_PORTS else f"…:{port}"


ERROR_LABEL_PATTERNS = {
    b"replyerror": re.compile(rb"replyerror(?:\W{0,3}: |\W+message\W+)"),
    b"err": re.compile(rb"error[:)] (?=err [a-z])"),
    b"errorreply": re.compile(rb"errorreply\W{0,3}: "),
    b"simpleerror": re.compile(rb"simpleerror\W{0,3}: "),
    b"exceptions": re.compile(rb"exceptions\.(?<=redis\.exceptions\.)\w+: "),
    b"ioredis": re.compile(rb"ioredis\] unhandled error event: (?:\w*error: )*"),
    b"redis": re.compile(
        rb"redis\]? (?:client |connection )?error(?:(?::? +\w*error:)+|:) +(?!none|null|false|0)"
    ),
}
"""Patterns for the prefixes that clients add to Redis errors, keyed by a word from each."""

_PLAIN_WORDS_PATTERN = re.compile(rb"(?: ?[a-z]{1,16}(?=[ :,]|\.?\s|\.?$|\.?\\?\")){1,12}")
_SENSITIVE_TAIL_PATTERN = re.compile(
    r"\b(pass\w*|auth\w*|token|secret|user\w*|key|value|data|args?|arguments?|job|for|with|got)\b.*"
)


def summarize_error(text: bytes) -> str:
    """Truncate an unknown error before any part that could contain a password or data."""
    match = _PLAIN_WORDS_PATTERN.match(text)
    words = match[0].decode().strip() if match else ""
    words = _SENSITIVE_TAIL_PATTERN.sub(r"\1", words)
    return words if words.encode() == text.strip().rstrip(b".") else f"{words} …".strip()
