"""Tests for the interval between server probes."""

import os
import signal
import threading
from queue import SimpleQueue

import pytest

from sturdis.access.local import binaries, ports
from sturdis.deploy.up import host
from sturdis.deploy.up.supervisor import Event, ProbeReply, ProbeTimedOut
from tests.support.running import write_executable
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

EVERY = 0.2


class Stop(threading.Event):
    """Keeps how long each pause between two probes was to be."""

    def __init__(self) -> None:
        super().__init__()
        self.pauses: list[float | None] = []

    def wait(self, timeout: float | None = None) -> bool:
        self.pauses.append(timeout)
        return super().wait(timeout)


def test_unanswered_probes_keep_the_same_interval(tmp_path):
    conf = tmp_path / "redis.conf"
    conf.touch()
    events: SimpleQueue[Event] = SimpleQueue()
    stop = Stop()
    with_conf = write_executable(
        tmp_path / "server", f'exec {binaries.find_embedded()} {conf} "$@"'
    )
    with start_server(tmp_path / "data", server=with_conf) as server:
        address = ports.ProbeAddress(LOOPBACK, server.port, conf)
        arguments = (address, 1, EVERY, events.put, stop)
        watching = threading.Thread(target=host.run_probe_loop, args=arguments)
        watching.start()
        assert events.get() == ProbeReply(1, "+PONG")
        os.kill(server.process.pid, signal.SIGSTOP)
        while events.get() != ProbeTimedOut(1):
            pass
        assert [events.get() for _ in range(3)] == 3 * [ProbeTimedOut(1)]
        stop.set()
        watching.join()
    assert stop.pauses[-3:] == 3 * [0.0], "the wait for a reply counts"
