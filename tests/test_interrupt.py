"""Ctrl-C ends a command, whatever code it hits."""

import subprocess
import sys

import pytest

from tests.support.servers import WAIT_TIMEOUT_SECONDS

pytestmark = pytest.mark.pure

PROGRAM = """
import signal, sys, threading
from sturdis.access import system

class Finalized:
    def __del__(self):
        raise KeyboardInterrupt

signal.signal(signal.SIGINT, signal.default_int_handler)
sys.unraisablehook = system.reraise_lost_interrupt
try:
    Finalized()
    threading.Event().wait()
except KeyboardInterrupt:
    print("interrupted")
"""


def test_interrupt_in_a_finalizer_is_not_lost():
    output = subprocess.check_output(
        [sys.executable, "-c", PROGRAM], text=True, timeout=WAIT_TIMEOUT_SECONDS
    )
    assert output == "interrupted\n"
