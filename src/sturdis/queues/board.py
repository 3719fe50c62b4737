"""Runs the bull-board web dashboard for BullMQ as a child process.

bull-board is loaded from the user's node_modules. Sturdis does not ship it.
"""

import os
import secrets
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from msgspec import json

from sturdis.access import system
from sturdis.access.local.ports import LOOPBACK
from sturdis.errors import MachineError
from sturdis.model.address import Address
from sturdis.model.commands import shell_command
from sturdis.model.render import scripts

REQUIRED_PACKAGES = ("@bull-board/express", "bullmq")

INSTALL_COMMAND = ("npm", "install", *REQUIRED_PACKAGES, "ioredis")
"""Command to install bull-board and ioredis, which BullMQ 6 requires but does not include."""

SCRIPT_PATH = Path(scripts.__file__).with_name("board.mjs")


def build_command(modules: Path) -> Sequence[str]:
    """Return the command that runs bull-board with the packages in `modules`/node_modules.

    Raises:
        MachineError: Node.js or a required package is missing (`machine.no_board`).
    """
    node_path = shutil.which("node")
    missing = [name for name in REQUIRED_PACKAGES if not (modules / "node_modules" / name).is_dir()]
    if node_path is None or missing:
        why = (
            f"{missing[0]} was not found in {modules}/node_modules"
            if node_path
            else "Node.js was not found on PATH"
        )
        install = f"{shell_command('cd', str(modules))} && {shell_command(*INSTALL_COMMAND)}"
        raise MachineError(
            "machine.no_board",
            "bull-board is not installed",
            why=why,
            do=f"install Node.js 20 or newer, then install the packages:\n  {install}",
        )
    return (node_path, str(SCRIPT_PATH), str(modules.resolve()))


class BullBoardProcess(AbstractContextManager["BullBoardProcess"]):
    """A bull-board process on loopback that starts on creation and stops on context exit.

    Its URL has a random path, so other local users and websites cannot open it.

    Args:
        command: The command returned by `build_command`.
        address: The Redis server address.
        port: The port to listen on, or 0 to pick a free port.
        writes: Whether to allow modifying jobs.
        master_name: The Sentinel master name.
        sentinels: Sentinel addresses with credentials, used to find the master.
        nodes: The Redis Cluster masters. Queues from all of them are shown.

    Raises:
        MachineError: bull-board failed to start (`machine.no_board`).
    """

    def __init__(
        self,
        command: Sequence[str],
        address: Address,
        *,
        port: int = 0,
        writes: bool = False,
        master_name: str = "",
        sentinels: Sequence[Address] = (),
        nodes: Sequence[Address] = (),
    ) -> None:
        path = f"/{secrets.token_urlsafe(16)}"
        with tempfile.TemporaryFile() as errors:
            self._process = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=_build_node_env(address),
                start_new_session=True,  # we handle Ctrl-C and stop the child ourselves
            )
            assert self._process.stdin is not None  # noqa: S101  a pipe, as asked for
            assert self._process.stdout is not None  # noqa: S101  as well
            listener = {"host": LOOPBACK, "port": port, "path": path}
            redis = _build_ioredis_options(address) | _sentinel_options(master_name, sentinels)
            config = {
                "redis": redis,
                "nodes": _build_endpoint_list(nodes) or None,
                **listener,
                "writes": writes,
            }
            with suppress(OSError):  # Node has exited; that is reported below
                self._process.stdin.write(json.encode(config) + b"\n")
                self._process.stdin.flush()
            bound_port = self._process.stdout.readline().strip()
            if not bound_port:
                self._process.wait()
                errors.seek(0)
                raise _startup_error(errors.read().decode(errors="replace"))
        self.url = f"http://{LOOPBACK}:{int(bound_port)}{path}/"

    def wait(self) -> None:
        """Wait until bull-board exits."""
        self._process.wait()

    def __exit__(self, *_error: object) -> None:
        self._process.terminate()
        self._process.wait()
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                with suppress(OSError):
                    pipe.close()


def _build_node_env(address: Address) -> dict[str, str]:
    """Build the Node.js environment, including any extra CA file.

    The TLS option `ca` would replace the system's certificate authorities instead of adding one.
    """
    ca = address.tls and address.tls.ca
    return {**os.environ, **({"NODE_EXTRA_CA_CERTS": str(Path(ca).absolute())} if ca else {})}


def _build_ioredis_options(address: Address) -> dict[str, object]:
    """Return the ioredis connection options for a server."""
    options: dict[str, object] = {"db": address.db}
    if port := system.parse_loopback_port(address.path):
        options |= {"host": system.LOOPBACK, "port": port}
    elif address.path:
        options["path"] = address.path
    else:
        options |= {"host": address.host, "port": address.port}
    if address.username:
        options["username"] = address.username
    if address.password is not None:
        options["password"] = address.current_password
    if address.tls is not None:
        files = {"cert": address.tls.cert, "key": address.tls.key}
        tls: dict[str, object] = {
            name: Path(file).read_text() for name, file in files.items() if file
        }
        if address.tls.server_name:
            tls["servername"] = address.tls.server_name
        if address.tls.insecure:
            tls["rejectUnauthorized"] = False
        options["tls"] = tls
    return options


def _build_endpoint_list(addresses: Sequence[Address]) -> list[dict[str, object]]:
    return [{"host": address.host, "port": address.port} for address in addresses]


def _sentinel_options(master_name: str, sentinels: Sequence[Address]) -> dict[str, object]:
    """Return the ioredis options for Sentinel mode, in which host and port are ignored."""
    if not sentinels:
        return {}
    connection = _build_ioredis_options(sentinels[0])
    names = {"username": "sentinelUsername", "password": "sentinelPassword", "tls": "sentinelTLS"}
    return {
        "sentinels": _build_endpoint_list(sentinels),
        "name": master_name,
        "failoverDetector": True,
        "enableTLSForSentinelMode": "tls" in connection,
        **{option: connection[name] for name, option in names.items() if name in connection},
    }


def _startup_error(errors: str) -> MachineError:
    lines = [line for line in errors.splitlines() if "Error" in line] or [
        "the process printed no error message"
    ]
    return MachineError(
        "machine.no_board",
        "bull-board did not start",
        why=lines[0],
        do="choose a different port with --port, or reinstall the packages:\n"
        f"  {shell_command(*INSTALL_COMMAND)}",
    )
