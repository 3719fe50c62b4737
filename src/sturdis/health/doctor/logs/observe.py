"""Reads the current server state for comparison with the errors in a log."""

import time
from collections.abc import Sequence
from contextlib import suppress

from sturdis.access.connect.server import open_server
from sturdis.access.redis.client import MAX_CONNECTION_SECONDS, RedisConnection
from sturdis.errors import AccessError, ClusterError, TargetError
from sturdis.health.doctor import clients
from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnoses
from sturdis.health.doctor.facts import ClientConnection
from sturdis.health.doctor.logs.confirm import CurrentServerState
from sturdis.health.doctor.observe.server import MAX_ACL_LOG_ENTRIES, list_clients, read_counters
from sturdis.model import providers, replies
from sturdis.model.facts import Unavailable
from sturdis.model.replies import Reply
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, TargetRequest

SETTINGS = ("timeout", "bind", "port")

_STOPPED_WORKER_FINDINGS = {
    "clients.denied",
    *get_ids_with_trait(FindingTrait.STOPS_WRITES),
    *(get_ids_with_trait(FindingTrait.NO_FETCH) - get_ids_with_trait(FindingTrait.ONLY_DELAYS)),
}


def read_server_state(
    target: TargetRequest | ClusterRequest | str | None, spec: Spec | None, diagnoses: Diagnoses
) -> CurrentServerState | None:
    """Read the state of the server that `doctor` examined, or None if it is unreachable."""
    with (
        suppress(TargetError, AccessError, ClusterError),
        open_server(target, spec, reads_only=True) as server,
        RedisConnection(server.address, life_seconds=MAX_CONNECTION_SECONDS) as conn,
    ):
        info = {} if isinstance(stats := read_counters(conn), Unavailable) else stats
        now, workers = time.time(), _list_workers(conn, diagnoses)
        if server.kind == "cluster":  # one node is not representative of the cluster
            info = {"cluster_enabled": "1"}
            workers = None
        settings: dict[str, str] = {}
        for reply in conn.call_all([("CONFIG", "GET", name) for name in SETTINGS]):
            settings.update(
                (name, replies.as_text(value)) for name, value in _reply_to_dict(reply).items()
            )
        libraries = "".join(f"{worker.library}/" for worker in workers or ())
        ages = tuple(worker.age or 0 for worker in workers or ())
        return CurrentServerState(
            info,
            server.commands,
            now,
            port=server.address.port,
            has_tls=server.address.tls is not None,
            has_password=server.address.password is not None,
            settings=settings,
            provider=providers.detect_provider(server.address, info),
            worker_ages=None if workers is None else ages,
            clients=frozenset(clients.detect_clients_in_text(libraries.lower().encode())),
            failed_logins=_read_failed_logins(conn)
            if replies.get_error_count(info, "WRONGPASS")
            else {},
            last_completion=diagnoses.last_completion,
            has_stopped_workers=any(
                finding.id in _STOPPED_WORKER_FINDINGS and finding.is_active_problem
                for finding in diagnoses.found
            ),
        )
    return None


def _list_workers(conn: RedisConnection, diagnoses: Diagnoses) -> list[ClientConnection] | None:
    """Return the worker connections, or None if they cannot be listed."""
    if isinstance(connections := list_clients(conn), Unavailable):
        return None
    names = {name for queue in diagnoses.queues for name in queue.worker_names}
    return [
        client
        for client in connections
        if client.has_fetched or client.name.partition(":w:")[0] in names
    ]


def _read_failed_logins(conn: RedisConnection) -> dict[str, float]:
    """Return the seconds since the last failed login, by reason.

    Usernames are discarded, since an unknown username could be a misplaced password.
    """
    entries, users = conn.call_all([("ACL", "LOG", MAX_ACL_LOG_ENTRIES), ("ACL", "USERS")])
    ages: dict[str, float] = {}
    if not isinstance(entries, tuple) or not isinstance(users, tuple):
        return ages
    for entry in entries:  # newest first
        fields = {name: replies.as_text(value) for name, value in _reply_to_dict(entry).items()}
        if fields.get("reason") != "auth":
            continue
        if reason := _classify_login_failure(
            conn, fields.get("username", ""), replies.decode_strings(users)
        ):
            with suppress(ValueError):
                ages.setdefault(reason, float(fields.get("age-seconds", "")))
    return ages


def _classify_login_failure(conn: RedisConnection, user: str, users: Sequence[str]) -> str | None:
    if user not in users:
        return "unknown_user"
    if user == "default" and len(users) > 1:
        return "default_user"
    flags = _reply_to_dict(conn.call("ACL", "GETUSER", user)).get("flags")
    if flags is None:
        return None
    return "disabled_user" if "off" in replies.decode_strings(flags) else "known_user"


def _reply_to_dict(reply: Reply) -> dict[str, Reply]:
    if not isinstance(reply, tuple):
        return {}
    return dict(zip(map(replies.as_text, reply[::2]), reply[1::2], strict=False))
