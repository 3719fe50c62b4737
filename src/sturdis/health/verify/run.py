"""`sturdis verify`: observe a server once and run every check; restart it on request."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import connect_resolved, locate
from sturdis.access.redis.histograms import NearlyFullError
from sturdis.errors import AccessError, TargetError
from sturdis.health.verify import checks, masters, nearly_full, restart
from sturdis.health.verify.checks.managed import report_exhausted_quota
from sturdis.health.verify.redis_target import RedisTarget
from sturdis.health.verify.report import ServerReport
from sturdis.health.verify.restart import RestartPlan
from sturdis.model import address as addresses
from sturdis.model import ignore as ignoring
from sturdis.model import liveness
from sturdis.model import spec as specs
from sturdis.model.address import Address
from sturdis.model.commands import Commands
from sturdis.model.facts import (
    SKIPPED_WRITE_CHECK,
    NotVisible,
    RefusedAttempt,
    RestartTestResult,
    ServerFacts,
    Unavailable,
    failed_search_coverage,
)
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, ResolvedTarget, TargetRequest


class VerifyTarget(Protocol):
    """A server to verify, accessed either directly or through Kubernetes."""

    def observe(self) -> ServerFacts:
        """Collect the facts about the server. A fact that could not be read is `Unavailable`."""

    def plan_restart(self) -> RestartPlan | NotVisible:
        """Return the restart plan, or the reason the server cannot be restarted."""

    def restart(self) -> RestartTestResult | RefusedAttempt | Unavailable:
        """Restart the server and check whether a marker key survived."""


def verify(
    target: TargetRequest | ClusterRequest | str | None = None,
    *,
    spec: Spec | None = None,
    metrics_url: str | None = None,
    read_only: bool = False,
    write: bool = False,
    confirm: Callable[[RestartPlan], None] | None = None,
    announce: Callable[[str], None] = lambda _server: None,
    ignore: Sequence[str] = (),
    dry_run: bool = False,
) -> ServerReport:
    """Check a server, or every Redis Cluster master, against BullMQ's requirements.

    Args:
        target: An address or a Kubernetes deployment. Defaults to the local server.
        spec: The expected configuration. Defaults to the local server's, or to `load_spec()`
            for a Kubernetes deployment. There is no default for other servers.
        metrics_url: The metrics endpoint. Defaults to the local server's or the pod's.
        read_only: Skip the checks that write, and report them as not applicable.
        write: Run the write tests on any server, not only the local server or a deployment.
        confirm: If given, also restart the server, provided that it is supervised. Called with
            the plan first; if it raises, nothing is restarted.
        announce: With `write` or `confirm`, called first with the target and its origin.
        ignore: Findings to ignore, as `ID[:QUEUE]`, in addition to the config file's rules.
        dry_run: Like `read_only`, but still call `confirm` with the plan. Nothing is restarted.

    Raises:
        UsageError: An address, rule or TLS file is invalid.
        TargetError: The target is missing, ambiguous or not a reachable Redis server.
        AccessError: Authentication failed.
        ClusterError: The cluster or pod does not exist, or the user lacks permission
            to read it.
    """
    url = None if metrics_url is None else addresses.parse_metrics_url(metrics_url)
    makes_changes = write or confirm is not None
    rules = ignoring.parse(ignore)
    skips_writes = read_only or dry_run
    check_target = partial(_check, confirm=confirm, read_only=read_only, dry_run=dry_run)
    if isinstance(target, ClusterRequest):
        with _open_pod(target, spec, url, read_only=skips_writes) as (expected, pod, notice):
            origin = "the current context" if target.context is None else "--context"
            if makes_changes:
                announce(f"{pod} (from {origin})")
            report = check_target(expected, pod)
            return replace(
                report.apply_ignore_rules(rules.with_rules(expected.ignore)),
                origin=origin,
                environment_notice=notice,
            )
    resolved_target = locate(target, reads_only=not makes_changes, redis_url=True)
    rules = rules.with_rules(
        (spec or (resolved_target.running.spec if resolved_target.running else Spec())).ignore
    )
    spec = None if spec and specs.has_only_rules(spec) else spec
    check = partial(
        _check_server,
        spec,
        url,
        check_target,
        read_only=skips_writes,
        write=write,
        restarts=confirm is not None,
    )
    try:
        report = _connect_and_check(resolved_target, check, announce if makes_changes else None)
    except NearlyFullError as error:
        report = nearly_full.check_info(
            resolved_target, error, restart_requested=confirm is not None
        )
    return replace(report.apply_ignore_rules(rules), origin=resolved_target.origin)


def _connect_and_check(
    resolved_target: ResolvedTarget,
    check: Callable[[ConnectedServer], ServerReport],
    announce: Callable[[str], None] | None,
) -> ServerReport:
    """Connect and check the server. An exhausted quota is reported as a finding."""
    try:
        server = connect_resolved(resolved_target)
        if announce:
            announce(server.description)
        return check(server)
    except TargetError as error:
        if error.code != "target.quota":
            raise
        coverage = failed_search_coverage(Unavailable("the provider's command quota is used up"))
        return ServerReport(
            str(resolved_target.address), (report_exhausted_quota(error.why),), coverage
        )


def _check_server(
    spec: Spec | None,
    metrics_url: str | None,
    check_target: Callable[[Spec, VerifyTarget], ServerReport],
    server: ConnectedServer,
    *,
    read_only: bool,
    write: bool,
    restarts: bool,
) -> ServerReport:
    local_server = server.running
    expected = spec or (local_server.spec if local_server else Spec())
    open_node = partial(
        RedisTarget,
        metrics_url=metrics_url or (local_server.at.metrics_url if local_server else None),
        guarded=local_server is not None,
        read_only=read_only or not (write or local_server),
        has_spec=spec is not None or local_server is not None,
        start_seconds=liveness.compute_start_timeout(specs.maxmemory(expected)),
        watched_by=server.sentinels,
        spec=spec,
    )
    if server.kind == "cluster":
        return _check_masters(expected, server, open_node, restarts=restarts)
    return check_target(expected, open_node(server.address, server.commands))


@contextmanager
def _open_pod(
    target: ClusterRequest, spec: Spec | None, metrics_url: str | None, *, read_only: bool
) -> Iterator[tuple[Spec, VerifyTarget, str]]:
    """Yield the deployment's spec, the pod to verify, and any notice about the environment."""
    from sturdis.health.verify.cluster_target import ClusterTarget
    from sturdis.health.verify.environment import connect_to_closest

    with (
        connect_to_closest(target, spec) as (cluster, expected, match),
        ClusterTarget(
            cluster, expected, target.password, metrics_url=metrics_url, read_only=read_only
        ) as server,
    ):
        yield expected, server, match.notice


