"""The test rig: a local server that a drill can kill and restart without delay.

It uses the same settings, startup AOF check and data directory as `sturdis up`. It has no
supervisor, which would back off after each kill (docs/decisions/supervision.md#restarts).
"""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from sturdis.access.local import aof_guard, binaries, conf_path, data_folder, ports, process
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import journal as journals
from sturdis.drill.events import ServerKilled, ServerRecovered
from sturdis.drill.journal import Journal
from sturdis.drill.local.server import CLOCK, LocalServer
from sturdis.drill.local.shim import Shim
from sturdis.drill.undo import KillProcess, RemoveCgroup, ResumeProcess, Unmount
from sturdis.errors import DrillError, SturdisError
from sturdis.health.doctor.fixes.heal import HealTarget
from sturdis.model import servers
from sturdis.model.address import Address
from sturdis.model.aof import guard, manifest
from sturdis.model.aof.scan import scan
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.render import redis_conf
from sturdis.model.replies import Reply
from sturdis.model.spec import Spec

if TYPE_CHECKING:
    from sturdis.access.local.process import ServerProcess
    from sturdis.model.aof.guard import GuardResult

CGROUP_ROOT = Path("/sys/fs/cgroup")

STARTUP_TIMEOUT_SECONDS = 60.0
"""How long to wait for the server to become ready."""

POLL_SECONDS = 0.01
"""Polling interval during server startup, which takes about 30 ms."""

LOG_TAIL_CHARS = 300
"""Number of characters from the end of the log to include in an error."""


@dataclass(frozen=True)
class RigConfig:
    """The configuration of a drill's server."""

    server: str | None = None
    """A path, a name on PATH, or `embedded`. None uses the same default as `sturdis up`."""
    guarded: bool = True
    """Whether to truncate an incomplete AOF write before each start, like `sturdis up`."""
    settings: Mapping[str, str] = field(default_factory=dict)
    """Overrides for the deployment's redis.conf, keyed by setting name."""
    preload: bool = False
    """Whether the server runs with the LD_PRELOAD shim that intercepts its system calls."""
    small_disk: int | None = None
    """Size in MiB of a tmpfs for the data, or None to use the run directory."""
    file_limit: int | None = None
    """Maximum number of open files for the server, including connections."""
    memory_limit: int | None = None
    """The server's cgroup memory limit in bytes, or None for no limit."""


