"""The rendered stop.sh, with real servers and sentinels: a master hands over before it stops."""

import contextlib
import signal
import threading

import pytest

from sturdis.model.render import hand_over
from tests.support.pods import SPEC, running_pods, wait_until_settled
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier(name) for name in ("redis-server", "busybox", "dash")]


@contextlib.contextmanager
def starve_process(process):
    """Let a process run only for moments, as on a node that is short of CPU."""
    stopped = threading.Event()

    def starve():
        while not stopped.wait(0.05):
            process.send_signal(signal.SIGSTOP)
            stopped.wait(0.4)
            process.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=starve)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


@pytest.mark.slow
def test_only_a_master_hands_over_and_loses_no_write(tmp_path):
    with running_pods(SPEC, tmp_path) as pods:
        master = wait_until_settled(pods)
        successor = pods[(pods.index(master) + 1) % len(pods)]
        assert successor.run(hand_over.PRE_STOP_SCRIPT_NAME).returncode == 0
        assert wait_until_settled(pods) is master

        replies = []
        stopped = threading.Event()

        def write():
            while not stopped.wait(0.01):
                replies.append(master.call("INCR", "writes"))

        writer = threading.Thread(target=write)
        writer.start()
        try:
            wait_until(lambda: any(isinstance(reply, int) for reply in replies), "a write")
            with starve_process(successor.containers["sentinel.sh"]):
                result = master.run(hand_over.PRE_STOP_SCRIPT_NAME)
        finally:
            stopped.set()
            writer.join()
        assert result.returncode == 0, result.stderr
        assert wait_until_settled(pods) is successor
        acknowledged = max(reply for reply in replies if isinstance(reply, int))
        assert int(successor.call("GET", "writes")) >= acknowledged
