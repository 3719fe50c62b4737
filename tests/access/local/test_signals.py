"""Handling of termination signals, and restoring the previous handlers."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from sturdis.access.local import signals


@pytest.fixture
def received_signals():
    """Install a custom SIGTERM handler, and yield the signals that it receives."""
    received: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda number, _frame: received.append(number))
    yield received
    signal.signal(signal.SIGTERM, before)


@pytest.mark.parametrize("number", signals.STOP_SIGNALS)
def test_handlers_are_restored_after_cleanup(number):
    before = signal.getsignal(number)
    with signals.interrupt_on_signal():
        signals.ignore()
        os.kill(os.getpid(), number)
    with signals.suppress_signals():
        os.kill(os.getpid(), number)
    assert signal.getsignal(number) == before


def test_keeps_custom_signal_handler(received_signals):
    with signals.interrupt_on_signal():
        os.kill(os.getpid(), signal.SIGTERM)
        signals.ignore()
        os.kill(os.getpid(), signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGTERM)
    assert received_signals == [signal.SIGTERM, signal.SIGTERM]


def test_termination_unwinds_like_ctrl_c():
    with pytest.raises(KeyboardInterrupt), signals.interrupt_on_signal():
        os.kill(os.getpid(), signal.SIGTERM)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_deferred_signal_is_raised_after_the_block(number):
    steps = []

    def signal_while_deferred() -> None:
        with signals.defer_signals():
            with signals.defer_signals():
                os.kill(os.getpid(), number)
                steps.append("inner")
            steps.append("outer")
        steps.append("after")

    with pytest.raises(KeyboardInterrupt):
        signal_while_deferred()
    assert steps == ["inner", "outer"]


def test_background_job_also_defers_a_signal_to_the_outermost_block():
    steps = []
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)  # as after `&` in a shell script
    try:
        with suppress(KeyboardInterrupt), signals.defer_signals():
            with signals.defer_signals():
                os.kill(os.getpid(), signal.SIGTERM)
            steps.append("outer")
    finally:
        signal.signal(signal.SIGINT, before)
    assert steps == ["outer"]


def test_child_started_while_deferring_still_receives_signals():
    script = "import signal; print(signal.getsignal(signal.SIGTERM) == signal.SIG_DFL)"
    with signals.defer_signals():
        result = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert result.stdout == b"True\n"


def test_deferring_without_signal_does_not_raise():
    before = signal.getsignal(signal.SIGINT)
    with signals.defer_signals():
        pass
    assert signal.getsignal(signal.SIGINT) == before
