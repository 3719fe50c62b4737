"""Build the container images for the test cluster; see docs/cluster-tier.md.

A tag is the version of the program that is in the image, and that is checked.
"""

import contextlib
import os
import re
import shutil
import subprocess
import tarfile
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from sturdis.access.local import binaries as servers
from tests.cluster.machine import archives, python_image
from tests.cluster.machine.archives import Config, Layer
from tests.cluster.machine.places import CACHE, ROOT, TRIXIE, MachineError, compute_cache_key

PAUSE = "cluster.test/pause:1"
COREDNS = "cluster.test/coredns:1"
CLIENT = "cluster.test/client:1"
NODE = "cluster.test/bullmq-node:1"
BOARD = "cluster.test/bull-board:9.10.1"
PYTHON = "cluster.test/bullmq-python:1"
STURDIS = "cluster.test/sturdis:1"
"""This source, as the Dockerfile installs it."""
REDIS = "docker.io/library/redis:8.0.2"
OLD_REDIS = "docker.io/library/redis:7.0.15"
VALKEY = "docker.io/valkey/valkey:9.1.2"
EXPORTER = "docker.io/oliver006/redis_exporter:v1.92.1-alpine"
"""The spec's default; Debian's 1.69 and busybox stand in for it."""
RELEASED_EXPORTER = "docker.io/oliver006/redis_exporter:v1.92.1"
"""The default of earlier releases, without a shell."""
PROXY = "docker.io/library/haproxy:3.2.19-alpine"
"""The spec's default; Debian's HAProxy stands in for it."""

DEBIAN = (
    "coreutils", "dash", "diffutils", "findutils", "grep", "gzip", "mawk", "sed", "tar",
)  # fmt: skip
"""Packages included in the server images to match Debian's slim image."""
REDIS_NAMES = ("redis-server", "redis-cli", "redis-check-aof", "redis-check-rdb", "redis-sentinel")
LIBRARIES = "usr/lib/x86_64-linux-gnu"
SERVER_USER = 999
PACKAGES = ROOT / "examples/bullmq/node_modules"
BOARD_PACKAGES = ROOT / "tests/bullmq/node_modules"


@dataclass(frozen=True)
class Image:
    """An image definition, with the input files that determine its cache key."""

    name: str
    config: Config
    fill: Callable[[Layer], None]
    inputs: Sequence[Path]
    base: "Image | None" = None
    """An optional single-layer base image."""

    @property
    def archive(self) -> Path:
        """The path of the cached archive, which may not exist yet."""
        recipe = (Path(archives.__file__), Path(__file__))
        inputs = (*self.inputs, *(self.base.inputs if self.base else ()))
        # Hash the contents, because modification times differ between clones.
        parts = [
            part for path in inputs for part in (_encode_relative_path(path), path.read_bytes())
        ]
        key = compute_cache_key([*(path.read_bytes() for path in recipe), *parts])
        return CACHE / "images" / f"{re.sub('[/:]', '-', self.name)}-{key}.tar"


def _encode_relative_path(path: Path) -> bytes:
    """Return a path as bytes, relative to the repository if it is inside it."""
    return str(path.relative_to(ROOT) if path.is_relative_to(ROOT) else path).encode()


def make(say: Callable[[str], None], binaries: Path | None = None) -> list[Path]:
    """Build any missing archives and return all of them in import order.

    Args:
        say: Told of each image that is made.
        binaries: Where CoreDNS was built; None: only what the tests run, for a user's cluster.

    Raises:
        MachineError: A program is not the version that the image is named for.
    """
    paths = []
    for image in [*(_list_system_images(binaries) if binaries else ()), *list_test_images()]:
        path = image.archive
        path.parent.mkdir(parents=True, exist_ok=True)
        if not path.exists():
            _write(image, path)
            say(f"made {image.name}, {path.stat().st_size / 1e6:.0f} MB")
        paths.append(path)
    if binaries:
        for other in set((CACHE / "images").iterdir()) - set(paths):
            other.unlink()
    return paths


def _write(image: Image, path: Path) -> None:
    with contextlib.ExitStack() as stack:
        layer = stack.enter_context(tempfile.TemporaryFile(dir=path.parent))
        with tarfile.open(fileobj=layer, mode="w") as tar:
            image.fill(Layer(tar))
        below = [stack.enter_context(archives.open_layer(image.base.archive))] if image.base else []
        archives.write(path, image.name, [*below, layer], image.config)