def _check(
    spec: Spec,
    server: VerifyTarget,
    confirm: Callable[[RestartPlan], None] | None,
    *,
    read_only: bool,
    dry_run: bool,
) -> ServerReport:
    if confirm is None:
        return checks.check_and_log(spec, server.observe())
    plan = SKIPPED_WRITE_CHECK if read_only else server.plan_restart()
    if isinstance(plan, RestartPlan):
        confirm(plan)
        if dry_run:
            plan = SKIPPED_WRITE_CHECK
    return _check_with_restart(spec, server, plan)


def _check_masters(
    spec: Spec,
    cluster: ConnectedServer,
    open_node: Callable[[Address, Commands], VerifyTarget],
    *,
    restarts: bool,
) -> ServerReport:
    """Check every master of a Redis Cluster.

    Raises:
        TargetError: No master is reachable.
        AccessError: No master accepts the credentials.
    """
    nodes: list[ServerFacts] = []
    failed: dict[str, AccessError | TargetError] = {}
    for master in cluster.masters or (cluster.address,):
        try:
            nodes.append(
                open_node(master, masters.get_master_commands(cluster.commands, master)).observe()
            )
        except (AccessError, TargetError) as error:
            failed[str(master)] = error
    if not nodes:
        raise next(iter(failed.values()))
    unreached = {**cluster.unreached, **{address: error.why for address, error in failed.items()}}
    restarted = (
        NotVisible("Sturdis does not restart the nodes of a Redis Cluster") if restarts else None
    )
    reports = [
        checks.check_and_log(spec, replace(facts, restarted=restarted))
        for facts in masters.add_cluster_facts(nodes, unreached)
    ]
    return masters.merge_reports(cluster.name, reports, unreached)


def _check_with_restart(
    spec: Spec, server: VerifyTarget, plan: RestartPlan | NotVisible | Unavailable
) -> ServerReport:
    """Run all checks, then restart the server if the results show that it is safe."""
    facts = server.observe()
    restarted: RestartTestResult | RefusedAttempt | NotVisible | Unavailable
    if not isinstance(plan, RestartPlan):
        restarted = plan
    elif reason := restart.find_restart_blocker(checks.check(spec, facts)):
        restarted = Unavailable(reason)
    else:
        restarted = server.restart()
    return checks.check_and_log(spec, replace(facts, restarted=restarted))
