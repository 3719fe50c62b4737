"""Run the installed Sturdis in an isolated working and home directory."""

import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

FREE_PORTS = ("--port", "0", "--metrics-port", "0")

EMBEDDED = ("--server", "embedded")

INHERITED = ("PATH", "LANG", "TMPDIR", "PYTHONPYCACHEPREFIX", "COVERAGE_PROCESS_CONFIG")


class Build:
    """Runs command lines in `folder`, where the state folder is `state`."""

    def __init__(self, folder):
        self.folder = Path(folder)
        self.environ = {name: os.environ[name] for name in INHERITED if name in os.environ} | {
            "HOME": str(folder),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "XDG_STATE_HOME": str(self.folder / "state"),
        }
        self._place = {"cwd": folder, "env": self.environ, "stdin": subprocess.DEVNULL}

    def _command(self, words):
        return [sys.executable, "-m", "sturdis", *map(str, words)]

    def _start(self, words, **streams):
        return subprocess.Popen(self._command(words), **streams, **self._place)

    def fail(self, *problems):
        raise AssertionError(*problems)

    def attempt(self, *args):
        return subprocess.run(
            self._command(args), capture_output=True, text=True, check=False, **self._place
        )

    def run(self, *args, statuses=(0,)):
        result = self.attempt(*args)
        if result.returncode not in statuses:
            self.fail(f"{args} exits with {result.returncode}: {result.stdout}{result.stderr}")
        return result

    def json(self, *args, statuses=(0,)):
        return json.loads(self.run(*args, "--json", statuses=statuses).stdout)

    def expect(self, name, value):
        """Note in `expected/` what a sample holds."""
        text = json.dumps(value, indent=1, ensure_ascii=False)
        (self.folder / f"expected/{name}.json").write_text(f"{text}\n")

    @contextlib.contextmanager
    def started(self, *args):
        """Run a command while the block runs."""
        with subprocess.Popen(self._command(args), **self._place) as process:
            try:
                yield process
            finally:
                process.terminate()

    @contextlib.contextmanager
    def up(self, *options):
        """Run `up` while the block runs, and yield the variables that it gives to a command."""
        waiting = ("--", "sh", "-c", "env; echo; exec sleep 3600")
        args = ("up", "--json", *FREE_PORTS, *options, *waiting)
        log_file = self.folder / "up.log"
        reading, writing = os.pipe()
        with log_file.open("w") as log, os.fdopen(reading) as output:
            process = self._start(args, stdout=writing, stderr=log)
            os.close(writing)
            try:
                printed = "".join(itertools.takewhile(str.strip, output))
                variables = dict(re.findall(r"(?m)^((?:REDIS|STURDIS)\w*)=(.*)", printed))
                if not variables:
                    self.fail(f"up {options} does not serve: {printed}{log_file.read_text()}")
                yield variables
            finally:
                process.send_signal(signal.SIGTERM)
                output.read()
                process.wait()
