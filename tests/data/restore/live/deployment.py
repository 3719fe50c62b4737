"""A server and its backup process, with all their files and output in one directory."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
from typing import Any, NamedTuple

from sturdis.access.local import clock
from tests.support import preloaded
from tests.support.bad_links import LatencyProxy
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

STOP_SECONDS = 10

FAST_SYNC = ("--repl-diskless-sync-delay", "0")

STOCK_SAVE_POINTS = ("--save", "3600", "1", "--save", "300", "100", "--save", "60", "10000")
"""The defaults of Redis, which `start_server` turns off."""

FIRST_BACKUP_EVENTS = ("archive-following", "archive-exported")

LOCAL_DIRECTORIES = ("HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME", "XDG_DATA_HOME", "TMPDIR")


class CommandResult(NamedTuple):
    exit_code: int
    values: dict[str, Any]


class Deployment:
    def __init__(self, stack, directory, backup_options, *, settings, has_proxy, delay_ms):
        self._settings = settings
        self._stack = stack
        self._backup_options = backup_options
        self._environment = {
            **os.environ,
            "HOME": str(directory),
            "XDG_STATE_HOME": str(directory),
            "RAILWAY_ENVIRONMENT_ID": "production",
        }
        self.directory = directory
        self.store = str(directory / "store")
        self.snapshot = directory / "server/dump.rdb"
        self.server = None
        self.backup = None
        self.start_server()
        self.standby = None
        self.proxy = stack.enter_context(LatencyProxy(self.server.port)) if has_proxy else None
        self.application_port = (self.proxy or self.server).port
        port = self.application_port
        if delay_ms:
            port = stack.enter_context(LatencyProxy(port, delay_ms)).port
        self.url = f"redis://{LOOPBACK}:{port}"

    def note(self, text):
        """Append to the transcript, which explains a failed run."""
        with (self.directory / "transcript.log").open("a") as transcript:
            print(clock.now_ms(), text, file=transcript)

    def start_server(self):
        """Start the server, on the same port as before."""
        self.server = self._launch(self.snapshot.parent, self.server.port if self.server else 0)

    def start_standby(self):
        """Start an empty server that no client knows yet."""
        self.standby = self._launch(self.directory / "standby", 0)

    def _launch(self, directory, port):
        binary = shutil.which("redis-server")
        server = start_server(directory, *self._settings, port=port, server=binary)
        return self._stack.enter_context(server)

    def stop_server(self, signal_number):
        self.server.process.send_signal(signal_number)
        self.server.process.wait()

    def start_backup(self, *, has_empty_disk=False):
        """Start the backup process. On an empty disk, only the platform's ID identifies it."""
        environment = self._environment
        if has_empty_disk:
            home = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
            path = self._stack.enter_context(home)
            environment = environment | dict.fromkeys(LOCAL_DIRECTORIES, path)
        arguments = ("archive", "run", self.url, self.store, "--json", *self._backup_options)
        with (self.directory / "backup.log").open("ab") as log:
            self.backup = preloaded.Process(
                arguments, stdout=log, stderr=log, env=environment, cwd=environment["HOME"]
            )
        self._stack.callback(_stop, self.backup)

    def stop_backup(self, signal_number):
        _stop(self.backup, signal_number)

    def backup_events(self, name):
        lines = (self.directory / "backup.log").read_text().split("\n")[:-1]
        events = [json.loads(line) for line in lines if line.startswith('{"event"')]
        return [event for event in events if event["event"] == name]

    def has_stored(self):
        """Return whether the backup process has logged its first snapshot or export."""
        return any(map(self.backup_events, FIRST_BACKUP_EVENTS))

    def start_command(self, *arguments):
        """Start a command in the background. Its output goes to the transcript."""
        self.note(f"$ sturdis {' '.join(arguments)}")
        with (self.directory / "transcript.log").open("ab") as log:
            process = preloaded.Process(
                arguments, stdout=log, stderr=log, env=self._environment, cwd=self.directory
            )
        self._stack.callback(process.kill)
        return process

    def sturdis(self, *arguments):
        self.note(f"$ sturdis {' '.join(arguments)}")
        result = sturdis(*arguments, "--json", env=self._environment, cwd=self.directory)
        values = json.loads(result.stdout or "{}")
        self.note(f"exit code {result.returncode}: {json.dumps(values)}\n{result.stderr}")
        return CommandResult(result.returncode, values)


def _stop(backup, signal_number=signal.SIGTERM):
    """Let the backup process end its temporary servers, unless that hangs."""
    backup.send_signal(signal_number)
    try:
        backup.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        backup.kill()
        backup.wait()
