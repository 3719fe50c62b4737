"""Redis and Valkey versions: test coverage and data compatibility."""

import re
from collections.abc import Iterable, Mapping
from enum import Enum
from typing import Literal, get_args

from msgspec import Struct

from sturdis.errors import DataError, ServerError
from sturdis.model import formats
from sturdis.model.running_command import suggest_again

RDB_HEADER_BYTES = 4096
"""How many bytes of an RDB to read to get its creation time and key count. The header is about 100
bytes long."""

_MAGIC_PATTERN = re.compile(rb"(REDIS|VALKEY)([0-9]{3,4})")
_MAGIC_BYTES = 9
_OPCODE_AUX = 0xFA
_OPCODE_RESIZEDB = 0xFB
_OPCODE_SELECTDB = 0xFE
OPCODE_EOF = 0xFF
_INT_ENCODING_SIZES = {0xC0: 1, 0xC1: 2, 0xC2: 4}


class RdbFormat(Struct, frozen=True):
    """An RDB format, as identified by the nine-byte file header."""

    magic: Literal["REDIS", "VALKEY"]
    version: int

    def __str__(self) -> str:
        return f"{self.magic}{self.version:0{_MAGIC_BYTES - len(self.magic)}}"


def parse_rdb_format(head: bytes) -> RdbFormat | None:
    """Parse the format from a file's first bytes, or return None if it is not an RDB."""
    match = _MAGIC_PATTERN.fullmatch(head[:_MAGIC_BYTES])
    if match is None or match.end() != _MAGIC_BYTES:
        return None
    return RdbFormat("REDIS" if match[1] == b"REDIS" else "VALKEY", int(match[2]))


def is_empty_rdb(head: bytes) -> bool:
    """Return whether the RDB starting with `head` has no keys or functions."""
    offset = _skip_aux_fields(head)
    return offset is not None and head[offset : offset + 1] == bytes((OPCODE_EOF,))


def count_keys(head: bytes) -> int | None:
    """Return the key count of an RDB's first database, or None if it is not in `head`."""
    offset = _skip_aux_fields(head)
    opcode = b"" if offset is None else head[offset : offset + 1]
    if offset is None or opcode != bytes((_OPCODE_SELECTDB,)):
        return 0 if opcode == bytes((OPCODE_EOF,)) else None
    _number, offset = _decode_length(head, offset + 1)
    return (
        _decode_length(head, offset + 1)[0]
        if head[offset : offset + 1] == bytes((_OPCODE_RESIZEDB,))
        else None
    )


def _skip_aux_fields(head: bytes) -> int | None:
    offset: int | None = _MAGIC_BYTES if parse_rdb_format(head) else None
    while offset is not None and head[offset : offset + 1] == bytes((_OPCODE_AUX,)):
        name_end = _skip_string(head, offset + 1)
        offset = None if name_end is None else _skip_string(head, name_end)
    return offset


def _decode_length(head: bytes, offset: int) -> tuple[int, int]:
    """Decode an RDB length and return it along with the next offset."""
    kind, first = divmod(head[offset], 0x40) if offset < len(head) else (0, 0)
    size = {0: 0, 1: 1}.get(kind, 8 if first else 4)
    rest = int.from_bytes(head[offset + 1 : offset + 1 + size], "big")
    return rest + (first << 8 * size if kind <= 1 else 0), offset + 1 + size


def parse_rdb_creation_time(head: bytes) -> int | None:
    """Return an RDB's creation time in Unix seconds, or None if it is not in `head`."""
    offset: int | None = _MAGIC_BYTES if parse_rdb_format(head) else None
    while offset is not None and head[offset : offset + 1] == bytes((_OPCODE_AUX,)):
        name_end = _skip_string(head, offset + 1)
        offset = None if name_end is None else _skip_string(head, name_end)
        if offset is not None and name_end is not None and head[:name_end].endswith(b"\x05ctime"):
            return int.from_bytes(head[name_end + 1 : offset], "little")
    return None


