"""Local object storage for tests: MinIO for S3, and Azurite for Azure Storage."""

import base64
import contextlib
import hmac
import http.client
import os
import shutil
import socket
import subprocess
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from email.utils import formatdate
from pathlib import Path

from sturdis.access.local import ports
from tests.matrix import CACHE
from tests.support.servers import LOOPBACK, wait_until

MINIO = CACHE / "sturdis/minio/minio"
"""Installed by scripts/minio."""

AZURITE = CACHE / "sturdis/azurite/node_modules/.bin/azurite-blob"
"""Installed by scripts/azurite."""

KEY = "tests"
SECRET = "of-the-tests"
BUCKET = "jobs"


def check_minio() -> str:
    """Return why MinIO is unavailable, or an empty string if it is installed."""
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
        """Return the environment variables that clients need to connect."""
        return {
            "AWS_ENDPOINT_URL": f"http://{self.host}:{self.port}",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            **others,
        }

    def request(self, curl: str, method: str, path: str, *options: str) -> str:
        """Send a signed request that obstore has no call for, and return the reply."""
        signed = ("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{KEY}:{SECRET}")
        unsigned_body = ("--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD")
        url = f"http://{self.host}:{self.port}/{path}"
        command = [curl, "-sS", "--fail-with-body", "-X", method, *signed, *unsigned_body]
        wait_until(self._is_healthy, "the S3 server has loaded its buckets' settings")
        result = subprocess.run(
            [*command, *options, url], capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def _is_healthy(self) -> bool:
        with contextlib.closing(http.client.HTTPConnection(self.host, self.port)) as connection:
            connection.request("GET", "/minio/health/cluster")
            return connection.getresponse().status == 200

    def start(self) -> None:
        """Start the server, or restart it after `stop`."""
        command = [
            str(MINIO), "server", "--quiet", "--address", f"{self.host}:{self.port}",
            "--console-address", f"{LOOPBACK}:0", str(self.folder),
        ]  # fmt: skip
        environ = {**os.environ, "MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET}
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, env=environ)
        wait_until(self._is_listening, "the S3 server listens")

    def _is_listening(self) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, "it ended"
        with contextlib.suppress(OSError), socket.create_connection((self.host, self.port)):
            return True
        return False

    def stop(self) -> None:
        """Kill the server, keeping its data."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def s3_server(folder: Path, host: str = LOOPBACK) -> Iterator[S3Server]:
    """Run an S3 server and point this process's AWS environment variables at it."""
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


def check_azurite() -> str:
    """Return why Azurite is unavailable, or an empty string if it is installed."""
    return "" if shutil.which(AZURITE) and shutil.which("node") else "no Azurite (scripts/azurite)"


@contextlib.contextmanager
def azurite(folder: Path) -> Iterator[dict[str, str]]:
    """Run Azurite with one container, and yield the environment variables for clients."""
    port = ports.free_port()
    key = base64.b64encode(SECRET.encode()).decode()
    endpoint = f"http://{LOOPBACK}:{port}/{KEY}"
    command = [
        str(AZURITE), "--blobHost", LOOPBACK, "--blobPort", str(port), "--inMemoryPersistence",
        "--disableTelemetry", "--silent",
    ]  # fmt: skip
    environ = {**os.environ, "AZURITE_ACCOUNTS": f"{KEY}:{key}"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environ, cwd=folder) as process:
        try:
            assert any(b"successfully listens" in line for line in process.stdout), "it ended"
            _create_container(endpoint)
            connection = f"AccountName={KEY};AccountKey={key};BlobEndpoint={endpoint};"
            yield {"AZURE_STORAGE_CONNECTION_STRING": connection}
        finally:
            process.kill()


def _create_container(endpoint: str) -> None:
    headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2021-08-06"}
    lines = [f"{name}:{value}" for name, value in headers.items()]
    signed = "\n".join(("PUT", *[""] * 11, *lines, f"/{KEY}/{KEY}/{BUCKET}", "restype:container"))
    signature = base64.b64encode(hmac.digest(SECRET.encode(), signed.encode(), "sha256"))
    headers["Authorization"] = f"SharedKey {KEY}:{signature.decode()}"
    url = f"{endpoint}/{BUCKET}?restype=container"
    urllib.request.urlopen(urllib.request.Request(url, headers=headers, method="PUT")).close()
