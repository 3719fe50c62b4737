"""Certificates that redis-cli accepts. Those without key identifiers matter from Python 3.13 on."""

import json
import os
import ssl
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.http_servers import serving
from tests.support.lax_certificates import LaxAuthority
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK
from tests.support.tls_servers import start_tls_server

pytestmark = pytest.mark.tier("redis-server")


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return LaxAuthority(tmp_path_factory.mktemp("lax") / "authority")


@pytest.fixture(scope="module")
def server(tmp_path_factory, authority):
    files = authority.certificate("redis", LOOPBACK)
    with start_tls_server(tmp_path_factory.mktemp("server"), authority, files) as started:
        yield started


def test_our_client_and_redis_py_accept_a_certificate_without_key_identifiers(server, authority):
    result = sturdis("verify", "--write", server.url, "--tls-ca", authority.ca, "--json")
    verdicts = {check["id"]: check["verdict"] for check in json.loads(result.stdout)["checks"]}
    assert verdicts["ping"] == verdicts["bullmq.job"] == "pass"


def test_tls_ca_adds_to_the_authorities_of_the_system(server, authority, tmp_path):
    args = ("cli", "--target", server.url, "--tls-ca", LaxAuthority(tmp_path / "other").ca, "ping")
    assert error_code(sturdis(*args)) == "target.tls"
    assert sturdis(*args, env=os.environ | {"SSL_CERT_FILE": authority.ca}).stdout == "PONG\n"


class Metrics(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "11")
        self.end_headers()
        self.wfile.write(b"redis_up 1\n")


def test_scrape_accepts_a_certificate_without_key_identifiers(authority):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.certificate("metrics", LOOPBACK))
    endpoint = ThreadingHTTPServer((LOOPBACK, 0), Metrics)
    endpoint.socket = context.wrap_socket(endpoint.socket, server_side=True)
    url = f"https://{LOOPBACK}:{endpoint.server_port}/metrics"
    program = f"from sturdis.access.metrics.http import fetch; print(fetch({url!r}, seconds=60))"
    environ = os.environ | {"SSL_CERT_FILE": authority.ca}
    with serving(endpoint):
        output = subprocess.check_output([sys.executable, "-c", program], env=environ, text=True)
    assert "'redis_up': 1.0" in output
