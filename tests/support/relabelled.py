"""Stand-ins for servers newer than Sturdis's tables: real binaries with other version numbers.

They write no new type or command, so they show only what a version number alone changes.
"""

from pathlib import Path

from sturdis.access.local import binaries
from sturdis.model import servers
from tests import matrix

REDIS_88 = matrix.BY_NAME["redis-8.8"]

NEWER_FORMATS = {"redis": b"REDIS0079", "valkey": b"VALKEY099"}
"""The RDB header that each stand-in writes. It cannot load such a file itself."""

_HEADER_PATTERNS = {"redis": (b"REDIS%04d", b"REDIS0079"), "valkey": (b"%s%03d", b"%s099\0")}
"""The printf format of the RDB header in each binary, and a replacement of the same length."""


def newer_server(product: servers.Product, folder: Path) -> str:
    """Return the path of a Redis 8.8 or embedded Valkey that calls itself 9.9.x."""
    original = Path(REDIS_88.server if product == "redis" else binaries.find_embedded()).resolve()
    version = servers.format_version(binaries.inspect(str(original)).version)
    newer_version = "9.9." + version.rpartition(".")[2]
    content = original.read_bytes()
    for old, new in ((version.encode(), newer_version.encode()), _HEADER_PATTERNS[product]):
        assert len(old) == len(new)
        assert old + b"\0" in content
        content = content.replace(old + b"\0", new + b"\0")
    copy = folder / "bin" / original.name
    copy.parent.mkdir(parents=True)
    copy.write_bytes(content)
    copy.chmod(0o755)
    (folder / "lib").symlink_to(original.parent.parent / "lib")  # where it finds its libraries
    return str(copy)
