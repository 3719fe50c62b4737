"""Tests whether a backup could start, without starting it or disturbing one that is running."""

import secrets
from collections.abc import Mapping
from contextlib import suppress
from threading import Event
from typing import Literal

from sturdis.access import temp_server
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import binaries
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis import backlog
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive import layout, segments
from sturdis.data.archive.exports import export_creation, restore_testing
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import (
    PROBE_NAME,
    Store,
    exists,
    is_unused,
    unavailable_error,
)
from sturdis.data.archive.stream import limits, stale_snapshot
from sturdis.data.archive.stream.primary import ReplicationConnection
from sturdis.data.archive.stream.writer import succession
from sturdis.errors import ArchiveError, ServerError, TargetError
from sturdis.model import servers
from sturdis.model.replies import ErrorReply

Mode = Literal["stream", "exports"]


VALIDATES_PSYNC_VERSION = (7, 0, 0)
"""Older servers answer an invalid PSYNC with a full resync."""


def probe_location(store: Store) -> bool:
    """Write, replace, list and read a temporary object. Return whether it could be deleted.

    Raises:
        ArchiveError: `archive.store`.
    """
    # Under this prefix, a leftover object does not make the location look used.
    scratch = open_store(f"{str(store).rstrip('/')}/{layout.WATCH_PREFIX}")
    name = f"{PROBE_NAME}-{secrets.token_hex(8)}"
    content = secrets.token_bytes(16)
    is_deleted = False
    store.objects(layout.WATCH_PREFIX)
    scratch.create(name, b"")
    try:
        scratch.upload(name, (content,))
        if b"".join(scratch.read(name)) != content:
            raise unavailable_error(str(store), "it returned other bytes than were stored")
    finally:
        with suppress(ArchiveError):
            scratch.remove(name)
            is_deleted = True
    return is_deleted


def predict_mode(
    server: ConnectedServer, info: Mapping[str, str], store: Store, *, exports: bool, adopt: bool
) -> Mode:
    """Return the mode that `archive run` would use.

    Raises:
        ArchiveError: The location cannot be used for this server.
    """
    has_marker = exists(store, layout.MARKER_FILENAME)
    is_new = is_unused(store)
    if exports or exists(store, layout.EXPORTS_MARKER) or not (is_new or has_marker):
        export_creation.require_same_source(server, store, adopt=adopt)
        encryption.require_current_key(store)
        return "exports"
    obstacle = _find_replication_obstacle(server, info)
    if has_marker:
        segments.require_readable(store)
    encryption.require_current_key(store)
    if is_new:
        return "exports" if obstacle or stale_snapshot.read_risk(server.address) else "stream"
    if obstacle:
        raise ArchiveError(
            "archive.refused",
            f"the backup at {store} is in replication mode, but cannot be continued",
            why=obstacle,
            do="allow replication again, or use an empty location, which starts in export mode",
        )
    if not adopt:
        require_own_backup(server, store)
    return "stream"


def require_own_backup(server: ConnectedServer, store: Store) -> None:
    """Check that a backup is of this server, or of the server that it was promoted from.

    Raises:
        ArchiveError: One of `lease.OTHER_SERVER_CODES`, or the backup cannot be read.
    """
    if exists(store, layout.EXPORTS_MARKER):
        export_creation.require_same_source(server, store, adopt=False)
    elif chains := tuple(chain for chain in segments.load_chains(store) if chain.snapshots):
        with ReplicationConnection(server.address, Event()) as conn:
            successor = succession.Successor(
                str(server.address.without_login()), conn.replication_ids
            )
        position = succession.find_resume_position(store, chains)
        succession.require_same_server(store, chains[-1], position, successor)


def _find_replication_obstacle(server: ConnectedServer, info: Mapping[str, str]) -> str:
    """Return why the server cannot be replicated. The test never makes the server fork."""
    if server.kind == "cluster" or servers.is_dragonfly(info):
        return "this kind of server cannot be replicated"
    if shortfall := backlog.check_backlog_memory(info):
        return shortfall.why
    release = servers.parse_product_version(*servers.get_reported_version(info))
    try:
        with RedisConnection(server.address) as conn:
            if release and release.version >= VALIDATES_PSYNC_VERSION:
                reply = conn.call("PSYNC", "?", "invalid")
            elif (reply := conn.call("MULTI")) == b"OK":
                reply = conn.call("PSYNC", "?", "-1")  # only queued
            else:
                reply = conn.call("REPLCONF", "capa", "eof")
    except TargetError as error:  # some proxies disconnect
        return error.why
    if isinstance(reply, ErrorReply) and "not an integer" not in reply.text:
        return reply.text
    return ""


def try_export(server: ConnectedServer, binary: str | None) -> int:
    """Export the queues to a temporary directory, test the restore, and return the job count.

    Raises:
        SturdisError: The export or its restore test failed.
    """
    with temporary_folder("check") as folder:
        store = FolderStore(str(folder))
        record = export_creation.create_export(server, store, every_ms=60_000)
        if differences := restore_testing.run_restore_test(store, record, binary).differences:
            raise layout.corruption_error("a test export", differences[0])
    return sum(queue.jobs for queue in record.queues)


def try_temporary_server(info: Mapping[str, str], binary: str | None) -> None:
    """Check that this machine can start a server that loads the backed-up version.

    Raises:
        SturdisError: No such server is installed, or it did not start.
    """
    chosen = servers.choose_server(binaries.iter_candidates(binary, None)).server
    installed = [chosen] if binary else binaries.list_installed()
    release = servers.parse_product_version(*servers.get_reported_version(info))
    if release and not (
        limits.find_translation_server(installed)
        or any(servers.can_read(candidate, release) for candidate in installed)
    ):
        raise limits.no_compatible_server_error(str(release), f"{chosen} cannot read its data")
    try:
        with (
            temporary_folder("check") as folder,
            temp_server.run_temporary_server(chosen.path, folder, ("--save", "")) as (conn, _),
        ):
            conn.call("PING")
    except (temp_server.ServerExitedError, OSError) as error:
        raise ServerError(
            "server.exited",
            f"cannot start {chosen} for restore tests",
            why=str(error) or "the temporary server exited",
            do="pass another binary with --server",
        ) from error
