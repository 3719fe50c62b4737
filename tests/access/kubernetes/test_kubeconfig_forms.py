"""Identity and route of each form of kubeconfig, as a stand-in for the API server sees them."""

import base64
import contextlib
import json
import os
import pty
import re
import select
import socket
import socketserver
import ssl
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from sturdis.access.kubernetes import proxies, streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.errors import ClusterError
from sturdis.model.manifests import POD, Ref
from tests.support.debug import captured_log
from tests.support.http_servers import serving
from tests.support.lax_certificates import LaxAuthority

A_POD = Ref(POD, "redis-0", "default")
V1 = "client.authentication.k8s.io/v1"


class ApiStandIn(BaseHTTPRequestHandler):
    """Records each request. Accepts upgrades, refuses the token `stale`, has no objects."""

    def do_GET(self):
        certificate = self.connection.getpeercert()
        self.server.seen.append((self.headers, certificate and certificate["subject"][0][0][1]))
        status = 401 if self.headers["Authorization"] == "Bearer stale" else 404
        self.send_response(101 if self.headers["Upgrade"] else status)
        body = b"" if self.headers["Upgrade"] else b'{"kind": "Status"}'
        if self.headers["Upgrade"]:
            self.send_header("Upgrade", "websocket")
        else:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_words):
        pass


class Tunnel(socketserver.StreamRequestHandler):
    """A proxy for CONNECT and SOCKS5 that leads every tunnel to the stand-in."""

    rbufsize = 0

    def handle(self):
        if self.rfile.read(1) == b"\x05":
            self.rfile.read(self.rfile.read(1)[0])
            self.wfile.write(b"\x05\x00")
            host = self.rfile.read(self.rfile.read(5)[4] + 2)[:-2]
            self.wfile.write(b"\x05\x00\x00\x01" + bytes(6))
        else:
            host = self.rfile.readline().split()[1].partition(b":")[0]
            while self.rfile.readline().strip():
                pass
            self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        self.server.seen.append(host.decode())
        with socket.create_connection(self.server.api) as api, contextlib.suppress(OSError):
            other = {api: self.connection, self.connection: api}
            while data := (ready := select.select(list(other), [], [])[0][0]).recv(1 << 16):
                other[ready].sendall(data)


@pytest.fixture
def authority(tmp_path):
    return LaxAuthority(tmp_path / "pki")


@pytest.fixture
def api(authority):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.certificate("api", "kubernetes"))
    context.load_verify_locations(authority.ca)
    context.verify_mode = ssl.CERT_OPTIONAL
    server = ThreadingHTTPServer(("127.0.0.1", 0), ApiStandIn)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    with serving(server):
        yield server


@pytest.fixture
def configure(api, tmp_path):
    """Return a function that writes the kubeconfig of this process; its paths are relative."""
    file = tmp_path / "config"
    before = os.environ.get("KUBECONFIG")

    def write(user, **changes):
        cluster = {
            "server": f"https://127.0.0.1:{api.server_port}",
            "certificate-authority": "pki/ca.crt",
            "tls-server-name": "kubernetes",
        } | {key.replace("_", "-"): value for key, value in changes.items()}
        content = {
            "current-context": "x",
            "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
            "clusters": [{"name": "c", "cluster": cluster}, {"name": "unused", "cluster": 5}],
            "users": [{"name": "u", "user": user}],
        }
        file.write_text(json.dumps(content))

    os.environ["KUBECONFIG"] = str(file)
    yield write
    del os.environ["KUBECONFIG"]
    os.environ |= {"KUBECONFIG": before} if before else {}


def write_plugin(folder, script, **settings):
    """Return a user whose exec plugin runs `script`; there `answer STATUS` prints credentials."""
    print_command = (
        f"""printf '{{"apiVersion":"{V1}","kind":"ExecCredential","status":%s}}' "$1\""""
    )
    file = folder / "plugin"
    file.write_text(f'#!/bin/sh\ncd "${{0%/*}}"\nanswer() {{ {print_command}; }}\n{script}\n')
    file.chmod(0o755)
    return {"exec": {"apiVersion": V1, "command": "./plugin", "env": None, **settings}}


def get_pod(times=1):
    with Cluster() as cluster:
        for _ in range(times):
            assert cluster.get(A_POD) is None


def request_in_every_way():
    with Cluster() as cluster:
        cluster.get(A_POD)
        with pytest.raises(ClusterError) as exc_info:
            next(cluster.watch(POD, "default", seconds=60))
        assert exc_info.value.code == "cluster.not_found"
        for part in ("exec", "portforward"):
            with streams.open_stream(cluster, A_POD, part, []) as stream:
                assert isinstance(stream.network.get_extra_info("socket"), ssl.SSLSocket)


def get_error_message(code):
    with pytest.raises(ClusterError) as exc_info:
        get_pod()
    assert exc_info.value.code == code
    return f"{exc_info.value.what}: {exc_info.value.why}"


