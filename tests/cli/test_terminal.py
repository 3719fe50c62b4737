"""What a report looks like on a terminal."""

import os
import pty
import re
import subprocess

import pytest

from tests.support.running import STURDIS
from tests.support.servers import start_server


def shown_on_a_terminal(*words: str, columns: int) -> str:
    leader, follower = pty.openpty()
    environ = {**os.environ, "COLUMNS": str(columns)}
    shown = b""
    with subprocess.Popen(
        [*STURDIS, *words], stdin=follower, stdout=follower, stderr=follower, env=environ
    ) as process:
        os.close(follower)
        try:
            while part := os.read(leader, 4096):
                shown += part
        except OSError:  # how Linux tells that the other side is closed
            pass
        assert process.wait() in {0, 1, 3}
    os.close(leader)
    return shown.decode()


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_doctor_shows_progress_and_wraps_its_report(tmp_path):
    with start_server(tmp_path) as server:
        url = f"redis://127.0.0.1:{server.port}"
        looking, _, report = shown_on_a_terminal("doctor", "-v", url, columns=60).rpartition(
            "\r\x1b[K"
        )
    assert "looking" in looking
    lines = re.sub(r"\x1b\[[0-9;]*m", "", report).splitlines()
    assert "persistence.appendonly" in report
    assert all(len(line) <= 60 for line in lines if "sturdis" not in line)
