"""Build OCI image archives from local files, without a registry.

Entries carry no owner and no time, so the same files give the same image.
"""

import contextlib
import hashlib
import io
import json
import os
import subprocess
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

USR_MERGED_DIRS = ("bin", "sbin", "lib", "lib64")
"""Folders that are links into /usr, as in Debian."""
MEDIA_TYPE_PREFIX = "application/vnd.oci.image"


class Layer:
    """An image layer streamed to a tar file. The first entry for each path wins."""

    def __init__(self, tar: tarfile.TarFile) -> None:
        self._tar = tar
        self._seen: set[str] = set()
        for name in ("dev", "etc", "proc", "run", "sys", "usr", "var"):
            self.folder(name)
        for name in USR_MERGED_DIRS:
            self.folder(f"usr/{name}")
            self.link(name, f"usr/{name}")
        self.folder("tmp", mode=0o1777)

    def folder(self, inside: str, *, mode: int = 0o755, owner: int = 0) -> None:
        """Add an empty folder, of the user and group `owner`."""
        entry = tarfile.TarInfo(inside)
        entry.type = tarfile.DIRTYPE
        entry.mode = mode
        entry.uid = owner
        entry.gid = owner
        self._add(entry)

    def link(self, inside: str, target: str) -> None:
        """Add a symbolic link."""
        entry = tarfile.TarInfo(inside)
        entry.type = tarfile.SYMTYPE
        entry.linkname = target
        self._add(entry)

    def text(self, inside: str, text: str, *, mode: int = 0o644) -> None:
        """Add a small file."""
        entry = tarfile.TarInfo(inside)
        entry.size = len(text.encode())
        entry.mode = mode
        self._add(entry, text.encode())

    def file(self, inside: str, host: Path) -> None:
        """Add a host file with its permissions, following symlinks."""
        entry = tarfile.TarInfo(inside)
        entry.size, entry.mode = host.stat().st_size, host.stat().st_mode & 0o755
        self._add(entry, host)

    def program(self, inside: str, host: Path) -> None:
        """Add a program with the libraries that it needs."""
        self.file(inside, host)
        for library in find_shared_libraries(host.resolve()):
            self.file(to_usr_merged_path(library), Path(library))

    def tree(self, inside: str, host: Path) -> None:
        """Add a directory recursively."""
        for folder, folders, files in os.walk(host):
            folders.sort()
            destination = Path(inside, Path(folder).relative_to(host))
            self.folder(str(destination))
            for name in sorted(files):
                self.file(str(destination / name), Path(folder, name))

    def _add(self, entry: tarfile.TarInfo, content: bytes | Path = b"") -> None:
        if entry.name in self._seen:
            return
        self._seen.add(entry.name)
        with content.open("rb") if isinstance(content, Path) else io.BytesIO(content) as source:
            self._tar.addfile(entry, source)


def to_usr_merged_path(path: str) -> str:
    """Return the path of a file in a merged-/usr layout."""
    inside = path.lstrip("/")
    return f"usr/{inside}" if inside.split("/")[0] in USR_MERGED_DIRS else inside


@cache
def find_shared_libraries(program: Path) -> tuple[str, ...]:
    """Return a binary's shared libraries and loader, or nothing if it is static."""
    output = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    return tuple(os.path.normpath(word) for word in output.split() if word.startswith("/"))


@dataclass(frozen=True)
class Config:
    """The runtime configuration of an image."""

    entrypoint: Sequence[str] = ()
    command: Sequence[str] = ()
    user: str = ""
    folder: str = "/"
    env: Mapping[str, str] = field(default_factory=dict)


class Archive:
    """Writes layers and their metadata to an OCI archive."""

    def __init__(self, archive: tarfile.TarFile) -> None:
        self._archive = archive

    def blob(self, kind: str, source: io.BufferedIOBase) -> dict[str, object]:
        """Add a blob and return its descriptor."""
        source.seek(0)
        digest = hashlib.file_digest(source, "sha256").hexdigest()
        size = source.seek(0, os.SEEK_END)
        source.seek(0)
        entry = tarfile.TarInfo(f"blobs/sha256/{digest}")
        entry.size = size
        self._archive.addfile(entry, source)
        return {
            "mediaType": f"{MEDIA_TYPE_PREFIX}.{kind}",
            "digest": f"sha256:{digest}",
            "size": size,
        }

    def json_blob(self, kind: str, value: object) -> dict[str, object]:
        """Add a JSON blob and return its descriptor."""
        return self.blob(f"{kind}+json", io.BytesIO(json.dumps(value).encode()))

    def text(self, name: str, value: object) -> None:
        """Add a top-level JSON file, such as index.json."""
        data = json.dumps(value).encode()
        entry = tarfile.TarInfo(name)
        entry.size = len(data)
        self._archive.addfile(entry, io.BytesIO(data))


def write(path: Path, name: str, layers: Sequence[io.BufferedIOBase], config: Config) -> None:
    """Write the archive of the image `name` (registry/repository:tag), the lowest layer first."""
    partial = path.with_suffix(f".{os.getpid()}")
    with tarfile.open(partial, mode="w") as tar:
        archive = Archive(tar)
        contents = [archive.blob("layer.v1.tar", layer) for layer in layers]
        image_config = _build_image_config(config, [content["digest"] for content in contents])
        manifest = {
            "schemaVersion": 2,
            "mediaType": f"{MEDIA_TYPE_PREFIX}.manifest.v1+json",
            "config": archive.json_blob("config.v1", image_config),
            "layers": contents,
        }
        entry = archive.json_blob("manifest.v1", manifest)
        entry["annotations"] = {"io.containerd.image.name": name}
        archive.text("index.json", {"schemaVersion": 2, "manifests": [entry]})
        archive.text("oci-layout", {"imageLayoutVersion": "1.0.0"})
    partial.rename(path)


@contextlib.contextmanager
def open_layer(path: Path) -> Iterator[io.BufferedIOBase]:
    """Open the layer of a single-layer archive created by `write`."""
    with tarfile.open(path) as tar:
        layer = tar.extractfile(tar.getmembers()[0])
        assert isinstance(layer, io.BufferedReader), path
        yield layer


def _build_image_config(config: Config, layers: Sequence[object]) -> dict[str, object]:
    env = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", **config.env}
    return {
        "architecture": "amd64",
        "os": "linux",
        "config": {
            "Entrypoint": list(config.entrypoint),
            "Cmd": list(config.command),
            "User": config.user,
            "WorkingDir": config.folder,
            "Env": [f"{name}={value}" for name, value in env.items()],
        },
        "rootfs": {"type": "layers", "diff_ids": layers},
    }
