"""Generate BullMQ data directories with completed and interrupted AOF rewrites.

In each are jobs of every state in three queues, flows, and a plain cache in another database.
"""

import dataclasses
import gzip
import json
import os
import re
import shutil
import signal
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from sturdis.drill.load import process
from sturdis.model.aof import manifest as manifests
from sturdis.model.aof.guard import AOF_DIRNAME, LEGACY_AOF_FILENAME, MANIFEST_FILENAME
from sturdis.model.aof.manifest import Manifest
from tests import tiers
from tests.data.repair import obeying, orders, serving
from tests.data.repair.serving import JOBS, ComparisonScope, LoadedServer, ServerContents
from tests.data.repair.units import units
from tests.support.processes import child_pids
from tests.support.servers import wait_until


@dataclass(frozen=True)
class Shape:
    """A recipe for generating a data directory."""

    name: str
    language: str
    preamble: str
    """Whether the base is an RDB: yes or no."""
    rewrites: tuple[bool, ...]
    """For each rewrite between phases, whether it completes or is killed."""
    view: ComparisonScope = JOBS

    def of(self, language: str) -> "Shape":
        """Return the same shape, written by the BullMQ of another language."""
        return dataclasses.replace(self, language=language)


SHAPES = (
    Shape("rdb-1", "python", "yes", (True,)),
    Shape("aof-1", "python", "no", (True,)),
    Shape("new-1", "python", "yes", ()),
    Shape("rdb-3", "python", "yes", (True, False, False)),
    Shape("node-2", "node", "yes", (True, False)),
    Shape("twins", "python", "yes", (True,), ComparisonScope(obeying.DATABASES)),
)

SECOND_DB_SEED_OFFSET = 1_000_000
"""The seed offset for the identically named queues in the second database."""


@dataclass(frozen=True)
class Source:
    """An intact data directory and the contents that a server loads from it."""

    shape: str
    server: str
    files: Mapping[str, bytes]
    held: ServerContents
    earlier: Mapping[str, bytes] = field(default_factory=dict)
    """Its files right before the last rewrite that ended."""
    earlier_held: ServerContents | None = None
    during: Mapping[str, bytes] = field(default_factory=dict)
    """Its files while that rewrite was under way."""
    view: ComparisonScope = JOBS

    @property
    def manifest(self) -> Manifest:
        """The parsed AOF manifest."""
        return manifests.parse(self.files[MANIFEST_FILENAME])

    @property
    def increments(self) -> list[str]:
        """The names of the incremental files, in manifest order."""
        return [os.fsdecode(entry.name) for entry in self.manifest.increments]

    @property
    def base(self) -> str:
        """The base's name."""
        assert self.manifest.base is not None
        return os.fsdecode(self.manifest.base.name)


def write(server: str, shape: Shape, seed: int, folder: Path) -> Source:
    """Let BullMQ write a folder of this shape with a server."""
    data = folder / "data"
    data.mkdir(parents=True)
    earlier: Mapping[str, bytes] = {}
    during: Mapping[str, bytes] = {}
    settings = ("--aof-use-rdb-preamble", shape.preamble, "--auto-aof-rewrite-percentage", "0")
    with serving.serve_directory(server, data, *settings) as instance:
        assert isinstance(instance, LoadedServer), instance
        for number, ends in enumerate((*shape.rewrites, None)):
            _run_phase(shape, instance.socket, seed, number)
            if ends:
                earlier = _read_files(instance, data)
                during = _capture_rewrite(instance, data)
            elif ends is not None:
                _break_rewrite(instance)
        files = _read_files(instance, data)
    held = _load_contents(server, data, shape.view)
    earlier_held = _load_files(server, earlier, data, shape.view) if earlier else None
    shutil.rmtree(folder)
    return Source(
        shape=shape.name,
        server=server,
        files=files,
        held=held,
        earlier=earlier,
        earlier_held=earlier_held,
        during=during,
        view=shape.view,
    )


RECORDED = {"bull-3": JOBS, "others": ComparisonScope(has_queues=False)}
"""Increments in `recorded/`, from Redis 7.0: of Bull 3.29.3; and of Celery 5.7, RQ 3.1 and Sidekiq
6.4, with workers, beside keys of a shop, whose expiry was set a century later."""


