"""`doctor --append-only`: enables the AOF, after copying the files that this would overwrite."""

import errno
import re
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from sturdis.access.local import clock, files, machine, signals
from sturdis.access.local.folder_scan import free_copy
from sturdis.access.redis import client, rewrite
from sturdis.access.redis.client import Link
from sturdis.data.repair import copies
from sturdis.errors import DataError, TargetError
from sturdis.health.doctor.fixes.append_only import (
    OldFile,
    SwitchOnFacts,
    SwitchOnPlan,
    switch_on_plan,
)
from sturdis.health.verify.checks.server import FILE_NAMES
from sturdis.health.verify.checks.settings import wrote_snapshot
from sturdis.health.verify.neighbours import find_neighbours
from sturdis.model import replies, servers
from sturdis.model.address import Address
from sturdis.model.commands import Commands
from sturdis.model.facts import Machine, NotVisible
from sturdis.model.precautions import may_empty, saving_first
from sturdis.model.replies import ErrorReply, Reply, text


@dataclass(frozen=True)
class SwitchedOn:
    """The result of `--append-only`."""

    facts: SwitchOnFacts
    kept: tuple[Path, ...]
    """Backup copies of the files that the server overwrote."""
    seconds: float
    """Time taken to enable the AOF; 0 if it was already enabled."""
    next: str
    """The command to run next, which shows how to keep the AOF enabled after a restart."""
    nodes: "tuple[SwitchedOn, ...]" = ()
    """Per-node results for a Redis Cluster. `facts` then describes the first node."""


def switch_on(
    address: Address,
    target: str,
    commands: Commands,
    agree: Callable[[SwitchOnPlan], None],
    done: Callable[[str], None],
) -> SwitchedOn:
    """Turn the append-only file on, and wait until it holds all data.

    Args:
        address: The server.
        target: The server's name in messages.
        commands: Builds the command lines that messages suggest for that server.
        agree: Called with the plan first; if it raises, nothing is changed.
        done: Called after each step.

    Raises:
        DataError: `data.locked`, `data.no_room`, `data.not_readable` or `data.not_writable`.
        TargetError: `target.files_elsewhere`, `target.not_allowed`, `target.rewrite_failed`; or it
            does not answer.
        AccessError: The server refuses the credentials.
    """
    server = _Server(address, target, commands)
    facts = server.inspect()
    plan = switch_on_plan(facts, commands)
    verify = commands.sturdis("verify")
    if plan is None:
        server.wait_for_rewrite(failures=0)
        return SwitchedOn(facts, (), 0.0, verify)
    agree(plan)
    start = time.monotonic()
    backup_paths = tuple(_keep(facts, commands))
    for path in backup_paths:
        done(f"saved a copy of the old data as {path}")
    if not facts.snapshot_may_have_more_keys:
        server.save()
        done("saved a snapshot")
    server.enable()
    return SwitchedOn(facts, backup_paths, time.monotonic() - start, verify)


FAILURES = "aof_rewrites_consecutive_failures"
"""The INFO field that shows a failed first rewrite, which the server would retry for ever."""


