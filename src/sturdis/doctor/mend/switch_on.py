"""`doctor --append-only`: turn the append-only file on, and keep what the server replaces."""

import errno
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from sturdis import replies, servers
from sturdis.address import Address
from sturdis.commands import Commands
from sturdis.doctor.mend.append_only import (
    OldFile,
    SwitchOnFacts,
    SwitchOnPlan,
    switch_on_plan,
)
from sturdis.errors import DataError, TargetError
from sturdis.facts import Machine, NotVisible
from sturdis.local import files, machine, signals
from sturdis.local.survey import free_copy
from sturdis.precautions import may_empty, saving_first
from sturdis.redis import client, rewrite
from sturdis.redis.client import Link
from sturdis.repair import copies
from sturdis.replies import ErrorReply, Reply, text
from sturdis.verify.checks.server import FILE_NAMES
from sturdis.verify.checks.settings import wrote_snapshot
from sturdis.verify.neighbours import find_neighbours


@dataclass(frozen=True)
class SwitchedOn:
    """What was done."""

    facts: SwitchOnFacts
    kept: tuple[Path, ...]
    """Copies of what the server replaced."""
    seconds: float
    """0: it was on."""
    next: str
    """The command that says how it stays on."""
    nodes: "tuple[SwitchedOn, ...]" = ()
    """Of a Redis Cluster, the result on each node; `facts` are then those of the first."""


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
        target: Its name for people.
        commands: Commands for that server.
        agree: Called with the plan first; if it raises, nothing is changed.
        done: Called after each step.

    Raises:
        DataError: `data.locked`, `data.no_room`, `data.not_readable` or `data.not_writable`.
        TargetError: `target.files_elsewhere`, `target.not_allowed`, `target.rewrite_failed`; or it
            does not answer.
        AccessError: The server refuses the credentials.
    """
    server = _Server(address, target, commands)
    seen = server.look()
    plan = switch_on_plan(seen, commands)
    verify = commands.sturdis("verify")
    if plan is None:
        server.await_file(failures=0)
        return SwitchedOn(seen, (), 0.0, verify)
    agree(plan)
    start = time.monotonic()
    kept = tuple(_keep(seen, commands))
    for path in kept:
        done(f"kept      {path}")
    if not seen.has_more:
        server.save()
        done("saved     a snapshot")
    server.turn_on()
    return SwitchedOn(seen, kept, time.monotonic() - start, verify)


FAILURES = "aof_rewrites_consecutive_failures"
"""The server begins anew at once, and again, if its first rewrite fails."""


@dataclass(frozen=True)
class _Server:
    """A server whose append-only file is turned on."""

    address: Address
    target: str
    commands: Commands

    def look(self) -> SwitchOnFacts:
        with Link(self.address) as link:
            config = {}
            for name in ("appendonly", "dir", *FILE_NAMES):
                reply = self._allowed(link.call("CONFIG", "GET", name))
                if isinstance(reply, tuple) and reply:
                    config[name] = text(reply[1])
            info = self._info(link)
        if not servers.is_dragonfly(info) and not {"appendonly", "appendfilename", "dir"} <= {
            *config
        }:
            self._allowed(ErrorReply("CONFIG GET does not show where the server keeps its files"))
        if "appendonly" not in config:
            raise TargetError(
                "target.no_aof",
                f"{self.target} has no append-only file",
                why="it knows no such setting, as a Dragonfly",
                do=f"{self.commands.sturdis('verify')}    says what that costs",
            )
        place = Path(config["dir"], config.get("appenddirname", config["appendfilename"]))
        if config["appendonly"] == "yes":  # nothing is replaced, so its folder need not be visible
            return SwitchOnFacts(
                self.target, is_on=True, place=str(place), old=None, snapshot=None, free=None,
                data=replies.number(info, "used_memory_dataset"), keys=_keys(info),
            )  # fmt: skip
        here = machine.of_server(info, config)
        if isinstance(here, NotVisible):
            raise self._elsewhere(place, here)
        if isinstance(here.disk_free, NotVisible):
            raise self._elsewhere(place, here.disk_free)
        return self._facts(config, info, place, here)

    def _facts(
        self, config: dict[str, str], info: dict[str, str], place: Path, here: Machine
    ) -> SwitchOnFacts:
        again = self.commands.sturdis("doctor", "--append-only")
        try:
            old = _find(place)
            if isinstance(here.old_snapshot, NotVisible):
                raise PermissionError(errno.EPERM, here.old_snapshot.reason)
        except OSError as error:
            raise DataError(
                "data.not_readable",
                f"this user may not look into {place.parent}",
                why=f"{error.strerror}; what the server replaces there would be lost",
                do=f"as root or as the server's user: {again}",
            ) from error
        return SwitchOnFacts(
            self.target,
            is_on=False,
            place=str(place),
            data=replies.number(info, "used_memory_dataset"),
            old=old,
            snapshot=None if wrote_snapshot(info) else here.old_snapshot,
            keys=_keys(info),
            free=here.disk_free if isinstance(here.disk_free, int) else None,
            neighbours=find_neighbours(int(info["process_id"]), config, "", self.address),
        )

    def save(self) -> None:
        """Take a snapshot: a server that is killed before its file is whole loads that."""
        with Link(self.address) as link:
            while "in progress" in text(reply := link.call("BGSAVE")):
                self._await_save(link)
            if isinstance(reply, ErrorReply):
                raise self._not_written(reply.text)
            if self._await_save(link).get("rdb_last_bgsave_status") != "ok":
                raise self._not_written("BGSAVE failed; nothing was changed")

    def _await_save(self, link: Link) -> dict[str, str]:
        busy = {("rdb_bgsave_in_progress", "1"), ("aof_rewrite_in_progress", "1")}
        while busy & (info := self._info(link)).items():
            threading.Event().wait(rewrite.POLL_SECONDS)
        return info

    def turn_on(self) -> None:
        """Turn the file on, and off again if it does not get all data, or on Ctrl-C."""
        try:
            with Link(self.address) as link:
                failures = replies.number(self._info(link), FAILURES)
                reply = link.call("CONFIG", "SET", "appendonly", "yes")
                if isinstance(reply, ErrorReply):
                    raise self._not_written(reply.text)
            self.await_file(failures)
        except (KeyboardInterrupt, TargetError):
            with signals.deferred(), Link(self.address) as link:
                link.call("CONFIG", "SET", "appendonly", "no")
            raise

    def await_file(self, failures: int) -> None:
        """Wait until the file holds all data, or a further rewrite has failed."""
        with Link(self.address) as link:
            for info in rewrite.under_way(lambda: self._info(link)):
                # Redis 6.2 does not count failures; it schedules the next attempt after one.
                is_retried = FAILURES not in info and info.get("aof_rewrite_scheduled") == "1"
                if replies.number(info, FAILURES) > failures or (
                    is_retried and rewrite.failure(info)
                ):
                    break
            if why := rewrite.failure(self._info(link)):
                raise self._not_written(why)

    def _info(self, link: Link) -> dict[str, str]:
        return replies.parse(text(self._allowed(link.call("INFO"))))

    def _allowed(self, reply: Reply) -> Reply:
        return client.allowed(
            reply,
            f"{self.target} refuses a command that --append-only needs",
            do=saving_first(
                "use a user who may run INFO, CONFIG and BGSAVE\n"
                + may_empty("for a managed server, turn on persistence in its provider's console"),
                self.commands,
            ),
        )

    def _elsewhere(self, place: Path, here: NotVisible) -> TargetError:
        again = self.commands.sturdis("doctor", "--append-only")
        return TargetError(
            "target.files_elsewhere",
            f"{place.parent} of {self.target} cannot be seen from here",
            why=f"{here.reason}; if {place} is there from another time, the server replaces it",
            do=f"{self.commands.sturdis('verify')}    prints the steps for a server in a container "
            f"or elsewhere; or, on the server's machine: {again}",
        )

    def _not_written(self, why: str) -> TargetError:
        return TargetError(
            "target.rewrite_failed",
            f"{self.target} could not write all its data to the disk",
            why=f"{why}; its append-only file is as it was before",
            do="free disk space, or look into the server's log; then "
            + self.commands.sturdis("doctor", "--append-only"),
        )


def _keys(info: dict[str, str]) -> int:
    """Return the keys in the first database that has any."""
    found = {int(name[2:]): value for name, value in info.items() if re.fullmatch(r"db\d+", name)}
    return replies.number(replies.parts(found[min(found)]), "keys") if found else 0


def _find(place: Path) -> OldFile | None:
    """Return what is where a server begins its append-only file.

    Raises:
        OSError: This user may not look.
    """
    try:
        place.stat()
    except FileNotFoundError:
        return None
    parts = _parts(place)
    return OldFile(str(place), sum(path.stat().st_size for path in parts)) if parts else None


def _parts(place: Path) -> list[Path]:
    return [path for path in (place.iterdir() if place.is_dir() else (place,)) if path.is_file()]


def _keep(seen: SwitchOnFacts, commands: Commands) -> Iterator[Path]:
    """Copy what the server replaces; yield where to.

    Raises:
        DataError: `data.not_writable`.
    """
    try:
        if seen.old:
            yield _copy(Path(seen.old.path))
        if seen.snapshot:  # it is replaced as a whole, so a link is a copy
            keep = Path(seen.snapshot.copy)
            keep.hardlink_to(seen.snapshot.path)
            yield keep
    except OSError as error:
        again = commands.sturdis("doctor", "--append-only")
        raise DataError(
            "data.not_writable",
            f"no copy can be made in {Path(seen.place).parent}",
            why=f"{error.strerror}; nothing else was changed",
            do=f"make room there, or run it as the server's user: {again}",
        ) from error


def _copy(old: Path) -> Path:
    """Copy an append-only file to a free place beside it; the name comes last."""
    keep = Path(free_copy(str(old)))
    partial = keep.with_name(f"{keep.name}.partial")
    shutil.rmtree(partial, ignore_errors=True)  # of a run that was killed
    partial.mkdir(mode=0o700)
    try:
        for path in _parts(old):
            with path.open("rb") as reader:
                copies.copy_verified(reader, partial / path.name)
        copies.give_to_owner(old, partial, *partial.iterdir())
        files.sync_folder(partial)
        partial.rename(keep)
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    files.sync_folder(keep.parent)
    return keep
