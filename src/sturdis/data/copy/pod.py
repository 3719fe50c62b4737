"""Read a server's files from its pod using exec."""

import os
from collections.abc import Iterator
from pathlib import Path

from sturdis.access.connect.pod import Container
from sturdis.access.kubernetes import streams
from sturdis.errors import ClusterError

CHUNK_BYTES = 4 << 20
"""Bytes read per exec. Each exec has a timeout, so a stalled connection ends the copy."""

CHUNK_TIMEOUT_SECONDS = 120.0


class PodFiles:
    """Implements `copy.folder.Files` using the `wc` and `dd` tools in the Redis image."""

    def __init__(self, container: Container) -> None:
        self._container = container

    def size(self, path: Path) -> int:
        """Return a file's size in bytes.

        Raises:
            ClusterError: The user lacks exec permission, or the file is unreadable.
        """
        return int(self._run("wc", "-c", os.fspath(path)).split()[0])

    def read(self, path: Path) -> Iterator[bytes]:
        """Yield a file's content in chunks, up to its current size.

        Raises:
            ClusterError: Exec is denied, the file is unreadable, or the read was incomplete.
        """
        size = self.size(path)
        for start in range(0, size, CHUNK_BYTES):
            expected_size = min(CHUNK_BYTES, size - start)
            dd_args = (f"bs={CHUNK_BYTES}", f"skip={start // CHUNK_BYTES}", "count=1")
            chunk = self._run("dd", f"if={os.fspath(path)}", *dd_args)[:expected_size]
            if len(chunk) < expected_size:
                raise self._exec_error(
                    f"received only {start + len(chunk):,} of {size:,} bytes of {path}"
                )
            yield chunk

    def _run(self, *command: str) -> bytes:
        cluster, pod, name = self._container
        result = streams.exec_in_pod(cluster, pod, name, command, seconds=CHUNK_TIMEOUT_SECONDS)
        if result.status:
            raise self._exec_error(result.err.decode(errors="replace").strip())
        return result.out

    def _exec_error(self, why: str) -> ClusterError:
        cluster, pod, name = self._container
        return streams.exec_failed_error(cluster.commands, pod, name, why)
