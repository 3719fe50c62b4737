"""Quirks of storage providers other than Amazon S3, and credential lookup.

The bucket and STS are a stand-in on loopback, which checks no signature. It is the metadata
endpoint too, so that no client can ask a cloud's.
"""

import contextlib
import json
import os
import re
import shlex
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from sturdis.data.archive.stores import aws
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import ExistsError, supports_atomic_create
from sturdis.errors import ArchiveError
from tests.support.servers import LOOPBACK
from tests.support.tls_servers import Authority

ASSUMED = b"""<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>
<AccessKeyId>of-role</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>
<Expiration>2100-01-01T00:00:00Z</Expiration>
</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"""

REGION = "eu-west-1"
WRONG_REGION = {
    "redirects": (301, b"<Error><Code>PermanentRedirect</Code></Error>"),
    "rejects the signature": (
        400,
        b"<Error><Message>the region 'us-east-1' is wrong; expecting 'eu-west-1'</Message></Error>",
    ),
}
"""How S3 answers a request for another region than the bucket's."""


class StandInHandler(BaseHTTPRequestHandler):
    def log_message(self, *_words):
        pass

    def reply(self):
        provider = self.server.provider
        objects = self.server.objects
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "WebIdentityToken=of-the-pod" in self.path + body.decode(errors="replace"):
            return 200, ASSUMED
        self.server.signers += re.findall(
            r"Credential=([^/]+)/\d+/([^/]+)", self.headers.get("Authorization", "")
        )
        if provider in WRONG_REGION and self.server.signers[-1:] != [("of-variable", REGION)]:
            return WRONG_REGION[provider]
        if self.command == "GET":
            return (200, objects[self.path]) if self.path in objects else (404, b"")
        if self.command == "DELETE":
            if provider == "no delete":
                return 403, b"<Error><Code>AccessDenied</Code></Error>"
            objects.pop(self.path, None)
            return 200, b""
        has_checksum = "x-amz-checksum-sha256" in self.headers
        if has_checksum and provider == "no checksum":
            return 400, b"<Error><Message>Unsupported header x-amz-checksum</Message></Error>"
        if not has_checksum and provider == "locked":
            return 400, b"<Error><Code>InvalidRequest</Code></Error>"
        if "If-None-Match" in self.headers and provider == "501":
            return 501, b"<Error><Code>NotImplemented</Code></Error>"
        if "If-None-Match" in self.headers and self.path in objects and provider != "ignores":
            return 412, b""
        objects[self.path] = body
        return 200, b""

    def do_GET(self):
        status, body = self.reply()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string(0))
        self.end_headers()
        self.wfile.write(body)

    def do_HEAD(self):
        self.send_response(301)
        self.send_header("x-amz-bucket-region", self.server.region_header)
        self.end_headers()

    do_PUT = do_POST = do_DELETE = do_GET  # noqa: N815


@contextlib.contextmanager
def serve_fake_s3(provider="", certificate=None):
    with ThreadingHTTPServer((LOOPBACK, 0), StandInHandler) as server:
        server.provider = provider
        server.objects = {}
        server.signers = []
        server.region_header = REGION
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        server.url = f"http{'s' if certificate else ''}://{LOOPBACK}:{server.server_port}"
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            del os.environ[name]
        for name in ("AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT", "AWS_ENDPOINT_URL_STS"):
            os.environ[name] = server.url
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


KEYS = {"AWS_ACCESS_KEY_ID": "of-variable", "AWS_SECRET_ACCESS_KEY": "s"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("provider", "guarded"),
    [
        ("", True),
        ("no delete", True),
        ("locked", True),
        ("no checksum", True),
        ("501", False),
        ("ignores", False),
    ],
)
def test_stores_objects_and_detects_atomic_create(provider, guarded):
    with serve_fake_s3(provider) as server:
        os.environ.update(KEYS)
        for _start in range(2):
            store = open_store("s3://bucket/a")
            assert supports_atomic_create(store) is guarded
        store.create("one", b"first")
        store.create("one", b"first")
        if provider != "ignores":
            with pytest.raises(ExistsError):
                store.create("one", b"second")
        assert b"".join(store.read("one")) == b"first"
        assert len(server.objects) == (2 if provider == "no delete" else 1)


