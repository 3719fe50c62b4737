"""A pod on this machine that restores its lost volume from the archive."""

import contextlib
import queue
import subprocess
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from sturdis.access.local import ports
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.notices import Notice
from sturdis.data.restore import serving
from sturdis.model.address import Address
from sturdis.model.render import pod_scripts
from sturdis.model.render.pod_scripts import ArchiverEndpoint, ScriptPaths
from sturdis.model.spec import Spec
from sturdis.model.target import TargetRequest
from tests.support.servers import LOOPBACK
from tests.support.shells import Shell
from tests.support.started import PASSWORDS, start_pod_server, write_script

NoticeT = TypeVar("NoticeT", bound=Notice)
PASSWORD = 'of "Sturdis" \\ $(id)\n'


@dataclass
class Pod:
    """A pod whose volume is lost now and then, and its archive."""

    shell: Shell
    folder: Path
    spec: Spec
    port: int = field(default_factory=ports.free_port)
    archive_port: int = field(default_factory=ports.free_port)
    bucket: str = ""

    @property
    def environ(self) -> dict[str, str]:
        passwords = PASSWORDS | {"STURDIS_PASSWORD": PASSWORD}
        return {"POD_IP": LOOPBACK} | (passwords if self.spec.access.password_secret else {})

    @property
    def store(self) -> str:
        return self.bucket or (self.folder / "archive").as_uri()

    @contextlib.contextmanager
    def archived(self, **options: Any) -> Iterator[queue.SimpleQueue[Notice]]:
        """Back up the server for the duration of the block."""
        password = self.environ.get("STURDIS_PASSWORD")
        user = "sturdis@" if password else ""
        target = TargetRequest(f"redis://{user}{LOOPBACK}:{self.port}", password)
        notices: queue.SimpleQueue[Notice] = queue.SimpleQueue()
        stop = threading.Event()
        defaults = {"port": self.archive_port, "every": 0.05}
        run = threading.Thread(
            target=serving.run,
            args=(target, self.store, notices.put, stop),
            kwargs=defaults | options,
        )
        run.start()
        try:
            yield notices
        finally:
            stop.set()
            run.join()

    def start_restoring(self, *args: str) -> subprocess.Popen[str]:
        """Start the restore script, which runs before or alongside the server."""
        write_script(self.folder, self.spec, self.port)
        paths = ScriptPaths(
            str(self.folder / "data"),
            str(self.folder / "redis.conf"),
            str(self.folder / "run/users.acl"),
        )
        endpoint = ArchiverEndpoint(LOOPBACK, self.archive_port, ports.free_port())
        script = self.folder / "restore.sh"
        script.write_text(pod_scripts.render_restore_script(self.spec, endpoint, paths))
        return self.shell.start(script, *args, environ=self.environ)

    def restore(self, *args: str) -> str:
        """Run the restore script to completion and return its output."""
        with self.start_restoring(*args) as process:
            out, err = process.communicate()
            assert process.returncode == 0, out + err
            return out

    @contextlib.contextmanager
    def running(self) -> Iterator[RedisConnection]:
        with start_pod_server(
            self.shell, self.folder, self.spec, environ=self.environ, port=self.port
        ) as server:
            password = self.environ.get("REDISCLI_AUTH")
            with RedisConnection(Address(LOOPBACK, server.port, password=password)) as conn:
                yield conn


def wait_for_notice(kind: type[NoticeT], notices: queue.SimpleQueue[Notice]) -> NoticeT:
    while not isinstance(notice := notices.get(timeout=300), kind):
        pass
    return notice
