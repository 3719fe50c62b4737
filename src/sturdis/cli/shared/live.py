"""Show a spinner or progress bar on the last line of the terminal.

A thread redraws the line. All other output is written inside `suspend_display`, so the two never
collide.
"""

import contextlib
import os
import shutil
import sys
import threading
from collections.abc import Iterator

from sturdis.access import debug_log, system
from sturdis.access.local import clock
from sturdis.cli.shared import terminal
from sturdis.cli.shared.progress_step import ProgressStep
from sturdis.text.units import capitalize

FRAME_SECONDS = 0.1

INITIAL_DELAY_SECONDS = 0.2
"""Delay before showing progress, so that quick operations avoid importing rich."""


class _StatusLine:
    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.spinners: list[ProgressStep] = []
        """Stack of active `spinner` blocks. The innermost is shown when there is no step."""
        self.step: ProgressStep | None = None
        self.is_drawn = False
        self.has_thread = False

    def ensure_started(self) -> None:
        if self.has_thread:
            return
        # If the thread cannot be started, continue without showing progress.
        with contextlib.suppress(RuntimeError):
            system.start_without_signals(threading.Thread(target=self._animate, daemon=True))
            self.has_thread = True

    def erase(self) -> None:
        if self.is_drawn:
            self.is_drawn = False
            _write("\r\x1b[K")

    def _get_current_step(self) -> ProgressStep | None:
        return self.step or next(reversed(self.spinners), None)

    def _animate(self) -> None:
        delay = INITIAL_DELAY_SECONDS
        renderer = None
        while True:
            clock.sleep(delay)
            delay = FRAME_SECONDS
            with self.lock:
                step = self._get_current_step()
                if step is None:
                    self.has_thread = False
                    return
                if renderer is not None:
                    # A line that fills the terminal would wrap, and could not be overwritten.
                    frame = renderer.draw(step, _get_width() - 1)
                    self.is_drawn = True
                    _write(f"\r{frame}\x1b[K")
                    continue
            # Outside the lock: the main thread may print while it holds a module's import lock.
            from sturdis.cli.shared.frames import FrameRenderer

            renderer = FrameRenderer(sys.stderr)
            delay = 0


_line = _StatusLine()


def _get_width() -> int:
    """Return the terminal's width. shutil only asks stdout, which may be redirected."""
    columns = 0
    with contextlib.suppress(OSError, ValueError):
        columns = os.get_terminal_size(sys.stderr.fileno()).columns
    return shutil.get_terminal_size(fallback=(columns or terminal.DEFAULT_WIDTH, 0)).columns


def _write(text: str) -> None:
    # Unbuffered, so that this thread never holds the lock of `sys.stderr` when Python exits.
    with contextlib.suppress(OSError, ValueError):
        os.write(sys.stderr.fileno(), text.encode(sys.stderr.encoding, "replace"))


def is_available() -> bool:
    """Return whether stderr can show a live progress line.

    The line is disabled during debug logging, because log messages would run into it.
    """
    is_dumb = os.environ.get("TERM") == "dumb"
    return terminal.is_terminal(sys.stderr) and not is_dumb and not debug_log.is_enabled()


def show(step: ProgressStep) -> None:
    """Display a step until it is replaced, cleared or followed by other output."""
    if is_available():
        with _line.lock:
            _line.step = step
            _line.ensure_started()


def clear() -> None:
    """Remove the current step."""
    with _line.lock:
        _line.step = None
        _line.erase()


@contextlib.contextmanager
def spinner(text: str) -> Iterator[None]:
    """Show `text` with a spinner during the block, whenever no step is shown."""
    if not is_available():
        yield
        return
    with _line.lock:
        _line.spinners.append(ProgressStep(capitalize(text)))
        _line.step = None
        _line.ensure_started()
    try:
        yield
    finally:
        with _line.lock:
            _line.spinners.pop()
            clear()


@contextlib.contextmanager
def suspend_display() -> Iterator[None]:
    """Clear the line, and keep it clear while the block prints or prompts."""
    # Skip the lock if there is no progress line, so that a full pipe cannot block other threads.
    with _line.lock if is_available() else contextlib.nullcontext():
        clear()
        yield
