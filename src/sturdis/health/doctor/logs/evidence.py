"""Collect evidence that supports or rules out each possible cause of an error.

The error table refers to these facts in `shown_by` and `ruled_out_by`. If something could not be
checked, neither the fact nor its opposite is set, so the related causes are still listed.
"""

from collections.abc import Collection, Iterator

from sturdis.health.doctor.clients import ClientLibrary
from sturdis.health.doctor.logs.confirm import CurrentServerState
from sturdis.health.doctor.logs.kinds import LogErrorKind
from sturdis.health.doctor.logs.lines import ErrorOccurrences
from sturdis.health.doctor.logs.timeline import RETRY_SECONDS, UPTIME_TOLERANCE_SECONDS, get_min_age
from sturdis.model import replies
from sturdis.model.causes import Assessment, Candidate, assess_causes
from sturdis.model.steps import StepsLike

FACT_DESCRIPTIONS = {
    "restarted": "the server started at that time",
    "was_up": "the server was running during all of these errors",
    "plain": "Sturdis reaches the server without TLS",
    "tls": "Sturdis reaches the server with TLS",
    "tls_unused": "the server uses TLS, and no worker is connected to it",
    "same_port": "the client uses the server's port",
    "other_port": "the client uses a different port than the server",
    "binds_all": "the server listens on all its addresses",
    "idle_timeout": "the server's `timeout` setting closes idle connections",
    "no_idle_timeout": "the server does not close idle connections (timeout 0)",
    "unknown_user": "ACL LOG shows logins as a user that does not exist",
    "disabled_user": "ACL LOG shows logins as a disabled user",
    "default_user": "ACL LOG shows failed logins as `default`, and the server has other users",
    "known_user": "ACL LOG shows failed logins as a user that exists and is enabled",
    "evicted": "the server has evicted keys",
    "no_evictions": "the server has not evicted any keys",
    "survived": "the workers stayed alive",
    "steady": "the only worker kept completing other jobs, so its event loop was not blocked",
    "crash_loop": "one worker after another has exited",
    "custom_backoff": "the stalled jobs use a custom backoff type",
    "replaced": "the workers were restarted after the last stall",
    "no_flush": "the server has not been flushed",
    "master": "the server is a master",
    "replica": "the server is a replica",
    "cluster": "the server is in cluster mode",
    "standalone": "the server is not in cluster mode",
    "old_release": "the server is older than Redis 6.2",
    "new_release": "the server is Redis 6.2 or later",
    "custom_port": "the port is not the default",
    "ipv4_refused": "connections to 127.0.0.1 are refused",
    "logged_by_server": "the server itself logged this",
    "short_timeout": "the timeout is no longer than a worker's blocking read",
    "long_timeout": "the timeout is longer than a worker's default blocking read",
}
"""Maps fact names to descriptions. Facts named `logs.ID` are not listed; they mean that the log
also contains errors of kind ID."""

SERVER_UNREACHABLE = "server_unreachable"
"""The fact that Sturdis cannot connect to the server that the user named."""

CHECK_SERVER_ADVICE = (
    "check whether Redis is running, and read its log, because Sturdis cannot connect to it either"
)

BLOCKING_READ_MS = 10_000


def collect_facts(
    tally: ErrorOccurrences, server: CurrentServerState | None, *, is_over: bool
) -> set[str]:
    """Return the names of the facts that apply to an error."""
    names = set()
    for message, value in tally.examples:
        if message.kind.id == "socket_timeout" and value.isdecimal():
            names.add("short_timeout" if int(value) <= BLOCKING_READ_MS else "long_timeout")
        if message.kind.id == "refused" and value and not value.endswith(":6379"):
            names.add("custom_port")
        if value.startswith("127.0.0.1:"):
            names.add("ipv4_refused")
        if "in the log of Redis" in message.source:
            names.add("logged_by_server")
    if server:
        names.update(_iter_history_facts(tally, server))
    if server and not is_over:  # the settings may have been changed since, to fix the error
        names.update(
            _iter_network_facts(tally, server),
            _iter_topology_facts(server),
            _iter_login_facts(tally, server),
        )
    return names


