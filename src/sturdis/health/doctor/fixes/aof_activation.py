"""`doctor --append-only`: enable the AOF after backing up any files it would overwrite."""

import errno
import re
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from sturdis.access.local import clock, files, machine, signals
from sturdis.access.local.folder_scan import find_unused_backup_path
from sturdis.access.redis import client, rewrite
from sturdis.access.redis.client import RedisConnection
from sturdis.data.repair import copies
from sturdis.errors import DataError, TargetError
from sturdis.health.doctor.fixes.append_only import (
    EnableAofFacts,
    EnableAofPlan,
    ExistingAof,
    plan_enable_aof,
)
from sturdis.health.verify.checks.server import FILENAME_SETTINGS
from sturdis.health.verify.checks.settings import has_written_snapshot
from sturdis.health.verify.neighbours import find_neighbours
from sturdis.model import replies, servers
from sturdis.model.address import Address
from sturdis.model.commands import Commands
from sturdis.model.facts import HostFacts, NotVisible
from sturdis.model.precautions import protect_steps
from sturdis.model.replies import ErrorReply, Reply, as_text
from sturdis.model.steps import make_step, render_steps


@dataclass(frozen=True)
class EnableAofResult:
    """The result of `--append-only`."""

    facts: EnableAofFacts
    kept: tuple[Path, ...]
    """Backup copies of the files that the server overwrote."""
    seconds: float
    """Time taken to enable the AOF, or 0 if it was already enabled."""
    next: str
    """The command to run next, which shows how to keep the AOF enabled after a restart."""
    nodes: "tuple[EnableAofResult, ...]" = ()
    """Per-node results for a Redis Cluster. `facts` then describes the first node."""


def enable_aof(
    address: Address,
    target: str,
    commands: Commands,
    confirm: Callable[[EnableAofPlan], None],
    on_step: Callable[[str], None],
) -> EnableAofResult:
    """Enable the AOF and wait until it contains the full dataset.

    Args:
        address: The server's address.
        target: The server's display name.
        commands: Builds suggested commands for the server.
        confirm: Called with the plan before any changes. Can raise to cancel.
        on_step: Called after each step.

    Raises:
        DataError: `data.locked`, `data.no_room`, `data.not_readable` or
            `data.not_writable`.
        TargetError: `target.files_elsewhere`, `target.not_allowed`,
            `target.rewrite_failed`, or the server is not responding.
        AccessError: Authentication failed.
    """
    server = _AofEnabler(address, target, commands)
    facts = server.inspect()
    plan = plan_enable_aof(facts, commands)
    verify = commands.sturdis("verify")
    if plan is None:
        server.wait_for_rewrite(failures=0)
        return EnableAofResult(facts, (), 0.0, verify)
    confirm(plan)
    start = time.monotonic()
    backup_paths = tuple(_back_up_old_files(facts, commands))
    for path in backup_paths:
        on_step(f"saved a copy of the old data as {path}")
    if facts.should_save_snapshot:
        server.save()
        on_step("saved a snapshot")
    server.enable()
    return EnableAofResult(facts, backup_paths, time.monotonic() - start, verify)


REWRITE_FAILURES_FIELD = "aof_rewrites_consecutive_failures"
"""INFO field used to detect a failed initial rewrite, which the server would retry forever."""


