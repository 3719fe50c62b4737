"""Interactive Redis prompt that keeps passwords out of its history."""

import contextlib
import os
import shlex
from collections.abc import Callable, Iterator, Sequence

import click

from sturdis.access import system
from sturdis.access.local import server_registry
from sturdis.access.redis.client import RedisConnection
from sturdis.cli.shared.output import Output
from sturdis.errors import SturdisError, UsageError
from sturdis.model.address import Address
from sturdis.model.replies import Reply

MAX_HISTORY_LINES = 1000
"""Maximum number of lines in the history file."""

SENSITIVE_KEYWORDS = (
    "auth", "auth2", "masterauth", "masteruser", "requirepass", "setuser", "tls-key-file-pass",
    "tls-client-key-file-pass", "primaryauth", "primaryuser", "auth-pass", "sentinel-pass",
)  # fmt: skip
"""Keywords that exclude a line from the history because it may contain a password."""

CommandSender = Callable[[RedisConnection, Sequence[str]], Reply]


def has_secret(line: str) -> bool:
    """Return whether a line may contain a password."""
    words = line.lower().replace('"', " ").replace("'", " ").split()
    return any(word in SENSITIVE_KEYWORDS for word in words)


class Prompt:
    """An interactive prompt that sends commands to a server and prints the replies.

    Args:
        output: Receives error messages.
        address: The server address.
        name: The server name shown in the prompt.
        send: Sends one command, then prints and returns the reply.
        connect: A connection factory, such as `RedisConnection`.

    Raises:
        SturdisError: The server cannot be reached.
    """

    def __init__(
        self,
        output: Output,
        address: Address,
        name: str,
        send: CommandSender,
        *,
        connect: Callable[..., RedisConnection] = RedisConnection,
    ) -> None:
        self._connect = connect
        self._output = output
        self._address = address
        self._name = name
        self._send = send
        self.selected_db: int | None = None
        """The database that was last selected at the prompt, if any."""
        self._queued: list[Sequence[str]] = []
        """The commands of the open transaction."""
        self._conn: RedisConnection | None = connect(address, reply_seconds=None)

    def __str__(self) -> str:
        db = f"[{self._address.db}]" if self._address.db else ""
        return f"{self._name.removesuffix(f'/{self._address.db}')}{db}>"

    def run(self) -> None:
        """Read commands until `exit`, Ctrl-D or Ctrl-C.

        During a command, Ctrl-C abandons only that command.
        """
        for line in _read_lines(self):
            try:
                self._execute(_split_command(line))
            except UsageError as error:
                self._output.error(error)
            except SturdisError as error:
                self._output.error(error)
                self._close()
            except KeyboardInterrupt:
                self._close()  # or the next command would get this one's reply
        self._close()

    def _execute(self, args: Sequence[str]) -> None:
        if self._conn is None:
            self._conn = self._connect(self._address, reply_seconds=None)
        reply = self._send(self._conn, args)
        self._track_database(args, reply)

    def _track_database(self, args: Sequence[str], reply: Reply) -> None:
        """Follow the connection's database. In a transaction, SELECT takes effect at EXEC."""
        name = args[0].lower()
        if reply == b"QUEUED":
            self._queued.append(args)
        elif name == "multi" and reply == b"OK":
            self._queued = []
        elif name == "exec" and isinstance(reply, tuple):
            for queued_args, queued_reply in zip([*self._queued], reply, strict=False):
                self._track_database(queued_args, queued_reply)
        elif name == "select" and reply == b"OK":
            self.selected_db = int(args[1])
        elif name == "reset" and reply == b"RESET":
            self.selected_db = 0
        self._address = self._address.with_db(self.selected_db)

    def _close(self) -> None:
        if self._conn is not None:
            self._conn.close()
        self._conn = None


def _split_command(line: str) -> list[str]:
    try:
        return shlex.split(line)
    except ValueError as error:
        raise UsageError(
            "usage", "cannot parse the command", why=str(error), do="add the missing closing quote"
        ) from error


def _read_lines(prompt: Prompt) -> Iterator[str]:
    """Yield non-empty input lines until the user exits."""
    with _open_history() as add_to_history:
        while True:
            try:
                raw_line: str = click.prompt(
                    str(prompt), default="", show_default=False, prompt_suffix=" "
                )
            except click.Abort:
                click.echo()  # end the prompt's line
                return
            line = raw_line.strip()
            if line.lower() in ("exit", "quit"):
                return
            if line:
                if not has_secret(line):
                    add_to_history(line)
                yield line


@contextlib.contextmanager
def _open_history() -> Iterator[Callable[[str], None]]:
    """Load the readline history, yield a function to append to it, and save it on exit."""
    try:
        import readline
    except ImportError:  # some Python builds lack readline
        yield lambda _line: None
        return
    readline.set_auto_history(False)
    path = None
    with contextlib.suppress(OSError):
        path = server_registry.state_folder() / "cli_history"
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        os.close(os.open(path, os.O_CREAT | os.O_RDONLY | system.NO_FOLLOW, 0o600))
        readline.read_history_file(path)
    try:
        yield readline.add_history
    finally:
        readline.set_history_length(MAX_HISTORY_LINES)
        if path is not None:
            with contextlib.suppress(OSError):
                readline.write_history_file(path)