def assess_error(
    kind: LogErrorKind,
    facts: Collection[str],
    library: ClientLibrary,
    then: StepsLike = None,
    *,
    is_logged: bool = True,
) -> Assessment:
    """Test an error's causes against the facts. The steps may contain the table's placeholders."""
    causes = kind.causes
    observation = kind.check
    # This confirms nothing, since Sturdis may have been given the same wrong address as the client.
    if SERVER_UNREACHABLE in facts and any(cause.is_outage for cause in causes):
        causes = sorted(causes, key=lambda cause: not cause.is_outage)
        observation = CHECK_SERVER_ADVICE
    candidates = (
        Candidate(
            text=cause.why,
            fix=library.steps(cause),
            confirmed_by=cause.shown_by,
            ruled_out_by=cause.ruled_out_by,
            needs_confirmation=cause.only_if_shown,
        )
        for cause in causes
    )
    return assess_causes(candidates, facts, observation, then, lists_unconfirmed=is_logged)


def describe_deciding_facts(kind: LogErrorKind, assessment: Assessment) -> list[str]:
    """Describe the facts that confirmed or ruled out causes, other than the error itself."""
    return [
        FACT_DESCRIPTIONS.get(name, f"the log also has {name}")
        for name in assessment.deciding_facts
        if name != f"logs.{kind.id}"
    ]


def _iter_history_facts(tally: ErrorOccurrences, server: CurrentServerState) -> Iterator[str]:
    if server.uptime is None:
        return
    time = tally.first.time
    age = time.get_age_range(server.now) if time else None
    was_up = age is not None and age[1] + UPTIME_TOLERANCE_SECONDS < server.uptime
    if was_up:
        yield "was_up"
    elif server.was_started_during(tally):
        yield "restarted"
    # A restart resets the counters, so a zero only counts for errors after it.
    evicted = replies.get_int_field(server.info, "evicted_keys")
    if evicted and server.info.get("maxmemory_policy") != "noeviction":
        yield "evicted"
    elif server.info.get("evicted_keys") == "0" and was_up:
        yield "no_evictions"
    has_statistics = any(name.startswith("cmdstat_") for name in server.info)
    if (
        was_up
        and has_statistics
        and not replies.sum_command_stats(server.info, "flushall", "flushdb")
    ):
        yield "no_flush"


def _iter_network_facts(tally: ErrorOccurrences, server: CurrentServerState) -> Iterator[str]:
    yield "tls" if server.has_tls else "plain"
    has_plain_port = server.settings.get("port", "0") != "0"
    if server.has_tls and server.worker_ages == () and not has_plain_port:
        yield "tls_unused"
    if timeout := server.settings.get("timeout"):
        yield "no_idle_timeout" if timeout == "0" else "idle_timeout"
    if "bind" in server.settings:
        addresses = {address.lstrip("-") for address in server.settings["bind"].split()}
        if not addresses or addresses & {"*", "0.0.0.0"}:  # noqa: S104  only compared
            yield "binds_all"
    logged_ports = {
        address.rpartition(":")[2] for _message, address in tally.examples if ":" in address
    }
    if logged_ports and "tcp_port" in server.info:
        server_ports = {
            str(server.port),
            server.info["tcp_port"],
        }  # they differ behind a published port
        if logged_ports.isdisjoint(server_ports):
            yield "other_port"
        elif len(logged_ports | server_ports) == 1:
            yield "same_port"


def _iter_topology_facts(server: CurrentServerState) -> Iterator[str]:
    if role := server.info.get("role"):
        yield "master" if role == "master" else "replica"
    if mode := server.info.get("cluster_enabled"):
        yield "cluster" if mode == "1" else "standalone"
    version = server.info.get("redis_version", "").split(".")[:2]
    if all(map(str.isdecimal, version)):
        yield "new_release" if tuple(map(int, version)) >= (6, 2) else "old_release"


def _iter_login_facts(tally: ErrorOccurrences, server: CurrentServerState) -> Iterator[str]:
    """Yield login failure reasons, ignoring ACL LOG entries older than the last error."""
    age = get_min_age(tally.last, server.now) or min(server.failed_logins.values(), default=0)
    for reason, seconds_ago in server.failed_logins.items():
        if seconds_ago <= age + RETRY_SECONDS:
            yield reason
