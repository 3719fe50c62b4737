"""Diagnose client connections: churn, leaks, unread replies and missing names."""

from collections import Counter
from collections.abc import Iterator, Sequence

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ClientConnection, ServerActivity
from sturdis.health.doctor.rules.clients import buffers, client_roles
from sturdis.health.doctor.rules.clients.buffers import MONITOR_FLAG
from sturdis.model import replies
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.render.haproxy_conf import CONNECTIONS_PER_ROLE
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.units import human_bytes, pluralize

REUSE_QUEUE_ADVICE = "create each Queue once, and reuse it"

MIN_RECONNECT_RATE = 10.0
"""Minimum reconnects per second to report. BullMQ connections are normally long-lived."""

MIN_LEAKED_CONNECTIONS = 100
"""Minimum number of unnamed idle connections from one host that is reported as a leak. The alert
RedisConnectionsHigh has the same threshold."""

MIN_IDLE_SECONDS = 60
"""Seconds without a command after which a connection counts as idle."""

MIN_UNREAD_BYTES = 16 << 20
"""Minimum client output buffer size to report, in bytes."""


def diagnose_clients(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Diagnose excessive connections, unread replies and missing client names."""
    clients = activity.visible_clients
    yield from _diagnose_connection_churn(activity, commands)
    yield from _diagnose_connection_leak(activity)
    yield from _diagnose_unread_replies(clients, activity, commands)
    # Early versions of Bull 3 name one of a worker's connections, but not the fetching one.
    queues = activity.visible_queues
    bull_workers = (activity.get_workers(queue.queue) for queue in queues if queue.after.is_bull)
    hosts = {client.host for workers in bull_workers for client in workers}
    others = [
        client for client in clients if client.host not in hosts or client.command != "brpoplpush"
    ]
    yield from _diagnose_unnamed_workers(others, commands)


def _diagnose_connection_churn(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    pool_growth = activity.get_info_number("connected_clients") - int(
        activity.before.get("connected_clients", "0")
    )
    reconnects = (
        activity.get_counter_delta("total_connections_received") - pool_growth
    )  # Ignore pool growth.
    reconnects -= _estimate_health_checks(activity)
    if not activity.seconds or reconnects / activity.seconds < MIN_RECONNECT_RATE:
        return
    yield Diagnosis.create(
        id="clients.churn",
        severity=Severity.MINOR,
        title="clients reconnect constantly",
        summary=f"{reconnects:,} connections were closed and reopened in {activity.seconds:.1f}s",
        impact="Each connection costs a handshake, which is expensive with TLS.",
        causes=UNCONFIRMED,
        steps=make_step(
            "find the new connections, which have age=0", commands.redis("client", "list")
        ),
    )


def _estimate_health_checks(activity: ServerActivity) -> int:
    """Return an upper bound on the new connections opened by proxy health checks.

    These are identified by the ROLE command, which BullMQ never sends.
    """
    return round(CONNECTIONS_PER_ROLE * _count_new_calls(activity, "role"))


def _count_new_calls(activity: ServerActivity, *names: str) -> int:
    before = replies.sum_command_stats(activity.before, *names)
    return max(0, replies.sum_command_stats(activity.after, *names) - before)


def _diagnose_connection_leak(activity: ServerActivity) -> Iterator[Diagnosis]:
    clients = activity.visible_clients
    idle = [
        client
        for client in clients
        if not client.name and not client.is_blocked and client.idle >= MIN_IDLE_SECONDS
    ]
    for host, count in Counter(client.host for client in idle).most_common(1):
        if count < MIN_LEAKED_CONNECTIONS:
            return
        yield Diagnosis.create(
            id="clients.leak",
            severity=Severity.MINOR,
            title="one host holds many idle connections",
            summary=f"{count:,} of {len(clients):,} connections are from {host}, have no name, and "
            f"have been idle for at least {MIN_IDLE_SECONDS}s",
            listing=client_roles.describe_roles(activity),
            impact="BullMQ uses one connection for a Queue and two for a Worker. If the number "
            "keeps growing, an application creates a Queue for each request and never closes it.",
            steps=(
                REUSE_QUEUE_ADVICE,
                (
                    "until then, restart that application. Do not use the server's `timeout` "
                    "setting, because it would disconnect workers too"
                ),
            ),
        )


def _diagnose_unread_replies(
    clients: Sequence[ClientConnection], activity: ServerActivity, commands: Commands
) -> Iterator[Diagnosis]:
    slow_clients = [
        client
        for client in clients
        if client.pending >= MIN_UNREAD_BYTES or MONITOR_FLAG in client.flags
    ]
    if not slow_clients:
        return
    worst = max(slow_clients, key=lambda client: client.pending)
    yield Diagnosis.create(
        id="clients.slow",
        severity=Severity.SERIOUS if worst.pending >= MIN_UNREAD_BYTES else Severity.MINOR,
        title="a client makes the server buffer replies",
        summary=buffers.describe_client(worst),
        evidence=[f"the server has buffered {human_bytes(worst.pending)} for it"],
        impact="Unread replies stay in the server's memory, which leaves less room for jobs.",
        steps=buffers.suggest_fix(worst, activity, commands),
    )


def _diagnose_unnamed_workers(
    clients: Sequence[ClientConnection], commands: Commands
) -> Iterator[Diagnosis]:
    unnamed_workers = [client for client in clients if client.is_nameless_worker]
    if not unnamed_workers:
        return
    kinds = Counter(
        f"{client.command} by {client.library or 'an unknown library'}"
        for client in unnamed_workers
    )
    yield Diagnosis.create(
        id="clients.contract",
        severity=Severity.MINOR,
        title="worker connections have no name",
        summary=f"{pluralize(len(unnamed_workers), 'unnamed connection')}: "
        + ", ".join(f"{count} in {kind}" for kind, count in kinds.most_common(2)),
        impact="BullMQ names its workers' connections, so that they can be counted for each queue. "
        "Without names, no tool can see whether a queue has workers. Connections are unnamed with "
        "Bull 3, with a client that does not send CLIENT SETNAME, or if an ACL denies it.",
        steps=(
            make_step("find out where the connections come from", commands.redis("client", "list")),
            "if an ACL applies to them, allow +client|setname",
            "let the library open its own connections",
        ),
    )
