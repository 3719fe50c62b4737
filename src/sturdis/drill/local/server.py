"""Kill a local server and wait for its supervisor (such as `sturdis up`) to restart it."""

import os
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from sturdis.access.local import clock, data_folder, folder_scan, server_registry
from sturdis.access.local.data_folder import LockHolder
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.reconnecting import ReconnectingConnection
from sturdis.drill import journal
from sturdis.drill.events import ServerKilled, ServerRecovered
from sturdis.errors import DrillError, SturdisError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.replies import Command, Reply


class SystemClock:
    """The local machine's wall clock."""

    def now(self) -> int:
        """Return the current Unix time in milliseconds."""
        return clock.now_ms()

    def wait(self, seconds: float) -> None:
        """Sleep for `seconds`."""
        clock.sleep(seconds)


CLOCK = SystemClock()

SAMPLE_COUNT = 500
"""Number of pipelined samples. Covers half a second, which is far longer than a kill takes."""

REPLY_TIMEOUT_SECONDS = 2.0
"""Timeout for the first sample. A server with a slow disk may reply late."""

SAMPLE_SCRIPT = """\
local info = redis.call('INFO', 'persistence')
return {
    info:match('aof_enabled:(%d)') or '',
    info:match('aof_delayed_fsync:(%d+)') or '',
    info:match('aof_pending_bio_fsync:(%d+)') or '',
    redis.call('TIME'),
}
"""


@dataclass(frozen=True)
class FsyncSample:
    """One sample of the server's fsync state. A field is None if it was not observed."""

    delayed: int | None = None
    """The value of `aof_delayed_fsync`."""
    pending: bool | None = None
    """Whether an fsync was queued or in progress."""
    late: int | None = None
    """The increase in `aof_delayed_fsync` since the first sample."""
    at: int | None = None
    """The server's Unix time in milliseconds, or None if unknown or the AOF is disabled."""


class FsyncMonitor(AbstractContextManager["FsyncMonitor"]):
    """Samples a server's fsync state about every millisecond, until the server dies."""

    def __init__(self, address: Address) -> None:
        self._conn: RedisConnection | None = None
        self._latest_sample = FsyncSample()
        commands: list[Command] = [("EVAL", SAMPLE_SCRIPT, 0), ("WAIT", 1, 1)]
        with suppress(SturdisError):
            self._conn = RedisConnection(address, reply_seconds=REPLY_TIMEOUT_SECONDS)
            self._conn.send(*commands * SAMPLE_COUNT)
            self._latest_sample = parse_fsync_sample(self._conn.receive())

    def read_last_sample(self) -> FsyncSample:
        """Return the last sample before the server was killed.

        The sample is empty if the server never replied, or if the samples ran out before the kill.
        """
        first = self._latest_sample.delayed
        last = self._drain_samples()
        if first is None or last.delayed is None:
            return last
        return replace(last, late=last.delayed - first)

    def _drain_samples(self) -> FsyncSample:
        if self._conn is None:
            return FsyncSample()
        try:
            for number in range(2 * SAMPLE_COUNT - 1):
                reply = self._conn.receive()
                if number % 2:
                    self._latest_sample = parse_fsync_sample(reply)
        except SturdisError:
            return self._latest_sample
        return FsyncSample()

    def __exit__(self, *_error: object) -> None:
        if self._conn is not None:
            self._conn.close()


def parse_fsync_sample(reply: Reply) -> FsyncSample:
    """Parse one sampled reply: AOF enabled, delayed fsyncs, pending fsyncs, and TIME.

    A server with the AOF off counts as having no delayed or pending fsync.
    """
    *fields, time_reply = reply if isinstance(reply, tuple) else (b"", b"", b"", None)
    enabled, delayed, pending = (
        field.decode() if isinstance(field, bytes) else "" for field in fields
    )
    if enabled == "0":
        return FsyncSample(0, pending=False)
    if not delayed or not pending:
        return FsyncSample()
    return FsyncSample(int(delayed), pending=pending != "0", at=_parse_time_ms(time_reply))


def _parse_time_ms(reply: Reply) -> int | None:
    """Convert a TIME reply to milliseconds."""
    match reply:
        case (bytes(seconds), bytes(microseconds)):
            return int(seconds) * 1000 + int(microseconds) // 1000
    return None


POLL_SECONDS = 0.02


