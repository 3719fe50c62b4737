"""The `migrate` command: plan, confirm and switch clients to another server."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace

from msgspec import structs

from sturdis.access.connect.server import connect_resolved, locate
from sturdis.access.local import clock, signals
from sturdis.access.redis.client import RefusedError
from sturdis.data.migrate import (
    contents,
    inventory,
    plan,
    preflight,
    restarts,
    rollback_preflight,
    trial_job,
)
from sturdis.data.migrate.clients import WAIT_SECONDS, ManualClientSwitch
from sturdis.data.migrate.environment import MigrationEnvironment
from sturdis.data.migrate.forward import (
    ForwardedClients,
    require_compatible_access,
    require_replication,
)
from sturdis.data.migrate.handover import GRACE_SECONDS, ClientSwitch, Handover
from sturdis.data.migrate.plan import (
    MigrationGoal,
    MigrationMarker,
    MigrationRole,
    MigrationServerStatus,
    MigrationState,
    Side,
    StepKind,
)
from sturdis.data.migrate.preflight import PreflightFacts
from sturdis.data.migrate.sentinels import SentinelGroup
from sturdis.data.migrate.server import CLIENT_NAME, MigrationServer
from sturdis.data.shared import functions
from sturdis.errors import MigrateError, TargetError
from sturdis.model import address as addresses
from sturdis.model import providers
from sturdis.model.address import DEFAULT_TLS, Sentinels
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.spec import Spec
from sturdis.model.spec.load import load_spec
from sturdis.model.target import ClusterRequest, ResolvedTarget, TargetRequest
from sturdis.text.units import pluralize

PROGRESS_INTERVAL_SECONDS = 1.0
"""Interval between progress messages about the forwarded connections."""


@dataclass(frozen=True)
class MigrationPlan:
    """A migration plan, shown to the user for confirmation."""

    goal: MigrationGoal
    source: str
    target: str
    seen: MigrationState
    survey: PreflightFacts
    warnings: tuple[str, ...]
    is_done: bool
    """Whether the goal has already been reached."""
    commands: Commands = DEFAULT_COMMANDS
    """Builds suggested commands, including the Kubernetes options if needed."""
    changes: tuple[tuple[str, str], ...] = ()
    """The planned Kubernetes changes, as (action, description) pairs."""
    forwards: bool = False
    """Whether clients keep the old address."""
    pod: str = ""
    """The old server's pod, or an empty string outside Kubernetes."""
    origins: tuple[str, str] = ("", "")
    """Where the source and target addresses were specified."""
    master_name: str = ""
    """The target's Sentinel master name, or empty if it does not use Sentinel."""
    to: tuple[str, ...] = ()
    """CLI options that identify the target after a failover, if its address is not enough."""
    begins: bool = False
    """Whether this is a new migration, which starts with a test job on the target."""


@dataclass(frozen=True)
class MigrationResult:
    """The result of a migration run."""

    plan: MigrationPlan
    is_applied: bool
    """Whether the plan was carried out."""
    paused: float = 0.0
    """How long writes were paused, in seconds."""
    strays: int = 0
    """Number of jobs added to the former master after the switchover."""
    forgetful: tuple[str, ...] = ()
    """Servers whose replication role will not survive a restart."""
    still_open: bool = False
    """Whether the former master could not be made read-only."""
    astray: tuple[str, ...] = ()
    """Addresses of clients that are still connected to the former master."""
    spare_port: int = 0
    """The old server's temporary port during forwarding, or 0 if not forwarding."""
    restart_warnings: tuple[restarts.RestartWarning, ...] = ()
    """What a restart of either server would break, and how to prevent it."""
    has_paused_queues: bool = False
    """Whether this run has made sure that the former master's queues are paused."""

    @property
    def repeated(self) -> int:
        """Minimum number of jobs that the former master finished or removed after the switch."""
        return self.plan.seen.repeated_job_count


