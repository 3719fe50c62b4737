"""`migrate`: plan, confirm, and hand the clients over from one server to another."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace

from msgspec import structs

from sturdis.access.local import clock, signals
from sturdis.access.reach.server import enter, locate
from sturdis.access.redis.client import RefusedError
from sturdis.data.migrate import contents, inventory, plan, preflight, trial_job, way_back
from sturdis.data.migrate.clients import WAIT_SECONDS, LeavingClients
from sturdis.data.migrate.forward import ForwardedClients, refuse_copying, refuse_unlike
from sturdis.data.migrate.handover import GRACE_SECONDS, Clients, Handover
from sturdis.data.migrate.place import Place
from sturdis.data.migrate.plan import Act, Goal, Note, Pair, Role, Side
from sturdis.data.migrate.preflight import Survey
from sturdis.data.migrate.sentinels import SentinelGroup
from sturdis.data.migrate.server import CLIENT_NAME, MovingServer
from sturdis.data.shared import functions
from sturdis.errors import MigrateError, TargetError
from sturdis.model import address as addresses
from sturdis.model import providers
from sturdis.model.address import NO_FILES, Sentinels
from sturdis.model.commands import PLAIN, Commands
from sturdis.model.spec import Spec
from sturdis.model.spec.load import load_spec
from sturdis.model.target import ClusterRequest, ResolvedTarget, TargetRequest
from sturdis.text.units import counted

FORWARDING_SECONDS = 1.0
"""Interval between progress messages about the forwarded connections."""


@dataclass(frozen=True)
class MovePlan:
    """The plan of a migration run, shown for confirmation."""

    goal: Goal
    source: str
    target: str
    seen: Pair
    survey: Survey
    warnings: tuple[str, ...]
    is_done: bool
    """Whether there is nothing to do."""
    commands: Commands = PLAIN
    """Builds suggested commands, including the Kubernetes options if needed."""
    changes: tuple[tuple[str, str], ...] = ()
    """The planned Kubernetes changes, as (action, description) pairs."""
    forwards: bool = False
    """Whether clients keep the old address."""
    pod: str = ""
    """The old server's pod; empty outside a cluster."""
    origins: tuple[str, str] = ("", "")
    """Where the source and target addresses were specified."""
    master_name: str = ""
    """The target's Sentinel master name, or empty if it does not use Sentinel."""
    to: tuple[str, ...] = ()
    """CLI options that identify the target after a failover, if its address is not enough."""
    begins: bool = False
    """Whether this is a new migration, which starts with a test job on the target."""


@dataclass(frozen=True)
class Moved:
    """The result of a migration run."""

    plan: MovePlan
    done: bool
    """Whether the plan was carried out."""
    paused: float = 0.0
    """How long writes were paused, in seconds."""
    strays: int = 0
    """Number of jobs that were added to the former master after clients had left it."""
    forgetful: tuple[str, ...] = ()
    """Servers whose replication role will not survive a restart."""
    still_open: bool = False
    """Whether the former master could not be made read-only."""
    astray: tuple[str, ...] = ()
    """Addresses of clients that are still connected to the former master."""
    spare_port: int = 0
    """The old server's temporary port during forwarding, or 0 if not forwarding."""