def get_tokens(api):
    return [headers["Authorization"] for headers, _ in api.seen]


def test_requests_watches_and_streams_impersonate(api, configure):
    extra = {"acme.com/scope": ["a", "b"]}
    configure(
        {"token": "t", "as": "ann", "as-uid": "7", "as-groups": ["x", "y"], "as-user-extra": extra}
    )
    request_in_every_way()
    assert get_tokens(api) == ["Bearer t"] * 4
    for headers, _ in api.seen:
        assert headers["Impersonate-User"] == "ann"
        assert headers["Impersonate-Uid"] == "7"
        assert headers.get_all("Impersonate-Group") == ["x", "y"]
        assert headers.get_all("Impersonate-Extra-acme.com%2Fscope") == ["a", "b"]


@pytest.mark.parametrize("scheme", ["http", "socks5"])
def test_requests_watches_and_streams_use_proxy(api, configure, scheme):
    with serving(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Tunnel)) as proxy:
        proxy.api = api.server_address
        url = f"{scheme}://127.0.0.1:{proxy.server_address[1]}"
        configure({"token": "t"}, server=f"https://localhost:{api.server_port}", proxy_url=url)
        request_in_every_way()
    assert proxy.seen == ["localhost"] * 4
    assert len(api.seen) == 4


def test_unreachable_proxy_is_reported_and_not_bypassed(api, configure):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        configure({"token": "t"}, proxy_url=f"http://ann:s3cr3t@{address}")
        message = get_error_message("cluster.unreachable")
    assert f"through the proxy http://{address}" in message
    assert "s3cr3t" not in message
    assert not api.seen


def test_verifies_certificate_through_proxy(api, configure, tmp_path):
    configure({"token": "t"}, tls_server_name="")
    assert "mismatch" in get_error_message("cluster.unreachable")
    configure({"token": "t"}, certificate_authority=LaxAuthority(tmp_path / "other").ca)
    assert "not trusted" in get_error_message("cluster.unreachable")
    assert not api.seen
    configure({"token": "t"}, certificate_authority=None, insecure_skip_tls_verify=True)
    get_pod()


def test_rotated_token_file_is_read_again(api, configure, tmp_path):
    configure({"tokenFile": "token", "token": "fallback"})
    get_pod()
    (tmp_path / "token").write_text("stale\n")
    with Cluster() as cluster:
        with pytest.raises(ClusterError) as exc_info:
            next(cluster.watch(POD, "default", seconds=60))
        assert exc_info.value.code == "cluster.denied"
        (tmp_path / "token").write_text("new\n")
        cluster.get(A_POD)
    assert get_tokens(api) == ["Bearer fallback", "Bearer stale", "Bearer stale", "Bearer new"]


def test_client_certificate_takes_precedence_over_a_plugin(api, configure, authority, tmp_path):
    certificate, _ = authority.certificate("ann", "ann")
    data = base64.encodebytes(Path(certificate).read_bytes()).decode()
    user = {"client-certificate-data": data, "client-key": "pki/ann.key"}
    configure(user | write_plugin(tmp_path, "exit 1"))
    get_pod()
    assert [name for _, name in api.seen] == ["ann"]


def test_plugin_renews_a_certificate_that_expired(api, configure, authority, tmp_path):
    for name, year in (("first", 2000), ("second", 2999)):
        certificate, key = (Path(file).read_text() for file in authority.certificate(name, name))
        status = {"clientCertificateData": certificate, "clientKeyData": key}
        status["expirationTimestamp"] = f"{year}-01-01T00:00:00Z"
        (tmp_path / name).write_text(json.dumps(status))
    configure(write_plugin(tmp_path, 'answer "$(cat first)"; cp second first'))
    get_pod(times=3)
    assert [name for _, name in api.seen] == ["first", "second", "second"]


def test_plugin_gets_the_cluster_info(api, configure, authority, tmp_path, capfd):
    script = """printf %s "$KUBERNETES_EXEC_INFO" >info; echo "$SAY" >&2; answer '{"token":"t"}'"""
    env = [{"name": "SAY", "value": "open the login page"}]
    extension = {"name": "client.authentication.k8s.io/exec", "extension": {"audience": "a"}}
    user = write_plugin(tmp_path, script, provideClusterInfo=True, interactiveMode="Never", env=env)
    configure(user, extensions=[extension])
    get_pod(times=2)
    assert capfd.readouterr().err.count("open the login page") == 1
    assert json.loads((tmp_path / "info").read_text())["spec"] == {
        "interactive": False,
        "cluster": {
            "server": f"https://127.0.0.1:{api.server_port}",
            "tls-server-name": "kubernetes",
            "certificate-authority-data": base64.b64encode(
                Path(authority.ca).read_bytes()
            ).decode(),
            "config": {"audience": "a"},
        },
    }


