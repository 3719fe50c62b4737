"""`repair`: look at a damaged folder, plan, prove the result on a server, ask, copy, swap."""

import os
from collections.abc import Callable
from pathlib import Path

from sturdis import servers
from sturdis.aof import guard
from sturdis.aof.copying import CopyProgress
from sturdis.errors import ServerError
from sturdis.local import binaries, signals
from sturdis.rdb import newer
from sturdis.repair.folder import FolderContents, RepairFolder
from sturdis.repair.plan import Plan, Repaired
from sturdis.repair.proof import Planner
from sturdis.repair.scratch_server import Scratch
from sturdis.servers import Server


def repair(
    data: Path,
    *,
    agree: Callable[[Plan], bool],
    dry_run: bool = False,
    server: str | None = None,
    keep: Path | None = None,
    tell: Callable[[CopyProgress], None] = lambda _step: None,
) -> Repaired:
    """Repair the append-only file of a data folder that no server uses.

    Args:
        data: The folder, which holds `appendonlydir/`.
        agree: Called with the plan, already proven, before anything is changed; False ends it.
        dry_run: End with the plan; the folder is only read, and `agree` is not called.
        server: The program to prove the result with; None: that of the folder, else one at hand
            that reads its base.
        keep: Where the whole folder is copied to first; None: `<data>.before-repair-<time>`.
        tell: Called with how far it has come.

    Raises:
        DataError: The folder cannot be repaired or changed; nothing was. `data.not_proven`: no
            server loads the result. `data.newer_server`: a newer server wrote its base.
        FormatError: `format.newer`.
        ServerError: There is no server to prove it with.
    """
    with signals.unwinding(), RepairFolder(data, keep) as folder:
        contents = folder.look()
        program = _server(server, contents, data)
        if not dry_run:
            folder.require_writable()
        with Scratch(program) as scratch:
            proven = Planner(folder, contents, scratch, tell).plan()
            if dry_run:
                return Repaired(proven.plan, done=False)
            if not proven.plan.is_needed:
                return Repaired(proven.plan, done=False, finished=_finish_earlier(folder))
            if not agree(proven.plan):
                return Repaired(proven.plan, done=False)
            folder.require_room(sum(path.stat().st_size for path in proven.new.values()))
            folder.hold()
            folder.settle()
            folder.copy_whole(tell)
            stay = {os.fsdecode(entry.name) for entry in proven.manifest.entries}
            folder.swap(proven.manifest.write(), stay, proven.new, tell)
            return Repaired(proven.plan, done=True)


def _finish_earlier(folder: RepairFolder) -> bool:
    """Finish an earlier repair where one was cut short, and return whether there was one."""
    if not folder.is_unsettled():
        return False
    folder.hold()
    return folder.settle()


def _server(asked: str | None, found: FolderContents, data: Path) -> Server:
    """Return the server that proves the result: it must read the base.

    Raises:
        ServerError: There is none, or not the one asked for.
        DataError: `data.newer_server`.
    """
    offers = binaries.offers(asked, found.record, data, or_compatible=True)
    if asked is None and found.record is None:
        offers = (
            offer
            for offer in list(offers)
            if found.format is None or servers.reads(offer.server, found.format)
        )
    try:
        server = servers.choose(offers).server
    except ServerError as error:
        if asked is None and found.record is None and (untested := _any_reader(found.format)):
            return untested
        if written := newer.by_format(found.format):
            raise guard.newer_base(str(data), written) from error
        raise ServerError(
            error.code,
            error.what,
            why=error.why + (f"; the base is {found.format}" if found.format else ""),
            do="sturdis repair DATA --server PATH, with the release that wrote it",
        ) from error
    servers.refuse_unreadable_base(server, found.format, "the folder")
    return server


def _any_reader(base: servers.Format | None) -> Server | None:
    """Return an installed server that reads a base, tested or not: the proof tests it anyway."""
    readers = (server for server in binaries.installed() if base and servers.reads(server, base))
    return next(readers, None)
