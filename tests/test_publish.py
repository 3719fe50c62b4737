"""Reruns of scripts/publish.py.

The real npm talks to a stand-in registry on loopback.
`gh` and `docker` are stand-in commands with fixed replies.
"""

import hashlib
import json
import os
import shlex
import tarfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from scripts import publish

from tests import tiers
from tests.support.servers import LOOPBACK

VERSION = "1.2.3"
IMAGE = "registry.example/sturdis"

TAG_IMAGE = ["image", IMAGE, VERSION, "sha256:new", "this-commit"]
PUBLISH_RELEASE = ["github", "v1", "notes.md", "first.whl", "second.tgz"]


class StandInNpmRegistry(ThreadingHTTPServer):
    """Has a placeholder version of every package, as after the one-time setup."""

    def __init__(self):
        super().__init__((LOOPBACK, 0), StandInNpmHandler)
        self.versions = {}
        self.uploads = []
        self.forbidden = set()


class StandInNpmHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.path.lstrip("/")
        placeholder = {"0.0.0": {"name": name, "version": "0.0.0"}}
        versions = placeholder | self.server.versions.get(name, {})
        self.reply(200, {"name": name, "versions": versions, "dist-tags": {"latest": "0.0.0"}})

    def do_PUT(self):
        package = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if package["name"] in self.server.forbidden:
            self.reply(403, {"error": "permission denied"})
            return
        self.server.uploads.append(package["name"])
        self.server.versions[package["name"]] = package["versions"]
        self.reply(200, {})

    def reply(self, status, body):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


@pytest.fixture(autouse=True)
def workspace(tmp_path):
    os.chdir(tmp_path)
    os.environ["PATH"] = f"{tmp_path}{os.pathsep}{os.environ['PATH']}"
    Path("first.whl").write_bytes(b"first")
    Path("second.tgz").write_bytes(b"second")


@pytest.fixture
def registry(tmp_path):
    tiers.program("node")
    # The developer's npm settings and proxies must not redirect an upload.
    for name in [*os.environ]:
        if name.lower().startswith("npm_") or name.lower().endswith("_proxy"):
            del os.environ[name]
    with StandInNpmRegistry() as server:
        address = f"//{LOOPBACK}:{server.server_port}/"
        Path("npmrc").write_text(f"{address}:_authToken=stand-in\nupdate-notifier=false\n")
        os.environ["NPM_CONFIG_REGISTRY"] = f"http:{address}"
        os.environ["NPM_CONFIG_USERCONFIG"] = str(tmp_path / "npmrc")
        os.environ["NPM_CONFIG_GLOBALCONFIG"] = os.devnull
        os.environ["NPM_CONFIG_CACHE"] = str(tmp_path / "cache")
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def write_npm_package(name, **fields):
    """Write a package, and return its relative path."""
    Path("manifest").write_text(json.dumps({"name": name, "version": VERSION, **fields}))
    Path("packages").mkdir(exist_ok=True)
    path = f"packages/{name}.tgz"
    with tarfile.open(path, "w:gz") as archive:
        archive.add("manifest", "package/package.json")
    return path


@pytest.mark.thorough
def test_npm_rerun_completes_a_partial_release_only_with_the_same_packages(registry):
    launcher = write_npm_package("launcher", optionalDependencies={"platform": VERSION})
    platform = write_npm_package("platform")
    registry.forbidden.add("launcher")
    with pytest.raises(SystemExit, match=r"npm publish .*launcher\.tgz` failed"):
        publish.main(["npm", launcher, platform])
    assert registry.uploads == ["platform"]

    registry.forbidden.clear()
    original = Path(platform).rename("original.tgz")
    rebuilt = write_npm_package("platform", description="rebuilt")
    with pytest.raises(SystemExit, match=r"platform@1\.2\.3 .* different contents"):
        publish.main(["npm", launcher, rebuilt])
    assert registry.uploads == ["platform"]

    publish.main(["npm", launcher, str(original)])
    assert registry.uploads == ["platform", "launcher"]


def install_fake_command(name, *, reply=None, error="", failing_argument="none"):
    """Install a command that answers lookups with `reply` or `error`, and logs all other calls."""
    lookup = f"echo {shlex.quote(json.dumps(reply))}"
    if error:
        lookup = f"echo {shlex.quote(error)} >&2; exit 1"
    Path("calls").touch()
    Path(name).write_text(f"""#!/bin/sh
        case " $* " in
          *" view "* | *" inspect "*) {lookup} ;;
          *" {failing_argument} "*) exit 1 ;;
          *) echo "$*" >> calls ;;
        esac
    """)
    Path(name).chmod(0o755)


def logged_calls():
    return Path("calls").read_text().splitlines()


def make_image(commit):
    platform = {"config": {"Labels": {"org.opencontainers.image.revision": commit}}}
    return {"linux/amd64": platform, "linux/arm64": platform}


def make_asset(name, content):
    digest = hashlib.sha256(content).hexdigest()
    return {"name": name, "state": "uploaded", "digest": f"sha256:{digest}"}


def test_new_image_is_tagged():
    install_fake_command("docker", error=f"ERROR: {IMAGE}:{VERSION}: not found")
    publish.main(TAG_IMAGE)
    assert logged_calls() == [
        f"buildx imagetools create --tag {IMAGE}:{VERSION} {IMAGE}@sha256:new"
    ]


def test_image_of_the_same_commit_keeps_its_tag():
    install_fake_command("docker", reply=make_image("this-commit"))
    publish.main(TAG_IMAGE)
    assert logged_calls() == []


def test_image_of_another_commit_is_a_conflict():
    install_fake_command("docker", reply=make_image("other-commit"))
    with pytest.raises(SystemExit, match="different contents"):
        publish.main(TAG_IMAGE)
    assert logged_calls() == []


def test_release_stays_a_draft_if_an_upload_fails():
    install_fake_command("gh", error="release not found", failing_argument="second.tgz")
    with pytest.raises(SystemExit, match=r"second\.tgz` failed"):
        publish.main(PUBLISH_RELEASE)
    assert logged_calls() == [
        "release create v1 --draft --verify-tag --notes-file notes.md",
        "release upload v1 first.whl",
    ]


def test_draft_with_an_interrupted_upload_is_completed():
    assets = [make_asset("first.whl", b"first"), {"name": "second.tgz", "state": "starter"}]
    install_fake_command("gh", reply={"isDraft": True, "assets": assets})
    publish.main(PUBLISH_RELEASE)
    assert logged_calls() == [
        "release delete-asset v1 second.tgz --yes",
        "release upload v1 second.tgz",
        "release edit v1 --draft=false",
    ]


def test_complete_release_is_not_changed():
    assets = [make_asset("first.whl", b"first"), make_asset("second.tgz", b"second")]
    install_fake_command("gh", reply={"isDraft": False, "assets": assets})
    publish.main(PUBLISH_RELEASE)
    assert logged_calls() == []


def test_different_release_file_prevents_all_uploads():
    install_fake_command(
        "gh", reply={"isDraft": True, "assets": [make_asset("second.tgz", b"other")]}
    )
    with pytest.raises(SystemExit, match=r"second\.tgz .* different contents"):
        publish.main(PUBLISH_RELEASE)
    assert logged_calls() == []


@pytest.mark.parametrize(("command", "argv"), [("docker", TAG_IMAGE), ("gh", PUBLISH_RELEASE)])
def test_failed_lookup_does_not_count_as_unpublished(command, argv):
    install_fake_command(command, error="503 Service Unavailable")
    with pytest.raises(SystemExit, match="503"):
        publish.main(argv)
    assert logged_calls() == []
