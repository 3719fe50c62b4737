"""A stand-in for the Docker engine: runs what `docker compose config` prints, with bubblewrap.

Each service gets its image's root, its user, command, variables, configs and volumes. All
share one network namespace, in which their names lead to loopback. There are no published ports,
limits or restarts, and every file belongs to the service's user.
"""

import contextlib
import json
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests import tiers
from tests.cluster.machine import images
from tests.cluster.machine.archives import Layer
from tests.support.servers import wait_until

PATH = "/usr/local/bin:/usr/bin:/bin"


def compose_config(folder: Path, *args: str) -> subprocess.CompletedProcess[str]:
    """Run `docker compose config` in a folder, with no variables but those of its .env."""
    command = [tiers.compose() or "docker-compose", *args, "config", "--format", "json"]
    environ = {"HOME": str(folder), "PATH": PATH}
    return subprocess.run(
        command, cwd=folder, env=environ, capture_output=True, text=True, check=False
    )


def load_project(folder: Path, *args: str) -> Any:
    """Return the project as Compose would run it."""
    result = compose_config(folder, *args)
    assert result.returncode == 0
    assert result.stderr == ""
    return json.loads(result.stdout.replace("$$", "$"))


def _unpack(image: images.Image, root: Path) -> None:
    if image.base:
        _unpack(image.base, root)
    with tempfile.TemporaryFile() as layer:
        with tarfile.open(fileobj=layer, mode="w") as tar:
            image.fill(Layer(tar))
        layer.seek(0)
        subprocess.run(["tar", "-x", "--no-same-owner", "-C", root], stdin=layer, check=True)


@dataclass
class Engine:
    """The images, volumes and containers of one test."""

    folder: Path
    enter: list[str]
    """Runs a command in the network of the services."""
    running: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    def volume(self, name: str) -> Path:
        (path := self.folder / "volumes" / name).mkdir(parents=True, exist_ok=True)
        return path

    def start(self, model: Any, name: str) -> None:
        with (self.folder / f"{name}.log").open("ab") as log:
            command, environ = self._container(model, name)
            self.running[name] = subprocess.Popen(command, env=environ, stdout=log, stderr=log)

    def run(self, model: Any, name: str, *args: str) -> subprocess.CompletedProcess[str]:
        """Run a command in another container of a service."""
        command, environ = self._container(model, name, list(args))
        return subprocess.run(
            command, env=environ, capture_output=True, text=True, timeout=300, check=False
        )

    def await_healthy(self, model: Any, name: str) -> None:
        _cmd, *test = model["services"][name]["healthcheck"]["test"]

        def is_healthy() -> bool:
            assert self.running[name].poll() is None, self.log(name)
            return self.run(model, name, *test).returncode == 0

        wait_until(is_healthy, f"{name} is healthy", every=0.2)

    def kill(self, name: str) -> None:
        """Send SIGKILL to all processes of a service, and wait until they are gone."""
        process = self.running.pop(name)
        if process.poll() is None:
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
            # The child is the namespace's init: it ends only after all others.
            subprocess.run(["kill", "-KILL", *(children.split() or [str(process.pid)])], check=True)
        process.wait()

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def _container(
        self, model: Any, name: str, words: list[str] | None = None
    ) -> tuple[list[str], dict[str, str]]:
        service = model["services"][name]
        (image,) = (
            candidate
            for candidate in images.list_test_images()
            if candidate.name.endswith(service["image"])
        )
        root = self.folder / "images" / image.name.replace("/", "-")
        if not root.exists():
            root.mkdir(parents=True)
            _unpack(image, root)
        user, group = service["user"].split(":")
        words = words or service.get("entrypoint")
        words = words or [*image.config.entrypoint, *(service.get("command") or ())]
        command = [
            *self.enter, "bwrap", "--unshare-all", "--share-net", "--die-with-parent",
            "--uid", user, "--gid", group, "--cap-drop", "ALL", "--bind", str(root), "/",
            "--proc", "/proc", "--dev", "/dev", "--tmpfs", "/tmp", *self._mounts(model, service),  # noqa: S108
            "--remount-ro", "/", "--chdir", image.config.folder or "/", *words,
        ]  # fmt: skip
        service_env = {key: value for key, value in service.get("environment", {}).items() if value}
        return command, {"PATH": PATH, **image.config.env, **service_env}

    def _mounts(self, model: Any, service: Any) -> Iterator[str]:
        hosts = self.folder / "hosts"
        hosts.write_text(f"127.0.0.1 localhost {' '.join(model['services'])}\n")
        yield from ("--ro-bind", str(hosts), "/etc/hosts")
        for config in service.get("configs", ()):
            file = self.folder / config["source"]
            content = model["configs"][config["source"]]
            if not file.exists() or file.read_text() != content["content"]:
                file.write_text(content["content"])
            yield from ("--ro-bind", str(file), config["target"])
        for tmpfs in service.get("tmpfs", ()):  # in the files of earlier releases
            yield from ("--tmpfs", tmpfs.partition(":")[0])
        for mount in service.get("volumes", ()):
            volume = model["volumes"][mount["source"]]
            if volume.get("driver_opts", {}).get("type") == "tmpfs":
                yield from ("--tmpfs", mount["target"])
            else:
                yield from ("--bind", str(self.volume(volume["name"])), mount["target"])


@contextlib.contextmanager
def engine(folder: Path) -> Iterator[Engine]:
    """Yield an engine with its own network, and kill all its processes afterwards."""
    folder.mkdir()
    hold = ["unshare", "--net", "sh", "-c", "busybox ip link set lo up && echo up && exec cat"]
    with subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"up\n"
        instance = Engine(folder, ["nsenter", f"--net=/proc/{holder.pid}/ns/net"])
        try:
            yield instance
        finally:
            for name in list(instance.running):
                instance.kill(name)
