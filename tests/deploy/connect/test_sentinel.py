"""The connection that `sturdis connect` prints for Sentinel; the loads connect by the same."""

import os
import signal
import subprocess
import sys

import pytest

from sturdis.drill import ledger
from sturdis.drill.events import AddAcknowledged, JobProcessed
from sturdis.drill.load.plan import JobKind
from sturdis.model.replies import get_int_field
from tests.support import loads
from tests.support.running import sturdis
from tests.support.sentinels import deployment
from tests.support.servers import wait_until

SHORT = {"lock_duration": 5000, "stalled_interval": 1000, "most_stalls": 100, "settle": 60_000}


def wait_for_progress(log):
    """Return when both loads have jobs acknowledged and done after what happened until now."""
    for kind in (AddAcknowledged, JobProcessed):
        loads.wait_for_events(log, kind, loads.count_events(log, kind) + 100)


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("embedded")
def test_clients_survive_sentinel_loss_failover_and_full_restart(tmp_path):
    data = tmp_path / "data"
    log = tmp_path / "log"
    with deployment(data, "--server", "embedded") as deployed:
        by = {"sentinels": deployed.sentinels, **SHORT}
        node = loads.load(deployed.master, log, "node", **by)
        # Python adds half of a flow where a new master lacks a script; its parent then never runs.
        single = tuple(kind for kind in JobKind if kind is not JobKind.FLOW)
        python = loads.load(deployed.master, log, "python", mix=single, **by)
        with node as first, python as second:
            wait_for_progress(log)
            for sentinel in deployed.sentinels.addresses:
                server = deployed.info("server", deployed.with_password(sentinel))
                os.kill(get_int_field(server, "process_id"), signal.SIGKILL)
            deployed.signal(signal.SIGKILL)
            deployed.wait_for_promotion()
            wait_for_progress(log)
            assert deployed.up.stop() == 0
            with deployment(data) as restarted:
                wait_for_progress(log)
                for load in (first, second):
                    load.stop_adding()
                    load.wait_until_added(300)
                loads.drain(restarted.master)
                assert not ledger.find_lost_jobs(loads.account(restarted.master, log))


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_connection_of_a_running_deployment_shows_sentinels(tmp_path):
    with deployment(tmp_path / "data", "--server", "embedded") as deployed:
        output = sturdis("connect", "--variables", deployed.up.url).stdout
        assert f"REDIS_SENTINELS={deployed.sentinels}\n" in output
        assert f"REDIS_MASTER_NAME={deployed.sentinels.master_name}\n" in output
        assert deployed.password not in output


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_python_client_resends_a_command_after_failover(tmp_path):
    with deployment(tmp_path / "data", "--server", "embedded") as deployed:
        output = sturdis("connect", "--python", deployed.up.url).stdout
        program = f"{output.partition('async def process')[0]}{POP}"
        environ = os.environ | {"REDIS_PASSWORD": deployed.password}
        command = [sys.executable, "-c", program]
        with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE) as client:
            wait_until(lambda: deployed.info("clients")["blocked_clients"] == "1", "a client")
            deployed.signal(signal.SIGKILL)
            deployed.wait_for_promotion()
            wait_until(
                lambda: deployed.info("replication")["connected_slaves"] == "2",
                "the former master as a replica",
            )
            deployed.call("ZADD", "marker", 1, "job")
            assert client.communicate()[0] == b"('marker', 'job', 1.0)\n"


POP = """
async def pop():
    print(await connection().bzpopmin("marker"))

import asyncio
asyncio.run(pop())
"""
