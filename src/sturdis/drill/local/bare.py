"""Plain servers and sentinels with no startup AOF check, supervisor or config file."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from sturdis.access.local import ports, process
from sturdis.access.local.process import ServerProcess
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import journal as journals
from sturdis.drill.journal import Journal
from sturdis.drill.undo import KillProcess
from sturdis.errors import SturdisError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.replies import ErrorReply, Reply


@dataclass(frozen=True)
class ProcessLauncher:
    """Starts helper processes under one directory, and kills them when its stack closes."""

    program: str
    """Path of the server binary."""
    folder: Path
    journal: Journal
    stack: ExitStack = field(default_factory=ExitStack)

    def start(self, command: Sequence[str], name: str) -> ServerProcess:
        """Start a process in the `name` subdirectory. It is killed when the stack closes.

        Raises:
            OSError: The process could not be started.
        """
        folder = self.folder / name
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "process.log").open("ab") as log:
            child = process.start(command, folder, log, ())
        step = self.journal.note(KillProcess(child.pid, journals.get_process_start_time(child.pid)))
        self.stack.callback(self.journal.mark_undone, step)
        self.stack.callback(child.wait)
        self.stack.callback(child.kill)
        return child


class BareServer:
    """A plain server or sentinel with its own folder and port.

    Args:
        workshop: Starts and stops the process.
        name: The name of the server's directory.
        settings: Command-line arguments other than the address and password.
        port: The port to listen on, or 0 to pick a free one.
        password: Used for both `requirepass` and `masterauth`.
    """

    def __init__(
        self,
        workshop: ProcessLauncher,
        name: str,
        *settings: str,
        port: int = 0,
        password: str | None = None,
    ) -> None:
        self.port = port or ports.free_port()
        self.address = Address(ports.LOOPBACK, self.port, password=password)
        bind_args = ["--bind", ports.LOOPBACK, "--port", str(self.port)]
        auth_args = ["--requirepass", password, "--masterauth", password] if password else []
        self._process = workshop.start([workshop.program, *settings, *bind_args, *auth_args], name)

    def is_responsive(self) -> bool:
        """Return whether the server answers PING, which implies that it has loaded its data."""
        try:
            return self.call("PING") == b"PONG"
        except SturdisError:
            return False

    def call(self, *words: str | int) -> Reply:
        """Send one command to the server and return its reply.

        Raises:
            SturdisError: The server is not responding.
        """
        with RedisConnection(self.address) as conn:
            return conn.call(*words)

    def is_command_rejected(self, *words: str | int) -> bool:
        """Send a command, and return whether the reply is an error."""
        return isinstance(self.call(*words), ErrorReply)

    def info(self, section: str) -> dict[str, str]:
        """Return a parsed INFO section."""
        return replies.parse(replies.as_text(self.call("INFO", section)))

    def keys(self) -> int:
        """Return the server's key count."""
        return replies.as_int(self.call("DBSIZE"))

    def stop(self) -> None:
        """Shut the server down gracefully, and wait until it has exited."""
        process.stop_process(self._process)

    def kill(self) -> None:
        """Kill the server with SIGKILL."""
        self._process.kill()
        self._process.wait()
