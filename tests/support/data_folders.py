"""The files in a data folder of `sturdis up`."""

from pathlib import Path

INCREMENT = "appendonlydir/appendonly.aof.1.incr.aof"


def read_files(folder: Path) -> dict[str, bytes]:
    return {
        str(path.relative_to(folder)): path.read_bytes()
        for path in sorted(folder.rglob("*"))
        if path.is_file() and not path.name.endswith(".lock")  # these identify the lock holder
    }