@pytest.mark.parametrize("provider", WRONG_REGION)
@pytest.mark.parametrize(
    "use",
    [
        lambda store: store.create("one", b""),
        lambda store: store.objects(),
        lambda store: list(store.read("one")),
    ],
    ids=["create", "list", "read"],
)
def test_bucket_in_another_region_is_reported_with_the_variable_to_set(provider, use):
    with serve_fake_s3(provider) as server:
        os.environ.update(KEYS)
        with pytest.raises(ArchiveError) as exc_info:
            use(open_store("s3://bucket/a"))
        assert f"in the region {REGION}, but the request was for us-east-1" in exc_info.value.why
        name, value = re.match(r"set (\w+)=([\w-]+)", exc_info.value.do).groups()
        os.environ[name] = value
        open_store("s3://bucket/a").create("one", b"first")
    assert server.objects == {"/bucket/a/one": b"first"}


def test_region_is_found_behind_a_private_ca(tmp_path):
    authority = Authority(tmp_path / "authority")
    with serve_fake_s3("redirects", authority.certificate("s3", LOOPBACK)):
        os.environ.update(KEYS, AWS_CA_BUNDLE=authority.ca, AWS_REGION="us-west-2")
        with pytest.raises(ArchiveError) as exc_info:
            open_store("s3://bucket/a").create("one", b"")
    assert f"in the region {REGION}, but the request was for us-west-2" in exc_info.value.why


@pytest.mark.parametrize("header", ["", "$(not a region)"])
def test_redirect_without_a_valid_region_still_shows_variable(header):
    with serve_fake_s3("redirects") as server:
        server.region_header = header
        os.environ.update(KEYS)
        with pytest.raises(ArchiveError) as exc_info:
            open_store("s3://bucket/a").create("one", b"")
    assert exc_info.value.do.startswith("set AWS_REGION to the bucket's region")


@pytest.mark.parametrize(
    "kind", ["external_account", "external_account_authorized_user", "impersonated_service_account"]
)
@pytest.mark.parametrize(
    "source",
    [
        "GOOGLE_APPLICATION_CREDENTIALS",
        "GOOGLE_SERVICE_ACCOUNT_KEY",
        "~/.config/gcloud/application_default_credentials.json",
    ],
)
def test_unsupported_google_credentials_are_reported_by_type(kind, source, tmp_path):
    nowhere = f"{LOOPBACK}:1"
    credentials = json.dumps({"type": kind, "audience": "secret", "token_url": f"http://{nowhere}"})
    file = tmp_path / ".config/gcloud/application_default_credentials.json"
    file.parent.mkdir(parents=True)
    file.write_text(credentials)
    os.environ.update(GCE_METADATA_HOST=nowhere, GCE_METADATA_IP=nowhere)
    os.environ.update(
        {
            "GOOGLE_APPLICATION_CREDENTIALS": {source: str(file)},
            "GOOGLE_SERVICE_ACCOUNT_KEY": {source: credentials},
        }.get(source, {"HOME": str(tmp_path)})
    )
    with pytest.raises(ArchiveError) as exc_info:  # before any request
        open_store("gs://bucket/prefix")
    assert exc_info.value.why.startswith(f"{source} contains credentials of type {kind} (")
    assert "a service account's key file" in exc_info.value.do
    assert "secret" not in exc_info.value.why + exc_info.value.do


PRINTED = json.dumps(
    {
        "Version": 1,
        "AccessKeyId": "of-process",
        "SecretAccessKey": "s",
        "Expiration": "2100-01-01T00:00:00+01:00",
    }
)


def write_profiles(folder, url):
    (folder / "credentials").write_text(
        "[default]\naws_access_key_id = of-default\naws_secret_access_key = s\n"
        "[backup]\naws_access_key_id = of-backup\naws_secret_access_key = 100%\n"
    )
    (folder / "config").write_text(
        f"[profile backup]\nregion = eu-west-1\ns3 =\n  endpoint_url = {url}\n"
        f"[profile process]\ncredential_process = echo {shlex.quote(PRINTED)}\n"
        "[profile expired]\ncredential_process = sh -c 'echo top-secret; exit 1'\n"
    )
    os.environ["AWS_SHARED_CREDENTIALS_FILE"] = str(folder / "credentials")
    os.environ["AWS_CONFIG_FILE"] = str(folder / "config")


@pytest.mark.parametrize(
    ("environ", "signer"),
    [
        ({}, ("of-default", "us-east-1")),
        ({"AWS_PROFILE": "backup"}, ("of-backup", "eu-west-1")),
        ({"AWS_PROFILE": "backup", "AWS_REGION": "auto", **KEYS}, ("of-variable", "auto")),
        ({"AWS_PROFILE": "process"}, ("of-process", "us-east-1")),
    ],
)
def test_credentials_come_from_variables_or_else_a_profile(environ, signer, tmp_path):
    with serve_fake_s3() as server:
        write_profiles(tmp_path, server.url)
        os.environ.update(environ)
        open_store("s3://bucket/a").create("one", b"")
    assert server.signers == [signer]