def _skip_string(head: bytes, offset: int) -> int | None:
    """Skip an AUX value (an integer or a string under 64 bytes) and return the next offset."""
    first = head[offset] if offset < len(head) else 0x80
    if first in _INT_ENCODING_SIZES:
        return offset + 1 + _INT_ENCODING_SIZES[first]
    return offset + 1 + first if first < 0x40 else None  # noqa: PLR2004  two bits say that it is short


LOAD_FAILURE_PATTERN = (
    "reading the append only file|RDB (?:checksum|reading|preamble)|rdb file reading failure"
    "|loading DB"
)
"""Matches the errors that tested servers log when they exit because of corrupt data."""


Product = Literal["redis", "valkey"]
Version = tuple[int, int, int]

MIN_FIELD_EXPIRY_VERSIONS: Mapping[Product, tuple[int, int]] = {"redis": (7, 4), "valkey": (9, 0)}
"""The first versions that support expiring individual hash fields."""

TESTED_VERSIONS: dict[Product, tuple[tuple[int, int], ...]] = {
    "redis": ((6, 2), (7, 0), (7, 2), (7, 4), (8, 0), (8, 8)),
    "valkey": ((8, 1), (9, 1)),
}
"""The versions in the test matrix. See docs/decisions/servers.md#releases."""

MIN_SUPPORTED_VERSION: Version = (7, 0, 0)
"""The first Redis version with the multi-part AOF. All Valkey versions support it."""

MAX_RDB_VERSIONS: dict[Product, tuple[tuple[tuple[int, int], int], ...]] = {
    "redis": (
        ((6, 2), 9), ((7, 0), 10), ((7, 2), 11), ((7, 4), 12), ((8, 0), 12), ((8, 2), 12),
        ((8, 4), 12), ((8, 6), 13), ((8, 8), 14), ((8, 10), 15),
    ),
    "valkey": (((7, 2), 11), ((8, 0), 11), ((8, 1), 11), ((9, 0), 80), ((9, 1), 80)),
}  # fmt: skip
"""The newest RDB version that each known release series reads and writes. See
docs/decisions/servers.md#releases."""

MAX_SHARED_RDB_VERSION = 11
"""The newest Redis RDB version that Valkey can read. See docs/decisions/servers.md#releases."""

MAX_RELAXED_RDB_VERSION = 12
"""The newest Redis RDB version whose streams Valkey 9 can read with `rdb-version-check relaxed`."""

_VERSION_LINE_PATTERN = re.compile(r"(?P<product>Redis|Valkey) server v=(?P<version>\d+\.\d+\.\d+)")


def get_latest_known_series(product: Product) -> tuple[int, int]:
    """Return the (major, minor) version of a product's latest known release series."""
    line, _rdb_version = MAX_RDB_VERSIONS[product][-1]
    return line


class ServerVersion(Struct, frozen=True):
    """A specific version of Redis or Valkey."""

    product: Product
    version: Version

    def __str__(self) -> str:
        return f"{self.product} {format_version(self.version)}"

    @property
    def is_tested(self) -> bool:
        """Whether this version is in the test matrix."""
        return self.version[:2] in TESTED_VERSIONS[self.product]

    @property
    def is_known(self) -> bool:
        """Whether the format, bug and vulnerability tables cover this release series."""
        return self.version[:2] in dict(MAX_RDB_VERSIONS[self.product])

    @property
    def is_newer_than_known(self) -> bool:
        """Whether this version is newer than every known release series."""
        return self.version[:2] > get_latest_known_series(self.product)

    @property
    def is_too_old(self) -> bool:
        """Whether this version predates the multi-part append-only file."""
        return self.version < MIN_SUPPORTED_VERSION


