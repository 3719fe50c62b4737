"""Convert and format Redis replies, and parse `INFO` output."""

from collections.abc import Mapping, Sequence

from msgspec import Struct


class ErrorReply(Struct, frozen=True):
    """A Redis error reply, such as `OOM command not allowed …`."""

    text: str

    @property
    def is_redirect(self) -> bool:
        """Whether another node of the cluster has the key."""
        return self.text.startswith(("MOVED", "ASK"))

    @property
    def is_forbidden(self) -> bool:
        """Whether the ACL denied access to the command or its keys."""
        return any(marker in self.text for marker in _ACL_ERROR_MARKERS)

    @property
    def is_command_unavailable(self) -> bool:
        """Whether the command is forbidden, renamed or unknown."""
        return self.is_forbidden or any(
            marker in self.text.lower() for marker in _UNKNOWN_COMMAND_MARKERS
        )

    @property
    def requires_key(self) -> bool:
        """Whether a script was rejected for declaring no keys, as on ElastiCache Serverless."""
        return "without any input keys" in self.text


Reply = bytes | int | None | ErrorReply | Sequence["Reply"]
"""A RESP2 reply. Simple strings and bulk strings are both represented as bytes."""

Command = Sequence[str | bytes | int]
"""A command name followed by its arguments."""

CLIENT_NAME = "sturdis"
"""The client name that lets `doctor` distinguish our connections from the application's."""

STATUS_REPLIES = (b"OK", b"PONG", b"QUEUED")
"""Replies that are shown without quotes, as redis-cli does."""


_ACL_ERROR_MARKERS = (
    "NOPERM",
    "can't run this command",
    "ACL failure in script",
    "no permissions to",
)
"""Substrings that identify ACL errors, including errors raised inside scripts."""

_UNKNOWN_COMMAND_MARKERS = ("unknown command", "unknown subcommand", "command is not available")
"""Error substrings that indicate an unknown or renamed command."""


def format_for_terminal(reply: Reply, *, prose: bool = False) -> str:
    """Format a reply like interactive redis-cli, with quotes, numbering and type labels.

    If `prose` is true, multi-line strings such as INFO output are shown as is.
    """
    if prose and isinstance(reply, bytes) and b"\n" in reply:
        return "\n".join(reply.decode(errors="replace").splitlines())
    return "\n".join(_format_lines(reply, status=True))


def as_text(reply: Reply) -> str:
    """Return any reply as text."""
    if isinstance(reply, ErrorReply):
        return reply.text
    return reply.decode(errors="replace") if isinstance(reply, bytes) else str(reply)


def as_array(reply: Reply) -> tuple[Reply, ...]:
    """Return the elements of an array reply, or an empty tuple for any other reply."""
    return reply if isinstance(reply, tuple) else ()


def as_byte_strings(reply: Reply) -> tuple[bytes, ...]:
    """Return the byte strings in an array reply, or an empty tuple for any other reply."""
    return tuple(item for item in as_array(reply) if isinstance(item, bytes))


def as_mapping(reply: Reply) -> dict[bytes, bytes]:
    """Convert an array of alternating keys and values, such as an HGETALL reply, to a dict."""
    items = as_byte_strings(reply)
    return dict(zip(items[::2], items[1::2], strict=True))


def decode_strings(reply: Reply) -> tuple[str, ...]:
    """Decode the strings in an array reply. Return an empty tuple for any other reply."""
    return tuple(map(as_text, as_byte_strings(reply)))


def as_int(reply: Reply) -> int:
    """Return a reply as an integer, or 0 if it is not numeric."""
    if isinstance(reply, bytes) and reply.isdigit():
        return int(reply)
    return reply if isinstance(reply, int) else 0


def format_raw(reply: Reply) -> bytes:
    """Format a reply like piped redis-cli output, as raw bytes with one element per line."""
    match reply:
        case None:
            return b""
        case bytes():
            return reply
        case int():
            return str(reply).encode()
        case ErrorReply(text=text):
            return text.encode()
        case _:
            return b"\n".join(map(format_raw, reply))


def to_jsonable(reply: Reply) -> object:
    """Convert a reply to a JSON-serializable value, replacing invalid UTF-8 with U+FFFD."""
    match reply:
        case bytes():
            return reply.decode(errors="replace")
        case ErrorReply(text=text):
            return {"error": text}
        case None | int():
            return reply
        case _:
            return [to_jsonable(item) for item in reply]


