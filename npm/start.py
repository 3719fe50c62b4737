"""What the launcher runs: the command line, which stops if the launcher is killed."""

import _thread
import os
import signal
import sys

from sturdis.__main__ import main

LAUNCHER = 3
"""File descriptor of a pipe whose other end only the launcher has."""


def stop_with_launcher() -> None:
    """Wait until the launcher is gone, and then stop as at its request."""
    os.read(LAUNCHER, 1)
    os.kill(os.getpid(), signal.SIGTERM)


if os.environ.pop("STURDIS_NOHUP", ""):
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as nohup did, before Node undid it

if sys.platform != "win32":
    os.set_inheritable(LAUNCHER, False)  # noqa: FBT003
    # The thread starts with all signals blocked, so that they go to the main thread.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    _thread.start_new_thread(stop_with_launcher, ())
    signal.pthread_sigmask(signal.SIG_SETMASK, before)

sys.argv[0] = "sturdis"
main()
