"""A folder in Git, with a list that keeps what Git does not: modes, times and empty folders.

The list has the digest of each file too, so that no sample changes unnoticed.
"""

import hashlib
import os
import stat

FOLDER = "-"
"""In place of a digest."""


def entries(root):
    """Yield `PATH MODE MTIME SHA256` for all that is below `root`."""
    for path in root.rglob("*"):
        status = path.stat()
        mode = stat.S_IMODE(status.st_mode)
        yield f"{path.relative_to(root)} {mode:o} {status.st_mtime_ns} {_digest(path)}"


def _digest(path):
    return FOLDER if path.is_dir() else hashlib.sha256(path.read_bytes()).hexdigest()


def differences(root, listed):
    """Yield the files below `root` that are not as listed."""
    rows = (entry.rsplit(" ", 3) for entry in listed)
    expected = {name: digest for name, _mode, _time, digest in rows if digest != FOLDER}
    actual = {
        str(path.relative_to(root)): _digest(path) for path in root.rglob("*") if path.is_file()
    }
    for name in sorted(expected.keys() | actual.keys()):
        if name not in actual:
            yield f"{name} is missing"
        elif actual[name] != expected.get(name):
            yield f"{name} is not what the release wrote"


def thaw(root, listed, destination):
    """Copy the folder as it was when it was listed."""
    rows = sorted(entry.rsplit(" ", 3) for entry in listed)
    destination.mkdir(parents=True, exist_ok=True)
    for name, _mode, _time, digest in rows:
        if digest == FOLDER:
            (destination / name).mkdir(exist_ok=True)
        else:
            (destination / name).write_bytes((root / name).read_bytes())
    for name, mode, time, _digest in reversed(rows):  # a folder after what is in it
        path = destination / name
        path.chmod(int(mode, 8))
        os.utime(path, ns=(int(time), int(time)))
