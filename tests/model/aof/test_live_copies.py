"""Folders copied file by file while their server rewrites: no copy is started that lacks data.

A copy takes each file as it is at its own moment, so old files can meet a newer manifest. All
orders of moments are tried; a server runs on each copy that the guard accepts.
"""

import itertools
import os
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from sturdis.access.local import aof_guard
from sturdis.errors import DataError
from tests.support.rewrites import AOF, keys, rewrite
from tests.support.running import SERVERS
from tests.support.servers import Server, start_server, wait_until

Moment = Mapping[str, tuple[bytes, int]]
"""The files at one moment: contents, and when they were last written."""


def capture_files(parts: Path) -> Moment:
    paths = (path for path in parts.iterdir() if not path.name.startswith("temp-"))
    return {path.name: (path.read_bytes(), path.stat().st_mtime_ns) for path in paths}


def capture_during_rewrites(server: Server, parts: Path) -> Iterator[Moment]:
    """Write a key before each moment, in the middle of a rewrite and behind it, two times."""
    for number in range(2):
        server.call("SET", f"before{number}", "v")
        yield capture_files(parts)
        server.call("CONFIG", "SET", "rdb-key-save-delay", 100_000)
        server.call("BGREWRITEAOF")
        server.call("SET", f"during{number}", "v")
        yield capture_files(parts)
        wait_until(
            lambda: server.info("persistence")["aof_rewrite_in_progress"] == "0", "the rewrite"
        )
        yield capture_files(parts)
    rewrite(server, killed=True)
    server.call("SET", "last", "v")
    yield capture_files(parts)


def generate_copies(seen: list[Moment], *, backwards: bool) -> Iterator[tuple[int, Moment]]:
    """Give each copy, with the moment at which the folder was listed."""
    for first, listed in enumerate(seen):
        names = sorted(listed, reverse=backwards)
        later = range(first, len(seen))
        for times in itertools.combinations_with_replacement(later, len(names)):
            taken = zip(names, times, strict=True)
            yield first, {name: seen[index][name] for name, index in taken if name in seen[index]}


def write(parts: Path, files: Moment, *, with_times: bool) -> None:
    parts.mkdir(parents=True)
    for name, (content, modified) in files.items():
        (parts / name).write_bytes(content)
        if with_times:
            os.utime(parts / name, ns=(modified, modified))


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("server", SERVERS)
def test_incomplete_live_copy_is_never_started(server, tmp_path):
    parts = tmp_path / "data/appendonlydir"
    with start_server(tmp_path / "data", *AOF, server=server) as run:
        seen = []
        written = []
        for files in capture_during_rewrites(run, parts):
            seen.append(files)
            written.append(keys(run))
    accepted: dict[tuple[tuple[str, bytes], ...], int] = {}
    rejected_count = 0
    copied = tmp_path / "copied"
    for backwards, with_times in itertools.product((False, True), repeat=2):
        for listed, files in generate_copies(seen, backwards=backwards):
            shutil.rmtree(copied, ignore_errors=True)
            write(copied / "appendonlydir", files, with_times=with_times)
            try:
                aof_guard.read_manifest(copied, copied / "appendonlydir")
                content = tuple((name, text) for name, (text, _time) in sorted(files.items()))
                accepted[content] = max(listed, accepted.get(content, 0))
            except DataError:
                rejected_count += 1
    assert rejected_count, "old files with a newer manifest"
    for number, (content, listed) in enumerate(accepted.items()):
        copied = tmp_path / f"started{number}"
        write(copied / "appendonlydir", {n: (text, 0) for n, text in content}, with_times=False)
        with start_server(copied, *AOF, server=server) as run:
            assert keys(run) >= written[listed], [name for name, _text in content]
