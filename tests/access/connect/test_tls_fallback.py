"""TLS on a system without CAs, such as node:22-slim. A test CA stands in for certifi's."""

import json
import os
import shutil
import ssl
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import certifi
import pytest
import trustme

from sturdis.access.certificates import SYSTEM_CA_PATHS
from tests.support.http_servers import serving
from tests.support.running import error_code
from tests.support.servers import LOOPBACK
from tests.support.tls_servers import Authority, start_tls_server

pytestmark = [pytest.mark.tier("mounts"), pytest.mark.slow]


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path / "authority")


@pytest.fixture
def run_without_cas(tmp_path, authority):
    """Return a function that runs Sturdis with `tmp_path/system` as the system's CA directory."""
    package = shutil.copytree(Path(certifi.__file__).parent, tmp_path / "lib/certifi")
    with (package / "cacert.pem").open("a") as bundle:
        bundle.write(Path(authority.ca).read_text())
    (tmp_path / "system").mkdir()
    defaults = ssl.get_default_verify_paths()
    paths = [Path(path).resolve() for path in (*SYSTEM_CA_PATHS, defaults.openssl_cafile)]
    folders = {path.parent for path in paths if path.exists()}
    folders |= {*filter(Path.exists, [Path(defaults.openssl_capath).resolve()])}
    mounts = "".join(f"mount --bind system {path} && " for path in sorted(folders, reverse=True))
    unshare = ["unshare", "--map-root-user", "--mount", "sh", "-c", f'{mounts}exec "$@"', "sh"]
    excluded = ("SSL_CERT", "AWS_", "AZURE_", "GOOGLE_")
    environ = {name: value for name, value in os.environ.items() if not name.startswith(excluded)}
    environ["PYTHONPATH"] = str(package.parent)

    def run(*args, **variables):
        command = [*unshare, sys.executable, "-m", "sturdis", *args]
        return subprocess.run(
            command,
            env=environ | variables,
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=False,
        )

    return run


@pytest.mark.tier("redis-server")
def test_redis_clients_use_certifi_only_if_there_is_no_other_ca(
    run_without_cas, authority, tmp_path
):
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    files = authority.certificate("redis", LOOPBACK)
    with start_tls_server(tmp_path / "redis", authority, files) as server:
        result = run_without_cas("verify", "--write", server.url, "--json")
        verdicts = {check["id"]: check["verdict"] for check in json.loads(result.stdout)["checks"]}
        assert verdicts["ping"] == verdicts["bullmq.job"] == "pass"

        args = ("queues", server.url)
        assert error_code(run_without_cas(*args, "--tls-ca", "other.pem")) == "target.tls"
        assert error_code(run_without_cas(*args, SSL_CERT_FILE="other.pem")) == "target.tls"
        assert error_code(run_without_cas(*args, SSL_CERT_DIR="system")) == "target.tls"
        shutil.copy(tmp_path / "other.pem", tmp_path / "system/0123abcd.0")
        assert error_code(run_without_cas(*args)) == "target.tls"


class RecordingHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", "0")))
        self.server.seen.append(self.path.partition("?")[0].split("/")[1])
        self.send_error(403)

    do_POST = do_HEAD = do_GET  # noqa: N815


def test_https_clients_use_certifi(run_without_cas, authority, tmp_path):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.certificate("web", LOOPBACK))
    web = ThreadingHTTPServer((LOOPBACK, 0), RecordingHandler)
    web.socket = context.wrap_socket(web.socket, server_side=True)
    url = f"https://{LOOPBACK}:{web.server_port}"
    (tmp_path / "token").write_text("token")
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    s3 = {"AWS_ENDPOINT_URL": url, "AWS_METADATA_ENDPOINT": url}
    keys = s3 | {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
    role = s3 | {"AWS_WEB_IDENTITY_TOKEN_FILE": "token", "AWS_ROLE_ARN": "role"}
    azure = f"AccountName=tests;AccountKey=a2V5;BlobEndpoint={url};"
    google = dict.fromkeys(("private_key", "private_key_id", "client_email"), "")
    google |= {"gcs_base_url": url, "disable_oauth": True}
    stores = {
        "s3://amazon": keys,
        "s3://own-ca": keys | {"AWS_CA_BUNDLE": "other.pem"},
        "s3://role": role | {"AWS_ENDPOINT_URL_STS": f"{url}/sts"},
        "az://azure": {"AZURE_STORAGE_CONNECTION_STRING": azure},
        "gs://google": {"GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(google)},
    }
    with serving(web):
        for store, variables in stores.items():
            run_without_cas("archive", "list", store, **variables)
        run_without_cas("watch", "--test", "--notify", f"{url}/hook", "--heartbeat", f"{url}/beat")
    assert {*web.seen} == {"amazon", "sts", "azure", "google", "hook", "beat"}
