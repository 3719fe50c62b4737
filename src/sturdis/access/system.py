"""Portability layer for POSIX and Windows. See docs/decisions/program.md#windows.

Code that only connects to servers and writes files uses this module. Code that runs servers or
modifies their directories calls `require_posix` and then uses POSIX directly.
"""

import errno
import io
import os
import signal
import sys
from typing import TYPE_CHECKING

from sturdis.errors import MachineError
from sturdis.model.commands import DEFAULT_COMMANDS

if TYPE_CHECKING:
    import socket
    import threading

IS_POSIX = hasattr(os, "geteuid")

NO_FOLLOW: int = getattr(os, "O_NOFOLLOW", 0)
"""`os.open` flag that rejects symlinks. On Windows, ordinary users cannot create them."""

NO_WAIT: int = getattr(os, "O_NONBLOCK", 0)
"""The `os.open` flag that avoids blocking on a pipe with no writer."""

STOP_SIGNALS: tuple[signal.Signals, ...] = tuple(
    getattr(signal, name)
    for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGBREAK")
    if hasattr(signal, name)
)
"""Termination signals. SIGBREAK is Ctrl-Break on Windows."""

LOOPBACK = "127.0.0.1"

_INTERRUPT_POLL_SECONDS = 0.2
"""How often a wait on Windows checks for Ctrl-C."""


def require_posix(what: str) -> None:
    """Raise an error on Windows for operations that run a server or access its files.

    Raises:
        MachineError: `machine.unsupported`.
    """
    if not IS_POSIX:
        raise MachineError(
            "machine.unsupported",
            f"{what} requires Linux or macOS",
            why="it relies on POSIX processes, signals and file locks, which Windows does not have",
            do="install WSL with `wsl --install`, and run Sturdis there.\n"
            "To run Redis in Docker Desktop instead, generate a Compose file:\n"
            f"  {DEFAULT_COMMANDS.sturdis('render', '--as', 'compose')}",
        )


def user_id() -> int:
    """Return the effective UID, or 0 on Windows, where `st_uid` is 0 for every file."""
    return os.geteuid() if IS_POSIX else 0


def lock(descriptor: int, *, shared: bool = False) -> None:
    """Take a flock(2) without waiting.

    Raises:
        BlockingIOError: Another process holds the lock.
        MachineError: `machine.unsupported`.
    """
    require_posix("access to a server's data directory")
    import fcntl

    fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)


def hold_interrupts(*, held: bool) -> None:
    """Block or unblock SIGINT. On Windows this does nothing."""
    if IS_POSIX:
        signal.pthread_sigmask(signal.SIG_BLOCK if held else signal.SIG_UNBLOCK, {signal.SIGINT})


def start_without_signals(thread: "threading.Thread") -> None:
    """Start a thread that receives no signals, so that they still interrupt the main thread."""
    if not IS_POSIX:
        thread.start()
        return
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        thread.start()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def wait(event: "threading.Event", seconds: float) -> bool:
    """Wait like `Event.wait`, but let signal handlers run on Windows too."""
    while (
        not IS_POSIX
        and seconds > _INTERRUPT_POLL_SECONDS
        and not event.wait(_INTERRUPT_POLL_SECONDS)
    ):
        seconds -= _INTERRUPT_POLL_SECONDS
    return event.wait(seconds)


def reraise_lost_interrupt(unraisable: "sys.UnraisableHookArgs") -> None:
    """Raise Ctrl-C again if it hit a finalizer, where Python discards exceptions.

    This is a `sys.unraisablehook`.
    """
    if not issubclass(unraisable.exc_type, KeyboardInterrupt):
        sys.__unraisablehook__(unraisable)
        return
    import threading

    def interrupt() -> None:
        if sys.platform == "win32":
            signal.raise_signal(signal.SIGINT)
            return
        # A background job ignores SIGINT. Only a signal to the main thread ends its wait.
        is_ignored = signal.getsignal(signal.SIGINT) is signal.SIG_IGN
        number = signal.SIGTERM if is_ignored else signal.SIGINT
        signal.pthread_kill(threading.main_thread().ident or 0, number)

    timer = threading.Timer(0.05, interrupt)  # delay it so that it is not raised inside this hook
    timer.daemon = True
    timer.start()


def is_closed_pipe(error: OSError) -> bool:
    """Return whether a write failed because the reader closed the pipe."""
    return isinstance(error, BrokenPipeError) or (not IS_POSIX and error.errno == errno.EINVAL)


def prepare_streams() -> None:
    """On Windows, switch pipes to UTF-8 and enable console colors."""
    if IS_POSIX:
        return
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and not stream.isatty():
            # PowerShell may prefix piped input with a BOM.
            encoding = "utf-8-sig" if stream is sys.stdin else "utf-8"
            stream.reconfigure(encoding=encoding, errors="surrogateescape")
    if sys.platform == "win32":
        import ctypes
        import msvcrt

        console = ctypes.windll.kernel32
        mode = ctypes.c_ulong()
        escape_sequences = 0x4
        for stream in filter(None, (sys.stdout, sys.stderr)):
            handle = ctypes.c_void_p(msvcrt.get_osfhandle(stream.fileno()))
            if console.GetConsoleMode(handle, ctypes.byref(mode)):
                console.SetConsoleMode(handle, mode.value | escape_sequences)


def listen_at(path: str) -> "tuple[socket.socket, str]":
    """Listen on a Unix socket and return it with the path to pass to `connect_to`.

    Python has no Unix sockets on Windows, so a loopback port is used instead, as with `kubectl
    port-forward`. The path is then `127.0.0.1:PORT`.

    Raises:
        OSError: The socket could not be created or bound.
    """
    import socket

    if not IS_POSIX:
        listener = socket.create_server((LOOPBACK, 0))
        return listener, f"{LOOPBACK}:{listener.getsockname()[1]}"
    return socket.create_server(path, family=socket.AF_UNIX), path


def parse_loopback_port(path: str) -> int | None:
    """Return the TCP port from a Windows `listen_at` path, or None for a real path."""
    host, _colon, port = path.partition(":")
    return int(port) if not IS_POSIX and host == LOOPBACK and port.isdecimal() else None


def connect_to(path: str, timeout: float | None) -> "socket.socket":
    """Connect to a Unix socket, or on Windows to the TCP port that replaces it.

    Raises:
        OSError: The connection failed.
    """
    import socket

    if port := parse_loopback_port(path):
        return socket.create_connection((LOOPBACK, port), timeout)
    if not IS_POSIX:
        raise OSError(errno.EAFNOSUPPORT, "Python on Windows does not support Unix sockets")
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(timeout)
    try:
        sock.connect(path)
    except OSError:
        sock.close()
        raise
    return sock
