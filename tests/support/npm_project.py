"""A Node project that installs Sturdis from a stand-in registry.

The registry is a stand-in on loopback. It answers the two requests of an install, as npm's does:
the description of a package, and its archive.
"""

# ruff: noqa: S108  the root has a /tmp of its own
import base64
import hashlib
import json
import os
import re
import shutil
import subprocess
import tarfile
import threading
from contextlib import contextmanager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from sturdis import __version__
from tests.documents import ROOT

PUBLISHED = ROOT / "dist/npm"
FILES = PUBLISHED / "vendor"
STURDIS = "node_modules/.bin/sturdis"
NONE_LEFT = "while ps | grep -q '[v]alkey-server\\|[s]tart.py'; do sleep 0.1; done; echo none left"
USER = "1000"
TOOLS = ("cat", "env", "grep", "head", "kill", "ls", "mkdir", "ps", "rm", "sed", "sh", "sleep")
"""The commands that busybox provides in the sandbox."""


def build_package_metadata(name, url):
    """Return a package's registry metadata. Packages that were not built have no tarball."""
    archive = PUBLISHED / f"{name}-{__version__}.tgz"
    dist = {"tarball": f"{url}/archives/{archive.name}"}
    if archive.exists():
        with tarfile.open(archive) as files:
            manifest = json.load(files.extractfile("package/package.json"))
        digest = base64.b64encode(hashlib.sha512(archive.read_bytes()).digest()).decode()
        dist["integrity"] = f"sha512-{digest}"
    else:
        _sturdis, system, processor = name.split("-")
        manifest = {"name": name, "version": __version__, "os": [system], "cpu": [processor]}
    versions = {__version__: manifest | {"dist": dist}}
    return {"name": name, "dist-tags": {"latest": __version__}, "versions": versions}


class StandInRegistry(BaseHTTPRequestHandler):
    def log_message(self, *_words):
        pass

    def do_GET(self):
        folder, _slash, name = self.path.rpartition("/")
        self.server.asked.append(self.path)
        if folder:
            body = (PUBLISHED / name).read_bytes()
        else:
            body = json.dumps(build_package_metadata(name, self.server.url)).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@dataclass
class Project:
    """A Node project with Sturdis installed."""

    folder: Path
    asked: list[str]
    """The paths that npm requested from the registry."""

    def command(self, script, *extra_args):
        """Return the command that runs bash as an ordinary user, beside Node and busybox."""
        node, npm = (Path(shutil.which(name)).resolve() for name in ("node", "npm"))
        programs = {node: "/bin/node", shutil.which("bash"): "/bin/bash"}
        linked = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=True)
        libraries = set(re.findall(r"(/\S+) \(0x", linked.stdout))
        glibc = next(Path(library).parent for library in libraries if "/libc.so" in library)
        libraries |= {glibc / name for name in ("libpthread.so.0", "librt.so.1", "libutil.so.1")}
        programs |= {library: library for library in libraries} | {npm.parent.parent: "/npm"}
        programs |= {shutil.which("busybox"): "/bin/busybox"}
        programs |= {ROOT / "examples": "/project/examples"}
        links = {f"/bin/{tool}": "busybox" for tool in TOOLS} | {"/usr/bin/env": "/bin/busybox"}
        links |= {f"/bin/{name}": f"/npm/bin/{name}-cli.js" for name in ("npm", "npx")}
        return [
            "bwrap", "--unshare-all", "--die-with-parent", "--uid", USER, "--gid", USER,
            "--proc", "/proc", "--dev", "/dev", "--tmpfs", "/tmp",
            "--bind", self.folder, "/project", "--chdir", "/project",
            *(word for pair in programs.items() for word in ("--ro-bind", *pair)),
            *(word for link, to in links.items() for word in ("--symlink", to, link)),
            "--clearenv", "--setenv", "HOME", "/tmp", "--setenv", "PATH", "/bin",
            "--setenv", "npm_config_offline", "true",
            "--setenv", "npm_config_update_notifier", "false",
            *extra_args, "/bin/bash", "-c", script,
        ]  # fmt: skip

    def run(self, script, *extra_args):
        return subprocess.run(
            self.command(script, *extra_args),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )


@contextmanager
def registry(cache):
    """Yield an environment in which npm has only the stand-in, and the paths that it asks for."""
    with ThreadingHTTPServer(("127.0.0.1", 0), StandInRegistry) as server:
        server.url = f"http://127.0.0.1:{server.server_port}"
        server.asked = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        settings = {
            "registry": server.url,
            "cache": str(cache),
            "noproxy": "127.0.0.1",
            "audit": "false",
            "fund": "false",
            "update_notifier": "false",
            "ignore_scripts": "true",
        }
        environ = {name: to for name, to in os.environ.items() if "npm_config" not in name.lower()}
        try:
            yield environ | {f"npm_config_{key}": to for key, to in settings.items()}, server.asked
        finally:
            server.shutdown()