def migrate(
    source: TargetRequest | str,
    target: TargetRequest | ClusterRequest | str,
    goal: Goal = Goal.MOVE,
    *,
    agree: Callable[[MovePlan], bool],
    tell: Callable[[str], None] = lambda _text: None,
    seconds: float = WAIT_SECONDS,
    clients_of: Clients | None = None,
    grace: float = GRACE_SECONDS,
    copies: bool = False,
    forwards: bool = False,
    spec: Spec | None = None,
) -> Moved:
    """Migrate all data to another server, or roll back or confirm a migration.

    Call this again to resume an interrupted migration, or pass `Goal.ABORT` to roll it back.

    Args:
        source: The old server. In Kubernetes, pass the address that clients use.
        target: The new server or its Kubernetes cluster. It must be empty initially.
        goal: Whether to migrate, abort or confirm.
        agree: Called with the plan before anything is changed. Returns whether to continue.
        tell: Called with progress messages.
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
    reached = (
        _in_cluster(source, target, spec, forwards=forwards)
        if isinstance(target, ClusterRequest)
        else _both(source, target)
    )
    with signals.unwinding(), reached as place, _alone(place):
        leaving = clients_of or place.clients or LeavingClients(seconds, tell)
        live = Handover(place.old, place.new, leaving, tell, grace=grace, copies=copies)
        return _carry_out(_planned(goal, place, live, tell, copies=copies), live, agree, place)


def forward(
    source: TargetRequest | str,
    target: TargetRequest | str,
    *,
    agree: Callable[[MovePlan], bool],
    done: Callable[[Moved], None],
    tell: Callable[[str], None] = lambda _text: None,
    grace: float = GRACE_SECONDS,
) -> None:
    """Move all data as `migrate` does, and forward clients from the old address to the new one.

    Runs until interrupted. Call it again to resume.

    Args:
        source: The server that is moved; it runs on this machine.
        target: The server that it is moved to.
        agree: As for `migrate`.
        done: Called when clients use the new server.
        tell: Called with progress messages, and then with the number of connections.
        grace: As for `migrate`.

    Raises:
        MigrateError: `migrate.clients`: they cannot be forwarded. Other errors as for `migrate`.
    """
    with (
        signals.unwinding(),
        _both(source, target) as place,
        _alone(place),
        ForwardedClients(place.old) as clients,
    ):
        old, new = place.old, place.new
        refuse_unlike(old, new)
        refuse_copying(old, new)
        live = Handover(old, new, clients, tell, grace=grace)
        planned = replace(_planned(Goal.MOVE, place, live, tell), is_done=False)
        moved = _carry_out(planned, live, agree, place)
        done(replace(moved, spare_port=old.port if moved.done else 0))
        while moved.done:
            connections = clients.connections
            tell(
                f"forwarding {counted(connections, 'connection')} from {old} to {new}"
                if connections
                else f"no clients are connected to {old}"
            )
            clock.sleep(FORWARDING_SECONDS)


def _carry_out(
    planned: MovePlan, live: Handover, agree: Callable[[MovePlan], bool], place: Place
) -> Moved:
    if not planned.is_done:
        place.refuse_unallowed(planned.goal)
    if planned.is_done or not agree(planned):
        return Moved(planned, done=False)
    if planned.begins:  # The trial job writes, so it runs only after the plan is confirmed.
        trial_job.require_completed(place.new.link, place.job_address, planned.survey)
    place.begin(planned.goal)
    live.replicas = planned.survey.replicas[0]
    strays = hand_over(planned.goal, live)
    live.finish(planned.goal)
    # Otherwise keep the old server's Service, through which its stray jobs are reached.
    if planned.goal is Goal.ABORT or not strays:
        place.end(planned.goal)
    forgetful = tuple(map(str, live.forgetful))
    return Moved(
        planned,
        done=True,
        paused=live.paused,
        strays=strays,
        forgetful=forgetful,
        still_open=live.still_open,
        astray=live.astray,
    )


def hand_over(goal: Goal, live: Handover) -> int:
    """Run all steps; return the number of stray jobs that exist only on the former master."""
    strays = 0
    with ExitStack() as uninterrupted:
        try:
            while step := plan.next_step(goal, pair := live.look()):
                strays = pair.strays
                if step.act is Act.CLOSE and pair.of(step.on.other).role is Role.FOLLOWER:
                    # No server accepts writes until the promotion, so Ctrl-C must wait for it.
                    uninterrupted.enter_context(signals.deferred())
                live.do(step)
        finally:
            live.end()
    return strays


def _in_cluster(
    source: TargetRequest | str, target: ClusterRequest, spec: Spec | None, *, forwards: bool
) -> AbstractContextManager[Place]:
    """Connect to both servers in a cluster."""
    from sturdis.data.migrate import cluster  # slow import

    address = _located(source).address
    return cluster.reached(address, target, spec or load_spec(), forwards=forwards)


@contextmanager
def _both(source: TargetRequest | str, target: TargetRequest | str) -> Iterator[Place]:
    """Connect to both servers.

    Raises:
        MigrateError: `migrate.not_suited`: they are the same.
    """
    old_target, new_target = _located(source), _located(target)
    reached = enter(new_target)
    with MovingServer(reached.address) as new, _old(old_target, new) as old:
        place = Place(old, new)
        place.origins = old_target.origin, new_target.origin
        if reached.sentinels is not None:
            new.sentinels = _sentinels(new_target, reached.sentinels)
            place.to = ("--to", next(iter(new.sentinels.addresses)))
            if new_target.master_name:
                place.to += ("--master-name", new_target.master_name)
        yield place


def _sentinels(target: ResolvedTarget, group: Sentinels) -> SentinelGroup:
    """Return the new server's Sentinels, using the same credentials as the server."""
    login = replace(target.address, path="", db=0, password_offered=True)
    addresses = (
        replace(login, host=address.host, port=address.port) for address in group.addresses
    )
    return SentinelGroup(group.master_name, {str(address): address for address in addresses})


@contextmanager
def _alone(place: Place) -> Iterator[None]:
    """Reject concurrent migrations, and translate errors from denied commands.

    Raises:
        MigrateError: `migrate.running`.
        TargetError: `target.not_allowed`.
    """
    for server in (place.old, place.new):
        server.refuse_second_run()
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


def _old(target: ResolvedTarget, new: MovingServer) -> MovingServer:
    """Connect to the old server, using its temporary port if its address is forwarded."""
    observation = new.look()
    try:
        old = MovingServer(enter(target).address)
    except TargetError:
        if observation.note is None or not observation.note.spare_port:
            raise
    else:
        if old.look().run_id != observation.run_id:
            return old
        old.link.close()
        if observation.note is None or not observation.note.spare_port:
            raise MigrateError(
                "migrate.not_suited",
                f"{old} and {new} are the same server",
                why="both report the same run_id",
                do="pass a different, empty server to --to",
            )
    return MovingServer(target.address, observation.note.spare_port)