class ServerBinary(ServerVersion, frozen=True):
    """The version and path of a server binary."""

    path: str

    @property
    def release(self) -> ServerVersion:
        """The product and version, without the path."""
        return ServerVersion(self.product, self.version)


class CandidateOrigin(Enum):
    """How a server was found, in order of preference."""

    ASKED = "specified with --server"
    RECORDED = "last used with this data directory"
    COMPATIBLE = "compatible with this data directory; the version that wrote it is not installed"
    ON_PATH = "tested version, found on PATH"
    EMBEDDED = "embedded, because no tested version was found on PATH"
    ADOPTED = "adopted: it was left running when Sturdis was killed"


class ServerCandidate(Struct, frozen=True):
    """A candidate server binary, and how it was found."""

    origin: CandidateOrigin
    server: ServerBinary


class ServerRecord(Struct, frozen=True):
    """A record of the server that last used a data directory.

    The binary's path is not stored, because anyone with write access to the directory could then
    control what is executed.
    """

    server: ServerVersion
    embedded: bool
    format: int = formats.FIRST_VERSION


def parse_version_line(text: str, path: str) -> ServerBinary | None:
    """Parse `redis-server --version` output, or return None if it is not Redis or Valkey."""
    match = _VERSION_LINE_PATTERN.search(text)
    if match is None:
        return None
    major, minor, patch = (int(part) for part in match["version"].split("."))
    product: Product = "redis" if match["product"] == "Redis" else "valkey"
    return ServerBinary(product, (major, minor, patch), path)


PRODUCTS_BY_INFO_FIELD = {"dragonfly_version": "dragonfly", "keydb_version": "keydb"}
"""INFO fields that identify other Redis-compatible servers."""


LAST_XREAD_BUG_VERSION: Version = (1, 40, 1)
"""The last Dragonfly version that sends a wrong RESP3 reply to a blocking XREAD."""


def detect_other_product(info: Mapping[str, str]) -> str:
    """Identify a Redis-compatible server, such as `dragonfly df-v1.40.1`.

    Return an empty string for Redis and Valkey.
    """
    return next(
        (
            f"{name} {info[field]}"
            for field, name in PRODUCTS_BY_INFO_FIELD.items()
            if field in info
        ),
        "",
    )


def is_dragonfly(info: Mapping[str, str]) -> bool:
    """Return whether the server is Dragonfly, which does not fork and has no AOF."""
    return "dragonfly_version" in info


def get_reported_version(info: Mapping[str, str]) -> tuple[Product, str]:
    """Return the product and version string, such as 7.0.15, reported by INFO."""
    product: Product = "valkey" if "valkey_version" in info else "redis"
    return product, info.get(f"{product}_version", "")


def parse_product_version(product: str, version: str) -> ServerVersion | None:
    """Parse a product name and a version like `7.0.15`, or return None if either is invalid."""
    match = re.fullmatch(r"(\d{1,4})\.(\d{1,4})\.(\d{1,4})", version)
    name = next((name for name in get_args(Product) if name == product), None)
    if name is None or match is None:
        return None
    return ServerVersion(name, (int(match[1]), int(match[2]), int(match[3])))


def parse_server_version(text: str) -> ServerVersion | None:
    """Parse a string such as `redis 7.0.15`, or return None if it is invalid."""
    product, _space, version = text.partition(" ")
    return parse_product_version(product, version)


def format_version(version: Version) -> str:
    """Return a version as text, such as 7.0.15."""
    return ".".join(map(str, version))


