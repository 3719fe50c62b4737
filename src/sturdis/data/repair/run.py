"""Implements `repair`: plans and verifies a fix, then backs up and replaces the files."""

import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path

from sturdis.access.local import binaries, signals
from sturdis.data.repair import original
from sturdis.data.repair.folder import FolderContents, RepairFolder
from sturdis.data.repair.plan import RepairPlan, RepairResult
from sturdis.data.repair.repair_planner import RepairPlanner, VerifiedPlan
from sturdis.data.shared.scratch_server import TemporaryWorkspace
from sturdis.errors import DataError, ServerError
from sturdis.model import servers
from sturdis.model.aof import guard
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.rdb import newer_formats
from sturdis.model.running_command import suggest_again
from sturdis.model.servers import ServerBinary


def repair(
    data: Path,
    *,
    agree: Callable[[RepairPlan], bool],
    dry_run: bool = False,
    server: str | None = None,
    keep: Path | None = None,
    on_progress: Callable[[CopyProgress], None] = lambda _step: None,
    assume_database: int | None = None,
) -> RepairResult:
    """Repair the append-only file in a stopped server's data directory.

    Args:
        data: The directory that contains `appendonlydir/`.
        agree: Called with the tested plan before any change. Returns whether to continue.
        dry_run: Only build the plan, without changing anything or calling `agree`.
        server: The server binary for testing the result. Defaults to the binary that last
            used the directory, or else an installed one that can read the base file.
        keep: Where to back up the directory. Defaults to `<data>.before-repair-<time>`.
        on_progress: Progress callback.
        assume_database: The database for keys whose database is unknown, or None to drop them.

    Raises:
        DataError: The directory cannot be repaired or modified, and is left unchanged.
            The code is `data.not_proven` if no server can load the result, or
            `data.newer_server` if a newer server wrote the base file.
        FormatError: `format.newer`.
        ServerError: No server binary is available to verify the result.
    """
    with signals.interrupt_on_signal(), RepairFolder(data, keep) as folder:
        contents = folder.inspect()
        binary = _choose_server(server, contents, data)
        if not dry_run:
            folder.require_writable()
        with TemporaryWorkspace(binary) as scratch:
            verified_plan = RepairPlanner(
                folder=folder,
                contents=contents,
                scratch=scratch,
                on_progress=on_progress,
                database=assume_database,
            ).plan()
            name = original.find_source_file(folder.path) if verified_plan.plan.is_needed else ""
            repaired = original.rebuild(name, folder, verified_plan, scratch) if name else None
            plan = replace(verified_plan.plan, original=name, repairs_original=repaired is not None)
            if dry_run:
                return RepairResult(plan, is_applied=False)
            if not plan.is_needed:
                return RepairResult(plan, is_applied=False, finished=_finish_interrupted(folder))
            if not agree(plan):
                return RepairResult(plan, is_applied=False)
            _install(folder, verified_plan, {name: repaired} if repaired else {}, on_progress)
            return RepairResult(plan, is_applied=True)


def _install(
    folder: RepairFolder,
    verified_plan: VerifiedPlan,
    originals: Mapping[str, Path],
    on_progress: Callable[[CopyProgress], None],
) -> None:
    """Back up the data directory and install the verified files."""
    new_files = (*verified_plan.new.values(), *originals.values())
    folder.require_disk_space(sum(path.stat().st_size for path in new_files))
    folder.acquire_locks()
    folder.finish_or_roll_back()
    folder.create_backup(on_progress)
    # Replace these first, because after the swap a rerun would find nothing to repair.
    for name, path in originals.items():
        original.replace_file(path, folder.path / name)
    retained_names = {os.fsdecode(entry.name) for entry in verified_plan.manifest.entries}
    folder.swap_files(
        verified_plan.manifest.write(), retained_names, verified_plan.new, on_progress
    )


def _finish_interrupted(folder: RepairFolder) -> bool:
    """Clean up after an interrupted repair, and return whether its new files are in place."""
    if not folder.has_interrupted_repair():
        return False
    folder.acquire_locks()
    return folder.finish_or_roll_back()


def _choose_server(requested: str | None, contents: FolderContents, data: Path) -> ServerBinary:
    """Choose a server binary that can read the base file, for verifying the repair.

    Raises:
        ServerError: No server is installed, or the requested one was not found.
        DataError: `data.newer_server`.
    """
    advice = (
        "use the server version that wrote the data:\n"
        f"  {suggest_again('repair', 'DIR', '--server', 'PATH')}"
    )
    offers = binaries.iter_candidates(requested, contents.record, data, or_compatible=True)
    if requested is None and contents.record is None:
        offers = (
            offer
            for offer in list(offers)
            if contents.format is None or servers.can_read_rdb(offer.server, contents.format)
        )
    try:
        server = servers.choose_server(offers).server
    except ServerError as error:
        if (
            requested is None
            and contents.record is None
            and (fallback_server := _find_compatible_server(contents.format))
        ):
            return fallback_server
        if reason := newer_formats.detect_by_format(contents.format):
            raise guard.newer_base_error(str(data), reason) from error
        raise ServerError(
            error.code,
            error.what,
            why=error.why
            + (f". The base file's format is {contents.format}" if contents.format else ""),
            do=advice,
        ) from error
    try:
        servers.require_readable_base(server, contents.format, "the directory")
    except DataError as error:
        raise DataError(error.code, error.what, why=error.why, do=advice) from error
    return server


def _find_compatible_server(base: servers.RdbFormat | None) -> ServerBinary | None:
    """Return an installed server that supports this RDB format, or None.

    An untested version is acceptable, because the repair is verified by loading its result.
    """
    readers = (
        server
        for server in binaries.list_installed()
        if base and servers.can_read_rdb(server, base)
    )
    return next(readers, None)
