"""Other servers on the machine are inspected without credentials."""

import json
import subprocess
from contextlib import contextmanager

import pytest
import redis

from sturdis.access.local import ports
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, is_responding, wait_until
from tests.support.watching import build_waiting_queue


@contextmanager
def run_server(directory, password):
    port = ports.free_port()
    command = ["redis-server", "--bind", LOOPBACK, "--port", str(port), "--requirepass", password]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: is_responding(port, process, "-NOAUTH"), "the server has started")
            url = f"redis://:{password}@{LOOPBACK}:{port}"
            with redis.Redis.from_url(url) as client:
                yield url, client
        finally:
            process.kill()


@pytest.mark.tier("redis-server")
@pytest.mark.tier("proc")
def test_neighbour_with_a_password_gets_only_ping_and_is_unknown(tmp_path):
    with (
        run_server(tmp_path, "first") as (url, server),
        run_server(tmp_path, "second") as (_url, neighbour),
    ):
        for command in build_waiting_queue("mails", 1):
            server.execute_command(*command)
        neighbour.config_resetstat()
        checks = json.loads(sturdis("verify", url, "--json").stdout)["checks"]
        commands = neighbour.info("commandstats")
    assert commands.keys() == {"cmdstat_config|resetstat", "cmdstat_ping"}
    assert {check["id"]: check["verdict"] for check in checks}["persistence.folder"] == "unknown"