@dataclass(frozen=True)
class _AofEnabler:
    """The server operations needed to enable the append-only file."""

    address: Address
    target: str
    commands: Commands

    def inspect(self) -> EnableAofFacts:
        with RedisConnection(self.address) as conn:
            config = {}
            for name in ("appendonly", "dir", *FILENAME_SETTINGS):
                reply = self._check_reply(conn.call("CONFIG", "GET", name))
                if isinstance(reply, tuple) and reply:
                    config[name] = as_text(reply[1])
            info = self._read_info(conn)
        shows_paths = {"appendonly", "appendfilename", "dir"} <= config.keys()
        if not servers.is_dragonfly(info) and not shows_paths:
            self._check_reply(
                ErrorReply("CONFIG GET does not return the location of the server's files")
            )
        if "appendonly" not in config:
            raise TargetError(
                "target.no_aof",
                f"{self.target} does not support an append-only file",
                why="the server has no appendonly setting, which is the case with Dragonfly",
                do=f"check how much data a crash can lose:\n  {self.commands.sturdis('verify')}",
            )
        aof_path = Path(config["dir"], config.get("appenddirname", config["appendfilename"]))
        if config["appendonly"] == "yes":  # nothing is overwritten, so no file access is needed
            return EnableAofFacts(
                self.target,
                is_on=True,
                location=str(aof_path),
                old=None,
                snapshot=None,
                free=None,
                data=replies.get_int_field(info, "used_memory_dataset"),
                keys=_count_keys(info),
            )
        host = machine.inspect_server_host(info, config)
        if isinstance(host, NotVisible):
            raise self._inaccessible_dir_error(aof_path, host)
        if isinstance(host.disk_free, NotVisible):
            raise self._inaccessible_dir_error(aof_path, host.disk_free)
        return self._collect_facts(config, info, aof_path, host)

    def _collect_facts(
        self, config: dict[str, str], info: dict[str, str], aof_path: Path, host: HostFacts
    ) -> EnableAofFacts:
        retry_command = self.commands.sturdis("doctor", "--append-only")
        try:
            old_aof = _find_existing_aof(aof_path)
            if isinstance(host.old_snapshot, NotVisible):
                raise PermissionError(errno.EPERM, host.old_snapshot.reason)
        except OSError as error:
            raise DataError(
                "data.not_readable",
                f"this user does not have permission to read {aof_path.parent}",
                why=f"{error.strerror}. Any files that the server overwrites there would be lost",
                do=f"run this command as root or as the server's user:\n  {retry_command}",
            ) from error
        facts = EnableAofFacts(
            self.target,
            is_on=False,
            location=str(aof_path),
            data=replies.get_int_field(info, "used_memory_dataset"),
            old=old_aof,
            snapshot=host.old_snapshot,
            keys=_count_keys(info),
            free=host.disk_free if isinstance(host.disk_free, int) else None,
            neighbours=find_neighbours(int(info["process_id"]), config, ""),
            is_snapshot_own=has_written_snapshot(info),
        )
        # After a FLUSHDB or an eviction, the server's own snapshot is the only copy of some keys.
        if facts.is_snapshot_own and not facts.snapshot_may_have_more_keys:
            return replace(facts, snapshot=None)
        return facts

    def save(self) -> None:
        """Run BGSAVE and wait, in case the server is killed before its AOF is complete."""
        with RedisConnection(self.address) as conn:
            while "in progress" in as_text(reply := conn.call("BGSAVE")):
                self._await_save(conn)
            if isinstance(reply, ErrorReply):
                raise self._write_failed_error(reply.text)
            if self._await_save(conn).get("rdb_last_bgsave_status") != "ok":
                # With stop-writes-on-bgsave-error, the failed snapshot itself stops all writes.
                if as_text(conn.call("PING")).startswith("MISCONF"):
                    raise self._writes_stopped_error()
                raise self._write_failed_error("BGSAVE failed, so nothing was changed")

    def _await_save(self, conn: RedisConnection) -> dict[str, str]:
        busy = {("rdb_bgsave_in_progress", "1"), ("aof_rewrite_in_progress", "1")}
        while busy & (info := self._read_info(conn)).items():
            clock.sleep(rewrite.POLL_SECONDS)
        return info

    def enable(self) -> None:
        """Enable the AOF. Disable it again if the first rewrite fails, or on Ctrl-C."""
        try:
            with RedisConnection(self.address) as conn:
                failures = replies.get_int_field(self._read_info(conn), REWRITE_FAILURES_FIELD)
                reply = conn.call("CONFIG", "SET", "appendonly", "yes")
                if isinstance(reply, ErrorReply):
                    raise self._write_failed_error(reply.text)
            self.wait_for_rewrite(failures)
        except (KeyboardInterrupt, TargetError):
            with signals.defer_signals(), RedisConnection(self.address) as conn:
                conn.call("CONFIG", "SET", "appendonly", "no")
            raise

    def wait_for_rewrite(self, failures: int) -> None:
        """Wait for the rewrite and raise if it fails. `failures` is the previous failure count."""
        with RedisConnection(self.address) as conn:
            for info in rewrite.poll_rewrite(lambda: self._read_info(conn)):
                # Redis 6.2 does not count failures; it schedules the next attempt after one.
                is_retried = (
                    REWRITE_FAILURES_FIELD not in info and info.get("aof_rewrite_scheduled") == "1"
                )
                if replies.get_int_field(info, REWRITE_FAILURES_FIELD) > failures or (
                    is_retried and rewrite.get_rewrite_error(info)
                ):
                    break
            if why := rewrite.get_rewrite_error(self._read_info(conn)):
                raise self._write_failed_error(why)

    def _read_info(self, conn: RedisConnection) -> dict[str, str]:
        return replies.parse(as_text(self._check_reply(conn.call("INFO"))))

    def _check_reply(self, reply: Reply) -> Reply:
        steps = (
            "connect as a user with permission to run INFO, CONFIG and BGSAVE",
            make_step(
                "on a managed service, enable persistence in the provider's console instead",
                may_lose_data=True,
            ),
        )
        return client.require_allowed(
            reply,
            f"{self.target} rejected a command that --append-only needs",
            do=render_steps(protect_steps(steps, self.commands)),
        )

    def _inaccessible_dir_error(self, aof_path: Path, host: NotVisible) -> TargetError:
        retry_command = self.commands.sturdis("doctor", "--append-only")
        return TargetError(
            "target.files_elsewhere",
            f"cannot access the directory {aof_path.parent} of {self.target} from here",
            why=f"{host.reason}. If an old {aof_path} exists, the server will overwrite it",
            do="for a server in a container or on another machine, get the manual steps:\n"
            f"  {self.commands.sturdis('verify')}\n"
            "Or run this command on the server's machine:\n"
            f"  {retry_command}",
        )

    def _writes_stopped_error(self) -> TargetError:
        return TargetError(
            "target.rewrite_failed",
            f"{self.target} could not save a snapshot, and now refuses writes",
            why="BGSAVE failed, and stop-writes-on-bgsave-error is enabled. The data in memory is "
            "intact, and the append-only file is still off",
            do="free some disk space, or fix the error in the server's log. Then run:\n"
            f"  {self.commands.redis('bgsave')}\n"
            "Do not restart the server, because recent writes exist only in its memory",
        )

    def _write_failed_error(self, why: str) -> TargetError:
        return TargetError(
            "target.rewrite_failed",
            f"{self.target} could not write all its data to disk",
            why=f"{why}. Its append-only file is unchanged",
            do="free some disk space, or check the server's log. Then run:\n  "
            + self.commands.sturdis("doctor", "--append-only"),
        )


