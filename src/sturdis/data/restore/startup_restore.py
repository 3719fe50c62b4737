"""Restores an empty data directory from its backup when `up --archive` starts."""

from collections.abc import Callable
from pathlib import Path

from sturdis.access.local import aof_guard, archives, data_folder, members
from sturdis.access.local.archives import KnownArchive
from sturdis.data.archive.layout import format_time_ms
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import list_backup_objects
from sturdis.data.archive.stream import damage
from sturdis.data.restore import run
from sturdis.data.restore.plan import AfterDamageError, Latest
from sturdis.data.restore.run import RestoreRequest, RestoreResult
from sturdis.errors import ArchiveError, DataError
from sturdis.model.aof import guard
from sturdis.model.aof.copying import CopyProgress
from sturdis.model.commands import DEFAULT_COMMANDS, shell_command


def restore_if_empty(
    folder: Path,
    address: str,
    on_progress: Callable[[CopyProgress], None],
    server: str | None = None,
) -> RestoreResult | None:
    """Restore the latest backup into a data directory, if the directory has no data.

    Args:
        folder: The data directory. It is never modified if it already has data.
        address: The backup location.
        on_progress: Called with progress updates.
        server: The binary for the temporary server. Defaults to an installed one.

    Returns:
        The restore result, or None if there was nothing to restore.

    Raises:
        ArchiveError: The backup belongs to another server (`archive.not_ours`), is
            missing (`archive.none`), or is unreachable. Starting empty would hide the
            data loss.
        DataError: The directory has other files (`data.not_empty`). Otherwise as in `restore`.
    """
    if _has_aof_files(folder):
        return None
    store = open_store(address)
    known_archive = archives.load_archive_record(folder)
    if known_archive and known_archive.store == str(store) and not list_backup_objects(store):
        raise ArchiveError(
            "archive.none",
            f"{folder} has no data, and its backup is missing",
            why=f"its server was backed up to {store}, but that location is now empty",
            do="mount the disk or put the backup back, and try again. To start over with no "
            "data, pass a different --archive",
        )
    restorable = [chain.name for chain in segments.open_for_writing(store) if chain.snapshots]
    if not restorable:
        return None
    latest = KnownArchive(str(store), restorable[-1])
    if known_archive != latest:
        raise _foreign_backup_error(
            folder,
            address,
            was_here=known_archive is not None and known_archive.store == str(store),
        )
    try:
        result = run.restore(RestoreRequest(address, Latest(), server), folder, on_progress)
    except DataError as error:
        if error.code != "data.not_empty":
            raise
        raise _leftover_files_error(folder) from error
    except ArchiveError as error:
        if error.code not in damage.DAMAGE_ERROR_CODES:
            raise
        raise _damaged_backup_error(folder, address, server, error) from error
    archives.save_archive_record(folder, latest)
    return result


def restore_group_if_empty(
    folder: Path,
    address: str,
    on_progress: Callable[[CopyProgress], None],
    server: str | None = None,
) -> RestoreResult | None:
    """Run `restore_if_empty` on the first server of a Sentinel group, if no server has data."""
    servers = [folder / name for name in members.SERVERS]
    if any(map(_has_aof_files, (folder, *servers))):
        return None
    with data_folder.translate_os_errors(folder):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    return restore_if_empty(servers[0], address, on_progress, server)


def _has_aof_files(folder: Path) -> bool:
    with data_folder.translate_os_errors(folder):
        return bool(aof_guard.list_names(folder / guard.AOF_DIRNAME))


def _leftover_files_error(folder: Path) -> DataError:
    move_command = shell_command("mv", str(folder), f"{folder}.old")
    return DataError(
        "data.not_empty",
        f"{folder} has no append-only file, but its backup has data",
        why="a backup is only restored into an empty directory, and this one has other files",
        do=f"move the directory aside:\n  {move_command}\nThen run this command again",
    )


def _damaged_backup_error(
    folder: Path, address: str, server: str | None, error: ArchiveError
) -> ArchiveError:
    """Build the error for a damaged backup.

    An earlier point is never restored automatically, because its jobs may have run since.
    """
    target_args = ("--into", str(folder), *(("--server", server) if server else ()))
    if isinstance(error, AfterDamageError):
        why = error.why
        restore_command = DEFAULT_COMMANDS.sturdis(
            "restore", address, "--to", format_time_ms(error.last_ms), *target_args
        )
        advice = f"restore the last point before the damage:\n  {restore_command}"
    else:
        why = f"{error.what}: {error.why}"
        restore_command = DEFAULT_COMMANDS.sturdis("restore", address, "--to", "TIME", *target_args)
        advice = (
            "check which parts are intact:\n"
            f"  {DEFAULT_COMMANDS.sturdis('archive', 'verify', address)}\n"
            "Restore one of those points:\n"
            f"  {restore_command}"
        )
    return ArchiveError(
        error.code,
        f"{folder} has no data, and the latest point of its backup cannot be restored",
        why=why,
        do=f"{advice}\nThen run this command again",
    )


def _foreign_backup_error(folder: Path, address: str, *, was_here: bool) -> ArchiveError:
    restore_command = DEFAULT_COMMANDS.sturdis("restore", address, "--into", str(folder))
    advice = (
        f"use an empty backup location, or restore this backup explicitly:\n  {restore_command}"
    )
    if was_here:  # another server has written to the backup since
        restore_point_command = DEFAULT_COMMANDS.sturdis(
            "restore", address, "--into", str(folder), "--to", "TIME"
        )
        list_command = DEFAULT_COMMANDS.sturdis("archive", "list", address)
        advice = (
            "use an empty backup location, "
            f"or list the time range of each server:\n  {list_command}\n"
            f"Then restore the one you want:\n  {restore_point_command}"
        )
    return ArchiveError(
        "archive.not_ours",
        f"{folder} is empty, but the backup at {address} contains data",
        why="the backup seems to have been last written by another server. If that server is "
        "still running, its jobs would run twice",
        do=advice,
    )
