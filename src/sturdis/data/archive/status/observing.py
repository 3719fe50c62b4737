"""Identifies a deployment from its server, or from the newest restore point of its backup."""

import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from threading import Event

from msgspec.structs import replace

from sturdis.access.connect import failover
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock, files, server_registry
from sturdis.access.redis import client
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive import layout
from sturdis.data.archive.ownership.decision import DeploymentIdentity
from sturdis.data.archive.process.lease import Lease
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store, exists
from sturdis.data.archive.stream.writer import succession
from sturdis.data.ledger import rollbacks
from sturdis.errors import TargetError, suppress_codes
from sturdis.model import replies
from sturdis.text.env_values import unwrap

ENVIRONMENT_ID_VARIABLES = (
    "RAILWAY_ENVIRONMENT_ID",
    "RENDER_SERVICE_ID",
    "FLY_APP_NAME",
    "HEROKU_APP_ID",
)
"""Set by the platforms, with another value in each preview environment."""

NAME_VARIABLE = "STURDIS_NAME"

INSTALLATION_FILENAME = "installation-id"

MAX_HEARTBEAT_WAIT_MS = 60_000


def read_labels(environ: Mapping[str, str], name: str | None, *, adopt: bool) -> DeploymentIdentity:
    """Return the part of this deployment's identity that comes from its settings and its disk."""
    environment_ids = (unwrap(environ.get(variable, "")) for variable in ENVIRONMENT_ID_VARIABLES)
    return DeploymentIdentity(
        name=name or unwrap(environ.get(NAME_VARIABLE, "")),
        environments=tuple(filter(None, environment_ids))[:1],
        installations=tuple(filter(None, [_load_installation_id()])),
        adopts=adopt,
    )


def _load_installation_id() -> str:
    """Return a random ID that survives a reboot, and that is not copied with the settings."""
    with suppress(OSError):  # without a writable state directory, there is no such evidence
        path = server_registry.state_folder() / INSTALLATION_FILENAME
        if not (path.exists() and path.stat().st_size):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            files.write_durably(path, secrets.token_hex(16).encode(), private=True)
        return files.read_small(path).decode(errors="replace")
    return ""


def observe(server: ConnectedServer, labels: DeploymentIdentity) -> DeploymentIdentity:
    """Identify the server that a new connection reaches.

    Raises:
        SturdisError: The server is unreachable, or is not ready.
    """
    infos = _read_master_infos(server)
    now_ms = clock.now_ms()
    address = server.address

    def collect_ids(field: str) -> tuple[str, ...]:
        return tuple(sorted({info[field] for info in infos if info.get(field, "").strip("0")}))

    return replace(
        labels,
        address=server.sentinels.master_name
        if server.sentinels
        else address.path or f"{address.host}:{address.port}",
        run_ids=collect_ids("run_id"),
        replication_ids=collect_ids("master_replid"),
        inherited_ids=collect_ids("master_replid2"),
        # Servers before 7.0 lack the counter, and only inherit an ID when they are promoted.
        was_replica=bool(collect_ids("master_replid2"))
        and infos[0].get("total_net_repl_input_bytes") != "0",
        started_ms=rollbacks.find_start_ms(infos[0], now_ms) or 0,
        seen_ms=now_ms,
    )


def _read_master_infos(server: ConnectedServer) -> Sequence[Mapping[str, str]]:
    with RedisConnection(failover.current_address(server)) as conn:
        infos = [_read_info(conn, server.name)]
    for master in server.masters if server.kind == "cluster" else ():
        with suppress(TargetError), RedisConnection(master) as conn:
            infos.append(_read_info(conn, server.name))
    return infos


def _read_info(conn: RedisConnection, name: str) -> Mapping[str, str]:
    reply = conn.call("INFO")
    info = client.parse_info_reply(reply)
    fields = info if isinstance(info, Mapping) else {}
    is_busy = isinstance(reply, replies.ErrorReply) and reply.text.startswith("BUSY")
    if is_busy or fields.get("loading", "0") != "0":
        raise TargetError(
            "target.refused",
            f"{name} is not ready yet",
            why="it is running a long script" if is_busy else "it is loading its data",
            do="wait until the server responds, then try again",
        )
    return fields


def read_source(store: Store) -> DeploymentIdentity | None:
    """Return the IDs of the server that was backed up last, or None if the backup is new."""
    if exists(store, layout.EXPORTS_MARKER):
        from sturdis.data.archive.exports import storage

        for record in storage.iter_newest_records(store, storage.list_objects(store).times):
            return DeploymentIdentity(
                run_ids=record.run_ids, replication_ids=record.replication_ids or ()
            )
        return None
    with suppress_codes("archive.none"):
        if chains := tuple(chain for chain in segments.load_chains(store) if chain.snapshots):
            position = succession.find_resume_position(store, chains)
            return DeploymentIdentity(replication_ids=(position.history,) if position else ())
    return None


def is_older_version_running(store: Store, server: ConnectedServer, stop: Event) -> bool:
    """Return whether a process that does not answer tokens is backing up another server."""
    if exists(store, layout.EXPORTS_MARKER):
        return _wait_for_export_heartbeat(store, stop)
    if replies.find_archivers(_read_master_infos(server)[0]):
        return False
    lease = Lease(store)
    with lease.running(), suppress_codes("archive.other_writer"):
        if lease.claim():
            lease.wait_for_conflict(stop)
    return lease.is_lost


def _wait_for_export_heartbeat(store: Store, stop: Event) -> bool:
    from sturdis.data.archive.exports import promotion, storage

    for newest in storage.iter_newest_records(store, storage.list_objects(store).times):
        due_ms = promotion.find_write_deadline(store, newest)
        end_ms = min(due_ms, clock.now_ms() + MAX_HEARTBEAT_WAIT_MS)
        while clock.now_ms() < end_ms and not stop.wait(promotion.POLL_SECONDS):
            if promotion.find_write_deadline(store, newest) != due_ms:
                return True
        break
    return False