@dataclass(frozen=True)
class _Server:
    """The server operations needed to enable the append-only file."""

    address: Address
    target: str
    commands: Commands

    def inspect(self) -> SwitchOnFacts:
        with Link(self.address) as conn:
            config = {}
            for name in ("appendonly", "dir", *FILE_NAMES):
                reply = self._check_reply(conn.call("CONFIG", "GET", name))
                if isinstance(reply, tuple) and reply:
                    config[name] = text(reply[1])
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
            return SwitchOnFacts(
                self.target, is_on=True, place=str(aof_path), old=None, snapshot=None, free=None,
                data=replies.number(info, "used_memory_dataset"), keys=_keys(info),
            )  # fmt: skip
        host = machine.of_server(info, config)
        if isinstance(host, NotVisible):
            raise self._inaccessible_dir_error(aof_path, host)
        if isinstance(host.disk_free, NotVisible):
            raise self._inaccessible_dir_error(aof_path, host.disk_free)
        return self._collect_facts(config, info, aof_path, host)

    def _collect_facts(
        self, config: dict[str, str], info: dict[str, str], aof_path: Path, host: Machine
    ) -> SwitchOnFacts:
        retry_command = self.commands.sturdis("doctor", "--append-only")
        try:
            old_aof = _find(aof_path)
            if isinstance(host.old_snapshot, NotVisible):
                raise PermissionError(errno.EPERM, host.old_snapshot.reason)
        except OSError as error:
            raise DataError(
                "data.not_readable",
                f"this user does not have permission to read {aof_path.parent}",
                why=f"{error.strerror}. Any files that the server overwrites there would be lost",
                do=f"run this command as root or as the server's user:\n  {retry_command}",
            ) from error
        return SwitchOnFacts(
            self.target,
            is_on=False,
            place=str(aof_path),
            data=replies.number(info, "used_memory_dataset"),
            old=old_aof,
            snapshot=None if wrote_snapshot(info) else host.old_snapshot,
            keys=_keys(info),
            free=host.disk_free if isinstance(host.disk_free, int) else None,
            neighbours=find_neighbours(int(info["process_id"]), config, "", self.address),
        )

    def save(self) -> None:
        """Run BGSAVE and wait, in case the server is killed before its AOF is complete."""
        with Link(self.address) as conn:
            while "in progress" in text(reply := conn.call("BGSAVE")):
                self._await_save(conn)
            if isinstance(reply, ErrorReply):
                raise self._write_failed_error(reply.text)
            if self._await_save(conn).get("rdb_last_bgsave_status") != "ok":
                raise self._write_failed_error("BGSAVE failed, so nothing was changed")

    def _await_save(self, conn: Link) -> dict[str, str]:
        busy = {("rdb_bgsave_in_progress", "1"), ("aof_rewrite_in_progress", "1")}
        while busy & (info := self._read_info(conn)).items():
            clock.sleep(rewrite.POLL_SECONDS)
        return info

    def enable(self) -> None:
        """Enable the AOF. Disable it again if the first rewrite fails, or on Ctrl-C."""
        try:
            with Link(self.address) as conn:
                failures = replies.number(self._read_info(conn), FAILURES)
                reply = conn.call("CONFIG", "SET", "appendonly", "yes")
                if isinstance(reply, ErrorReply):
                    raise self._write_failed_error(reply.text)
            self.wait_for_rewrite(failures)
        except (KeyboardInterrupt, TargetError):
            with signals.deferred(), Link(self.address) as conn:
                conn.call("CONFIG", "SET", "appendonly", "no")
            raise

    def wait_for_rewrite(self, failures: int) -> None:
        """Wait for the rewrite; raise if it fails. `failures` is the failure count before it."""
        with Link(self.address) as conn:
            for info in rewrite.under_way(lambda: self._read_info(conn)):
                # Redis 6.2 does not count failures; it schedules the next attempt after one.
                is_retried = FAILURES not in info and info.get("aof_rewrite_scheduled") == "1"
                if replies.number(info, FAILURES) > failures or (
                    is_retried and rewrite.failure(info)
                ):
                    break
            if why := rewrite.failure(self._read_info(conn)):
                raise self._write_failed_error(why)

    def _read_info(self, conn: Link) -> dict[str, str]:
        return replies.parse(text(self._check_reply(conn.call("INFO"))))

    def _check_reply(self, reply: Reply) -> Reply:
        return client.allowed(
            reply,
            f"{self.target} rejected a command that --append-only needs",
            do=saving_first(
                "connect as a user with permission to run INFO, CONFIG and BGSAVE\n"
                + may_empty(
                    "On a managed service, enable persistence in the provider's console instead"
                ),
                self.commands,
            ),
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

    def _write_failed_error(self, why: str) -> TargetError:
        return TargetError(
            "target.rewrite_failed",
            f"{self.target} could not write all its data to disk",
            why=f"{why}. Its append-only file is unchanged",
            do="free some disk space, or check the server's log. Then run:\n  "
            + self.commands.sturdis("doctor", "--append-only"),
        )


def _keys(info: dict[str, str]) -> int:
    """Return the number of keys in the first non-empty database."""
    by_db = {int(name[2:]): value for name, value in info.items() if re.fullmatch(r"db\d+", name)}
    return replies.number(replies.parts(by_db[min(by_db)]), "keys") if by_db else 0


def _find(aof_path: Path) -> OldFile | None:
    """Return the existing AOF at this path, or None.

    Raises:
        OSError: The path cannot be read.
    """
    try:
        aof_path.stat()
    except FileNotFoundError:
        return None
    parts = _parts(aof_path)
    return OldFile(str(aof_path), sum(path.stat().st_size for path in parts)) if parts else None


def _parts(aof_path: Path) -> list[Path]:
    return [
        path
        for path in (aof_path.iterdir() if aof_path.is_dir() else (aof_path,))
        if path.is_file()
    ]


def _keep(facts: SwitchOnFacts, commands: Commands) -> Iterator[Path]:
    """Copy the old AOF and RDB files, and yield the paths of the copies.

    Raises:
        DataError: `data.not_writable`.
    """
    try:
        if facts.old:
            yield _copy(Path(facts.old.path))
        if facts.snapshot:  # the server replaces it by a rename, so a hard link preserves it
            backup = Path(facts.snapshot.copy)
            backup.hardlink_to(facts.snapshot.path)
            yield backup
    except OSError as error:
        retry_command = commands.sturdis("doctor", "--append-only")
        raise DataError(
            "data.not_writable",
            f"cannot create a copy in {Path(facts.place).parent}",
            why=f"{error.strerror}. Nothing else was changed",
            do=f"free some space there, or run this command as the server's user:\n  {retry_command}",
        ) from error


def _copy(old_aof: Path) -> Path:
    """Atomically copy an AOF to an unused name in the same directory."""
    backup = Path(free_copy(str(old_aof)))
    partial = backup.with_name(f"{backup.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)  # left over from a killed run
    partial.mkdir(mode=0o700)
    try:
        for path in _parts(old_aof):
            with path.open("rb") as reader:
                copies.copy_verified(reader, partial / path.name)
        copies.give_to_owner(old_aof, partial, *partial.iterdir())
        files.sync_folder(partial)
        partial.rename(backup)
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    files.sync_folder(backup.parent)
    return backup