def choose_server(offers: Iterable[ServerCandidate]) -> ServerCandidate:
    """Return the first suitable server from candidates given in order of preference.

    A server found on PATH must be in the test matrix. This does not apply to a server that was
    specified by the user, was last used with the data directory, or is embedded.

    Raises:
        ServerError: The user-specified server is too old (`server.too_old`), or no
            suitable server was found (`server.missing`).
    """
    rejected = []
    for candidate in offers:
        server = candidate.server
        if candidate.origin is not CandidateOrigin.ON_PATH:
            if server.is_too_old:
                raise ServerError(
                    "server.too_old",
                    f"{server} at {server.path} is too old",
                    why="Sturdis needs the multi-part append-only file, added in Redis 7.0",
                    do="pass Redis 7.0 or newer, or any version of Valkey, to --server",
                )
            return candidate
        if server.is_tested and not server.is_too_old:
            return candidate
        rejected.append(
            f"{server} at {server.path} is {'too old' if server.is_too_old else 'untested'}"
        )
    raise ServerError(
        "server.missing",
        "cannot find a suitable Redis or Valkey binary",
        why="; ".join(rejected) or "none is on PATH, and this platform has no embedded server",
        do="install redis-server (Debian: apt install redis-server; Alpine: apk add redis; "
        "macOS: brew install redis), or specify a binary with --server PATH",
    )


def can_read(server: ServerVersion, written_by: ServerVersion) -> bool:
    """Return whether `server` can read every file that `written_by` may have written.

    The AOF base file is an RDB, and a server can read formats up to its own version
    (`MAX_RDB_VERSIONS`). Valkey can read Redis formats up to Redis 7.2. See
    docs/decisions/servers.md#releases.
    """
    if server.product == written_by.product:
        return server.version[:2] >= written_by.version[:2]
    return server.product == "valkey" and written_by.version[:2] <= (7, 2)


def require_readable_data(server: ServerVersion, record: ServerRecord | None) -> None:
    """Raise `data.newer_server` if `server` cannot read data written by the recorded server."""
    if record is None or can_read(server, record.server):
        return
    raise DataError(
        "data.newer_server",
        f"{server} cannot read the data that {record.server} wrote in this directory",
        why="the append-only file is in the format of a newer version or a different product",
        do=f"specify {record.server} or a newer version of {record.server.product}:\n"
        f"  {suggest_again('up', '--server', 'PATH')}",
    )


def can_replicate(follower: ServerVersion, leader: ServerVersion, *, relaxed: bool = False) -> bool:
    """Return whether `follower` can replicate from `leader`.

    Redis sends its newest RDB format. Valkey always sends a format that Redis 7.2 can read,
    regardless of its on-disk format. See docs/decisions/migrate.md#replication.

    Args:
        follower: The replica's version.
        leader: The master's version.
        relaxed: Whether `rdb-version-check relaxed` (Valkey 9.0+) can be used.
    """
    if follower.product == leader.product and follower.version[:2] >= leader.version[:2]:
        return True
    if leader.product == "valkey":
        return can_read_rdb(follower, RdbFormat("REDIS", MAX_SHARED_RDB_VERSION))
    rdb_version = dict(MAX_RDB_VERSIONS["redis"]).get(leader.version[:2])
    if (
        rdb_version is None or not leader.is_tested
    ):  # it may replicate commands that the follower lacks
        return False
    can_relax = relaxed and follower.product == "valkey" and follower.version >= (9, 0, 0)
    return (can_relax and rdb_version <= MAX_RELAXED_RDB_VERSION) or can_read_rdb(
        follower, RdbFormat("REDIS", rdb_version)
    )


def can_restore_dump(target: ServerVersion, source: ServerVersion) -> bool:
    """Return whether RESTORE on `target` is known to accept the output of DUMP on `source`."""
    if target.product == source.product and target.version[:2] >= source.version[:2]:
        return True
    version = dict(MAX_RDB_VERSIONS[source.product]).get(source.version[:2])
    if version is None or (source.product == "valkey" and version > MAX_SHARED_RDB_VERSION):
        return False
    return can_read_rdb(target, RdbFormat("REDIS", version))


