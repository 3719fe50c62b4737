"""Set up directories, ports and configs for a local Sentinel group, and elect a master."""

import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from queue import SimpleQueue

from msgspec import structs

from sturdis.access.local import data_folder, members, ports, presync_backups
from sturdis.access.local.data_folder import DataFolder
from sturdis.access.local.ports import LOOPBACK, ProbeAddress
from sturdis.access.local.process import AdoptedProcess
from sturdis.access.redis.sentinels import SentinelConnections
from sturdis.deploy.up import databases, deployment
from sturdis.deploy.up.host import ServerRunner
from sturdis.deploy.up.request import UpRequest
from sturdis.deploy.up.sentinel import cold_start, layout
from sturdis.deploy.up.sentinel.cold_start import ElectedData, ElectionResult
from sturdis.deploy.up.sentinel.layout import GroupLayout
from sturdis.deploy.up.sentinel.member import GroupEvent, SupervisedMember
from sturdis.deploy.up.sentinel.server import ReplicatedServer
from sturdis.deploy.up.sentinel.watch import MasterWatchdog
from sturdis.deploy.up.supervisor import MasterElected, MemberFailed, MemberNotice, Notice
from sturdis.errors import DataError, PortError, SturdisError
from sturdis.model import liveness
from sturdis.model import spec as specs
from sturdis.model.address import Address, Sentinels
from sturdis.model.liveness import ServerTimeouts
from sturdis.model.render import sentinel_conf
from sturdis.model.render.redis_conf import ServerSetup
from sturdis.model.render.sentinel_conf import SentinelPeer, SentinelSetup
from sturdis.model.servers import DEFAULT_DATABASE_COUNT, REDIS_PORT, ServerCandidate

SIGTERM_RETRY_SECONDS = 1.0
"""Seconds between repeated SIGTERMs to an orphaned process."""


@dataclass(frozen=True)
class LocalSentinelGroup:
    """The servers and sentinels of a local deployment, prepared but not yet started."""

    servers: Sequence[SupervisedMember]
    sentinels: Sequence[SupervisedMember]
    master: SupervisedMember
    """The initial master, which can change after a failover."""
    addresses: Sentinels
    conns: SentinelConnections
    password: str
    password_file: Path
    events: "SimpleQueue[GroupEvent]"
    stopping: threading.Event
    """Set on shutdown, so that stopped servers do not wait for a new master."""
    watch: MasterWatchdog = field(default_factory=lambda: MasterWatchdog(Address(LOOPBACK)))
    program: str | None = None
    """The path of the server binary."""
    longest_script: int = 0
    """Maximum time in seconds that a script may keep the master busy."""
    elected_for: ElectedData | None = None

    def get_address(self, member: SupervisedMember) -> Address:
        """Return a member's address, including the password."""
        return Address(member.at.host, member.at.port, password=self.password)


@dataclass(frozen=True)
class GroupContext:
    """State that is preserved when all members restart to elect a new master."""

    path: Path
    events: "SimpleQueue[GroupEvent]" = field(default_factory=SimpleQueue)
    notify: Callable[[Notice], None] = lambda _notice: None
    unloadable: dict[str, str] = field(default_factory=dict)
    """Maps each elected server that failed to load its data to the reason."""
    folders: dict[str, DataFolder] = field(default_factory=dict)
    """Open data directories. Kept locked, since a killed server's child can still hold a lock."""
    locks: ExitStack = field(default_factory=ExitStack)
    """Exit stack that releases the data directory locks."""


def prepare(
    request: UpRequest, stack: ExitStack, site: GroupContext | None = None, why: str = ""
) -> LocalSentinelGroup:
    """Elect a master and prepare all members, registering cleanup on `stack`.

    To elect a new master during a run, pass the existing `site` and a reason in `why`.

    Raises:
        SturdisError: `data.undecided`, `spec.topology` if the directory contains a
            standalone server's data, or any error from `deployment.prepare`.
    """
    site = site or GroupContext(resolve_data_dir(request, stack), locks=stack)
    default_port = 0 if request.ephemeral else REDIS_PORT
    requested_port = default_port if request.port is None else request.port
    parts = layout.open_layout(site.path, request.spec.name, requested_port)
    password = layout.get_or_create_password(site.path, request.password)
    folders, errors = _open_members(site, parts)
    for name, error in errors.items():
        site.notify(MemberNotice(name, MemberFailed(error.code, error.what, error.why)))
    outcome = cold_start.elect(
        site.path, parts, absent=errors, unloadable=site.unloadable, promote=request.promote
    )
    if why or outcome.surprise:
        lines = tuple(members.describe(outcome.holdings).splitlines())
        site.notify(MasterElected(members.SERVERS[outcome.master], why or outcome.surprise, lines))
    offer = _choose_server(request, folders, members.SERVERS[outcome.source])
    addresses = Sentinels(
        parts.master_name, tuple(Address(LOOPBACK, peer.port) for peer in parts.sentinels)
    )
    conns = SentinelConnections(
        parts.master_name, [replace(address, password=password) for address in addresses.addresses]
    )
    stack.callback(conns.close)
    watch = MasterWatchdog(Address(LOOPBACK, parts.servers[outcome.master], password=password))
    factory = _MemberFactory(
        request=request,
        site=site,
        parts=parts,
        password=password,
        conns=conns,
        watch=watch,
        offer=offer,
        problems=errors,
        database_count=_count_required_databases(site.path, outcome.source),
    )
    servers = factory.create_servers(folders, outcome)
    sentinels = [
        factory.create_sentinel(folders[name]) for name in members.SENTINELS if name in folders
    ]
    master = next(member for member in servers if member.at.port == watch.master.port)
    return LocalSentinelGroup(
        servers=servers,
        sentinels=sentinels,
        master=master,
        addresses=addresses,
        conns=conns,
        password=password,
        password_file=site.path / layout.PASSWORD_FILENAME,
        events=site.events,
        stopping=factory.stopping,
        watch=watch,
        program=offer.server.path,
        longest_script=specs.max_script_seconds(request.spec),
        elected_for=outcome.data,
    )


