"""RDBs built byte by byte, for the formats that no server of the matrix writes."""

from sturdis.model.rdb.checksum import crc64

SELECT_0 = b"\xfe\x00"
EXPIRY = b"\xfc" + (4_102_444_800_000).to_bytes(8, "little")


def string(text: bytes) -> bytes:
    size = len(text)
    return (bytes((size,)) if size < 64 else (1 << 14 | size).to_bytes(2)) + text


def listpack(*entries: bytes | int) -> bytes:
    """Return a listpack of short strings and small integers, as a string of an RDB."""
    encoded = [
        bytes((entry,)) if isinstance(entry, int) else bytes((0x80 | len(entry),)) + entry
        for entry in entries
    ]
    body = b"".join(entry + bytes((len(entry),)) for entry in encoded)
    header = (len(body) + 7).to_bytes(4, "little") + len(entries).to_bytes(2, "little")
    return string(header + body + b"\xff")


def record(kind: int, key: bytes, *value: bytes) -> bytes:
    return bytes((kind,)) + string(key) + b"".join(value)


def jobs(numbers: range) -> bytes:
    """Return small hashes, as BullMQ's jobs are."""
    return b"".join(
        record(16, b"bull:mails:%d" % number, listpack(b"name", b"mail", b"data", b"{}"))
        for number in numbers
    )


def rdb(header: bytes, *body: bytes, checksum: bool = True) -> bytes:
    """Return an RDB; without its checksum it is as `rdbchecksum no` leaves it."""
    content = header + b"".join(body) + b"\xff"
    return content + (crc64(content) if checksum else 0).to_bytes(8, "little")
