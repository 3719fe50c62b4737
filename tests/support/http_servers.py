"""Small HTTP servers on loopback, and a client."""

import contextlib
import http.server
import threading
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def fixed_response_server(
    kind: str, body: bytes, status: int = 200, *, busy: str = ""
) -> Iterator[str]:
    """Serve the same response to every request, and yield the server's URL.

    If `busy` is set, the first response is a 504 with `busy` as its Retry-After header.
    """
    first = [busy] if busy else []

    class Handler(http.server.BaseHTTPRequestHandler):
        def answer(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", "0")))
            self.send_response(504 if first else status)
            if first:
                self.send_header("Retry-After", first.pop())
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = answer  # noqa: N815

        def log_message(self, *_words: object) -> None:
            """Suppress request logging."""

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@contextlib.contextmanager
def serving(server):
    server.seen = []
    server.daemon_threads = True
    thread = threading.Thread(target=server.serve_forever, args=(0.01,))
    thread.start()
    with server:
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def http_request(url: str, method: str = "GET", *, password: str = "") -> tuple[int, str]:
    login = b64encode(f"anyone:{password}".encode()).decode()
    request = urllib.request.Request(
        url, method=method, headers={"Authorization": f"Basic {login}"}
    )
    try:
        with urllib.request.urlopen(request) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        error.close()
        return error.code, ""
