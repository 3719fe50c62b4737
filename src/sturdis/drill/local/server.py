"""A server on this machine that a drill kills, and something else, such as `up`, starts again."""

import os
import signal
import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from sturdis import replies
from sturdis.address import Address
from sturdis.drill import journal
from sturdis.drill.events import Killed, Served
from sturdis.errors import DrillError, SturdisError
from sturdis.invocation import sturdis
from sturdis.local import clock, data_folder, running, survey
from sturdis.local.data_folder import Holder
from sturdis.redis.client import Link
from sturdis.redis.reconnecting import ReconnectingLink
from sturdis.replies import Command, Reply


class SystemClock:
    """The clock of this machine."""

    def now(self) -> int:
        """Return the time in milliseconds since 1970."""
        return clock.now_ms()

    def wait(self, seconds: float) -> None:
        """Wait for so many seconds."""
        clock.sleep(seconds)


CLOCK = SystemClock()

SAMPLES = 500
"""Samples that are requested ahead: half a second of them, far longer than a kill takes."""

REPLY_SECONDS = 2.0
"""Longest wait for the first sample: a server that is behind on its disk answers late."""

SAMPLE = """\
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
    """A sample of the server's fsyncs; None: it was not seen."""

    delayed: int | None = None
    """`aof_delayed_fsync`."""
    pending: bool | None = None
    """Whether an fsync was under way, or about to be."""
    late: int | None = None
    """By how much `aof_delayed_fsync` rose since the first sample."""
    at: int | None = None
    """When it was taken (ms since 1970); None: no fsync could begin after it."""


class FsyncWatch(AbstractContextManager["FsyncWatch"]):
    """Samples the fsyncs of the server at `address`, from here on until it is dead."""

    def __init__(self, address: Address) -> None:
        self._link: Link | None = None
        self._seen = FsyncSample()
        commands: list[Command] = [("EVAL", SAMPLE, 0), ("WAIT", 1, 1)]
        with suppress(SturdisError):
            self._link = Link(address, reply_seconds=REPLY_SECONDS)
            self._link.send(*commands * SAMPLES)
            self._seen = fsync_sample(self._link.receive())

    def last(self) -> FsyncSample:
        """Return the last sample of a server that was killed meanwhile.

        It is empty if the server answered nothing, or everything before it was killed.
        """
        first, last = self._seen.delayed, self._last()
        if first is None or last.delayed is None:
            return last
        return replace(last, late=last.delayed - first)

    def _last(self) -> FsyncSample:
        if self._link is None:
            return FsyncSample()
        try:
            for number in range(2 * SAMPLES - 1):
                reply = self._link.receive()
                if number % 2:
                    self._seen = fsync_sample(reply)
        except SturdisError:
            return self._seen
        return FsyncSample()

    def __exit__(self, *_error: object) -> None:
        if self._link is not None:
            self._link.close()


def fsync_sample(reply: Reply) -> FsyncSample:
    """Read a sample. A server without an append-only file has no fsync that could be late."""
    *fields, at = reply if isinstance(reply, tuple) else (b"", b"", b"", None)
    enabled, delayed, pending = (
        field.decode() if isinstance(field, bytes) else "" for field in fields
    )
    if enabled == "0":
        return FsyncSample(0, pending=False)
    if not delayed or not pending:
        return FsyncSample()
    return FsyncSample(int(delayed), pending=pending != "0", at=_milliseconds(at))


def _milliseconds(reply: Reply) -> int | None:
    """Read the reply of TIME."""
    match reply:
        case (bytes(seconds), bytes(microseconds)):
            return int(seconds) * 1000 + int(microseconds) // 1000
    return None


POLL_SECONDS = 0.02


