"""Reads the current server state for comparison with the errors in a log."""

import time
from collections.abc import Sequence
from contextlib import suppress

from sturdis.access.connect.server import reach
from sturdis.access.redis.client import LINK_SECONDS, Link
from sturdis.errors import AccessError, ClusterError, TargetError
from sturdis.health.doctor import clients
from sturdis.health.doctor.catalog import Trait, ids_with
from sturdis.health.doctor.diagnosis import Diagnoses
from sturdis.health.doctor.facts import Client
from sturdis.health.doctor.logs.confirm import ServerNow
from sturdis.health.doctor.observe.server import ACL_ENTRIES, counters, list_clients
from sturdis.model import providers, replies
from sturdis.model.facts import Unseen
from sturdis.model.replies import Reply
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, TargetRequest

SETTINGS = ("timeout", "bind", "port")

_STOPPED_WORKERS = {
    "clients.denied",
    *ids_with(Trait.STOPS_WRITES),
    *(ids_with(Trait.NO_FETCH) - ids_with(Trait.ONLY_DELAYS)),
}


def server_now(
    target: TargetRequest | ClusterRequest | str | None, spec: Spec | None, diagnoses: Diagnoses
) -> ServerNow | None:
    """Return the state of a server that doctor has just examined; None if it does not answer."""
    with (
        suppress(TargetError, AccessError, ClusterError),
        reach(target, spec, reads_only=True) as server,
        Link(server.address, life_seconds=LINK_SECONDS) as conn,
    ):
        info = {} if isinstance(stats := counters(conn), Unseen) else stats
        now, workers = time.time(), _workers(conn, diagnoses)
        if server.kind == "cluster":  # one node says nothing about the others
            info, workers = {"cluster_enabled": "1"}, None
        settings: dict[str, str] = {}
        for reply in conn.call_all([("CONFIG", "GET", name) for name in SETTINGS]):
            settings.update((name, replies.text(value)) for name, value in _pairs(reply).items())
        libraries = "".join(f"{worker.library}/" for worker in workers or ())
        ages = tuple(worker.age or 0 for worker in workers or ())
        return ServerNow(
            info,
            server.commands,
            now,
            port=server.address.port,
            has_tls=server.address.tls is not None,
            has_password=server.address.password is not None,
            settings=settings,
            provider=providers.of(server.address, info),
            worker_ages=None if workers is None else ages,
            clients=frozenset(clients.named_in(libraries.lower().encode())),
            failed_logins=_failed_logins(conn) if replies.errors(info, "WRONGPASS") else {},
            last_completion=diagnoses.last_completion,
            has_stopped_workers=any(
                finding.id in _STOPPED_WORKERS and finding.is_active_problem
                for finding in diagnoses.found
            ),
        )
    return None


def _workers(conn: Link, diagnoses: Diagnoses) -> list[Client] | None:
    """Return the connections of workers; None if they cannot be listed."""
    if isinstance(connections := list_clients(conn), Unseen):
        return None
    names = {name for queue in diagnoses.queues for name in queue.worker_names}
    return [
        client
        for client in connections
        if client.has_fetched or client.name.partition(":w:")[0] in names
    ]


def _failed_logins(conn: Link) -> dict[str, float]:
    """Return the seconds since the last failed login, by reason.

    User names are not kept: an unknown one may be a password in the wrong place.
    """
    entries, users = conn.call_all([("ACL", "LOG", ACL_ENTRIES), ("ACL", "USERS")])
    ages: dict[str, float] = {}
    if not isinstance(entries, tuple) or not isinstance(users, tuple):
        return ages
    for entry in entries:  # the newest first
        fields = {name: replies.text(value) for name, value in _pairs(entry).items()}
        if fields.get("reason") != "auth":
            continue
        if reason := _login_failure(conn, fields.get("username", ""), replies.texts(users)):
            with suppress(ValueError):
                ages.setdefault(reason, float(fields.get("age-seconds", "")))
    return ages


def _login_failure(conn: Link, user: str, users: Sequence[str]) -> str | None:
    if user not in users:
        return "unknown_user"
    if user == "default" and len(users) > 1:
        return "default_user"
    flags = _pairs(conn.call("ACL", "GETUSER", user)).get("flags")
    if flags is None:
        return None
    return "disabled_user" if "off" in replies.texts(flags) else "known_user"


def _pairs(reply: Reply) -> dict[str, Reply]:
    if not isinstance(reply, tuple):
        return {}
    return dict(zip(map(replies.text, reply[::2]), reply[1::2], strict=False))
