"""`python -m bench.rdb [MB]`: CPU time to verify, correct and salvage a large RDB.

The file repeats what BullMQ and a server wrote, under other keys.
"""

import mmap
import os
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

from tests.model.rdb import bases

from sturdis.access.local import binaries
from sturdis.model.rdb import checksum, correction, databases, records, salvage, writer

PAGE_SIZE = 4096
Result = TypeVar("Result")


def build(size: int) -> Iterator[bytes]:
    """Yield an RDB of at least `size` bytes, without its checksum."""
    source = bases.write(binaries.find_embedded() or "redis-server").jobs
    values = [
        (bytes((record.kind,)), record.key, source[record.value : record.end])
        for run in salvage.salvage(source).runs
        for record in databases.iter_key_records(source, run)
        if run.database == 0 and not record.expires and record.key is not None
    ]
    copies = size // sum(len(key) + len(value) + 10 for _kind, key, value in values) + 1
    yield source[: records.HEADER_BYTES] + bytes((records.SELECTDB, 0, records.RESIZEDB))
    yield b"\x80" + (copies * len(values)).to_bytes(4, "big") + b"\0"
    for copy in range(copies):
        names = [(kind, b"%s:%08d" % (key[:50], copy), value) for kind, key, value in values]
        yield b"".join(kind + bytes((len(key),)) + key + value for kind, key, value in names)
    yield bytes((records.EOF,))


def timed(name: str, action: Callable[[], Result]) -> Result:
    """Run an action, print its CPU time, and return its result."""
    before = time.process_time()
    result = action()
    print(f"{name:<40}{time.process_time() - before:8.1f} s", flush=True)
    return result


def run(size: int) -> None:
    """Measure on a file of `size` bytes."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "base.rdb"
        with path.open("wb") as file:
            crc = 0
            for chunk in build(size):
                crc = checksum.crc64(chunk, crc)
                file.write(chunk)
            file.write(crc.to_bytes(8, "little"))
        with path.open("rb") as file:
            data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        print(f"{len(data) / 1e6:.0f} MB")
        assert timed("verify", lambda: checksum.verify(data)).intact
        data[len(data) // 3] ^= 4
        assert timed("correct a wrong bit", lambda: correction.correct(data))
        for fifth in range(5):
            offset = (len(data) * (2 * fifth + 1) // 10) // PAGE_SIZE * PAGE_SIZE
            data[offset : offset + PAGE_SIZE] = os.urandom(PAGE_SIZE)
        assert not timed(
            "find that five pages are not three bytes", lambda: correction.correct(data)
        )
        result = timed("salvage", lambda: salvage.salvage(data))
        timed("write", lambda: sum(map(len, writer.write(data, result))))
        print(
            f"{result.kept_key_counts[0]} of {result.announced[0]} keys kept, "
            f"{len(result.losses)} losses"
        )
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1000
        print(f"{peak:.0f} MB of memory at most, the mapped file included")


if __name__ == "__main__":
    run(int(float(sys.argv[1] if sys.argv[1:] else 100) * 1e6))