def _list_system_images(binaries: Path) -> list[Image]:
    """Return the system images, starting with the pause image."""
    busybox = _find_binary("busybox")
    coredns = binaries / "coredns"
    pause = Config(["/bin/sleep", "2147483647"], user="65535")
    return [
        Image(PAUSE, pause, _add_busybox, [busybox]),
        Image(
            COREDNS,
            Config(["/coredns"]),
            lambda layer: layer.program("coredns", coredns),
            [coredns],
        ),
    ]


def list_test_images() -> list[Image]:
    """The images that tests run."""
    exporter = TRIXIE / "root/usr/bin/prometheus-redis-exporter"
    valkey = Path(servers.find_embedded() or "/missing/valkey-server")
    bare_exporter = Image(
        RELEASED_EXPORTER,
        Config(["/redis_exporter"], user="59000:59000"),
        lambda layer: layer.program("redis_exporter", exporter),
        [exporter],
    )
    python = Image(
        PYTHON,
        Config(command=["python3"], user="1000:1000"),
        _add_python,
        [_find_binary("busybox"), *python_image.inputs()],
    )
    return [
        Image(
            REDIS, _build_server_config("redis-server"), _add_trixie_redis, [TRIXIE / "packages"]
        ),
        Image(
            OLD_REDIS,
            _build_server_config("redis-server"),
            _add_host_redis,
            [_find_binary("redis-server")],
        ),
        Image(
            VALKEY,
            _build_server_config("valkey-server"),
            lambda layer: _add_valkey(layer, valkey),
            [valkey],
        ),
        bare_exporter,
        Image(
            EXPORTER,
            bare_exporter.config,
            _add_busybox,
            [_find_binary("busybox")],
            base=bare_exporter,
        ),
        Image(
            PROXY,
            Config(command=["haproxy"], user="99:99"),
            lambda layer: layer.program("usr/local/bin/haproxy", _find_binary("haproxy")),
            [_find_binary("haproxy")],
        ),
        Image(
            NODE,
            Config(command=["node"], user="1000:1000", folder="/app"),
            _add_bullmq,
            [_find_binary("node"), ROOT / "examples/bullmq/package-lock.json"],
        ),
        python,
        Image(STURDIS, STURDIS_IMAGE_CONFIG, _add_sturdis, python_image.source(), base=python),
        Image(
            BOARD,
            Config(command=["node"], folder="/app"),
            _add_bull_board,
            [_find_binary("node"), ROOT / "tests/bullmq/package-lock.json"],
        ),
        Image(
            CLIENT,
            Config(command=["sh"], user="1000:1000"),
            _add_client_tools,
            [_find_binary("busybox"), _find_binary("curl"), _find_binary("redis-cli")],
        ),
    ]


def _build_server_config(program: str) -> Config:
    return Config(command=[program], folder="/data")


def _find_binary(name: str) -> Path:
    return Path(shutil.which(name) or f"/missing/{name}")


def _add_users(layer: Layer) -> None:
    user = f"redis:x:{SERVER_USER}:{SERVER_USER}::/data:/usr/sbin/nologin\n"
    layer.text("etc/passwd", f"root:x:0:0::/:/bin/sh\n{user}")
    layer.text("etc/group", f"root:x:0:\nredis:x:{SERVER_USER}:\n")
    layer.text("etc/nsswitch.conf", "hosts: files dns\n")
    layer.folder("data", owner=SERVER_USER)


def _add_busybox(layer: Layer) -> None:
    """Add a shell and the BusyBox utilities, for images not based on Debian."""
    busybox = _find_binary("busybox")
    layer.program("usr/bin/busybox", busybox)
    for name in subprocess.check_output([busybox, "--list"], text=True).split():
        layer.link(f"usr/bin/{name}", "busybox")


def _add_debian_tools(layer: Layer) -> None:
    """Add dash and the standard utilities of a Debian-based server image."""
    listed = subprocess.check_output(["dpkg-query", "--listfiles", *DEBIAN], text=True)
    for path in sorted(listed.splitlines()):
        inside = archives.to_usr_merged_path(path)
        if re.fullmatch(r"usr/s?bin/[^/]+", inside) and os.access(path, os.X_OK):
            layer.program(inside, Path(path))
    layer.link("usr/bin/awk", "mawk")


