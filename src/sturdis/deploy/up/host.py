"""Manage the local server process and the optional user command."""

import contextlib
import math
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from queue import SimpleQueue
from types import FrameType, MappingProxyType

from msgspec.structs import replace

from sturdis.access.local import aof_guard, conf_path, data_folder, ports
from sturdis.access.local import process as local_process
from sturdis.access.local.data_folder import DataFolder, LockHolder
from sturdis.access.local.ports import (
    REPLY_TIMEOUT_SECONDS,
    ProbeAddress,
    ping,
    server_info,
    uses_config_file,
)
from sturdis.access.local.process import AdoptedProcess, ServerProcess
from sturdis.access.local.signals import STOP_SIGNALS
from sturdis.deploy.up import readback, snapshot
from sturdis.deploy.up.command import UserCommand
from sturdis.deploy.up.supervisor import (
    Action,
    CommandExited,
    Event,
    ExitedUnexpectedly,
    KillServer,
    LoadProgressEvent,
    Notice,
    ProbeReply,
    ProbeTimedOut,
    Recovered,
    ScheduleEvent,
    ServerExited,
    SignalCommand,
    StartUserCommand,
    StopRequested,
    StopServer,
)
from sturdis.errors import ServerError
from sturdis.model import liveness
from sturdis.model.aof.guard import GuardResult
from sturdis.model.liveness import PROBE_SECONDS
from sturdis.model.running_command import suggest_again
from sturdis.model.servers import ServerBinary

LOG_TAIL_LINES = 3
"""Number of lines to show from the end of the server log."""

LOG_TAIL_BYTES = 8192
"""Number of bytes to read from the end of the server log."""


