"""Directory layout for a local Sentinel deployment.

`sentinel.json` records the ports and the master name, and `password` holds the shared password.
Each server has an ordinary data folder, and each sentinel a folder with its sentinel.conf.
"""

import secrets
from pathlib import Path

import msgspec
from msgspec import Struct

from sturdis.access.local import data_folder, files, passwords, ports
from sturdis.access.local.data_folder import AOF_FOLDER
from sturdis.errors import AccessError, DataError, SpecError
from sturdis.model import formats
from sturdis.model.commands import shell_command
from sturdis.model.render.sentinel_conf import SentinelPeer
from sturdis.model.running_command import suggest_again

RECORD_FILENAME = data_folder.SENTINEL_RECORD_FILENAME
PASSWORD_FILENAME = "password"  # noqa: S105  a file's name
SENTINEL_CONF_FILENAME = "sentinel.conf"

SERVER_COUNT = 3
SENTINEL_COUNT = 3

SENTINEL_PORT_OFFSET = 20_000
"""Offset from a server's port to its sentinel's port, as in 6379 and 26379."""


class GroupLayout(Struct, frozen=True):
    """A group's master name and ports. These never change because Sentinel persists them."""

    master_name: str
    servers: tuple[int, ...]
    """The servers' ports."""
    sentinels: tuple[SentinelPeer, ...]
    format: int = formats.FIRST_VERSION


def server_folder(path: Path, number: int) -> Path:
    """Return the data directory of the server with the given zero-based index."""
    return path / f"server-{number + 1}"


def sentinel_folder(path: Path, number: int) -> Path:
    """Return the directory of the sentinel with the given zero-based index."""
    return path / f"sentinel-{number + 1}"


def open_layout(path: Path, name: str, port: int) -> GroupLayout:
    """Load a deployment's ports and master name, or assign them if it is new.

    Args:
        path: The deployment directory.
        name: The deployment name from the config.
        port: The first server's port for a new deployment, or 0 to pick free ports.

    Raises:
        SpecError: `spec.topology` if the directory has a standalone server's data.
        DataError: `data.foreign` or `data.not_writable`.
        PortError: A port is already in use.
        FormatError: `format.newer`.
    """
    members = (
        server_folder(path, number) / data_folder.RECORD_FILENAME for number in range(SERVER_COUNT)
    )
    data_folder.reject_newer_format(path / RECORD_FILENAME, *members)
    group_layout = files.read_json(path / RECORD_FILENAME, GroupLayout)
    if group_layout is not None:
        return group_layout
    with data_folder.translate_os_errors(path):
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        _require_unused_directory(path)
        group_layout = _assign_ports(name, port)
        files.replace_durably(
            path / RECORD_FILENAME,
            msgspec.json.format(msgspec.json.encode(group_layout)),
            private=True,
        )
    return group_layout


def _require_unused_directory(path: Path) -> None:
    names = {item.name for item in path.iterdir() if not data_folder.is_system_file(item.name)}
    if names & {AOF_FOLDER, data_folder.RECORD_FILENAME}:
        new_path = path.with_name(f"{path.name}-sentinel")
        first = str(server_folder(new_path, 0))
        copy_command = shell_command("cp", "-a", str(path), first)
        raise SpecError(
            "spec.topology",
            f"{path} contains data from a single server",
            why="the config file sets topology: sentinel, which needs a separate directory for "
            "each server",
            do="copy the data to a new directory, and start from the copy:\n"
            f"  mkdir {shell_command(str(new_path))} && {copy_command}\n"
            f"  {suggest_again('up', '--data', str(new_path))}",
        )
    if sentinel_folder(path, 0).name in names:
        new_path = path.with_name(f"{path.name}-new")
        sources = (
            path / PASSWORD_FILENAME,
            *(server_folder(path, number) for number in range(SERVER_COUNT)),
        )
        copy_command = shell_command(
            "cp", "-aH", *(str(source) for source in sources if source.exists()), str(new_path)
        )
        raise DataError(
            "data.foreign",
            f"{path / RECORD_FILENAME} is missing or damaged",
            why="this file records the addresses of the servers and sentinels. The servers' data "
            "is still there",
            do="copy the data to a new directory:\n"
            f"  mkdir -m 700 {shell_command(str(new_path))} && {copy_command}\n"
            "Then start from the copy, where FILE sets topology: sentinel. The newest data "
            "is used:\n"
            f"  {data_folder.sentinel_start_command(new_path)}",
        )
    expected = {RECORD_FILENAME, f"{RECORD_FILENAME}.new", PASSWORD_FILENAME}
    expected |= {server_folder(path, number).name for number in range(SERVER_COUNT)}
    if unexpected := sorted(names - expected):
        raise DataError(
            "data.foreign",
            f"{path} contains unrelated files",
            why=f"found {', '.join(unexpected[: data_folder.MAX_NAMES_SHOWN])}",
            do=f"use a new or empty directory:\n  {suggest_again('up', '--data', 'DIR')}",
        )


def _assign_ports(name: str, port: int) -> GroupLayout:
    if port:
        server_ports = [port + number for number in range(SERVER_COUNT)]
        all_ports = [*server_ports, *(number + SENTINEL_PORT_OFFSET for number in server_ports)]
        for requested_port in all_ports:
            ports.ensure_available(requested_port, option="--port")
    else:
        all_ports = sorted(ports.free_port() for _ in range(SERVER_COUNT + SENTINEL_COUNT))
    peers = (SentinelPeer(number, secrets.token_hex(20)) for number in all_ports[SERVER_COUNT:])
    return GroupLayout(
        f"{name}-{secrets.token_hex(3)}", tuple(all_ports[:SERVER_COUNT]), tuple(peers)
    )


def get_or_create_password(path: Path, wanted: str | None) -> str:
    """Return the stored password, initializing it to `wanted` or a random value if missing.

    Raises:
        AccessError: `access.unreadable`, or `access.denied` if the stored password
            differs from `wanted`.
        DataError: `data.not_writable`.
    """
    file = path / PASSWORD_FILENAME
    if not file.exists():
        with data_folder.translate_os_errors(path):
            new = wanted or secrets.token_urlsafe(24)
            files.write_durably(file, f"{new}\n".encode(errors="surrogateescape"), private=True)
    password = passwords.read_new_password(str(file))
    if wanted not in (None, password):
        raise AccessError(
            "access.denied",
            f"the deployment in {path} uses a different password",
            why=f"its sentinels are configured with the password in {file}",
            do="run the command again without --password-file",
        )
    return password