def resolve_data_dir(request: UpRequest, stack: ExitStack) -> Path:
    """Return the deployment's directory. An ephemeral one is removed when `stack` closes."""
    if request.ephemeral:
        with data_folder.translate_os_errors(Path(tempfile.gettempdir())):
            return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sturdis-")))
    return deployment.resolve_data_dir(request)


def _open_members(
    site: GroupContext, parts: GroupLayout
) -> tuple[dict[str, DataFolder], dict[str, SturdisError]]:
    """Open each member's directory. Return (directories, errors), keyed by member name.

    Raises:
        SturdisError: Another `sturdis up` is using the directory, or too few members
            can run to accept writes.
    """
    folders: dict[str, DataFolder] = {}
    errors: dict[str, SturdisError] = {}
    all_ports = (*(peer.port for peer in parts.sentinels), *parts.servers)
    for name, port in zip((*members.SENTINELS, *members.SERVERS), all_ports, strict=True):
        try:
            if name in site.folders:
                site.folders[name].recreate()
            else:
                site.folders[name] = _open_member_folder(site.path / name, site.locks)
            folders[name] = site.folders[name]
            ports.ensure_available(port, option="--port and a new --data")
        except (DataError, PortError) as error:
            if error.code == "data.locked":
                raise
            errors[name] = error
    for names in (members.SERVERS, members.SENTINELS):
        if len(failed := [errors[name] for name in names if name in errors]) > 1:
            raise failed[0]
    return folders, errors


def _choose_server(
    request: UpRequest, folders: Mapping[str, DataFolder], source: str
) -> ServerCandidate:
    """Return the binary that wrote the data of `source`, falling back to another server's."""
    open_folders = [folders[name] for name in (source, *members.SERVERS) if name in folders]
    folders_with_data = (
        folder
        for folder in open_folders
        if not folder.is_fresh and folder.load_record() is not None
    )
    offer = deployment.choose_server(request, next(folders_with_data, open_folders[0]))
    for folder in open_folders:  # Check that this binary can read each folder's data.
        deployment.choose_server(replace(request, server=offer.server.path), folder)
    return offer


def _count_required_databases(path: Path, source: int) -> int:
    """Return the `databases` setting for all servers, since each may load any other's data."""
    counts = [DEFAULT_DATABASE_COUNT]
    for number, name in enumerate(members.SERVERS):
        try:
            counts.append(databases.count_required_databases(path / name))
        except DataError:  # a replica reports the same error when it starts
            if number == source:
                raise
    return max(counts)


def _open_member_folder(path: Path, stack: ExitStack) -> DataFolder:
    """Open a member's directory, first stopping any orphaned process that uses it.

    Sentinels are handled first, so that they cannot promote a server that is being stopped.
    """
    folder = data_folder.open_folder(path, adopt=True)
    if folder.left_behind is not None:
        _terminate(AdoptedProcess(folder.left_behind))
        folder.close()
        folder = data_folder.open_folder(path)
    return stack.enter_context(closing(folder))


def _terminate(process: AdoptedProcess) -> None:
    """Send SIGTERM repeatedly, since a replica ignores it while writing its first AOF."""
    deadline = time.monotonic() + liveness.STOP_GRACE_SECONDS
    while time.monotonic() < deadline:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(SIGTERM_RETRY_SECONDS)
            return
    process.kill()
    process.wait()