class LocalServer(AbstractContextManager["LocalServer"]):
    """The server that answers at `address`, a process of this machine; left alone at the end.

    Args:
        address: Where it answers.
        owned: Returns the process that whoever started the server says it is now, or None. INFO
            alone would let whatever answers there, through a tunnel or from a container, name a
            process of this machine, which is then killed.

    Raises:
        DrillError: `drill.not_served`: it does not serve now. `drill.not_ours`: another one does.
    """

    def __init__(self, address: Address, owned: Callable[[], int | None]) -> None:
        self._address = address
        self._owned = owned
        self._link = ReconnectingLink(address)
        self._started = ""
        self._answered_at = 0
        self.pid = 0
        """Its process, as last seen."""
        try:
            self.wait_until_served(0, POLL_SECONDS)
        except DrillError:
            self.close()
            raise

    def kill(self, number: int) -> Killed:
        """Kill its process with SIGKILL; return that with the last sample of its fsyncs.

        Raises:
            DrillError: `drill.not_served`: it had ended by itself. `drill.not_ours`: whoever
                started it no longer says that it is this process.
        """
        if int(self.info().get("process_id", self.pid)) != self.pid:
            raise _not_served(f"another process served before kill {number}")
        with FsyncWatch(self._address) as watch:
            at = CLOCK.now()
            if journal.started(self.pid) != self._started:
                raise _not_served(f"it had ended by itself before kill {number}")
            if self._owned() != self.pid:
                raise _not_ours(self._address, self.pid)
            try:
                os.kill(self.pid, signal.SIGKILL)
            except ProcessLookupError as error:
                raise _not_served(f"it had ended by itself before kill {number}") from error
            last = watch.last()
        return Killed(
            at, number, self.pid, last.delayed, last.pending,
            late_fsyncs=last.late, fsyncs_seen_at=last.at,
            answered_at=max(self._answered_at, last.at or 0),
        )  # fmt: skip

    def close(self) -> None:
        """Close the connection."""
        self._link.close()

    def __exit__(self, *_error: object) -> None:
        self.close()

    def info(self) -> Mapping[str, str]:
        """Return the fields of INFO; empty: the server does not answer."""
        try:
            (reply,) = self._link.call_all([("INFO",)])
        except SturdisError:
            return {}
        self._answered_at = CLOCK.now()
        return replies.parse(reply.decode(errors="replace")) if isinstance(reply, bytes) else {}

    def wait_until_served(self, number: int, seconds: float) -> Served:
        """Return when another process than before answers, and has loaded its data.

        Raises:
            DrillError: `drill.not_served`: none did within `seconds`. `drill.not_ours`: one did,
                and it is not the one that was started.
        """
        deadline = time.monotonic() + seconds
        while True:
            info = self.info()
            pid = int(info.get("process_id", self.pid))
            serves = pid != self.pid and info.get("loading") == "0"
            if serves and self._owned() == pid and (started := journal.started(pid)):
                self.pid, self._started = pid, started
                return Served(CLOCK.now(), number, pid)
            if time.monotonic() > deadline:
                if serves:
                    raise _not_ours(self._address, pid)
                raise _not_served(f"not within {seconds:.0f} s after kill {number}")
            CLOCK.wait(POLL_SECONDS)


def _not_served(when: str) -> DrillError:
    return DrillError(
        "drill.not_served",
        f"the server did not serve as the drill needs: {when}",
        why="another process must answer INFO after each kill, and none before it",
        do=f"read the server's log; `{sturdis()} up` keeps it in its data folder",
    )


def _not_ours(address: Address, pid: int) -> DrillError:
    return DrillError(
        "drill.not_ours",
        f"the server at {address} may not be the one that drills are allowed to kill",
        why=f"it reports process {pid}, which is not the one that was started here",
        do=f"check what answers there; {sturdis()} up --drills    starts one that drills may kill",
    )


def server_of_up(address: Address) -> int | None:
    """Return the process that serves `address` for an `up` of this user that allows drills.

    None: there is no such `up`, or its server does not listen there: the record may be shared with
    another container, whose process ids mean nothing here.
    """
    for up in running.find():
        if up.at.drills and address.reaches(up.at.host, up.at.port):
            pid = _last_server(Path(up.at.data))
            if pid is not None and survey.listens(pid, up.at.port):
                return pid
    return None


def _last_server(data: Path) -> int | None:
    with suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode((data / data_folder.LOCK).read_bytes(), type=Holder).server
    return None