def test_reads_endpoint_from_aws_profile(tmp_path):
    write_profiles(tmp_path, f"http://{LOOPBACK}:9")
    environ = {
        name: os.environ[name] for name in ("AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE")
    }
    settings = aws.load_settings(environ | {"AWS_PROFILE": "backup"})
    assert settings.config["endpoint"] == f"http://{LOOPBACK}:9"
    assert settings.allow_http is True


@pytest.mark.parametrize(
    ("environ", "why"),
    [
        ({"AWS_PROFILE": "typo"}, "the AWS profile typo does not exist"),
        ({"AWS_PROFILE": "expired"}, "returned no credentials"),
        ({"AWS_CA_BUNDLE": "/nowhere.pem"}, "cannot read the CA bundle /nowhere.pem"),
    ],
)
def test_reports_invalid_settings(environ, why, tmp_path):
    with serve_fake_s3() as server:
        write_profiles(tmp_path, server.url)
        os.environ.update(environ)
        with pytest.raises(ArchiveError) as exc_info:
            open_store("s3://bucket/a").create("one", b"")
    assert why in exc_info.value.why
    assert "top-secret" not in exc_info.value.why
    assert not server.objects


def test_assumes_role_with_web_identity_and_private_ca(tmp_path):
    authority = Authority(tmp_path / "authority")
    (tmp_path / "token").write_text("of-the-pod")
    with serve_fake_s3(certificate=authority.certificate("s3", LOOPBACK)) as server:
        os.environ["AWS_WEB_IDENTITY_TOKEN_FILE"] = str(tmp_path / "token")
        os.environ["AWS_ROLE_ARN"] = "arn:aws:iam::1:role/backup"
        with pytest.raises(ArchiveError) as exc_info:
            open_store("s3://bucket/a").create("one", b"")
        assert "AWS_CA_BUNDLE" in exc_info.value.do
        os.environ["AWS_CA_BUNDLE"] = authority.ca
        open_store("s3://bucket/a").create("one", b"")
    assert server.signers == [("of-role", "us-east-1")]


@pytest.mark.parametrize(
    ("scheme", "name", "value"),
    [
        *(
            ("s3", "AWS_ENDPOINT_URL", url)
            for url in (
                "", "127.0.0.1:1", "localhost", "http://", "http:/127.0.0.1", "htp://127.0.0.1",
                '"http://127.0.0.1:1', "http://127.0.0.1:1 #", "http://127.0.0.1\r:1", " ",
                "http://127.0.0.1:99999", "http://127.0.0.300", "http://a:secret@127.0.0.1",
            )
        ),
        ("s3", "AWS_ENDPOINT_URL_S3", ""),
        ("s3", "AWS_ACCESS_KEY_ID", ""),
        ("s3", "AWS_ACCESS_KEY_ID", "secret\nx"),
        ("s3", "AWS_SECRET_ACCESS_KEY", ""),
        ("s3", "AWS_SESSION_TOKEN", "secret\rx"),
        ("s3", "AWS_REGION", "us-east-1,"),
        ("az", "AZURE_STORAGE_ENDPOINT", "127.0.0.1:1"),
        ("az", "AZURE_STORAGE_ACCOUNT", ""),
        ("az", "AZURE_STORAGE_KEY", "secret"),
        ("az", "AZURE_STORAGE_CONNECTION_STRING", ""),
        ("gs", "GOOGLE_SERVICE_ACCOUNT_KEY", ""),
        ("gs", "GOOGLE_SERVICE_ACCOUNT_KEY", '"secret"'),
    ],
)  # fmt: skip
def test_mistyped_or_empty_variable_is_named_before_any_request(scheme, name, value):
    nowhere = f"http://{LOOPBACK}:1"
    os.environ.update(
        AWS_ENDPOINT_URL=nowhere,
        AWS_ACCESS_KEY_ID="a",
        AWS_SECRET_ACCESS_KEY="b",
        GCE_METADATA_HOST=f"{LOOPBACK}:1",
        GCE_METADATA_IP=f"{LOOPBACK}:1",
        AZURE_STORAGE_ENDPOINT=nowhere,
        AZURE_STORAGE_ACCOUNT="a",
        AZURE_STORAGE_KEY="Yg==",
    )
    os.environ[name] = value
    with pytest.raises(ArchiveError) as exc_info:
        open_store(f"{scheme}://bucket/prefix")
    message = f"{exc_info.value.why} {exc_info.value.do}"
    assert name in message
    assert "secret" not in message