class LocalServer(AbstractContextManager["LocalServer"]):
    """The local server at `address`. Closing this object leaves the server running.

    Args:
        address: The server's address.
        owned: Returns the server's current pid according to its supervisor, or None. INFO alone is
            not trusted: a server behind a tunnel or in a container would report a pid that belongs
            to an unrelated local process, which would then be killed.

    Raises:
        DrillError: `drill.not_served` if the server is unavailable, or
            `drill.not_ours` if a different server responds.
    """

    def __init__(self, address: Address, owned: Callable[[], int | None]) -> None:
        self._address = address
        self._get_supervised_pid = owned
        self._conn = ReconnectingConnection(address)
        self._start_time = ""
        self._answered_at = 0
        self.pid = 0
        """The server's last known PID."""
        try:
            self.wait_until_ready(0, POLL_SECONDS)
        except DrillError:
            self.close()
            raise

    def kill(self, number: int) -> ServerKilled:
        """Kill the server with SIGKILL, and return the event with its last fsync sample.

        Raises:
            DrillError: `drill.not_served` if the server had already exited, or
                `drill.not_ours` if its supervisor reports a different process.
        """
        if int(self.info().get("process_id", self.pid)) != self.pid:
            raise _server_unavailable_error(f"a different process responded before kill {number}")
        with FsyncMonitor(self._address) as monitor:
            killed_at = CLOCK.now()
            if journal.get_process_start_time(self.pid) != self._start_time:
                raise _server_unavailable_error(f"it exited unexpectedly before kill {number}")
            if self._get_supervised_pid() != self.pid:
                raise _unowned_server_error(self._address, self.pid)
            try:
                os.kill(self.pid, signal.SIGKILL)
            except ProcessLookupError as error:
                raise _server_unavailable_error(
                    f"it exited unexpectedly before kill {number}"
                ) from error
            sample = monitor.read_last_sample()
        return ServerKilled(
            at=killed_at,
            round=number,
            pid=self.pid,
            delayed_fsyncs=sample.delayed,
            fsync_pending=sample.pending,
            late_fsyncs=sample.late,
            fsyncs_seen_at=sample.at,
            answered_at=max(self._answered_at, sample.at or 0),
        )

    def close(self) -> None:
        self._conn.close()

    def __exit__(self, *_error: object) -> None:
        self.close()

    def info(self) -> Mapping[str, str]:
        """Return the INFO fields, or an empty mapping if the server does not respond."""
        try:
            (reply,) = self._conn.call_all([("INFO",)])
        except SturdisError:
            return {}
        self._answered_at = CLOCK.now()
        return replies.parse(reply.decode(errors="replace")) if isinstance(reply, bytes) else {}

    def wait_until_ready(self, number: int, seconds: float) -> ServerRecovered:
        """Wait until a new server process answers and has loaded its data.

        Raises:
            DrillError: `drill.not_served` on timeout, or `drill.not_ours` if the responding
                process was not started by the supervisor.
        """
        deadline = time.monotonic() + seconds
        while True:
            info = self.info()
            pid = int(info.get("process_id", self.pid))
            is_ready = pid != self.pid and info.get("loading") == "0"
            if (
                is_ready
                and self._get_supervised_pid() == pid
                and (start_time := journal.get_process_start_time(pid))
            ):
                self.pid = pid
                self._start_time = start_time
                return ServerRecovered(CLOCK.now(), number, pid)
            if time.monotonic() > deadline:
                if is_ready:
                    raise _unowned_server_error(self._address, pid)
                raise _server_unavailable_error(
                    f"it did not respond within {seconds:.0f}s after kill {number}"
                )
            CLOCK.wait(POLL_SECONDS)


def _server_unavailable_error(reason: str) -> DrillError:
    return DrillError(
        "drill.not_served",
        f"the server was not available for the drill: {reason}",
        why="the server must keep running until each kill, and a new process must respond to "
        "INFO afterward",
        do="check the server's log in its data directory",
    )


def _unowned_server_error(address: Address, pid: int) -> DrillError:
    return DrillError(
        "drill.not_ours",
        f"cannot verify that the drill is allowed to kill the server at {address}",
        why=f"it reports process ID {pid}, which is not the process that Sturdis started",
        do="check which server is listening there. To start a server that drills may kill:\n"
        f"  {DEFAULT_COMMANDS.sturdis('up', '--drills')}",
    )


def find_drill_server_pid(address: Address) -> int | None:
    """Return the PID of the server at `address` if this user started it with `--drills`.

    Return None if there is no such local server, or if the process is not listening on the port.
    The registry may be shared with another container, whose PIDs are not valid here.
    """
    for instance in server_registry.find():
        if instance.at.drills and address.points_to(instance.at.host, instance.at.port):
            pid = _read_server_pid(Path(instance.at.data))
            if pid is not None and folder_scan.is_listening(pid, instance.at.port):
                return pid
    return None


def _read_server_pid(data: Path) -> int | None:
    with suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode(
            (data / data_folder.LOCK_FILENAME).read_bytes(), type=LockHolder
        ).server
    return None
