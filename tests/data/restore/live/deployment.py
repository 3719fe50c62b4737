"""A server and its backup process, with all their files and output in one directory."""

import json
import os
import shutil
import signal
import subprocess
from typing import Any, NamedTuple

from sturdis.access.local import clock
from tests.support import preloaded
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

STOP_SECONDS = 10


class Answer(NamedTuple):
    exit_code: int
    values: dict[str, Any]


class Deployment:
    def __init__(self, stack, directory, backup_options):
        self._stack = stack
        self._backup_options = backup_options
        self._environment = {**os.environ, "HOME": str(directory), "XDG_STATE_HOME": str(directory)}
        self.directory = directory
        self.store = str(directory / "store")
        self.snapshot = directory / "server/dump.rdb"
        self.server = None
        self.backup = None
        self.start_server()
        self.url = f"redis://{LOOPBACK}:{self.server.port}"

    def note(self, text):
        """Append to the transcript, which explains a failed run."""
        with (self.directory / "transcript.log").open("a") as transcript:
            print(clock.now_ms(), text, file=transcript)

    def start_server(self):
        """Start the server, on the same port as before."""
        server = start_server(
            self.snapshot.parent,
            *("--repl-diskless-sync-delay", "0"),
            port=self.server.port if self.server else 0,
            server=shutil.which("redis-server"),
        )
        self.server = self._stack.enter_context(server)

    def start_backup(self):
        arguments = ("archive", "run", self.url, self.store, "--json", *self._backup_options)
        with (self.directory / "backup.log").open("ab") as log:
            self.backup = preloaded.Process(
                arguments, stdout=log, stderr=log, env=self._environment, cwd=self.directory
            )
        self._stack.callback(_stop, self.backup)

    def kill_backup(self):
        self.backup.kill()
        self.backup.wait()

    def backup_events(self, name):
        lines = (self.directory / "backup.log").read_text().split("\n")[:-1]
        events = [json.loads(line) for line in lines if line.startswith('{"event"')]
        return [event for event in events if event["event"] == name]

    def sturdis(self, *arguments):
        self.note(f"$ sturdis {' '.join(arguments)}")
        answer = sturdis(*arguments, "--json", env=self._environment, cwd=self.directory)
        values = json.loads(answer.stdout or "{}")
        self.note(f"exit code {answer.returncode}: {json.dumps(values)}\n{answer.stderr}")
        return Answer(answer.returncode, values)


def _stop(backup):
    """Let the backup process end its temporary servers, unless that hangs."""
    backup.send_signal(signal.SIGTERM)
    try:
        backup.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        backup.kill()
        backup.wait()