class ServerRunner:
    """Runs one server on a data directory, along with an optional user command.

    The server runs in its own session, so Ctrl-C only reaches this process, which then shuts the
    server down cleanly. The command shares this process's terminal and process group.

    Args:
        server: The server binary.
        folder: The data directory. A server already using it is adopted on first start.
        address: The server's address.
        command: An optional user command to run alongside the server.
        environ: Additional environment variables for the command.
        every: Probe interval and timeout, in seconds.
        arguments: Additional server arguments.
        before_start: Called with the start count before each start, and returns any
            data repairs. Defaults to the startup AOF check.
    """

    def __init__(
        self,
        server: ServerBinary,
        folder: DataFolder,
        address: ports.ProbeAddress,
        command: Sequence[str] = (),
        environ: Mapping[str, str] = MappingProxyType({}),
        *,
        every: float = PROBE_SECONDS,
        arguments: Sequence[str] = (),
        before_start: Callable[[int], GuardResult | None] | None = None,
    ) -> None:
        self._server = server
        self._folder = folder
        self.address = address
        self.command = UserCommand(command, environ)
        self._probe_interval = every
        self._arguments = arguments
        self._before_start = before_start or self._run_aof_guard
        self.events: SimpleQueue[Event] = SimpleQueue()
        """Queue of server events, command events and stop requests."""
        self._process: ServerProcess | None = None
        self._exited_at = 0.0
        """Monotonic time of the server's last unexpected exit."""
        self.note = ""
        """Optional note about the data, shown when the server is ready."""
        self._stop_probing = threading.Event()
        self._conf_path = folder.conf
        self._mismatches: list[str] = []

    @property
    def data(self) -> str:
        """The data directory path."""
        return str(self._folder.path)

    def start_server(self, life: int) -> GuardResult | None:
        """Start the server and return any repairs made by the startup AOF check.

        PING replies and the server's exit are reported through `events`.

        Raises:
            ServerError: `server.missing`.
            DataError: The startup AOF check failed, another server locked the directory
                after an adopted server exited, or `data.newer_snapshot`.
        """
        self._stop_probing.set()  # Stops the probes of the previous start.
        self._stop_probing = threading.Event()
        self._mismatches = []
        orphan_pid = self._folder.left_behind
        adopted = AdoptedProcess(orphan_pid) if orphan_pid is not None and life == 1 else None
        repair_result = None if adopted else self._before_start(life)
        self._process = process = adopted or self._spawn_server(life)
        address = f"redis://{self.address.host}:{self.address.port}"
        self._folder.write_lock_holder(
            LockHolder(os.getpid(), process.pid, address, self.address.socket)
        )
        _start_thread(lambda: self.events.put(ServerExited(life, process.wait())))
        _start_thread(self._probe, process, life, self._stop_probing)
        return repair_result

    def _probe(self, process: ServerProcess, life: int, stop: threading.Event) -> None:
        def confirm_settings() -> bool:
            # An adopted server was checked earlier, and killing it could lose jobs.
            if isinstance(process, AdoptedProcess):
                return True
            mismatches = readback.find_mismatches(self.address)
            if mismatches and not stop.is_set():
                self._mismatches = mismatches
                stop.set()
                # SIGTERM could make it save over the data. The binary may be a wrapper script.
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            return mismatches == []

        run_probe_loop(
            self.address,
            life,
            self._probe_interval,
            self.events.put,
            stop,
            confirm=confirm_settings,
        )

    def wait_for_event(self) -> Event:
        """Return the next event.

        Raises:
            ServerError: `server.misconfigured` if the server was killed for its settings.
        """
        event = self.events.get()
        if isinstance(event, ServerExited) and self._mismatches:
            raise ServerError(
                "server.misconfigured",
                f"the server did not apply {self._folder.conf}, so it was stopped without saving",
                why=", and ".join(self._mismatches),
                do=f"check whether {self._server.path} is a script that overrides settings, or "
                f"specify another binary:\n  {suggest_again('up', '--server', 'PATH')}",
            )
        return event

    def _run_aof_guard(self, start_count: int) -> GuardResult | None:
        repair_result = aof_guard.check_and_repair(self._folder, self._server)
        if start_count == 1:
            self.note = snapshot.check_for_newer_data(self._folder, self._server)
        return repair_result

    def _spawn_server(self, start_count: int) -> ServerProcess:
        self._conf_path = conf_path.make_literal_path(self._folder.conf)
        # Without its config, a server that is stopped early would save over an existing snapshot.
        command = [self._server.path, str(self._conf_path), "--save", "", *self._arguments]
        try:
            with self._folder.open_log(again=start_count > 1) as log:
                return local_process.start(
                    command, self._folder.path, log, [self._folder.lock_for_server()]
                )
        except OSError as error:
            raise ServerError(
                "server.missing",
                f"cannot start {self._server.path}",
                why=error.strerror or str(error),
                do="specify a working Redis or Valkey binary:\n"
                f"  {suggest_again('up', '--server', 'PATH')}",
            ) from error

    def perform_action(self, action: Action) -> None:
        """Execute a supervisor action that has no user-visible output.

        Raises:
            CommandError: `command.not_found`.
        """
        match action:
            case StartUserCommand():
                self.command.start(lambda status: self.events.put(CommandExited(status)))
            case SignalCommand(signal=number):
                self.command.forward_signal(number)
            case StopServer():
                self._stop_probing.set()
                if self._process is not None:
                    self._process.terminate()
            case KillServer() if self._process is not None:
                self._process.kill()
            case ScheduleEvent(seconds=seconds, event=event):
                timer = threading.Timer(seconds, self.events.put, (event,))
                timer.daemon = True
                timer.start()

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal to the server if it is our child process and is still running."""
        if isinstance(self._process, subprocess.Popen):
            self._process.send_signal(number)

    def cpu_ticks(self) -> int | None:
        """Return the CPU time used by the server, or None if unknown."""
        return None if self._process is None else local_process.cpu_ticks(self._process.pid)

    def handle_signals(self) -> AbstractContextManager[None]:
        """Return a context manager that turns SIGINT, SIGTERM and SIGHUP into stop requests."""
        return handle_stop_signals(self.events.put)

    def enrich_notice(self, notice: Notice) -> Notice:
        """Add the server's log tail or downtime to a notice."""
        match notice:
            case ExitedUnexpectedly():
                self._exited_at = time.monotonic()
                return replace(notice, last_words=self.read_log_tail())
            case Recovered():
                return replace(notice, seconds=time.monotonic() - self._exited_at)
            case _:
                return notice

    def read_log_tail(self) -> str:
        """Return the last lines of the server's log."""
        lines = data_folder.read_log_tail(self._folder.path)[-LOG_TAIL_BYTES:].splitlines()
        return "\n".join([line for line in lines if line.strip()][-LOG_TAIL_LINES:])

    def close(self) -> None:
        """Send SIGTERM to all processes, then SIGKILL if they do not exit in time."""
        self.command.close()
        if self._process is not None:
            local_process.stop_process(self._process)
        self._stop_probing.set()
        conf_path.remove_link(self._folder.conf, self._conf_path)


