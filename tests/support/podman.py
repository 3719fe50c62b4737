"""Docker Compose on podman's Docker API, with storage, a network and processes of its own."""

import contextlib
import subprocess
import tempfile
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from tests import tiers
from tests.cluster.machine import images
from tests.support.servers import wait_until

SETTINGS = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]  # podman's own exceed some machines'
[engine]
runtime = "runc"  # crun refuses a mix of both versions of control groups
cgroup_manager = "cgroupfs"
events_logger = "file"
tmp_dir = "{folder}/tmp"
[network]
network_config_dir = "{folder}/networks"
"""


@dataclass
class Host:
    """Runs commands beside the containers."""

    project: Path
    folder: Path
    enter: list[str]
    """Runs a command in the network to which ports are published."""

    @property
    def podman(self) -> list[str]:
        return ["podman", "--root", f"{self.folder}/storage", "--runroot", f"{self.folder}/run"]

    @property
    def environ(self) -> dict[str, str]:
        return {
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(self.folder),
            "CONTAINERS_CONF": f"{self.folder}/containers.conf",
            "DOCKER_HOST": f"unix://{self.folder}/socket",
        }

    def run(self, *args: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self.enter, *args], env=self.environ, capture_output=True, text=True, check=False
        )

    def output(self, *args: str) -> str:
        result = self.run(*args)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def compose(self, *args: str) -> str:
        return self.output(str(tiers.compose()), "--project-directory", str(self.project), *args)

    def await_healthy(self, container: str) -> None:
        """Run the health check until it passes; without systemd, podman does not run it."""

        def is_healthy() -> bool:
            result = self.run(*self.podman, "healthcheck", "run", container)
            assert result.returncode in (0, 1), result.stderr + self.compose("logs")
            return result.returncode == 0

        wait_until(is_healthy, f"{container} is healthy", every=0.5)


def _ensure_image_archive(image: images.Image) -> Path:
    """Return the archive of an image, which is made if the cluster's tests have not made it."""
    if image.base:
        _ensure_image_archive(image.base)
    if not (path := image.archive).exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        images._write(image, path)  # noqa: SLF001
    return path


@contextlib.contextmanager
def engine(project: Path, names: Collection[str]) -> Iterator[Host]:
    """Yield a host with the given test images, then clean up its processes and mounts."""
    alone = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c"]
    prepare = "ip link set lo up && mount -t tmpfs none /run && echo up && read -r end"
    with (
        tempfile.TemporaryDirectory() as folder,  # short, for the sockets in it
        subprocess.Popen([*alone, prepare], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as init,
    ):
        assert init.stdout is not None
        assert init.stdout.readline() == b"up\n"
        inside = f"/proc/{init.pid}/ns"
        spaces = (
            f"--net={inside}/net",
            f"--mount={inside}/mnt",
            f"--pid={inside}/pid_for_children",
        )
        host = Host(project, Path(folder), ["nsenter", *spaces])
        Path(folder, "containers.conf").write_text(SETTINGS.format(folder=folder))
        for image in images.list_test_images():
            if image.name.endswith(tuple(names)):
                host.output(*host.podman, "load", "--input", str(_ensure_image_archive(image)))
        serve = f"{' '.join(host.podman)} system service --time 0 $DOCKER_HOST"
        host.output("sh", "-c", f"{serve} > {folder}/log 2>&1 &")
        wait_until(Path(folder, "socket").exists, "podman listens")
        try:
            yield host
        finally:
            host.compose("down", "--volumes")  # which also removes their control groups
