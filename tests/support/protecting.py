"""Runs `sturdis protect` as a platform does: from environment variables, with an empty disk."""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import tempfile
from pathlib import Path

from sturdis.access.local import ports
from tests.support.examining import HOST_FINDING_IDS
from tests.support.running import STURDIS, with_preloaded_sturdis
from tests.support.servers import LOOPBACK, wait_until

MACHINE_FINDING_IDS = (*sorted(HOST_FINDING_IDS),)
"""Findings that other tests on the same machine can cause."""


class Instance:
    """One deployment of `protect`. A process group stands in for its container."""

    def __init__(self, folder, variables):
        self.disk = Path(tempfile.mkdtemp(prefix="disk-", dir=folder))
        self.port = ports.free_port()
        self.variables = {
            "STURDIS_EVERY": "1s",
            "STURDIS_IGNORE": " ".join(MACHINE_FINDING_IDS),
            "STURDIS_LISTEN": f"{LOOPBACK}:{self.port}",
            **variables,
        }
        self._log = self.disk.with_suffix(".log")
        with self._log.open("wb") as log:
            self.process = self._start(log)

    def _start(self, log):
        return subprocess.Popen(
            [*STURDIS, "protect"],
            env={**os.environ, "HOME": str(self.disk), **self.variables},
            cwd=self.disk,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        self.kill()

    @property
    def log(self):
        return self._log.read_text()

    def run_inside(self, line):
        """Run a command line in the container."""
        environ = {**with_preloaded_sturdis(), "HOME": str(self.disk), **self.variables}
        return subprocess.run(
            ["sh", "-c", line],
            env=environ,
            cwd=self.disk,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def get(self, path, host=LOOPBACK, **headers):
        """Return the status and body of a request, or status 0 if nothing listens."""
        connection = http.client.HTTPConnection(host, self.port, timeout=60)
        with contextlib.closing(connection), contextlib.suppress(ConnectionError):
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
        return 0, ""

    def wait_for(self, condition, what, extra_seconds=0):
        def holds():
            assert self.process.poll() is None, self.log
            assert "Traceback" not in self.log
            return condition()

        try:
            wait_until(holds, what, every=0.3, seconds=120 + extra_seconds)
        except AssertionError as error:
            error.add_note(self.log)
            raise

    def wait_for_log(self, text):
        self.wait_for(lambda: text in self.log, f"the log says: {text}")

    def read_state(self):
        files = list(self.disk.rglob("state.json"))
        return json.loads(files[0].read_text()) if files else {}

    def wait_for_checks(self, count):
        """Wait until the watcher has finished this many more checks."""
        self.wait_for_log("Watching ")
        times = set()

        def has_checked():
            times.add(self.read_state().get("saved_at"))
            return len(times) > count

        self.wait_for(has_checked, f"{count} checks have run")

    def stop(self, *, has_bucket_failed=False):
        self.process.terminate()
        exit_code = self.process.wait()
        has_unstored_writes = has_bucket_failed and "may lack the last writes" in self.log
        assert exit_code == (19 if has_unstored_writes else 0), self.log
        assert "Traceback" not in self.log

    def kill(self):
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