def _located(request: TargetRequest | str) -> ResolvedTarget:
    resolved = request if isinstance(request, TargetRequest) else TargetRequest(request)
    if resolved.address is not None and addresses.parse(resolved.address).tls is None:
        # The TLS files given are meant for the other server.
        resolved = replace(resolved, tls=NO_FILES)
    return locate(resolved)


def _planned(
    goal: Goal, place: Place, live: Handover, tell: Callable[[str], None], *, copies: bool = False
) -> MovePlan:
    """Inspect both servers, run the preflight checks, and return the migration plan.

    Raises:
        MigrateError: The migration would fail or lose jobs.
    """
    old, new = place.old, place.new
    _take_inventory(goal, place, live.look(), tell)
    pair = live.look()
    note = pair.source.note
    # A failover can change the target's address during a migration.
    if note is not None and not (new.sentinels and pair.is_one_move and note.target != str(old)):
        _refuse_another_move(note, str(old), str(new))
    survey = _survey(old, new, asked_to_copy=copies)
    begins = goal is Goal.MOVE and note is None and pair.target.role is Role.PRIMARY
    warnings = way_back.check(old, new, pair) if goal is Goal.ABORT else ()
    if begins:
        survey = structs.replace(survey, inventory=old.take_inventory())
        preflight.refuse_unsuited(survey)
        warnings = tuple(preflight.warnings(survey))
    is_done = plan.is_reached(goal, pair) and _is_group_settled(goal, new, survey)
    if begins:
        for server in (old, new):
            server.require_rights(replicates=not copies)
        if survey.copies or survey.source.release.product != survey.target.release.product:
            functions.refuse_unloadable(old.link, new.link)
    return MovePlan(
        goal,
        str(old),
        str(new),
        pair,
        survey,
        (*warnings, *place.warnings),
        is_done and place.is_settled(goal),
        place.commands,
        tuple(place.changes(goal)),
        forwards=place.clients is not None,
        pod=place.pod,
        origins=place.origins,
        master_name=new.sentinels.master_name if new.sentinels else "",
        to=place.to,
        begins=begins,
    )


def _take_inventory(goal: Goal, place: Place, pair: Pair, tell: Callable[[str], None]) -> None:
    """Scan the sending server's keys, to choose between replication and copying."""
    if goal is Goal.MOVE and pair.writer is Side.SOURCE and pair.target.role is Role.PRIMARY:
        place.old.take_inventory(tell)
    if goal is Goal.ABORT and pair.writer is Side.TARGET:
        place.new.take_inventory(tell)


def _is_group_settled(goal: Goal, new: MovingServer, survey: Survey) -> bool:
    """Return whether Sentinel failover is enabled again and the new server's replicas follow it.

    True without sentinels. After an abort the replicas are not checked.
    """
    if new.sentinels is None:
        return True
    follow = survey.target.count_replicas_at(1) >= survey.replicas[0]
    return (follow or goal is Goal.ABORT) and not new.sentinels.is_suspended()


def _refuse_another_move(note: Note, old: str, new: str) -> None:
    """Refuse if the source's migration marker shows that it is part of another migration.

    The source may be moving to a different target, or be the target of an unconfirmed migration.

    Raises:
        MigrateError: `migrate.running`.
    """
    if note.target == old:
        do = f"confirm that migration:\n  {note.command('--confirm')}\nThen run this command again"
        if note.source == new:
            do = f"to go back, roll back that migration:\n  {note.command('--abort')}"
        raise MigrateError(
            "migrate.running",
            f"{old} is the new server in an unconfirmed migration from {note.source}",
            why="that migration can still be rolled back until you confirm it",
            do=do,
        )
    if note.target != new:
        raise MigrateError(
            "migrate.running",
            f"{old} is already being migrated to {note.target}, not to {new}",
            why="a server can only be part of one migration at a time",
            do=f"roll back that migration first:\n  {note.command('--abort')}",
        )


def _survey(old: MovingServer, new: MovingServer, *, asked_to_copy: bool) -> Survey:
    source, target, known = old.look(), new.look(), new.users()
    listed = {"source": old.list_clients(), "target": new.list_clients()}
    return Survey(
        source,
        target,
        contents.find_queues(old.link),
        preflight.clients(listed["source"], CLIENT_NAME),
        inventory.count_databases(new.link, source.highest_database + 1),
        asked_to_copy,
        tuple(name for name, text in listed.items() if preflight.is_watched(text)),
        (old.settings("save", "appendfsync"), new.settings("save", "appendfsync")),
        tuple(sorted(old.users() - known)) if known else (),
        functions.libraries(old.link),
        replicas=new.sentinels.count_replicas() if new.sentinels else (0, 0),
        provider=providers.of(new.link.address, target.info),
    )