def _count_keys(info: dict[str, str]) -> int:
    """Return the number of keys in the first non-empty database."""
    by_db = {int(name[2:]): value for name, value in info.items() if re.fullmatch(r"db\d+", name)}
    return replies.get_int_field(replies.parse_subfields(by_db[min(by_db)]), "keys") if by_db else 0


def _find_existing_aof(aof_path: Path) -> ExistingAof | None:
    """Return the existing AOF at this path, or None.

    Raises:
        OSError: The path cannot be read.
    """
    try:
        aof_path.stat()
    except FileNotFoundError:
        return None
    parts = _list_aof_files(aof_path)
    return ExistingAof(str(aof_path), sum(path.stat().st_size for path in parts)) if parts else None


def _list_aof_files(aof_path: Path) -> list[Path]:
    return [
        path
        for path in (aof_path.iterdir() if aof_path.is_dir() else (aof_path,))
        if path.is_file()
    ]


def _back_up_old_files(facts: EnableAofFacts, commands: Commands) -> Iterator[Path]:
    """Copy the old AOF and RDB files, and yield the paths of the copies.

    Raises:
        DataError: `data.not_writable`.
    """
    try:
        if facts.old:
            yield _copy_aof(Path(facts.old.path))
        if facts.snapshot:  # the server replaces it by a rename, so a hard link preserves it
            backup = Path(facts.snapshot.copy)
            backup.hardlink_to(facts.snapshot.path)
            yield backup
    except OSError as error:
        retry_command = commands.sturdis("doctor", "--append-only")
        raise DataError(
            "data.not_writable",
            f"cannot create a copy in {Path(facts.location).parent}",
            why=f"{error.strerror}. Nothing else was changed",
            do="free some space there, or run this command as the server's "
            f"user:\n  {retry_command}",
        ) from error


def _copy_aof(old_aof: Path) -> Path:
    """Atomically copy an AOF to an unused name in the same directory."""
    backup = Path(find_unused_backup_path(str(old_aof)))
    partial = backup.with_name(f"{backup.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)  # left over from a killed run
    partial.mkdir(mode=0o700)
    try:
        for path in _list_aof_files(old_aof):
            with path.open("rb") as reader:
                copies.copy_verified(reader, partial / path.name)
        copies.copy_ownership(old_aof, partial, *partial.iterdir())
        files.sync_folder(partial)
        partial.rename(backup)
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    files.sync_folder(backup.parent)
    return backup
