"""Three pods with sentinels on this machine: the rendered scripts, with real servers.

`Pod` stands in for the kubelet: it restarts containers that end, and runs the readiness probe. Each
pod has a loopback address instead of a network of its own.
"""

import contextlib
import re
import shutil
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

from sturdis.access.local import ports
from sturdis.access.redis import sentinels
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import SturdisError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.render import metadata, objects, sentinel_conf
from sturdis.model.spec import Spec
from sturdis.model.spec.failover import Failover
from tests.support import shells
from tests.support.servers import wait_until
from tests.support.special_text import generate_password

HOSTS = ("127.0.0.2", "127.0.0.3", "127.0.0.4")
PASSWORD = f"{generate_password('pods')}\nsecond line\n"

FAILOVER_SECONDS = 600
"""Longer than a test waits: no failover comes unless the probes lower the sentinels' setting."""

SPEC = Spec(topology="sentinel", failover=Failover(FAILOVER_SECONDS))


class Pod:
    def __init__(self, spec: Spec, number: int, folder: Path, port: int, sentinel_port: int):
        self.host = HOSTS[number]
        self.port = port
        self.sentinel_port = sentinel_port
        self.folder = folder
        self.parts = folder / "data/appendonlydir"
        self.before_server = folder / "before-server.sh"
        """Runs once, between the start script and the server."""
        self._name = metadata.master_name(spec)
        self._shell = self._image(("busybox", "dash")[number % 2])
        self._environ = {
            "PATH": self._shell.path, "POD": f"redis-{number}", "ADDRESSES": " ".join(HOSTS),
            "REDISCLI_AUTH": "app", "STURDIS_PASSWORD": PASSWORD, "EXPORTER_PASSWORD": "exporter",
        }  # fmt: skip
        self.containers: dict[str, subprocess.Popen[bytes]] = {}
        self._deleted = threading.Event()
        self._kubelet = threading.Thread()
        for part in ("etc", "run", "data"):
            (folder / part).mkdir()
        for name, text in objects.deployment(spec)["configmap.yaml"]["data"].items():
            (folder / "etc" / name).write_text(self._localize(text))

    def _image(self, shell_name: str) -> shells.Shell:
        shell = shells.shell(shell_name, shutil.which("redis-server"), self.folder, client=True)
        shells.add_tools(shell, shells.SENTINEL_TOOLS)
        server = self.folder / "programs/redis-server"
        once = self.before_server
        hook = f'case "$*" in *--aclfile*) [ ! -e {once} ] || {{ . {once}; rm {once}; }} ;; esac'
        server.write_text(server.read_text().replace("\n", f"\n{hook}\n", 1))
        return shell

    def _localize(self, text: str) -> str:
        text = re.sub(r"(?<![\w}])/(etc|run|data)(/redis\b(?!\.))?", rf"{self.folder}/\1", text)
        text = re.sub(r"(?m)^bind .*", f"bind {self.host}", text.replace("127.0.0.1", self.host))
        return re.sub(r"\b6379\b", str(self.port), text.replace("26379", str(self.sentinel_port)))

    def start(self) -> None:
        self._deleted.clear()
        self._kubelet = threading.Thread(target=self._supervise)
        self._kubelet.start()

    def delete(self) -> None:
        self._deleted.set()
        self._kubelet.join()
        for process in self.containers.values():
            process.kill()
            process.wait()

    def _supervise(self) -> None:
        with (self.folder / "log").open("ab") as log:
            while not self._deleted.is_set():
                for name in ("sentinel.sh", "start.sh"):
                    if name not in self.containers or self.containers[name].poll() is not None:
                        command = [*self._shell.command, self.folder / "etc" / name]
                        self.containers[name] = subprocess.Popen(
                            command, env=self._environ, stdout=log, stderr=log
                        )
                self._shell.run(self.folder / "etc/probe.sh", "ready", environ=self._environ)
                self._deleted.wait(2)

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run a script of the ConfigMap, as a hook does."""
        return self._shell.run(self.folder / "etc" / script, environ=self._environ)

    def call(self, *args: str | int, port: int = 0) -> replies.Reply:
        """Return the server's reply, or None if it does not respond."""
        address = Address(self.host, port or self.port, username="sturdis", password=PASSWORD)
        with contextlib.suppress(SturdisError), RedisConnection(address, reply_seconds=60) as conn:
            return conn.call(*args)
        return None

    def info(self) -> dict[str, str]:
        return replies.parse(replies.as_text(self.call("INFO") or b""))

    def sentinel_view(self) -> dict[str, str]:
        return sentinels.parse_fields(
            self.call("SENTINEL", "MASTER", self._name, port=self.sentinel_port)
        )


@contextlib.contextmanager
def running_pods(spec: Spec, folder: Path) -> Iterator[list[Pod]]:
    port_pair = ports.free_port(), ports.free_port()
    pods = [Pod(spec, number, folder / f"pod-{number}", *port_pair) for number in range(len(HOSTS))]
    with contextlib.ExitStack() as stack:
        for pod in pods:
            pod.start()
            stack.callback(pod.delete)
        yield pods


def wait_until_settled(pods):
    """Return the master once both replicas are promotable and sentinel timeouts are reset."""
    masters = []

    def is_settled():
        infos = [pod.info() for pod in pods]
        views = [pod.sentinel_view() for pod in pods]
        masters[:] = [pod for pod in pods if {pod.host} == {view.get("ip") for view in views}]
        replicas = [(info.get("master_link_status"), info.get("slave_priority")) for info in infos]
        full_timeout = {str(sentinel_conf.compute_down_after_ms(FAILOVER_SECONDS))}
        return (
            masters
            and replicas.count(("up", "100")) == 2
            and str(infos).count("state=online") == 2
            and {view["down-after-milliseconds"] for view in views} == full_timeout
        )

    wait_until(is_settled, "a master with two replicas", every=0.5)
    return masters[0]