class ServerRig(AbstractContextManager["ServerRig"]):
    """A server configured by `plan`, with its data in `folder`. It is killed on exit.

    Start, kill and close it from the same thread, because the kernel kills the server when the
    thread that started it exits.

    Args:
        plan: The server configuration.
        folder: The directory to create for the data and log, which is kept afterward.
        journal: Records an undo step before each change to the machine.

    Raises:
        ServerError: The server binary was not found.
        DrillError: `drill.lacking` if this machine does not support the configuration.
    """

    def __init__(self, plan: RigConfig, folder: Path, journal: Journal) -> None:
        self.plan = plan
        self.journal = journal
        self.guarded: list[GuardResult] = []
        """The result of each startup AOF check that modified the data."""
        self.cgroup: Path | None = None
        """The cgroup limiting the server's memory, or None if there is no limit."""
        self._process: ServerProcess | None = None
        self._process_step = 0
        self._round = 0
        self._client: LocalServer | None = None
        with ExitStack() as stack:
            self.data = self._set_up_resource_limits(folder / "data", stack)
            self._folder = stack.enter_context(
                contextlib.closing(data_folder.open_folder(self.data))
            )
            self._conf_path = conf_path.make_literal_path(self._folder.conf)
            stack.callback(conf_path.remove_link, self._folder.conf, self._conf_path)
            self.server = servers.choose_server(binaries.iter_candidates(plan.server, None)).server
            self.shim = Shim(folder / "shim", self.data) if plan.preload else None
            self.address = Address(ports.LOOPBACK, ports.free_port())
            self.configure()
            stack.callback(self._shut_down)
            self._stack = stack.pop_all()

    @property
    def pid(self) -> int:
        """The PID of the most recently started server."""
        if self._process is None:
            raise server_unavailable_error("it was never started")
        return self._process.pid

    def find_last_incremental_aof(self) -> Path:
        """Return the path of the server's last incremental AOF.

        Raises:
            DrillError: `drill.not_served` if there is no incremental AOF.
        """
        folder = self.data / guard.AOF_DIRNAME
        try:
            parsed = manifest.parse((folder / guard.MANIFEST_FILENAME).read_bytes())
            return folder / os.fsdecode(parsed.increments[-1].name)
        except (OSError, IndexError, manifest.ManifestError) as error:
            raise server_unavailable_error(
                f"cannot find its incremental AOF file ({error})"
            ) from error

    def set_binary(self, server: str) -> None:
        """Switch binaries for the next start, after the same version check as `sturdis up`.

        Raises:
            ServerError: The server binary was not found.
            DataError: `data.newer_server`.
        """
        candidate = servers.choose_server(binaries.iter_candidates(server, None)).server
        servers.require_readable_data(candidate, self._folder.load_record())
        self.server = candidate

    def configure(self, **settings: str) -> None:
        """Write redis.conf for the next start, with overrides from the plan and `settings`.

        Underscores in setting names are converted to hyphens.
        """
        setup = redis_conf.ServerSetup(str(self.data), ports.LOOPBACK, self.address.port)
        overrides = {name.replace("_", "-"): value for name, value in settings.items()}
        lines = (f"{name} {value}\n" for name, value in {**self.plan.settings, **overrides}.items())
        self._folder.write_conf(redis_conf.render_redis_conf(Spec(), setup) + "".join(lines))

    def start(self, *, wait: bool = True) -> ServerRecovered:
        """Check the AOF, start the server, and wait until it has loaded its data.

        With `wait=False`, return immediately. The server may still be loading, or may exit.

        Raises:
            DataError: The startup AOF check rejected the data.
            DrillError: `drill.not_served`, with the log tail, if the server exits or times
                out. `drill.cut_too_far` if the check removed intact data.
        """
        if self.plan.guarded:
            before = read_intact_aof_data(self.data / guard.AOF_DIRNAME)
            if result := aof_guard.check_and_repair(self._folder, self.server):
                self.guarded.append(result)
            require_aof_preserved(before)
        environ = self.shim.environ() if self.shim else {}
        if self.shim:
            self.shim.refresh_records(durable=False)
        limits = _build_command_prefix(self.cgroup, self.plan.file_limit, environ)
        command = [*limits, self.server.path, str(self._conf_path)]
        with self._folder.open_log(again=self._round > 0) as log:
            lock = self._folder.lock_for_server()
            self._process = process.start(command, self.data, log, [lock])
        step = KillProcess(self.pid, journals.get_process_start_time(self.pid))
        self._process_step = self.journal.note(step)
        return (
            self.wait_until_ready() if wait else ServerRecovered(CLOCK.now(), self._round, self.pid)
        )

    def wait_until_ready(self, seconds: float = STARTUP_TIMEOUT_SECONDS) -> ServerRecovered:
        """Wait until the most recently started server has loaded its data.

        Raises:
            DrillError: `drill.not_served`, including the tail of the server log.
        """
        deadline = time.monotonic() + seconds
        while not self._is_ready():
            if time.monotonic() > deadline:
                log_tail = self.read_log_tail()
                raise server_unavailable_error(
                    f"it did not respond within {seconds:.0f}s: {log_tail}", log_tail=log_tail
                )
            if (status := self._wait_for_exit(POLL_SECONDS)) is not None:
                log_tail = self.read_log_tail()
                raise server_unavailable_error(
                    f"it exited with code {status}: {log_tail}", log_tail=log_tail
                )
        ready_at = CLOCK.now()
        self._folder.save_record(binaries.build_server_record(self.server))
        if self._client is None:
            self._client = LocalServer(self.address, lambda: self.pid)
        elif self._client.pid != self.pid:
            self._client.wait_until_ready(self._round, seconds)
        return ServerRecovered(ready_at, self._round, self.pid)

    def kill(self, number: int) -> ServerKilled:
        """Simulate a container crash in round `number` by killing the server, then its children.

        Raises:
            DrillError: `drill.not_served` if the server had already exited.
        """
        if self._client is None:
            raise server_unavailable_error("it never responded")
        killed = self._client.kill(number)
        self._round = number
        self.kill_process_group()
        return killed

    def kill_process_group(self) -> None:
        """Kill the server and its children, without sampling its fsync state first."""
        if self._process is None:
            return
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self.journal.mark_undone(self._process_step)

    def stop(self) -> int:
        """Send SIGTERM so the server flushes its data and exits, and return the exit code."""
        if self._process is None:
            return 0
        self._process.terminate()
        status = self._process.wait()
        self.journal.mark_undone(self._process_step)
        return status

    def freeze(self) -> int:
        """Send SIGSTOP, and return the number of the undo step that resumes the server."""
        step = self.journal.note(ResumeProcess(self.pid, journals.get_process_start_time(self.pid)))
        os.kill(self.pid, signal.SIGSTOP)
        return step

    def call(self, *command: str | bytes | int) -> Reply:
        """Send one command and return its reply.

        Raises:
            TargetError: The server is not responding.
        """
        with RedisConnection(self.address) as conn:
            return conn.call(*command)

    def info(self) -> dict[str, str]:
        """Return the INFO fields, or an empty dict if the server does not respond."""
        return dict(self._client.info()) if self._client else {}

    def to_heal_target(self) -> HealTarget:
        """Return a `HealTarget` for checking or fixing rejected writes on this server."""
        return HealTarget(self.address, "the drill's server")

    def read_log_tail(self) -> str:
        """Return the tail of the server log as a single line."""
        try:
            words = self._folder.log.read_bytes().decode(errors="replace").split()
        except OSError as error:
            return str(error)
        return " ".join(words)[-LOG_TAIL_CHARS:]

    def __exit__(self, *_error: object) -> None:
        self._stack.close()

    def _set_up_resource_limits(self, data: Path, stack: ExitStack) -> Path:
        if self.plan.small_disk is not None:
            step = _mount_small_disk(data, self.plan.small_disk, self.journal)
            stack.callback(_unmount_small_disk, data, step, self.journal)
        if self.plan.memory_limit is not None:
            name = f"sturdis-drill-{os.getpid()}-{data.parent.name}"
            self.cgroup, step = _make_cgroup(name, self.plan.memory_limit, self.journal)
            stack.callback(self.journal.undo, step)
        return data

    def _is_ready(self) -> bool:
        address = ports.ProbeAddress(self.address.host, self.address.port, self._folder.conf)
        try:
            info = ports.server_info(address)
        except (OSError, ValueError):
            return False
        return info.get("process_id") == str(self.pid) and info.get("loading") == "0"

    def _wait_for_exit(self, seconds: float) -> int | None:
        if self._process is None:
            return None
        try:
            return self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            return None

    def _shut_down(self) -> None:
        if self._client is not None:
            self._client.close()
        with contextlib.suppress(SturdisError):
            self.kill_process_group()
        if self.shim is not None:
            self.shim.close()


