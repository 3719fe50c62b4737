"""Manifests damaged at every byte: what the guard accepts never costs a server data."""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.access.local import aof_guard
from sturdis.errors import DataError
from sturdis.model.aof.manifest import ManifestError, parse
from tests.support.rewrites import AOF, keys, rewrite
from tests.support.running import SERVERS
from tests.support.servers import start_server

MANIFEST = "appendonlydir/appendonly.aof.manifest"


def generate_damaged(text: bytes) -> Iterator[bytes]:
    """Give the manifest with one bit wrong, one byte changed or lost, or one line lost or twice."""
    for offset in range(len(text)):
        before, behind = text[:offset], text[offset + 1 :]
        yield from (before + bytes([text[offset] ^ 1 << bit]) + behind for bit in range(8))
        yield from (before + new + behind for new in (b"", b"\n", b"#", b" ", b"0", b"1", b"9"))
        yield before
    lines = text.splitlines(keepends=True)
    for number, line in enumerate(lines):
        yield b"".join(lines[:number] + lines[number + 1 :])
        yield b"".join([*lines[:number], line, *lines[number:]])


def find_accepted_manifests(data: Path) -> list[bytes]:
    """Give one damaged manifest of each meaning that the guard accepts."""
    path = data / MANIFEST
    text = path.read_bytes()
    manifests: dict[object, bytes] = {}
    for other in generate_damaged(text):
        with contextlib.suppress(DataError, ManifestError):
            meaning = tuple((e.name, e.sequence, e.kind) for e in parse(other).entries)
            if meaning not in manifests:
                path.write_bytes(other)
                aof_guard.read_manifest(data, path.parent)
                manifests[meaning] = other
    path.write_bytes(text)
    return list(manifests.values())


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize("rewrites", ["", "done", "done killed", "killed done"])
def test_accepted_manifest_never_loses_data(rewrites, server, tmp_path):
    data = tmp_path / "data"
    with start_server(data, *AOF, server=server) as run:
        run.call("SET", "first", "v")
        for ending in rewrites.split():
            rewrite(run, killed=ending == "killed")
            run.call("SET", ending, "v")
        written = keys(run)
        run.kill()
    manifests = find_accepted_manifests(data)
    assert manifests, "the manifest that is whole"
    for number, text in enumerate(manifests):
        copied = tmp_path / str(number)
        shutil.copytree(data, copied)
        (copied / MANIFEST).write_bytes(text)
        with start_server(copied, *AOF, server=server) as run:
            assert keys(run) == written, text
            rewrite(run)
            run.call("SET", "later", "v")
            rewrite(run, killed=True)
            run.call("SET", "last", "v")
        with start_server(copied, *AOF, server=server) as run:
            assert keys(run) == written | {"later", "last"}, text
        shutil.rmtree(copied)