def migrate(
    source: TargetRequest | str,
    target: TargetRequest | ClusterRequest | str,
    goal: MigrationGoal = MigrationGoal.MOVE,
    *,
    confirm: Callable[[MigrationPlan], bool],
    on_progress: Callable[[str], None] = lambda _text: None,
    seconds: float = WAIT_SECONDS,
    clients_of: ClientSwitch | None = None,
    grace: float = GRACE_SECONDS,
    copies: bool = False,
    forwards: bool = False,
    spec: Spec | None = None,
) -> MigrationResult:
    """Migrate all data to another server, or roll back or confirm a migration.

    Call this again to resume an interrupted migration, or pass `MigrationGoal.ABORT` to roll it
    back.

    Args:
        source: The old server. In Kubernetes, pass the address that clients use.
        target: The new server or its Kubernetes cluster. It must be empty initially.
        goal: Whether to migrate, abort or confirm.
        confirm: Called with the plan before anything is changed. Returns whether to continue.
        on_progress: Called with progress messages.
        seconds: How long to wait for clients to disconnect.
        clients_of: Switches clients between the servers, or None to switch them manually.
        grace: Seconds that clients have to read pending replies before being disconnected.
        copies: Copy keys even if replication is possible. Useful for managed servers.
        forwards: Whether to point the clients' Kubernetes Service at the new server.
        spec: The Kubernetes deployment's config. Defaults to `load_spec()`.

    Raises:
        UsageError: An address is invalid.
        TargetError: A server is unreachable or rejects a command.
        AccessError: Authentication failed.
        ClusterError: A server was not found in Kubernetes, or a change was rejected.
        MigrateError: The migration was rejected or stopped, leaving clients where they were.
    """
    connection = (
        _connect_in_cluster(source, target, spec, forwards=forwards)
        if isinstance(target, ClusterRequest)
        else _connect_servers(source, target)
    )
    with (
        signals.interrupt_on_signal(),
        connection as environment,
        _exclusive_migration(environment),
    ):
        client_switch = (
            clients_of or environment.clients or ManualClientSwitch(seconds, on_progress)
        )
        handover = Handover(
            environment.old, environment.new, client_switch, on_progress, grace=grace, copies=copies
        )
        return _execute_plan(
            _build_plan(goal, environment, handover, on_progress, copies=copies),
            handover,
            confirm,
            environment,
        )


def migrate_and_forward(
    source: TargetRequest | str,
    target: TargetRequest | str,
    *,
    confirm: Callable[[MigrationPlan], bool],
    on_switch: Callable[[MigrationResult], None],
    on_progress: Callable[[str], None] = lambda _text: None,
    grace: float = GRACE_SECONDS,
) -> None:
    """Move all data as `migrate` does, and forward clients from the old address to the new one.

    Runs until interrupted. Call it again to resume.

    Args:
        source: The server to migrate from. Must run on this machine.
        target: The server to migrate to.
        confirm: Confirmation callback. See `migrate`.
        on_switch: Called once clients have switched to the new server.
        on_progress: Called with progress messages, and then with the connection count.
        grace: Seconds allowed for clients to read pending replies.

    Raises:
        MigrateError: `migrate.clients` if clients cannot be forwarded. See `migrate`
            for other errors.
    """
    with (
        signals.interrupt_on_signal(),
        _connect_servers(source, target) as environment,
        _exclusive_migration(environment),
        ForwardedClients(environment.old) as clients,
    ):
        old = environment.old
        new = environment.new
        require_compatible_access(old, new)
        require_replication(old, new)
        handover = Handover(old, new, clients, on_progress, grace=grace)
        migration_plan = replace(
            _build_plan(MigrationGoal.MOVE, environment, handover, on_progress), is_done=False
        )
        result = _execute_plan(migration_plan, handover, confirm, environment)
        on_switch(replace(result, spare_port=old.port if result.is_applied else 0))
        while result.is_applied:
            connections = clients.connection_count
            on_progress(
                f"forwarding {pluralize(connections, 'connection')} from {old} to {new}"
                if connections
                else f"no clients are connected to {old}"
            )
            clock.sleep(PROGRESS_INTERVAL_SECONDS)