def _add_trixie_redis(layer: Layer) -> None:
    """Add Redis 8.0 and its libc, which the other utilities also use."""
    root = TRIXIE / "root"
    _require_version(REDIS, TRIXIE / "bin/redis-server")
    for library in sorted((root / LIBRARIES).glob("*.so*")):
        layer.file(f"{LIBRARIES}/{library.name}", library)
    layer.link("usr/lib64/ld-linux-x86-64.so.2", f"/{LIBRARIES}/ld-linux-x86-64.so.2")
    layer.file("usr/local/bin/redis-cli", root / "usr/bin/redis-cli")
    for name in REDIS_NAMES:
        layer.file(f"usr/local/bin/{name}", root / "usr/bin/redis-server")
    _add_users(layer)
    _add_debian_tools(layer)


def _add_host_redis(layer: Layer) -> None:
    """Add the host's Redis from Debian 12."""
    _require_version(OLD_REDIS, _find_binary("redis-server"))
    layer.program("usr/local/bin/redis-cli", _find_binary("redis-cli"))
    for name in REDIS_NAMES:
        layer.program(f"usr/local/bin/{name}", _find_binary("redis-server"))
    _add_users(layer)
    _add_debian_tools(layer)


def _add_valkey(layer: Layer, server: Path) -> None:
    """Add the embedded Valkey server and the host's redis-cli."""
    _require_version(VALKEY, server)
    layer.program("usr/local/bin/valkey-cli", _find_binary("redis-cli"))
    layer.program("usr/local/bin/valkey-server", server)
    for name in REDIS_NAMES:
        valkey = name.replace("redis", "valkey")
        layer.link(f"usr/local/bin/{valkey}", "valkey-server")
        layer.link(f"usr/local/bin/{name}", valkey)
    _add_users(layer)
    _add_debian_tools(layer)


def _add_bullmq(layer: Layer) -> None:
    layer.program("usr/local/bin/node", _find_binary("node"))
    layer.tree("app/node_modules", PACKAGES)
    layer.text("etc/nsswitch.conf", "hosts: files dns\n")
    _add_busybox(layer)


def _add_bull_board(layer: Layer) -> None:
    """What docs/board.md builds for `monitoring.board.image`."""
    layer.program("usr/local/bin/node", _find_binary("node"))
    layer.tree("app/node_modules", BOARD_PACKAGES)
    layer.text("etc/nsswitch.conf", "hosts: files dns\n")


def _add_python(layer: Layer) -> None:
    python_image.fill(layer)
    layer.text("etc/nsswitch.conf", "hosts: files dns\n")
    _add_busybox(layer)


CA_BUNDLE_PATH = "etc/ssl/certs/ca-certificates.crt"
"""Required by S3 clients, and included in the Dockerfile's base image."""

STURDIS_IMAGE_CONFIG = Config(
    entrypoint=["sturdis"],
    user="65532:65532",
    folder="/work",
    env={"HOME": "/tmp", "PYTHONDONTWRITEBYTECODE": "1", "XDG_STATE_HOME": "/tmp/.local/state"},  # noqa: S108
)
"""Mirrors the settings in the Dockerfile."""


def _add_sturdis(layer: Layer) -> None:
    python_image.add_sturdis(layer)
    start = "#!/usr/local/bin/python3\nfrom sturdis.__main__ import main\n\nmain()\n"
    layer.text("usr/local/bin/sturdis", start, mode=0o755)
    layer.folder("work")
    layer.file(CA_BUNDLE_PATH, Path("/", CA_BUNDLE_PATH))


def _add_client_tools(layer: Layer) -> None:
    layer.program("usr/local/bin/redis-cli", _find_binary("redis-cli"))
    layer.program("usr/local/bin/curl", _find_binary("curl"))
    layer.text("etc/nsswitch.conf", "hosts: files dns\n")
    _add_busybox(layer)


def _require_version(image: str, program: Path) -> None:
    version = image.rpartition(":")[2]
    result = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    if f"v={version} " not in result.stdout:
        raise MachineError(
            f"the image {image} cannot be made",
            why=f"{program} says {result.stdout.strip() or result.stderr.strip()}",
            do="name its version in tests/cluster/machine/images.py and tests/cluster/sturdis.yaml",
        )
