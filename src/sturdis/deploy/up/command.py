"""Run a user-supplied command alongside the local server."""

import os
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence

from sturdis.access.local import process, signals
from sturdis.errors import CommandError


class UserCommand:
    """The user's command, which shares this program's terminal and process group.

    Args:
        words: The command and its arguments, or empty for no command.
        environ: Additional environment variables.
    """

    def __init__(self, words: Sequence[str], environ: Mapping[str, str]) -> None:
        self.words = words
        self._environ = environ
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, ended: Callable[[int], None]) -> None:
        """Start the command, and call `ended` with its exit code (negative if signaled).

        Raises:
            CommandError: `command.not_found`.
        """
        try:
            environ = {**os.environ, **self._environ}
            self._process = command = subprocess.Popen(self.words, env=environ)
        except OSError as error:
            raise CommandError(
                "command.not_found",
                f"cannot run the command {self.words[0]}",
                why=error.strerror or str(error),
                do="check that the command is executable and on PATH, or pass its full path",
            ) from error
        threading.Thread(target=lambda: ended(command.wait()), daemon=True).start()

    def forward_signal(self, number: int) -> None:
        """Forward a signal to the command, unless the terminal already delivered it."""
        if self._process is None or (number == signal.SIGINT and signals.in_foreground()):
            return
        self._process.send_signal(number)

    def close(self) -> None:
        """Send SIGTERM to the command, then SIGKILL if it does not exit in time."""
        if self._process is not None:
            process.stop_process(self._process)