def _execute_plan(
    migration_plan: MigrationPlan,
    handover: Handover,
    confirm: Callable[[MigrationPlan], bool],
    environment: MigrationEnvironment,
) -> MigrationResult:
    if migration_plan.is_done:
        remaining = handover.find_remaining_clients(migration_plan.goal)
        strays = migration_plan.seen.stray_job_count
        return MigrationResult(migration_plan, is_applied=False, strays=strays, astray=remaining)
    environment.refuse_unallowed(migration_plan.goal)
    if not confirm(migration_plan):
        return MigrationResult(migration_plan, is_applied=False)
    if migration_plan.begins:  # The trial job writes, so it runs only after the plan is confirmed.
        _test_target(environment, migration_plan)
    environment.begin(migration_plan.goal)
    handover.replicas = migration_plan.survey.replicas[0]
    stray_count = run_handover(migration_plan.goal, handover)
    handover.finish(migration_plan.goal)
    # Otherwise, keep the old server's Service so that its stray jobs remain accessible.
    if migration_plan.goal is MigrationGoal.ABORT or not stray_count:
        environment.end(migration_plan.goal)
    unpersisted_servers = tuple(map(str, handover.forgetful))
    return MigrationResult(
        migration_plan,
        is_applied=True,
        paused=handover.paused,
        strays=stray_count,
        forgetful=unpersisted_servers,
        still_open=handover.still_open,
        astray=handover.astray or handover.find_remaining_clients(migration_plan.goal),
        restart_warnings=tuple(_check_restarts(migration_plan.goal, handover, environment)),
        has_paused_queues=handover.pause_failure == "",
    )


def _check_restarts(
    goal: MigrationGoal, handover: Handover, environment: MigrationEnvironment
) -> Iterator[restarts.RestartWarning]:
    if handover.pause_failure:
        former_master = environment.new if goal.writer is Side.SOURCE else environment.old
        yield restarts.RestartWarning(
            f"the queues on {former_master} are not paused, so its old jobs could run again",
            handover.pause_failure,
            "make sure that no worker can connect to it",
        )
    for side, outcome in handover.rewrites.items():
        server = environment.old if side is Side.SOURCE else environment.new
        name = environment.pod if environment.pod and side is Side.SOURCE else str(server)
        if side is goal.writer:
            settings = server.get_settings(*restarts.PERSISTENCE_SETTINGS)
            yield from restarts.check_master(name, outcome, settings)
        else:
            spare_port = 0 if server.port == server.usual.port else server.port
            yield from restarts.check_former_master(name, outcome, spare_port, server.port_setting)


def run_handover(goal: MigrationGoal, live: Handover) -> int:
    """Run all steps; return the number of stray jobs that exist only on the former master."""
    stray_count = 0
    with ExitStack() as stack:
        try:
            while step := plan.next_step(goal, pair := live.inspect()):
                stray_count = pair.stray_job_count
                if (
                    step.act is StepKind.CLOSE
                    and pair.get_server(step.on.other).role is MigrationRole.FOLLOWER
                ):
                    # No server accepts writes until the promotion, so Ctrl-C must wait for it.
                    stack.enter_context(signals.defer_signals())
                live.do(step)
        finally:
            live.clean_up()
    return stray_count


def _connect_in_cluster(
    source: TargetRequest | str, target: ClusterRequest, spec: Spec | None, *, forwards: bool
) -> AbstractContextManager[MigrationEnvironment]:
    """Connect to both servers in a cluster."""
    from sturdis.data.migrate import cluster  # slow import

    address = _resolve_target(source).address
    return cluster.connect_in_cluster(address, target, spec or load_spec(), forwards=forwards)


@contextmanager
def _connect_servers(
    source: TargetRequest | str, target: TargetRequest | str
) -> Iterator[MigrationEnvironment]:
    """Connect to both servers.

    Raises:
        MigrateError: `migrate.not_suited` if source and target are the same server.
    """
    old_target = _resolve_target(source)
    new_target = _resolve_target(target)
    server = connect_resolved(new_target)
    with MigrationServer(server.address) as new, _connect_old_server(old_target, new) as old:
        environment = MigrationEnvironment(old, new)
        environment.origins = old_target.origin, new_target.origin
        if server.sentinels is not None:
            new.sentinels = _build_sentinel_group(new_target, server.sentinels)
            environment.to = ("--to", next(iter(new.sentinels.addresses)))
            if new_target.master_name:
                environment.to += ("--master-name", new_target.master_name)
        yield environment


def _build_sentinel_group(target: ResolvedTarget, group: Sentinels) -> SentinelGroup:
    """Return the new server's Sentinels, using the same credentials as the server."""
    login = replace(target.address, path="", db=0, password_offered=True)
    addresses = (
        replace(login, host=address.host, port=address.port) for address in group.addresses
    )
    return SentinelGroup(group.master_name, {str(address): address for address in addresses})