def read_intact_aof_data(folder: Path) -> Mapping[Path, bytes]:
    """Return the content of each incremental AOF up to its first torn or damaged command."""
    contents = {path: path.read_bytes() for path in folder.glob("*.incr.aof")}
    return {path: content[: scan([content]).safe_end] for path, content in contents.items()}


def require_aof_preserved(before: Mapping[Path, bytes]) -> None:
    """Verify that the startup AOF check preserved all intact data in `before`.

    Raises:
        DrillError: `drill.cut_too_far`.
    """
    for path, intact_data in before.items():
        if not path.exists():  # The AOF check deletes files not in the manifest.
            continue
        content = path.read_bytes()
        if not content.startswith(intact_data):
            raise DrillError(
                "drill.cut_too_far",
                "the startup AOF check removed more than the incomplete write",
                why=f"{path.name} was intact up to byte {len(intact_data)}, but its size is now "
                f"{len(content)}",
                do=f"keep {path.parent.parent}, whose cut/ directory contains the removed bytes",
            )


def _mount_small_disk(path: Path, mebibytes: int, journal: Journal) -> int:
    """Mount a tmpfs at `path`, and return the number of the undo step that unmounts it.

    Raises:
        DrillError: `drill.lacking` if the user lacks permission to mount file systems.
    """
    path.mkdir(parents=True)
    step = journal.note(Unmount(str(path)))
    size = f"size={mebibytes}m,mode=0700"
    command = ["mount", "-t", "tmpfs", "-o", size, "sturdis-drill", str(path)]
    try:
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    except OSError as error:
        raise missing_capability_error("a small disk", error.strerror or str(error)) from error
    if result.returncode:
        raise missing_capability_error("a small disk", result.stderr.strip())
    return step


