"""Finds other servers on this machine that share a server's files, and may overwrite them."""

from collections.abc import Mapping
from pathlib import Path

from sturdis.access.local import folder_scan
from sturdis.access.local.server_conf import includes_file
from sturdis.access.redis.client import REPLY_TIMEOUT_SECONDS, RedisConnection
from sturdis.errors import SturdisError
from sturdis.health.verify.checks.server import FILENAME_SETTINGS
from sturdis.model import replies
from sturdis.model.address import Address, parse
from sturdis.model.facts import ColocatedServer, NotVisible
from sturdis.model.replies import as_text


def find_neighbours(
    server: int,
    config: Mapping[str, str],
    file: str,
) -> tuple[ColocatedServer, ...] | NotVisible:
    """Look for other servers that use the same files.

    They never receive credentials, so the files of a server that requires a login are unknown.

    Args:
        server: The server's PID.
        config: The server's settings.
        file: The server's config file. If empty, only look for servers that share the
            data directory.
    """
    try:
        in_folder, hidden = folder_scan.find_server_pids(Path(config["dir"]))
    except OSError as error:
        return NotVisible(f"{config['dir']}: {error.strerror}")
    if inaccessible_pids := [str(pid) for pid in hidden if pid != server]:
        return NotVisible(
            "you do not have permission to see the working directory of process "
            f"{', '.join(inaccessible_pids)}"
        )
    our_files = _get_data_file_paths(config)

    def inspect(pid: int) -> ColocatedServer:
        return _inspect_other_server(pid, our_files, file)

    neighbours = [inspect(pid) for pid in in_folder if pid != server]
    if file:  # a server in another folder counts only if it reads the same configuration file
        other_pids = (
            pid for pid in folder_scan.iter_server_pids() if pid not in {server, *in_folder}
        )
        neighbours += [other for other in map(inspect, other_pids) if other.reads_config]
    return tuple(neighbours)


def _inspect_other_server(pid: int, our_files: set[str], file: str) -> ColocatedServer:
    try:
        process = folder_scan.describe(pid, with_keys=False)
    except OSError:
        return ColocatedServer(pid, "", None)
    their_settings = None
    if process.address and not process.is_contained:
        their_settings = _read_file_settings(parse(process.address))
    if their_settings is None:
        return ColocatedServer(pid, process.address, None)
    snapshot = str(Path(their_settings.get("dir", "/"), their_settings.get("dbfilename", "")))
    their_files = (
        {snapshot}
        if their_settings.get("appendonly") == "no"
        else _get_data_file_paths(their_settings)
    )
    files = tuple(sorted(our_files & their_files))
    return ColocatedServer(
        pid,
        process.address,
        files,
        bool(file) and includes_file(Path(their_settings["config_file"]), Path(file)),
        shares_only_aof=bool(files) and snapshot not in files,
    )


def _read_file_settings(address: Address) -> Mapping[str, str] | None:
    """Return a server's file location settings, or None if they cannot be read."""
    names = ("dir", "appendonly", *FILENAME_SETTINGS)
    try:
        # If a login is required, this fails at PING, which `doctor` does not count as a denial.
        with RedisConnection(address, life_seconds=REPLY_TIMEOUT_SECONDS) as connection:
            info = connection.call("INFO", "server")
            results = connection.call_all([("CONFIG", "GET", name) for name in names])
    except SturdisError:
        return None
    pairs = [reply for reply in results if isinstance(reply, tuple)]
    if len(pairs) < len(names):  # refused
        return None
    settings = {as_text(pair[0]): as_text(pair[1]) for pair in pairs if pair}
    return settings | {"config_file": replies.parse(as_text(info)).get("config_file", "")}


def _get_data_file_paths(config: Mapping[str, str]) -> set[str]:
    """Return the paths of the RDB and the AOF. Before Redis 7.0 there is no `appenddirname`."""
    folder = Path(config.get("dir", "/"))
    parts = (config.get("appenddirname"), config.get("appendfilename"))
    names = (config.get("dbfilename"), "/".join(part for part in parts if part))
    return {str(folder / name) for name in names if name}
