"""An S3 server in memory that records its requests, and that a simulation can fill directly."""

import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import parse_qsl, unquote, urlsplit

from tests.support.servers import LOOPBACK

from bench.archive_requests import PRICES

PREFIX = "redis/"
ADDRESS = "s3://bucket/redis"
PAGE_SIZE = 1000

HEADER_BYTES = 400
"""The approximate size of the headers of a response from S3."""

ENTRY = (
    "<Contents><Key>{}</Key><LastModified>2025-01-01T00:00:00.000Z</LastModified>"
    f"<ETag>&quot;{'0' * 32}&quot;</ETag><ChecksumAlgorithm>CRC64NVME</ChecksumAlgorithm>"
    "<Size>{}</Size><StorageClass>STANDARD</StorageClass></Contents>"
)


@dataclass(frozen=True)
class BucketRequest:
    client: str
    """The access key, which tells processes apart."""
    kind: str
    name: str
    downloaded: int

    @property
    def dollars(self) -> float:
        return PRICES.get(self.kind, 0) / 1e6


class MemoryBucket(ThreadingHTTPServer):
    """The server. Its `Store` methods are not recorded."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__((LOOPBACK, 0), _Handler)
        self.contents: dict[str, bytes] = {}
        self.requests: list[BucketRequest] = []

    def create(self, name: str, content: bytes) -> None:
        self.contents[name] = content

    def read(self, name: str) -> Iterator[bytes]:
        yield self.contents[name]

    def remove(self, name: str) -> None:
        self.contents.pop(name, None)

    def objects(self, below: str = "") -> list[tuple[str, int]]:
        items = self.contents.copy().items()
        return sorted((name, len(content)) for name, content in items if name.startswith(below))

    @contextmanager
    def recording(self, client: str = "bench") -> Iterator[list[BucketRequest]]:
        """Yield a list that has the client's requests once the block has ended."""
        start = len(self.requests)
        recorded: list[BucketRequest] = []
        yield recorded
        recorded += (request for request in self.requests[start:] if request.client == client)

    def build_environ(self, client: str = "bench") -> dict[str, str]:
        return {
            "AWS_ENDPOINT_URL": f"http://{LOOPBACK}:{self.server_port}",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": client,
            "AWS_SECRET_ACCESS_KEY": "example",
        }


@contextmanager
def start_bucket() -> Iterator[MemoryBucket]:
    with MemoryBucket() as bucket:
        Thread(target=bucket.serve_forever).start()
        try:
            yield bucket
        finally:
            bucket.shutdown()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: MemoryBucket

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def log_message(self, *_args: object) -> None:
        pass

    @property
    def _name(self) -> str:
        return unquote(urlsplit(self.path).path).removeprefix(f"/bucket/{PREFIX}")

    def _read_body(self) -> bytes:
        return self.rfile.read(int(self.headers.get("Content-Length", 0)))

    def _reply(self, kind: str, status: int, body: bytes = b"", name: str = "") -> None:
        sent = b"" if kind == "HEAD" else body
        client = self.headers["Authorization"].partition("Credential=")[2].partition("/")[0]
        self.server.requests.append(BucketRequest(client, kind, name or self._name, len(sent)))
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"0"')
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(sent)

    def do_PUT(self) -> None:
        body = self._read_body()
        if "If-None-Match" in self.headers and self._name in self.server.contents:
            self._reply("PUT", 412)
        else:
            self.server.create(self._name, body)
            self._reply("PUT", 200)

    def do_HEAD(self) -> None:
        content = self.server.contents.get(self._name)
        self._reply(self.command, 404 if content is None else 200, content or b"")

    def do_GET(self) -> None:
        query = dict(parse_qsl(urlsplit(self.path).query))
        if "list-type" not in query:
            self.do_HEAD()
            return
        after = query.get("continuation-token") or query.get("start-after", "")
        objects = self.server.objects(query["prefix"].removeprefix(PREFIX))
        rest = [(PREFIX + name, size) for name, size in objects if PREFIX + name > after]
        body = "".join(ENTRY.format(*entry) for entry in rest[:PAGE_SIZE])
        if rest[PAGE_SIZE:]:
            body += f"<NextContinuationToken>{rest[PAGE_SIZE - 1][0]}</NextContinuationToken>"
        name = query["prefix"] + (" (end)" if "start-after" in query else "")
        self._reply("LIST", 200, f"<ListBucketResult>{body}</ListBucketResult>".encode(), name)

    def do_DELETE(self) -> None:
        self.server.remove(self._name)
        self._reply("DELETE", 204)

    def do_POST(self) -> None:
        (key,) = re.findall(r"<Key>(.*?)</Key>", self._read_body().decode())
        self.server.remove(key.removeprefix(PREFIX))
        body = f"<DeleteResult><Deleted><Key>{key}</Key></Deleted></DeleteResult>"
        self._reply("DELETE", 200, body.encode())
