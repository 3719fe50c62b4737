"""A real S3 server on a folder."""

import contextlib
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from sturdis.local import ports
from tests.matrix import CACHE
from tests.support.servers import LOOPBACK, wait_until

MINIO = CACHE / "sturdis/minio/minio"
"""Where scripts/minio puts it."""

KEY, SECRET, BUCKET = "tests", "of-the-tests", "jobs"


def missing() -> str:
    """Say why there is no S3 server; empty: there is one."""
    return "" if shutil.which(MINIO) else "no MinIO (scripts/minio)"


@dataclass
class S3Server:
    """An S3 server with a bucket."""

    port: int
    folder: Path
    """Holds a folder for each bucket."""
    host: str = LOOPBACK
    process: subprocess.Popen[bytes] | None = None

    def environ(self, **others: str) -> dict[str, str]:
        """Return the variables by which clients find it."""
        return {
            "AWS_ENDPOINT_URL": f"http://{self.host}:{self.port}", "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": SECRET, **others,
        }  # fmt: skip

    def start(self) -> None:
        """Start it, again after `stop`."""
        command = [
            str(MINIO), "server", "--quiet", "--address", f"{self.host}:{self.port}",
            "--console-address", f"{LOOPBACK}:0", str(self.folder),
        ]  # fmt: skip
        environ = {**os.environ, "MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET}
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, env=environ)
        wait_until(self._answers, "the S3 server listens")

    def _answers(self) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, "it ended"
        with contextlib.suppress(OSError), socket.create_connection((self.host, self.port)):
            return True
        return False

    def stop(self) -> None:
        """End it; what it stored stays."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def s3_server(folder: Path, host: str = LOOPBACK) -> Iterator[S3Server]:
    """Run an S3 server until the block ends; clients in this process find it."""
    (folder / BUCKET).mkdir(parents=True)
    server = S3Server(ports.free_port(), folder, host)
    server.start()
    before = dict(os.environ)
    os.environ.update(server.environ())
    try:
        yield server
    finally:
        os.environ.clear()
        os.environ.update(before)
        server.stop()