def can_read_rdb(server: ServerVersion, base: RdbFormat) -> bool:
    """Return whether `server` can read an RDB, such as the base of an AOF, in this format.

    Versions newer than everything in `MAX_RDB_VERSIONS` are assumed to read their own product's
    format.
    """
    is_valkey_format = base.magic == "VALKEY"
    if is_valkey_format and server.product != "valkey":
        return False
    rdb_versions = MAX_RDB_VERSIONS[server.product]
    if server.is_newer_than_known and (is_valkey_format or server.product == "redis"):
        return True
    newest = max((rdb for release, rdb in rdb_versions if release <= server.version[:2]), default=0)
    if server.product == "valkey" and not is_valkey_format:
        newest = min(newest, MAX_SHARED_RDB_VERSION)
    return base.version <= newest


def require_readable_base(server: ServerBinary, base: RdbFormat | None, folder: str) -> None:
    """Raise `data.newer_server` if `server` cannot read the AOF's base file.

    Pass None as `base` if the file is not an RDB.
    """
    if base is None or can_read_rdb(server, base):
        return
    product = "valkey" if base.magic == "VALKEY" else "redis"
    raise DataError(
        "data.newer_server",
        f"{server} cannot read the append-only file in {folder}",
        why=f"its base snapshot has the format {base}, from a newer version or a different product",
        do=f"specify the version of {product} that wrote it, or a newer one:\n"
        f"  {suggest_again('up', '--server', 'PATH')}",
    )


_IMAGE_TAG_PATTERN = re.compile(
    r"v?(?P<major>\d{1,4})\.(?P<minor>\d{1,4})(?:\.(?P<patch>\d{1,4}))?(?:[-_.].*)?"
)


class ServerChangeVerdict(Enum):
    """Whether switching to a different server version is allowed."""

    ALLOWED = "allowed"
    FORBIDDEN = "forbidden"
    UNKNOWN = "unknown"


class ServerChange(Struct, frozen=True):
    """The result of checking a server version change against existing data."""

    verdict: ServerChangeVerdict
    why: str = ""
    """An optional one-line reason or caveat."""
    one_way: bool = False
    """Whether the change is irreversible because the old server cannot read the new format."""


def parse_server_image(image: str) -> ServerBinary | None:
    """Infer the server from an image's name and tag, or return None if unrecognized."""
    name, _, tag = image.partition("@")[0].rpartition("/")[2].partition(":")
    product = next((candidate for candidate in get_args(Product) if candidate == name), None)
    match = _IMAGE_TAG_PATTERN.fullmatch(tag)
    if product is None or match is None:
        return None
    version = (int(match["major"]), int(match["minor"]), int(match["patch"] or 0))
    return ServerBinary(product, version, image)


def evaluate_image_change(
    old: str, new: str, *, running: ServerBinary | None = None
) -> ServerChange:
    """Check whether the new image can use data written by the old image.

    Args:
        old: The image that last wrote the data.
        new: The image that would read it.
        running: The old server version from INFO, or None to use the image tag.
    """
    if old == new:
        return ServerChange(ServerChangeVerdict.ALLOWED)
    before = running or parse_server_image(old)
    after = parse_server_image(new)
    if before is None or after is None:
        unknown = old if before is None else new
        return ServerChange(
            ServerChangeVerdict.UNKNOWN,
            f"cannot determine the server version from the image name {unknown}",
        )
    if not can_read(after, before):
        return ServerChange(
            ServerChangeVerdict.FORBIDDEN, f"{after} cannot read data written by {before}"
        )
    if can_read(before, after):
        return ServerChange(ServerChangeVerdict.ALLOWED)
    why = f"this change cannot be rolled back: {before} cannot read data written by {after}"
    return ServerChange(ServerChangeVerdict.ALLOWED, why, one_way=True)


DEFAULT_DATABASE_COUNT = 16
"""The default number of Redis databases."""

REDIS_PORT = 6379
"""The IANA-registered Redis port."""

TLS_PORT = 6380
"""The conventional port for Redis over TLS."""

SENTINEL_PORT = 26379
"""The default Sentinel port."""
