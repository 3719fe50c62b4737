"""`queues list --watch` ends when nobody reads its output."""

import subprocess

import pytest

from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, start_server


@pytest.mark.slow
def test_watch_ends_when_its_pipe_is_closed(tmp_path):
    with start_server(tmp_path / "data") as server:
        command = [*STURDIS, "queues", f"redis://{LOOPBACK}:{server.port}", "--watch", "--json"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
            try:
                assert process.stdout.readline().startswith(b"{")
                process.stdout.close()
                assert process.wait(60) == 0
            finally:
                process.kill()