def _format_lines(reply: Reply, *, status: bool = False) -> list[str]:
    match reply:
        case None:
            return ["(nil)"]
        case bytes():
            plain = status and (reply in STATUS_REPLIES or reply.startswith(b"Background "))
            return [reply.decode() if plain else _quote_bytes(reply)]
        case int():
            return [f"(integer) {reply}"]
        case ErrorReply(text=text):
            return [f"(error) {text}"]
        case _:
            return _format_numbered_list(reply) or ["(empty array)"]


def _format_numbered_list(items: Sequence[Reply]) -> list[str]:
    width = len(str(len(items)))
    lines = []
    for number, item in enumerate(items, start=1):
        first, *rest = _format_lines(item)
        lines.append(f"{number:>{width}}) {first}")
        lines.extend(" " * (width + 2) + line for line in rest)
    return lines


def _quote_bytes(value: bytes) -> str:
    """Return bytes in quotes, with everything but printable ASCII escaped."""
    escapes = {
        ord('"'): '\\"',
        ord("\\"): "\\\\",
        10: "\\n",
        13: "\\r",
        9: "\\t",
        7: "\\a",
        8: "\\b",
    }
    escaped_chars = (
        escapes.get(byte) or (chr(byte) if 32 <= byte < 127 else f"\\x{byte:02x}")  # noqa: PLR2004  printable
        for byte in value
    )
    return '"' + "".join(escaped_chars) + '"'


def parse(text: str) -> dict[str, str]:
    """Parse `INFO` output into a dict."""
    lines = (line for line in text.splitlines() if line and not line.startswith("#"))
    return dict(line.split(":", 1) for line in lines if ":" in line)


def parse_subfields(value: str, between: str = ",") -> dict[str, str]:
    """Parse a value such as `keys=2,expires=1,avg_ttl=0` into a dict."""
    return dict(part.split("=", 1) for part in value.split(between) if "=" in part)


def get_int_field(fields: Mapping[str, str], name: str) -> int:
    """Return a field as an integer, or 0 if it is missing or not numeric."""
    value = fields.get(name, "")
    return int(value) if value.isdecimal() else 0


def get_effective_memory_usage(fields: Mapping[str, str]) -> int:
    """Compute the memory usage that counts toward maxmemory from INFO fields."""
    return get_int_field(fields, "used_memory") - get_int_field(fields, "mem_not_counted_for_evict")


def key_count(fields: Mapping[str, str]) -> int | None:
    """Return the total key count from INFO, or None if no database is listed."""
    counts = [
        get_int_field(parse_subfields(text), "keys")
        for name, text in fields.items()
        if name[:2] == "db"
    ]
    return sum(counts) if counts else None


def has_expiring_hash_fields(fields: Mapping[str, str]) -> bool:
    """Return whether INFO shows hash fields with their own expiry (HEXPIRE)."""
    databases = (parse_subfields(text) for name, text in fields.items() if name[:2] == "db")
    names = ("subexpiry", "keys_with_volatile_items")  # Redis and Valkey, respectively
    return any(get_int_field(database, name) for database in databases for name in names)


def get_error_count(fields: Mapping[str, str], word: str) -> int:
    """Return the number of error replies with the prefix `word`, from INFO errorstats."""
    return get_int_field(parse_subfields(fields.get(f"errorstat_{word}", "")), "count")


def sum_command_stats(fields: Mapping[str, str], *commands: str, counter: str = "calls") -> int:
    """Sum an INFO commandstats counter over the given commands."""
    return sum(
        get_int_field(parse_subfields(fields.get(f"cmdstat_{name}", "")), counter)
        for name in commands
    )


def find_archivers(info: Mapping[str, str]) -> list[Mapping[str, str]]:
    """Return the INFO fields for each backup process, which appears as a replica on port 0."""
    replicas = (parse_subfields(value) for name, value in info.items() if name.startswith("slave"))
    return [replica for replica in replicas if replica.get("port") == "0"]


def command_name(command: Command) -> str:
    """Return the first word of a command as text, with its case unchanged."""
    name = command[0]
    return name.decode("latin-1") if isinstance(name, bytes) else str(name)
