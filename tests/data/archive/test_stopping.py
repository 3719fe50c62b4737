"""A backup process that is told to stop exits without an error."""

import subprocess

import pytest

from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, start_server, wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]


def test_sigterm_before_the_first_snapshot_is_not_an_error(tmp_path):
    with start_server(tmp_path / "data", "--repl-diskless-sync-delay", "600") as server:
        address = f"redis://{LOOPBACK}:{server.port}"
        command = [*STURDIS, "archive", "run", str(tmp_path / "backup"), address]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
            try:
                wait_until(
                    lambda: server.info("replication")["connected_slaves"] == "1",
                    "the backup to request a snapshot",
                )
            finally:
                process.terminate()
            _, errors = process.communicate(timeout=WAIT_TIMEOUT_SECONDS)

    assert process.returncode == 0, errors