@dataclass(frozen=True)
class _MemberFactory:
    """Creates the servers and sentinels of a deployment."""

    request: UpRequest
    site: GroupContext
    parts: GroupLayout
    password: str
    conns: SentinelConnections
    watch: MasterWatchdog
    offer: ServerCandidate
    problems: Mapping[str, SturdisError]
    database_count: int
    stopping: threading.Event = field(default_factory=threading.Event)

    def create_servers(
        self, folders: Mapping[str, DataFolder], outcome: ElectionResult
    ) -> list[SupervisedMember]:
        """Create the servers, first backing up any data that the master might be missing."""
        servers = []
        for number, name in enumerate(members.SERVERS):
            if name not in folders:
                continue
            server = self._make_replicated_server(folders[name], self.parts.servers[number])
            servers.append(self._create_server_member(server))
            try:
                if name not in self.problems:  # Otherwise it rejoins once it can run.
                    self._configure(server, number, outcome)
            except DataError:  # a replica reports the same error when it starts
                if number == outcome.master:
                    raise
        return servers

    def _configure(self, server: ReplicatedServer, number: int, outcome: ElectionResult) -> None:
        is_master = number == outcome.master
        if not outcome.covers(number):
            server.back_up_data(outcome.holdings[number])
        if is_master and number != outcome.source:
            with data_folder.translate_os_errors(server.folder.path):
                source = layout.server_folder(self.site.path, outcome.source)
                presync_backups.copy_data(source, server.folder.path)
        server.configure_replication(None if is_master else (LOOPBACK, self.watch.master.port))
        deployment.record_server_binary(server.folder, self.offer)
        server.elected.set()

    def _make_replicated_server(self, folder: DataFolder, port: int) -> ReplicatedServer:
        archived = self.request.archive is not None
        setup = ServerSetup(str(folder.path), LOOPBACK, port, self.password, archived=archived)
        return ReplicatedServer(
            spec=self.request.spec,
            server=self.offer.server,
            folder=folder,
            setup=setup,
            sentinels=self.conns,
            stopping=self.stopping,
            watch=self.watch,
            on_kept=lambda copy: self.site.notify(MemberNotice(folder.path.name, copy)),
            database_count=self.database_count,
        )

    def _create_server_member(self, server: ReplicatedServer) -> SupervisedMember:
        folder = server.folder
        probe_address = ProbeAddress(LOOPBACK, server.setup.port, folder.conf, self.password)
        host = ServerRunner(
            self.offer.server, folder, probe_address, before_start=server.before_start
        )
        limits = ServerTimeouts(
            start=liveness.compute_start_timeout(specs.maxmemory(self.request.spec)),
            silent_probes=liveness.compute_failure_threshold(
                specs.max_script_seconds(self.request.spec)
            ),
        )
        return self._create_member(folder, host, limits)

    def create_sentinel(self, folder: DataFolder) -> SupervisedMember:
        folder = replace(folder, conf_name=layout.SENTINEL_CONF_FILENAME)
        identity = self.parts.sentinels[members.SENTINELS.index(folder.path.name)]

        def write_conf(life: int) -> None:
            # Without its config, a sentinel would listen on all interfaces with no password.
            text = "" if folder.recreate() or life == 1 else self._read_conf(folder.conf)
            if sentinel_conf.is_intact(text):
                folder.replace_conf(sentinel_conf.requote_passwords(text, self.password))
            else:
                deployment.record_server_binary(folder, self.offer)
                folder.write_conf(
                    sentinel_conf.render_sentinel_conf(self._build_sentinel_setup(folder, identity))
                )

        probe_address = ProbeAddress(LOOPBACK, identity.port, folder.conf, self.password)
        host = ServerRunner(
            self.offer.server,
            folder,
            probe_address,
            arguments=("--sentinel",),
            before_start=write_conf,
        )
        return self._create_member(folder, host, ServerTimeouts())

    def _read_conf(self, conf: Path) -> str:
        with suppress(OSError):
            return conf.read_bytes().decode(errors="surrogateescape")
        return ""

    def _build_sentinel_setup(self, folder: DataFolder, identity: SentinelPeer) -> SentinelSetup:
        master = self.watch.master.port
        # Omit ports that a foreign process holds: Sentinel would make it a replica, or even the
        # master.
        named_ports = zip(members.SERVERS, self.parts.servers, strict=True)
        replicas = [
            port for name, port in named_ports if port != master and name not in self.problems
        ]
        return SentinelSetup(
            folder=str(folder.path),
            bind=LOOPBACK,
            me=identity,
            peers=[(LOOPBACK, peer) for peer in self.parts.sentinels if peer != identity],
            master_name=self.parts.master_name,
            master=(LOOPBACK, master),
            replicas=[(LOOPBACK, port) for port in replicas],
            password=self.password,
            longest_script=specs.max_script_seconds(self.request.spec),
        )

    def _create_member(
        self, folder: DataFolder, host: ServerRunner, limits: ServerTimeouts
    ) -> SupervisedMember:
        description = deployment.build_server_info(
            self.request, folder, self.offer, port=host.address.port, metrics_port=0
        )
        description = structs.replace(description, password_required=True)
        member = SupervisedMember(
            name=folder.path.name, at=description, host=host, limits=limits, events=self.site.events
        )
        if error := self.problems.get(member.name):
            member.problem = error.code
        return member
