"""One generated sequence in the real image. Only `.ci/image protect` runs this file."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cli.protect.production import Site, generate_steps
from tests.support.protecting import Instance

IMAGE_ROOT = os.environ["IMAGE_ROOT"]
IMAGE_CONFIG = json.loads(os.environ["IMAGE_CONFIG"])


class Container(Instance):
    """Runs as PID 1 and as the image's user. Only /tmp is writable."""

    def _build_command(self, *words):
        user, group = IMAGE_CONFIG["User"].split(":")
        return [
            "bwrap", "--unshare-pid", "--as-pid-1",
            "--ro-bind", IMAGE_ROOT, "/", "--proc", "/proc", "--dev", "/dev",
            "--bind", self.disk, "/tmp", "--chdir", IMAGE_CONFIG["WorkingDir"],  # noqa: S108
            "/usr/bin/setpriv", "--reuid", user, "--regid", group, "--clear-groups",
            "--inh-caps=-all", "--bounding-set=-all", *words,
        ]  # fmt: skip

    def _build_environ(self):
        return dict(entry.split("=", 1) for entry in IMAGE_CONFIG["Env"]) | self.variables

    def _start(self, log):
        self.disk.chmod(0o1777)
        return subprocess.Popen(
            self._build_command(*IMAGE_CONFIG["Entrypoint"], "protect"),
            env=self._build_environ(),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )

    def run_inside(self, line):
        return subprocess.run(
            self._build_command("sh", "-c", line),
            env=self._build_environ(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def stop(self):
        pid = self.process.pid  # bubblewrap does not forward signals
        os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signal.SIGTERM)
        assert self.process.wait(timeout=10) == 0, self.log
        assert "Traceback" not in self.log


@pytest.mark.timeout(600)
def test_survives_generated_sequence_with_read_only_root(tmp_path):
    with ExitStack() as stack:
        site = Site(tmp_path, stack, {}, instance_type=Container)
        site.run(generate_steps(seed=3, incidents=1))  # a flush and a redeployment
        result = site.instance.run_inside("id -u; touch /var/lib/sturdis/file")
        assert result.stdout == "65532\n"
        assert "Read-only file system" in result.stderr
