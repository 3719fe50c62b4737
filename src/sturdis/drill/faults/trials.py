"""Starts servers on many copies of one AOF, each damaged differently.

Each copy has its own folder below `home`. Its server listens on a Unix socket there, and dies with
the thread that started it.

The guard is Sturdis' check of the AOF before each start. An increment is an incremental AOF file.
"""

import contextlib
import itertools
import shutil
import subprocess
import threading
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from sturdis.access.local import aof_guard, data_folder, process
from sturdis.access.local.clock import wait_for
from sturdis.access.redis.client import Link
from sturdis.drill.faults.rig_fault import RigFault, require
from sturdis.drill.journal import Journal
from sturdis.drill.load.plan import LoadPlan
from sturdis.drill.load.process import PYTHON, LoadProcess
from sturdis.drill.local.rig import Rig, not_served
from sturdis.drill.undo import RemoveFolder
from sturdis.errors import SturdisError, TargetError
from sturdis.model.address import Address
from sturdis.model.aof import guard
from sturdis.model.replies import ErrorReply, Reply
from sturdis.model.servers import Server

ENOUGH = 15_000
"""Minimum size in bytes of the generated incremental AOF: about 20 jobs."""

WRITTEN_WITHIN = 30.0
STARTED_WITHIN = 30.0
"""Seconds to wait for a server on a copy to answer."""

LOG_CHARACTERS = 400
"""Characters of the log's end to show in an error. The message about a damaged AOF has 200."""

AT_ONCE = 4
"""Servers that run at once: more gain nothing on two cores."""

FORKING = threading.Lock()
"""Held while starting a process, which shares all open files and their locks until its exec."""


@dataclass(frozen=True)
class WrittenFiles:
    """An AOF that a server wrote: its directory, and the content of its last incremental file."""

    server: Server
    folder: Path
    name: str
    """The increment's file name."""
    increment: bytes


def write(rig: Rig, folder: Path, last: str = "") -> WrittenFiles:
    """Let BullMQ add and process jobs on a rig's server, and return the resulting AOF.

    Args:
        rig: A running server that nobody else uses.
        folder: Where the load writes its log. It is created.
        last: A Lua script to run after all clients have disconnected; empty for none.

    Raises:
        DrillError: `drill.load_failed`, or `drill.not_served` if too little was written.
        TargetError: The server does not answer.
    """
    plan = LoadPlan(
        "python", str(folder), rig.address, ("torn",),
        rate=100.0, adds_at_once=3, jobs_at_once=2, longest_delay=50,
    )  # fmt: skip
    increment = rig.increment()
    with LoadProcess(PYTHON, plan) as load:
        require(lambda: increment.stat().st_size >= ENOUGH, WRITTEN_WITHIN, "BullMQ's writes")
        load.stop_adding()
        load.wait_until_added(WRITTEN_WITHIN)
        load.end()
    if last:
        rig.call("EVAL", last, 0)
    require(lambda: rig.info().get("aof_buffer_length") == "0", WRITTEN_WITHIN, "the last write")
    return WrittenFiles(rig.server, increment.parent, increment.name, increment.read_bytes())


class CopiesFault(RigFault):
    """A fault that is tried on copies of an AOF which BullMQ's load generated."""

    last_script: ClassVar[str] = ""
    """A Lua script that makes the last write to the AOF; empty for none."""
    home: Path
    written: WrittenFiles

    def prepare(self) -> None:
        """Generate the AOF."""
        self.home = short_folder(self.rig.journal)
        self.written = write(self.rig, self.home / "load", self.last_script)


def short_folder(journal: Journal) -> Path:
    """Make a folder with a path short enough for sockets in it; the journal removes it."""
    folder = Path("/tmp") / f"sturdis-{uuid.uuid4().hex[:8]}"  # noqa: S108  nobody can guess it
    journal.note(RemoveFolder(str(folder)))
    folder.mkdir(mode=0o700)
    return folder


class Trial(AbstractContextManager["Trial"]):
    """A temporary copy of an AOF, with different content in its last incremental file.

    Args:
        written: The AOF to copy.
        increment: The content for the copy's last incremental file.
        home: The parent folder. Its path must be short enough for a Unix socket.
        guarded: Whether the guard runs before each start.
    """

    def __init__(
        self, written: WrittenFiles, increment: bytes, home: Path, *, guarded: bool
    ) -> None:
        self.home = home / uuid.uuid4().hex[:8]
        self.data = self.home / "data"
        self._server = written.server
        self._guarded = guarded
        shutil.copytree(written.folder, self.data / guard.FOLDER)
        self.increment = self.data / guard.FOLDER / written.name
        self.increment.write_bytes(increment)

    def __exit__(self, *_error: object) -> None:
        shutil.rmtree(self.home)

    @contextlib.contextmanager
    def started(self) -> Iterator["TrialServer"]:
        """Start a server, after the guard if there is one; kill it when the block ends.

        Raises:
            DataError: The guard refuses the data.
            DrillError: `drill.not_served`: the server does.
        """
        if self._guarded:
            with FORKING, closing(data_folder.open_folder(self.data)) as folder:
                aof_guard.make_safe(folder, self._server)
        socket, log = self.home / "s", self.home / "log"
        settings = {
            "port": "0", "unixsocket": str(socket), "dir": str(self.data), "save": "",
            "appendonly": "yes", "appendfsync": "always", "enable-debug-command": "yes",
        }  # fmt: skip
        with FORKING, log.open("ab") as output:
            running = process.start(self.command(settings), self.data, output, ())
        try:
            server = TrialServer(running, Address("", path=str(socket)), log)
            server.wait_until_served()
            yield server
        finally:
            running.kill()
            running.wait()

    def command(self, settings: Mapping[str, str]) -> Sequence[str]:
        """Return the command that starts the server with these settings."""
        pairs = ((f"--{name}", value) for name, value in settings.items())
        return [self._server.path, *itertools.chain(*pairs)]


@dataclass(frozen=True)
class TrialServer:
    """A server that runs on a damaged copy of the data."""

    process: process.ServerProcess
    address: Address
    log: Path

    def call(self, *words: str | int) -> Reply:
        """Send one command and return its reply.

        Raises:
            TargetError: The server does not answer.
        """
        with Link(self.address) as link:
            return link.call(*words)

    def wait_until_served(self) -> None:
        """Wait until the server answers PING.

        Raises:
            DrillError: `drill.not_served`: it ended by itself, or does not serve.
        """
        decided = wait_for(lambda: self._serves() or self._has_ended(), STARTED_WITHIN)
        if not decided or self._has_ended():
            words = " ".join(self.log.read_text(errors="replace").split())
            raise not_served(
                words[-LOG_CHARACTERS:], "a server failed to start on a copy of the data"
            )

    def _serves(self) -> bool:
        try:
            return not isinstance(self.call("PING"), ErrorReply)
        except TargetError:
            return False

    def _has_ended(self) -> bool:
        try:
            self.process.wait(0)
        except subprocess.TimeoutExpired:
            return False
        return True


def failed(cuts: Sequence[int], trial: Callable[[int], bool]) -> list[int]:
    """Call `trial` for each truncation offset, in parallel; return those for which it is False.

    Raises:
        SturdisError: What a trial raised; the others are ended first.
    """
    with ThreadPoolExecutor(AT_ONCE) as pool:
        results = [pool.submit(trial, cut) for cut in cuts]
        try:
            return [cut for cut, result in zip(cuts, results, strict=True) if not result.result()]
        except SturdisError:
            pool.shutdown(cancel_futures=True)
            raise
