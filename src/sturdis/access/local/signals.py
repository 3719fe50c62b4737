"""Termination signal handling."""

import contextlib
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from types import FrameType

from sturdis.access import system

_Handler = Callable[[int, FrameType | None], object] | int | None

STOP_SIGNALS = system.STOP_SIGNALS


@contextlib.contextmanager
def interrupt_on_signal() -> Iterator[None]:
    """Raise KeyboardInterrupt on SIGTERM and SIGHUP in the block, so cleanup code runs.

    `ignore` then protects the clean-up from further signals, until the block ends.
    """
    with _override_default_handlers(signal.default_int_handler):
        yield


@contextlib.contextmanager
def interrupt_once() -> Iterator[None]:
    """Like `interrupt_on_signal`, but ignore further signals while the block cleans up."""

    def handle(_number: int, _frame: FrameType | None) -> None:
        if not is_interrupt(sys.exception()):
            raise KeyboardInterrupt

    with _override_default_handlers(handle):
        yield


def is_interrupt(error: BaseException | None) -> bool:
    """Return whether an error is a KeyboardInterrupt or was raised while handling one."""
    if error is None or isinstance(error, KeyboardInterrupt):
        return error is not None
    return is_interrupt(error.__context__)


@contextlib.contextmanager
def suppress_signals() -> Iterator[None]:
    """Ignore termination signals within the block. Keep the block short."""
    with _preserve_handlers():
        ignore()
        yield


@contextlib.contextmanager
def defer_signals() -> Iterator[None]:
    """Defer signals until the block exits, then raise KeyboardInterrupt if any arrived.

    Unlike with `suppress_signals`, no signal is lost, and processes started in the block do not
    ignore them. In nested blocks, the outermost one raises.
    """
    # Some of them may be ignored, such as SIGINT in a background job.
    if any(isinstance(signal.getsignal(number), _SignalRecorder) for number in STOP_SIGNALS):
        yield
        return
    recorder = _SignalRecorder()
    try:
        with _preserve_handlers() as previous:
            for number, handler in previous.items():
                if handler is not signal.SIG_IGN:
                    signal.signal(number, recorder)
            yield
    finally:
        if recorder.heard:
            raise KeyboardInterrupt


@contextlib.contextmanager
def stop_on_signal(stop: threading.Event) -> Iterator[None]:
    """Set `stop` at the first signal in the block; a second one raises KeyboardInterrupt."""

    def handle(_number: int, _frame: FrameType | None) -> None:
        if stop.is_set():
            raise KeyboardInterrupt
        stop.set()

    with _preserve_handlers() as previous:
        for number, handler in previous.items():
            if handler is not signal.SIG_IGN:
                signal.signal(number, handle)
        yield


class _SignalRecorder:
    """A signal handler that only records that a signal was received."""

    def __init__(self) -> None:
        self.heard = False

    def __call__(self, _number: int, _frame: FrameType | None) -> None:
        self.heard = True


def ignore() -> None:
    """Ignore stop signals for the rest of the enclosing `interrupt_on_signal` block."""
    if threading.current_thread() is threading.main_thread():
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_IGN)


@contextlib.contextmanager
def _override_default_handlers(replacement: _Handler) -> Iterator[None]:
    """Temporarily install a handler for stop signals that still have their default handler."""
    with _preserve_handlers() as previous:
        for number, handler in previous.items():
            if handler in (signal.SIG_DFL, signal.default_int_handler):
                signal.signal(number, replacement)
        yield


@contextlib.contextmanager
def _preserve_handlers() -> Iterator[Mapping[signal.Signals, _Handler]]:
    """Yield the current signal handlers and restore them on exit.

    The mapping is empty outside the main thread, since only the main thread handles signals.
    """
    in_main = threading.current_thread() is threading.main_thread()
    previous = {number: signal.getsignal(number) for number in STOP_SIGNALS} if in_main else {}
    try:
        yield previous
    finally:
        for number, handler in previous.items():
            if handler is not None:  # None is a non-Python handler, which cannot be restored
                signal.signal(number, handler)


def in_foreground() -> bool:
    """Return whether the terminal sends Ctrl-C to this process group."""
    try:
        terminal = os.open(os.ctermid(), os.O_RDONLY | os.O_NOCTTY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    finally:
        os.close(terminal)