@contextmanager
def _exclusive_migration(environment: MigrationEnvironment) -> Iterator[None]:
    """Reject concurrent migrations, and translate errors from denied commands.

    Raises:
        MigrateError: `migrate.running`.
        TargetError: `target.not_allowed`.
    """
    for server in (environment.old, environment.new):
        server.reject_concurrent_run()
    try:
        yield
    except RefusedError as error:
        raise TargetError(
            "target.not_allowed",
            "one of the servers rejected a command that the migration needs",
            why=str(error),
            do="give the Redis user permission to run it, or give the server more memory. Then "
            "run the same command again, or add --abort to roll back",
        ) from error


def _connect_old_server(target: ResolvedTarget, new: MigrationServer) -> MigrationServer:
    """Connect to the old server, using its temporary port if its address is forwarded."""
    observation = new.inspect()
    try:
        old = MigrationServer(connect_resolved(target).address)
    except TargetError:
        if observation.note is None or not observation.note.spare_port:
            raise
    else:
        if old.inspect().run_id != observation.run_id:
            return old
        old.conn.close()
        if observation.note is None or not observation.note.spare_port:
            raise MigrateError(
                "migrate.not_suited",
                f"{old} and {new} are the same server",
                why="both report the same run_id",
                do="pass a different, empty server to --to",
            )
    return MigrationServer(target.address, observation.note.spare_port)


def _resolve_target(request: TargetRequest | str) -> ResolvedTarget:
    resolved = request if isinstance(request, TargetRequest) else TargetRequest(request)
    if resolved.address is not None and addresses.parse(resolved.address).tls is None:
        # The TLS files given are meant for the other server.
        resolved = replace(resolved, tls=DEFAULT_TLS)
    return locate(resolved)


def _build_plan(
    goal: MigrationGoal,
    environment: MigrationEnvironment,
    handover: Handover,
    on_progress: Callable[[str], None],
    *,
    copies: bool = False,
) -> MigrationPlan:
    """Inspect both servers, run the preflight checks, and return the migration plan.

    Raises:
        MigrateError: The migration would fail or lose jobs.
    """
    old = environment.old
    new = environment.new
    _take_inventory(goal, environment, handover.inspect(), on_progress)
    pair = handover.inspect()
    marker = pair.source.note
    # A failover can change the target's address during a migration.
    if marker is not None and not (
        new.sentinels and pair.is_same_migration and marker.target != str(old)
    ):
        _reject_other_migration(marker, str(old), str(new))
    facts = _collect_preflight_facts(old, new, asked_to_copy=copies)
    # A target that was emptied or replaced since the last attempt must be checked again.
    is_new = (
        goal is MigrationGoal.MOVE
        and (marker is None or pair.target.note is None)
        and pair.source.role is MigrationRole.PRIMARY  # The permission check would promote it.
        and _awaits_data(pair.target)
    )
    warnings = (
        rollback_preflight.check_rollback(old, new, pair) if goal is MigrationGoal.ABORT else ()
    )
    if is_new:
        facts = structs.replace(facts, inventory=old.take_inventory())
        preflight.validate_migration(facts)
        warnings = tuple(preflight.iter_warnings(facts))
    is_done = plan.is_goal_reached(goal, pair) and _is_sentinel_group_ready(goal, new, facts)
    if is_new:
        old.require_permissions(replicates=not copies)
    if is_new and pair.target.role is MigrationRole.PRIMARY:
        _check_writable_target(environment, facts)
    return MigrationPlan(
        goal=goal,
        source=str(old),
        target=str(new),
        seen=pair,
        survey=facts,
        warnings=(*warnings, *environment.warnings),
        is_done=is_done and environment.is_settled(goal),
        commands=environment.commands,
        changes=tuple(environment.changes(goal)),
        forwards=environment.clients is not None,
        pod=environment.pod,
        origins=environment.origins,
        master_name=new.sentinels.master_name if new.sentinels else "",
        to=environment.to,
        begins=is_new,
    )