@pytest.mark.slow
def test_plugin_reads_from_a_terminal_and_never_from_a_pipe(api, configure, tmp_path):
    script = r'read code; answer "{\"token\":\"code-$code\"}"'
    program = (
        "from sturdis.access.kubernetes.api import Cluster;"
        "from sturdis.model.manifests import POD, Ref;"
    )
    command = [sys.executable, "-c", f"{program} Cluster().get(Ref(POD, 'a', 'b'))"]
    configure(write_plugin(tmp_path, script, interactiveMode="IfAvailable"))
    keyboard, terminal = pty.openpty()
    # The keyboard closes first: on macOS, closing the terminal can wait until its echo is read.
    with os.fdopen(terminal, "rb") as stdin, os.fdopen(keyboard, "wb", buffering=0) as keys:
        keys.write(b"123\n")
        subprocess.run(command, stdin=stdin, check=True)
    subprocess.run(command, input=b"456\n", check=True)
    assert get_tokens(api) == ["Bearer code-123", "Bearer code-"]
    configure(write_plugin(tmp_path, script, interactiveMode="Always"))
    result = subprocess.run(command, input=b"", capture_output=True, check=False)
    assert result.returncode == 1
    assert len(api.seen) == 2


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        ("exit 3", "exited with code 3"),
        ("echo s3cr3t", "did not print a valid ExecCredential"),
        ("answer {}", "neither a token"),
        ("""answer '{"clientKeyData":"s3cr3t"}'""", "a key without a certificate"),
        (r"""answer '{"token":"s3cr3t\nx"}'""", "line break"),
    ],
)
def test_reports_exec_plugin_failure(configure, tmp_path, script, cause):
    configure(write_plugin(tmp_path, script))
    message = get_error_message("cluster.kubeconfig")
    assert cause in message
    assert "s3cr3t" not in message


@pytest.mark.parametrize(
    ("user", "cluster", "named"),
    [
        ({"auth-provider": {"name": "oidc"}}, {}, "auth-provider"),
        ({"token": "t", "as-tenant": "a"}, {}, "as-tenant"),
        ({"token": "t", "as-groups": ["a"]}, {}, "as-groups"),
        ({"token": "t", "username": "u"}, {}, "username"),
        ({"tokenFile": "missing"}, {}, "tokenFile"),
        ({"exec": {"apiVersion": V1, "command": "./no", "installHint": "brew it"}}, {}, "brew it"),
        ({}, {"proxy_url": "ftp://127.0.0.1"}, "proxy-url"),
        ({}, {"certificate_authority": "config"}, "certificate-authority"),
    ],
)
def test_rejects_unsupported_key_by_name(api, configure, user, cluster, named):
    configure(user, **cluster)
    assert named in get_error_message("cluster.kubeconfig")
    assert not api.seen


def test_paths_are_relative_to_the_file_that_defines_them(api, configure, tmp_path):
    configure({"token": "loses"})
    (folder := tmp_path / "users").mkdir()
    (folder / "token").write_text("wins")
    (folder / "config").write_text("users: [{name: u, user: {tokenFile: token}}]")
    os.environ["KUBECONFIG"] = f"{folder}/config::{tmp_path}/missing:{tmp_path}/config"
    get_pod()
    assert get_tokens(api) == ["Bearer wins"]


@pytest.mark.parametrize(
    ("host", "no_proxy", "is_direct"),
    [
        ("api.example", "", False), ("localhost", "", True), ("127.0.0.2", "", True),
        ("[::1]", "", True), ("10.1.2.3", "a, 10.0.0.0/8", True), ("11.1.2.3", "10.0.0.0/8", False),
        ("api.example", "Example", True), ("api.example", "*.example", True),
        ("api.example", ".api.example", False), ("api.example", "ample", False),
        ("api.example:6443", "example:6443", True), ("api.example", "example:6443", False),
        ("api.example", "*", True),
    ],
)  # fmt: skip
def test_proxy_variables_are_read_as_by_kubectl(host, no_proxy, is_direct):
    environ = {"https_proxy": "proxy:3128", "ALL_PROXY": "other:1", "NO_PROXY": no_proxy}
    expected = "" if is_direct else "http://proxy:3128"
    assert proxies.from_environment(f"https://{host}", environ) == expected


def test_debug_log_has_requests_and_retries_but_no_token(configure, tmp_path):
    script = """[ -e used ] && answer '{"token":"SECRET"}' || answer '{"token":"stale"}'; >used"""
    configure(write_plugin(tmp_path, script, interactiveMode="Never"))
    with (
        captured_log() as lines,
        Cluster() as cluster,
    ):
        cluster.get(A_POD)
        with streams.open_stream(cluster, A_POD, "exec", [("command", "SECRET")]):
            pass
    log = "\n".join(lines)
    request = r"GET /api/v1/namespaces/default/pods/redis-0"
    assert f"kubeconfig: {tmp_path / 'config'}, context x" in log
    assert re.search(rf"{request}: 401 \([\d.]+ms\)\nretrying .*\n{request}: 404 ", log)
    assert f"{request}/exec: 101" in log
    assert "SECRET" not in log
    assert "stale" not in log