def load_recording(server: str, name: str, folder: Path) -> Source:
    """Rewrite the first half of a recorded AOF as a base, keeping the rest as an increment."""
    text = gzip.decompress(
        Path(__file__).with_name("recorded").joinpath(f"{name}.aof.gz").read_bytes()
    )
    middle = next(unit.start for unit in units(text) if unit.start > len(text) // 2)
    data = folder / "data"
    view = RECORDED[name]
    increment = "appendonly.aof.1.incr.aof"
    manifest = f"file {increment} seq 1 type i\n".encode()
    _write({increment: text[:middle], MANIFEST_FILENAME: manifest}, data)
    with serving.serve_directory(server, data) as instance:
        assert isinstance(instance, LoadedServer), instance
        earlier = _read_files(instance, data)
        earlier_held = instance.held(view)
        during = _capture_rewrite(instance, data)
        files = dict(_read_files(instance, data))
    (last,) = (file for file in files if file.endswith(".incr.aof"))
    files[last] = SELECT + text[middle:]
    held = _load_files(server, files, data, view)
    shutil.rmtree(folder)
    return Source(
        shape=name,
        server=server,
        files=files,
        held=held,
        earlier=earlier,
        earlier_held=earlier_held,
        during=during,
        view=view,
    )


SELECT = b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n"
_TIMESTAMP_PATTERN = re.compile(rb"(?<=\r\n)#TS:[0-9]+\r\n|\A#TS:[0-9]+\r\n")


def convert_to_redis_6(intact: Source) -> Source:
    """Return the layout after an upgrade from Redis 6, with commands following the RDB."""
    text = _TIMESTAMP_PATTERN.sub(b"", intact.files[intact.increments[0]])
    selects = (unit.start for unit in units(text) if text.startswith(SELECT[:18], unit.start))
    middle = next(offset for offset in selects if offset > len(text) // 2)
    base = LEGACY_AOF_FILENAME
    increment = f"{LEGACY_AOF_FILENAME}.1.incr.aof"
    files = {
        base: intact.files[intact.base] + text[:middle],
        increment: text[middle:],
        MANIFEST_FILENAME: f"file {base} seq 1 type b\nfile {increment} seq 1 type i\n".encode(),
    }
    return Source("redis-6", intact.server, files, intact.held)


def _write(files: Mapping[str, bytes], data: Path) -> None:
    shutil.rmtree(data, ignore_errors=True)
    (data / AOF_DIRNAME).mkdir(parents=True)
    for name, content in files.items():
        (data / AOF_DIRNAME / name).write_bytes(content)


def _load_files(
    server: str, files: Mapping[str, bytes], data: Path, view: ComparisonScope
) -> ServerContents:
    _write(files, data)
    return _load_contents(server, data, view)


def _read_files(instance: LoadedServer, data: Path) -> Mapping[str, bytes]:
    """Wait for pending writes and read all AOF files."""
    wait_until(lambda: not _get_pending_bytes(instance), "what was written")
    parts = (data / AOF_DIRNAME).iterdir()
    return {path.name: path.read_bytes() for path in parts if "temp-" not in path.name}


def _load_contents(server: str, data: Path, view: ComparisonScope) -> ServerContents:
    with serving.serve_directory(server, data) as instance:
        assert isinstance(instance, LoadedServer), instance
        return instance.held(view)


def _run_phase(shape: Shape, socket: str, seed: int, number: int) -> None:
    given = list(orders.generate_phase(seed, number))
    if shape.language == "python":
        others = [
            orders.generate_phase(seed + SECOND_DB_SEED_OFFSET, number)
            for _db in shape.view.databases[1:]
        ]
        obeying.execute_orders(socket, given, *others)
        return
    program = Path(__file__).with_name("obeying.mjs")
    node, _load, modules = process.build_node_command(tiers.ROOT / "examples/bullmq")
    command = [node, str(program), modules, socket]
    subprocess.run(command, input=json.dumps(given).encode(), check=True, capture_output=True)


def _capture_rewrite(instance: LoadedServer, data: Path) -> Mapping[str, bytes]:
    """Rewrite the file, and return the files as they were meanwhile."""
    instance.conn.config_set("rdb-key-save-delay", 1_000)  # about a second in all
    instance.conn.bgrewriteaof()
    during = _read_files(instance, data)
    instance.conn.config_set("rdb-key-save-delay", 0)
    wait_until(lambda: not _is_rewriting(instance), "the rewrite's end")
    return during


def _break_rewrite(instance: LoadedServer) -> None:
    """Begin to rewrite the file, and kill the child that does it, as the kernel may."""
    instance.conn.config_set("rdb-key-save-delay", 10_000_000)
    instance.conn.bgrewriteaof()
    server = int(instance.conn.info("server")["process_id"])
    (child,) = child_pids(server)
    os.kill(child, signal.SIGKILL)
    wait_until(lambda: not _is_rewriting(instance), "the rewrite's end")
    instance.conn.config_set("rdb-key-save-delay", 0)


def _is_rewriting(instance: LoadedServer) -> bool:
    info = instance.conn.info("persistence")
    return bool(info["aof_rewrite_in_progress"] or info["aof_rewrite_scheduled"])


def _get_pending_bytes(instance: LoadedServer) -> int:
    return int(instance.conn.info("persistence")["aof_buffer_length"])