def _check_writable_target(environment: MigrationEnvironment, facts: PreflightFacts) -> None:
    """Run the checks that leave nothing behind, but need a target that accepts writes."""
    environment.new.require_permissions(replicates=not facts.asked_to_copy)
    if facts.uses_copy or facts.source.release.product != facts.target.release.product:
        functions.require_loadable_libraries(environment.old.conn, environment.new.conn)


def _test_target(environment: MigrationEnvironment, migration_plan: MigrationPlan) -> None:
    """Run the test job, and any checks that a read-only target had to skip during planning.

    A failed or aborted sync leaves the target read-only. It gets that role back afterwards.
    """
    new = environment.new
    facts = migration_plan.survey
    with ExitStack() as stack:
        if migration_plan.seen.target.role is MigrationRole.CLOSED:
            stack.enter_context(new.accept_writes_temporarily())
            _check_writable_target(environment, facts)
        trial_job.run_test_job(new.conn, environment.job_address, facts)


def _awaits_data(target: MigrationServerStatus) -> bool:
    """Return whether the target is writable, or read-only and empty."""
    is_closed = target.role is MigrationRole.CLOSED
    return target.role is MigrationRole.PRIMARY or (is_closed and target.is_empty)


def _take_inventory(
    goal: MigrationGoal,
    environment: MigrationEnvironment,
    pair: MigrationState,
    on_progress: Callable[[str], None],
) -> None:
    """Scan the sending server's keys, to choose between replication and copying."""
    if goal is MigrationGoal.MOVE and pair.writer is Side.SOURCE and _awaits_data(pair.target):
        environment.old.take_inventory(on_progress)
    if goal is MigrationGoal.ABORT and pair.writer is Side.TARGET:
        environment.new.take_inventory(on_progress)


def _is_sentinel_group_ready(
    goal: MigrationGoal, new: MigrationServer, facts: PreflightFacts
) -> bool:
    """Return whether Sentinel failover is enabled again and the new server's replicas follow it.

    Always True if Sentinel is not used. Replicas are not checked after an abort.
    """
    if new.sentinels is None:
        return True
    has_synced_replicas = facts.target.count_replicas_at(1) >= facts.replicas[0]
    return (has_synced_replicas or goal is MigrationGoal.ABORT) and not new.sentinels.is_suspended()


def _reject_other_migration(marker: MigrationMarker, old: str, new: str) -> None:
    """Raise an error if the source is already part of another migration.

    The source may be moving to a different target, or be the target of an unconfirmed migration.

    Raises:
        MigrateError: `migrate.running`.
    """
    if marker.target == old:
        advice = (
            f"confirm that migration:\n  {marker.format_command('--confirm')}\nThen "
            "run this command again"
        )
        if marker.source == new:
            advice = f"to go back, roll back that migration:\n  {marker.format_command('--abort')}"
        raise MigrateError(
            "migrate.running",
            f"{old} is the new server in an unconfirmed migration from {marker.source}",
            why="that migration can still be rolled back until you confirm it",
            do=advice,
        )
    if marker.target != new:
        raise MigrateError(
            "migrate.running",
            f"{old} is already being migrated to {marker.target}, not to {new}",
            why="a server can only be part of one migration at a time",
            do=f"roll back that migration first:\n  {marker.format_command('--abort')}",
        )


def _collect_preflight_facts(
    old: MigrationServer, new: MigrationServer, *, asked_to_copy: bool
) -> PreflightFacts:
    source = old.inspect()
    target = new.inspect()
    target_users = new.list_users()
    client_lists = {"source": old.list_clients(), "target": new.list_clients()}
    return PreflightFacts(
        source=source,
        target=target,
        queues=contents.find_queues(old.conn),
        clients=preflight.parse_clients(client_lists["source"], CLIENT_NAME),
        databases=inventory.count_databases(new.conn, source.highest_database + 1),
        asked_to_copy=asked_to_copy,
        watched=tuple(
            name for name, text in client_lists.items() if preflight.has_sentinel_client(text)
        ),
        saving=(old.get_settings("save", "appendfsync"), new.get_settings("save", "appendfsync")),
        unknown_users=tuple(sorted(old.list_users() - target_users)) if target_users else (),
        libraries=functions.read_libraries(old.conn),
        replicas=new.sentinels.count_replicas() if new.sentinels else (0, 0),
        provider=providers.detect_provider(new.conn.address, target.info),
    )
