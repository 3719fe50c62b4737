"""A server that the start script started, as in a pod: with the deployment's own redis.conf."""

import contextlib
import subprocess
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from sturdis.access.local import ports
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.render import pod_scripts, redis_conf
from sturdis.model.render.pod_scripts import ScriptPaths
from sturdis.model.render.redis_conf import ServerSetup
from sturdis.model.spec import Access, Spec
from tests.support.servers import LOOPBACK, is_responding, wait_until
from tests.support.shells import Shell

PASSWORDS = {
    "REDISCLI_AUTH": 'application\'s $(id) `id` \\ "1" ü',
    "EXPORTER_PASSWORD": "exporter's one",
    "STURDIS_PASSWORD": "s",
}
"""Passwords that a shell must not interpret, by container environment variable."""

WITH_PASSWORDS = Spec(access=Access(password_secret="redis-auth"))


@dataclass(frozen=True)
class PodServer:
    """A server launched by the start script."""

    process: subprocess.Popen[str]
    port: int
    folder: Path

    def address(self, user: str | None = None, password: str = "") -> Address:
        """Return the server's address with the given credentials."""
        return Address(LOOPBACK, self.port, username=user, password=password or None)


def write_script(folder: Path, spec: Spec, port: int) -> Path:
    """Write what a pod's volumes hold into `folder`, and give the script's path."""
    (folder / "data").mkdir(parents=True, exist_ok=True)
    (folder / "run").mkdir(exist_ok=True)
    conf = folder / "redis.conf"
    script = folder / "start.sh"
    archived = spec.archive.store is not None
    setup = ServerSetup(folder=str(folder / "data"), bind=LOOPBACK, port=port, archived=archived)
    # A server writes its title over its environment, which a test looks at.
    conf.write_text(f"{redis_conf.render_redis_conf(spec, setup)}set-proc-title no\n")
    paths = ScriptPaths(str(folder / "data"), str(conf), str(folder / "run/users.acl"))
    script.write_text(pod_scripts.render_start_script(spec, paths))
    return script


@contextlib.contextmanager
def start_pod_server(
    shell: Shell,
    folder: Path,
    spec: Spec,
    environ: Mapping[str, str] | None = None,
    port: int = 0,
) -> Iterator[PodServer]:
    """Run the script until the block ends, then end the server as a kubelet does."""
    port = port or ports.free_port()
    script = write_script(folder, spec, port)
    with shell.start(script, environ=environ) as process:
        try:
            server = PodServer(process, port, folder)
            wait_until(lambda: is_responding(port, process, ""), "an answer")
            with RedisConnection(
                server.address(password=(environ or {}).get("REDISCLI_AUTH", ""))
            ) as conn:
                wait_until(lambda: conn.call("PING") == b"PONG", "its data")
            yield server
        finally:
            process.terminate()
            process.communicate()