def _start_thread(target: Callable[..., None], *args: object) -> None:
    threading.Thread(target=target, args=args, daemon=True).start()


MIN_PROBE_SECONDS = 0.01
"""Initial probe interval during startup, which takes about 30 ms."""


MAX_PROBE_SECONDS = 0.1
"""Maximum probe interval while a server loads a large dataset."""


ProbeCallback = Callable[[ProbeReply | ProbeTimedOut | LoadProgressEvent], None]


def run_probe_loop(
    address: ProbeAddress,
    life: int,
    every: float,
    emit: ProbeCallback,
    stop: threading.Event,
    *,
    confirm: Callable[[], bool] = lambda: True,
) -> None:
    """Probe the server with PING until `stop` is set. `life` is the server's start count.

    Probes are frequent until the server is ready. After that, `every` is both the probe interval
    and the reply timeout, in seconds. The server is not reported as ready until `confirm` passes.
    """
    delay = MIN_PROBE_SECONDS
    while not (ready := _probe_start(address, life, emit, confirm, stop)) and not stop.wait(delay):
        delay = min(delay * 1.1, MAX_PROBE_SECONDS)
    delay = every
    while ready and not stop.wait(delay):
        started_at = time.monotonic()
        try:
            emit(ProbeReply(life, ping(address, seconds=every)))
        except OSError:
            emit(ProbeTimedOut(life))
        delay = max(0.0, every - (time.monotonic() - started_at))


def _probe_start(
    address: ProbeAddress,
    start_count: int,
    emit: ProbeCallback,
    confirm: Callable[[], bool],
    stop: threading.Event,
) -> bool:
    """Probe a starting server once; return whether it is ready."""
    is_confirmed = confirm()
    try:
        reply = ping(address, seconds=REPLY_TIMEOUT_SECONDS)
        if not reply.startswith((*liveness.READY_REPLY_PREFIXES, liveness.LOADING_REPLY_PREFIX)):
            # The server may only just have begun to listen, and a wrong setting explains more.
            if is_confirmed or confirm() or not stop.is_set():
                emit(ProbeReply(start_count, reply))
            return False
        info = server_info(address)
    except (OSError, ValueError):
        return False
    if not is_confirmed or not uses_config_file(info, address.conf):
        return False
    if total := int(info.get("loading_total_bytes", 0)):
        emit(LoadProgressEvent(start_count, int(info.get("loading_loaded_bytes", 0)), total))
    emit(ProbeReply(start_count, reply))
    return liveness.is_ready_reply(reply)


SIGNAL_DEBOUNCE_SECONDS = 0.1
"""Window for ignoring duplicate signals. Shorter than a deliberate double Ctrl-C."""

SIGHUP_DEBOUNCE_SECONDS = 5.0
"""Window for ignoring duplicate SIGHUPs, since closing a terminal sends two."""


@contextlib.contextmanager
def handle_stop_signals(
    emit: Callable[[StopRequested], None], now: Callable[[], float] = time.monotonic
) -> Iterator[None]:
    """Emit `StopRequested` for SIGINT, SIGTERM and SIGHUP while the block runs.

    timeout(1) sends each signal both to its child and to the child's process group, so the same
    signal within `SIGNAL_DEBOUNCE_SECONDS` counts once.

    This is a no-op outside the main thread, since Python only handles signals in the main thread.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    last_received: dict[int, float] = {}

    def request_stop(number: int, _frame: FrameType | None) -> None:
        timestamp = now()
        window = SIGHUP_DEBOUNCE_SECONDS if number == signal.SIGHUP else SIGNAL_DEBOUNCE_SECONDS
        is_new = timestamp - last_received.get(number, -math.inf) > window
        last_received[number] = timestamp
        if is_new:
            emit(StopRequested(number))

    under_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    handled = [
        candidate for candidate in STOP_SIGNALS if not (under_nohup and candidate is signal.SIGHUP)
    ]
    previous_handlers = {number: signal.signal(number, request_stop) for number in handled}
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)