def _unmount_small_disk(path: Path, step: int, journal: Journal) -> None:
    """Unmount the tmpfs, leaving a best-effort copy of its contents at the same path.

    Raises:
        DrillError: `drill.not_undone`.
    """
    copy = path.with_name(f"{path.name}.kept")
    with contextlib.suppress(OSError, shutil.Error):
        shutil.copytree(path, copy, symlinks=True)
    journal.undo(step)
    with contextlib.suppress(OSError):
        path.rmdir()
        copy.rename(path)


def _make_cgroup(name: str, limit: int, journal: Journal) -> tuple[Path, int]:
    """Create a memory-limited cgroup and return its path and undo step number.

    Raises:
        DrillError: `drill.lacking` if cgroups are not available to this user.
    """
    root, setting = find_memory_controller()
    cgroup = root / name
    step = journal.note(RemoveCgroup(str(cgroup)))
    try:
        cgroup.mkdir()
        (cgroup / setting).write_text(str(limit), encoding="ascii")
    except OSError as error:
        raise missing_capability_error("a memory limit", error.strerror or str(error)) from error
    return cgroup, step


def find_memory_controller() -> tuple[Path, str]:
    """Return the root directory for memory cgroups and the name of the limit file."""
    if (CGROUP_ROOT / "cgroup.controllers").exists():
        return CGROUP_ROOT, "memory.max"
    return CGROUP_ROOT / "memory", "memory.limit_in_bytes"


def _build_command_prefix(
    cgroup: Path | None, file_limit: int | None, environ: Mapping[str, str]
) -> Sequence[str]:
    """Return the command prefix that applies these limits and environment variables.

    When running as root, drop CAP_SYS_RESOURCE so that the server cannot raise its own file limit.
    """
    args: list[str] = []
    if cgroup is not None:
        args += ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(cgroup / "cgroup.procs")]
    if file_limit is not None:
        if os.geteuid() == 0 and shutil.which("setpriv"):
            args += ["setpriv", "--bounding-set=-sys_resource", "--inh-caps=-sys_resource", "--"]
        args += ["prlimit", f"--nofile={file_limit}:{file_limit}", "--"]
    if environ:
        args += ["env", *(f"{name}={value}" for name, value in environ.items())]
    return args


def missing_capability_error(what: str, why: str) -> DrillError:
    """Return the error for a drill prerequisite that this machine does not meet."""
    return DrillError(
        "drill.lacking",
        f"cannot set up {what} for the drill on this machine",
        why=why,
        do=f"see which drills can run on this machine:\n  {DEFAULT_COMMANDS.sturdis('drill list')}",
    )


def server_unavailable_error(
    why: str, what: str = "the drill's server is not available", *, log_tail: str = ""
) -> DrillError:
    """Return the error for a server that is not in the state the drill requires."""
    return DrillError(
        "drill.not_served",
        what,
        why=why,
        server_text=log_tail,
        do="check the server's log, rig/data/server.log, in the run's directory",
    )
