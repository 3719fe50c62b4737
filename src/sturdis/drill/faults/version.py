"""Faults that start a different server version on the same data."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import ClassVar

from sturdis.access.local import binaries, data_folder
from sturdis.access.local.process import RUN_MODULE
from sturdis.drill import fault_options
from sturdis.drill.events import Event
from sturdis.drill.faults.rig_fault import LocalServerFault
from sturdis.drill.local.rig import server_unavailable_error
from sturdis.errors import DataError, DrillError
from sturdis.model import servers
from sturdis.model.servers import ServerBinary

UP_TIMEOUT_SECONDS = 60.0
"""Timeout for `sturdis up` to start or fail. It normally takes about a second."""

NEWER_DATA_ERROR_CODE = "data.newer_server"
"""The error code for data written by a newer server version."""

ERROR_CODE_PATTERN = re.compile(r"^error\[([a-z._]+)\]", re.MULTILINE)


class VersionFault(LocalServerFault):
    """Base class for faults that restart the server with a different binary."""

    options: fault_options.ServerUpgrade | fault_options.ServerDowngrade
    wanted: ClassVar[str]
    """Description of the required server, inserted into the "no server that ..." error."""
    old: ServerBinary
    other: ServerBinary

    def prepare(self) -> None:
        """Find a server binary to switch to.

        Raises:
            DrillError: `drill.lacking` if no suitable server is installed.
        """
        self.old = self.rig.server
        installed_servers = (offer.server for offer in binaries.iter_candidates(None, None))
        candidates = (
            [binaries.inspect(self.options.to)] if self.options.to else list(installed_servers)
        )
        suitable = [server for server in candidates if self.suits(server)]
        if not suitable:
            raise DrillError(
                "drill.lacking",
                f"no server found on this machine that {self.wanted} {self.old}",
                why=f"servers checked: {', '.join(sorted(set(map(str, candidates)))) or 'none'}",
                do="copy the drill's YAML file, and add `to: PATH` to the drill's fault, with "
                "the path of a suitable server binary in place of PATH",
            )
        self.other = max(
            suitable, key=lambda server: (server.product == self.old.product, server.version)
        )

    def suits(self, other: ServerBinary) -> bool:
        """Return whether `other` is a suitable server version for this drill."""
        raise NotImplementedError

    def stop(self) -> None:
        """Shut down the server cleanly, as in a normal upgrade."""
        self.rig.stop()
        self.down = True


class ServerUpgradeFault(VersionFault):
    """Upgrades the server, then rolls back if the old version can still read the data.

    `not_loaded` counts rounds where the newer server failed to load data that `sturdis up`
    considers compatible. `unmet` counts rounds where an unexpected server version responded.
    """

    options: fault_options.ServerUpgrade
    figures_from_zero = ("moved", "not_loaded", "unmet")
    wanted = "can read all data written by"

    def suits(self, other: ServerBinary) -> bool:
        """Return whether `other` is a different version that can load the current data."""
        same = (other.product, other.version[:2]) == (self.old.product, self.old.version[:2])
        return not same and servers.can_read(other, self.old)

    def inject(self, number: int) -> Sequence[Event]:
        """Stop the old server, and start the newer one on its data."""
        del number
        self.stop()
        try:
            self.rig.set_binary(self.other.path)
            served = self.rig.start()
        except (DataError, DrillError):
            self.counts["not_loaded"] += 1
            self.rig.kill_process_group()
            self.rig.set_binary(self.old.path)
            return ()
        self.down = False
        version = self.rig.info().get(f"{self.other.product}_version")
        self.counts["moved"] += 1
        self.counts["unmet"] += version != servers.format_version(self.other.version)
        return (served,)

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Switch back to the old server if it can still read the data."""
        events = super().undo(number, seconds)
        if self.rig.server == self.other and servers.can_read(self.old, self.other):
            self.stop()
            self.rig.set_binary(self.old.path)
            return (*events, *super().undo(number, seconds))
        return events


class ServerDowngradeFault(VersionFault):
    """An older server is started on data that it cannot read.

    The drill first runs `sturdis up` on a copy. It then starts the server on the original data with
    the version record deleted, so that only the startup AOF check protects it.

    `turned_away` counts starts rejected by the version check, `untold` counts starts that were not
    rejected, and `unmet` counts starts that failed for another reason. `changed_files` counts
    modified files.
    """

    options: fault_options.ServerDowngrade
    figures_from_zero = ("turned_away", "untold", "changed_files", "unmet")
    wanted = "cannot read all data written by"

    def suits(self, other: ServerBinary) -> bool:
        """Return whether `other` is unable to load the current server's data."""
        return not servers.can_read(other, self.old)

    def inject(self, number: int) -> Sequence[Event]:
        """Rewrite the AOF in the newer format, stop the server, and start the older version."""
        self.counts["unmet"] += bool(self.rig.to_heal_target().rewrite())
        self.stop()
        copy = self.rig.data.parent / f"asked-{number}"
        shutil.copytree(self.rig.data, copy)
        with self._track_file_changes(copy):
            self._record_outcome(run_up_command(self.other.path, copy))
        (self.rig.data / data_folder.RECORD_FILENAME).unlink()
        with self._track_file_changes(self.rig.data):
            self._record_outcome(self._start_older_server())
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Start the server that wrote the data."""
        if self.down:
            self.rig.set_binary(self.old.path)
        return super().undo(number, seconds)

    def _record_outcome(self, code: str) -> None:
        metric = {NEWER_DATA_ERROR_CODE: "turned_away", "": "untold"}.get(code, "unmet")
        self.counts[metric] += 1

    @contextmanager
    def _track_file_changes(self, folder: Path) -> Iterator[None]:
        before = snapshot_files(folder)
        yield
        self.counts["changed_files"] += len({path for path, _ in before ^ snapshot_files(folder)})

    def _start_older_server(self) -> str:
        """Start the older server; return the error code, or an empty string if it started."""
        try:
            self.rig.set_binary(self.other.path)
            self.rig.start(wait=False)
        except DataError as error:
            return error.code
        self.rig.kill_process_group()
        return ""


def run_up_command(server: str, data: Path) -> str:
    """Run `sturdis up` on a data directory; return its error code, or "" on success.

    Raises:
        DrillError: `drill.not_served` if the command times out.
    """
    command = [*RUN_MODULE, "sturdis", "up", "--data", str(data), "--server", server]
    command += ["--port", "0", "--metrics-port", "0", "--", sys.executable, "-c", ""]
    environ = {name: value for name, value in os.environ.items() if name != "STURDIS_SPEC"}
    try:
        result = subprocess.run(
            command,
            cwd=data.parent,
            env=environ,
            capture_output=True,
            text=True,
            check=False,
            timeout=UP_TIMEOUT_SECONDS,
        )
    except subprocess.TimeoutExpired as error:
        what = f"the local server neither started nor reported an error for {data}"
        raise server_unavailable_error(f"timed out after {UP_TIMEOUT_SECONDS:g}s", what) from error
    if code := ERROR_CODE_PATTERN.search(result.stderr):
        return code[1]
    return f"exit code {result.returncode}" if result.returncode else ""


def snapshot_files(folder: Path) -> set[tuple[str, bytes]]:
    """Return the path and content of each file in a data directory, except lock files."""
    locks = {data_folder.LOCK_FILENAME, data_folder.UP_LOCK_FILENAME}
    files = (path for path in folder.rglob("*") if path.is_file() and path.name not in locks)
    return {(str(path.relative_to(folder)), path.read_bytes()) for path in files}
