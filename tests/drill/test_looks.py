"""Polling of a server's fsync state continues until the server dies."""

import os
import signal
import time
from dataclasses import replace

import pytest

from sturdis.drill.local.server import FsyncMonitor, FsyncSample
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.mark.parametrize("appendonly", ["yes", "no"])
def test_reports_last_sample_before_a_kill(tmp_path, appendonly):
    with start_server(tmp_path, "--appendonly", appendonly) as server:
        began = time.time_ns() // 1_000_000
        looks = FsyncMonitor(Address(LOOPBACK, server.port))
        os.kill(server.process.pid, signal.SIGKILL)
        last = looks.read_last_sample()
    assert replace(last, at=None) == FsyncSample(0, pending=False, late=0)
    if appendonly == "no":
        assert last.at is None
    else:
        assert last.at is not None
        assert began <= last.at <= time.time_ns() // 1_000_000


def test_unresponsive_server_gives_no_sample(tmp_path):
    with start_server(tmp_path) as server:
        port = server.port
        server.process.kill()
        server.process.wait()
        assert FsyncMonitor(Address(LOOPBACK, port)).read_last_sample() == FsyncSample()
