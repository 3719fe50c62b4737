"""`repair`: inspect a damaged folder, plan, test the result on a server, ask, back up, swap."""

import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from sturdis.access.local import binaries, signals
from sturdis.data.repair import original
from sturdis.data.repair.folder import FolderContents, RepairFolder
from sturdis.data.repair.plan import Plan, Repaired
from sturdis.data.repair.proof import Planner, ProvenPlan
from sturdis.data.shared.scratch_server import Scratch
from sturdis.errors import DataError, ServerError
from sturdis.model import servers
from sturdis.model.aof import guard
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.rdb import newer
from sturdis.model.servers import Server
from sturdis.text.invocation import sturdis


def repair(
    data: Path,
    *,
    agree: Callable[[Plan], bool],
    dry_run: bool = False,
    server: str | None = None,
    keep: Path | None = None,
    tell: Callable[[CopyProgress], None] = lambda _step: None,
    assume_database: int | None = None,
) -> Repaired:
    """Repair the append-only file of a data folder that no server uses.

    Args:
        data: The folder, which holds `appendonlydir/`.
        agree: Called with the tested plan before anything is changed; returns whether to continue.
        dry_run: Only plan; the folder is not changed, and `agree` is not called.
        server: The server binary that tests the result; None: the folder's last one, else an
            installed one that reads its base.
        keep: Where to back up the folder first; None: `<data>.before-repair-<time>`.
        tell: Progress callback.
        assume_database: The database for keys whose database the files no longer show. None
            leaves them out.

    Raises:
        DataError: The folder cannot be repaired or changed; nothing was. `data.not_proven`: no
            server loads the result. `data.newer_server`: a newer server wrote its base.
        FormatError: `format.newer`.
        ServerError: There is no server to test the result with.
    """
    with signals.unwinding(), RepairFolder(data, keep) as folder:
        contents = folder.look()
        program = _choose_server(server, contents, data)
        if not dry_run:
            folder.require_writable()
        with Scratch(program) as scratch:
            proven = Planner(folder, contents, scratch, tell, assume_database).plan()
            name = original.find(folder.path) if proven.plan.is_needed else ""
            repaired = original.rebuild(name, folder, proven, scratch) if name else None
            plan = replace(proven.plan, original=name, repairs_original=repaired is not None)
            if dry_run:
                return Repaired(plan, done=False)
            if not plan.is_needed:
                return Repaired(plan, done=False, finished=_finish_interrupted(folder))
            if not agree(plan):
                return Repaired(plan, done=False)
            _install(folder, proven, {name: repaired} if repaired else {}, tell)
            return Repaired(plan, done=True)


def _install(
    folder: RepairFolder,
    proven: ProvenPlan,
    originals: Mapping[str, Path],
    tell: Callable[[CopyProgress], None],
) -> None:
    """Back up the folder, and put the tested files in place."""
    new = (*proven.new.values(), *originals.values())
    folder.require_room(sum(path.stat().st_size for path in new))
    folder.hold()
    folder.settle()
    folder.copy_whole(tell)
    # These go first: after the swap, a second run would find nothing to repair.
    for name, path in originals.items():
        original.put(path, folder.path / name)
    stay = {os.fsdecode(entry.name) for entry in proven.manifest.entries}
    folder.swap(proven.manifest.write(), stay, proven.new, tell)


def _finish_interrupted(folder: RepairFolder) -> bool:
    """Clean up after an interrupted repair, and return whether its new files are in place."""
    if not folder.is_unsettled():
        return False
    folder.hold()
    return folder.settle()


def _choose_server(requested: str | None, contents: FolderContents, data: Path) -> Server:
    """Return the server that tests the result; it must be able to read the base.

    Raises:
        ServerError: There is none, or not the one asked for.
        DataError: `data.newer_server`.
    """
    advice = f"use the server version that wrote the data:\n  {sturdis()} repair DIR --server PATH"
    offers = binaries.offers(requested, contents.record, data, or_compatible=True)
    if requested is None and contents.record is None:
        offers = (
            offer
            for offer in list(offers)
            if contents.format is None or servers.reads(offer.server, contents.format)
        )
    try:
        server = servers.choose(offers).server
    except ServerError as error:
        if (
            requested is None
            and contents.record is None
            and (untested := _any_reader(contents.format))
        ):
            return untested
        if written := newer.by_format(contents.format):
            raise guard.newer_base(str(data), written) from error
        raise ServerError(
            error.code,
            error.what,
            why=error.why
            + (f". The base file's format is {contents.format}" if contents.format else ""),
            do=advice,
        ) from error
    try:
        servers.refuse_unreadable_base(server, contents.format, "the directory")
    except DataError as error:
        raise DataError(error.code, error.what, why=error.why, do=advice) from error
    return server


def _any_reader(base: servers.Format | None) -> Server | None:
    """Return any installed server that reads this RDB format; None if there is none.

    An untested release will do, because the repair is verified by loading its result.
    """
    readers = (server for server in binaries.installed() if base and servers.reads(server, base))
    return next(readers, None)
