"""Prepare a local deployment's data directory, server binary, ports and configuration."""

import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import platformdirs
from msgspec.structs import replace

from sturdis.access.local import (
    archives,
    binaries,
    binary_records,
    data_folder,
    dotenv,
    ports,
    server_registry,
    signals,
)
from sturdis.access.local.data_folder import DataFolder
from sturdis.access.metrics.endpoint import MetricsEndpoint
from sturdis.data.archive.notices import Notice
from sturdis.data.archive.stores.keys import get_key_files, get_recipients
from sturdis.deploy.up import databases, readback
from sturdis.deploy.up.host import ServerRunner
from sturdis.deploy.up.request import UpRequest
from sturdis.errors import AccessError, CommandError, DataError, SpecError, UsageError
from sturdis.model import address, replies, servers
from sturdis.model.address import (
    LOOPBACK_HOSTS,
    MASTER_NAME_ENV_VAR,
    PASSWORD_ENV_VAR,
    SENTINELS_ENV_VAR,
    TARGET_ENV_VAR,
    URL_ENV_VAR,
    Address,
    Sentinels,
)
from sturdis.model.commands import DEFAULT_COMMANDS, shell_command
from sturdis.model.render import redis_conf
from sturdis.model.servers import REDIS_PORT, CandidateOrigin, ServerCandidate
from sturdis.model.target import TLS_ENV_VAR, LocalServerInfo, RunningLocalServer
from sturdis.text.units import human_bytes

if TYPE_CHECKING:
    from sturdis.access.metrics.samples import MetricSample
    from sturdis.data.archive.stores.store import Store


def require_password_if_exposed(request: UpRequest) -> None:
    """Require a password when binding to a non-loopback address.

    Raises:
        UsageError: `usage`.
    """
    if request.bind is None or request.bind in LOOPBACK_HOSTS or request.password is not None:
        return
    raise UsageError(
        "usage",
        f"listening on {request.bind} requires a password",
        why="anyone who can reach this machine could read and delete every job",
        do="write a password to a file, and pass it:\n  "
        + DEFAULT_COMMANDS.sturdis("up", "--bind", request.bind, "--password-file", "FILE"),
    )


def reject_single_server_options(request: UpRequest, *, board: bool = False) -> None:
    """Reject options that are not supported by the configured topology.

    Args:
        request: The options of `sturdis up`.
        board: Whether the queue dashboard was requested.

    Raises:
        UsageError: `usage`.
    """
    if request.promote is not None and request.spec.topology != "sentinel":
        raise UsageError(
            "usage",
            "--promote only works with a Sentinel deployment",
            why="the config file does not set topology: sentinel",
            do="pass the deployment's config file with --spec FILE, or remove --promote",
        )
    reasons = {
        "--adopt": (request.adopt, "its servers always exit together with Sturdis"),
        "--archive with archive.maxLoss": (
            request.archive is not None and request.spec.archive.max_loss is not None,
            "the master accepts writes as long as one replica responds, even if the backup lags",
        ),
        "--bind": (request.bind is not None, "the sentinels advertise the servers as 127.0.0.1"),
        "--board": (board, "bull-board does not switch to the new master after a failover"),
        "--drills": (
            request.drills,
            (
                f"`{DEFAULT_COMMANDS.sturdis('drill run', 'failover')}` starts its own servers and "
                "sentinels"
            ),
        ),
    }
    for option, (is_given, why) in reasons.items():
        if is_given and request.spec.topology == "sentinel":
            raise UsageError(
                "usage",
                f"{option} cannot be used with topology: sentinel",
                why=why,
                do=f"remove {option.split()[-1]}",
            )


def adopted_binary(folder: DataFolder) -> ServerCandidate:
    """Return the adopted server's binary, as recorded in the data directory.

    Raises:
        DataError: `data.locked` if the running binary is unknown.
        ServerError: `server.missing` if the binary is not available for a restart.
    """
    record = folder.load_record()
    if record is None:
        raise _foreign_server_error(
            folder, "the data directory has no record of which server binary is running"
        )
    (recorded,) = binaries.iter_candidates(None, record, folder.path)
    return ServerCandidate(CandidateOrigin.ADOPTED, recorded.server)


def resolve_adopted_address(folder: DataFolder, request: UpRequest) -> ports.ProbeAddress:
    """Verify that the server being adopted uses this directory, and return its address.

    Raises:
        DataError: `data.locked` if the server is unresponsive, different or misconfigured.
        AccessError: `access.denied`.
    """
    holder = address.parse(folder.holder_address)
    probe_address = ports.ProbeAddress(
        host=holder.host,
        port=holder.port,
        conf=folder.conf,
        password=request.password,
        socket=folder.holder_socket,
    )
    try:
        reply = ports.ping(probe_address, seconds=ports.REPLY_TIMEOUT_SECONDS)
        if reply.startswith(("-NOAUTH", "-WRONGPASS", "-ERR AUTH")):
            raise _access_denied_error(folder, reply)
        info = ports.server_info(probe_address)
    except (OSError, ValueError) as error:
        raise _foreign_server_error(folder, f"it is not responding at {holder}: {error}") from error
    pid = info.get("process_id")
    if pid != str(folder.left_behind) or not ports.uses_config_file(info, folder.conf):
        raise _foreign_server_error(
            folder, f"a different server (process {pid}) is listening at {holder}"
        )
    if mismatches := readback.find_mismatches(probe_address):
        raise DataError(
            "data.locked",
            f"cannot adopt the server that uses {folder.path}",
            why=", and ".join(mismatches),
            do="leave it running, since it may have jobs that are not on disk. Make a copy "
            "of the directory, correct the setting with CONFIG SET, and run this command again",
        )
    return probe_address


def _foreign_server_error(folder: DataFolder, why: str) -> DataError:
    return DataError(
        "data.locked",
        f"cannot adopt the server that uses {folder.path}",
        why=why,
        do="stop that server, which saves its data before it exits:\n"
        f"  kill {folder.left_behind}\n"
        "Then run this command again without --adopt",
    )


def _access_denied_error(folder: DataFolder, reply: str) -> AccessError:
    return AccessError(
        "access.denied",
        f"cannot authenticate with the server that uses {folder.path}",
        why=reply.removeprefix("-"),
        do="pass the password that the server was started with:\n"
        f"  {DEFAULT_COMMANDS.sturdis('up', '--adopt', '--password-file', 'FILE')}",
    )


@dataclass(frozen=True)
class LocalDeployment:
    """A local deployment that is ready to start. Call `announce` once the server responds."""

    host: ServerRunner
    planned: LocalServerInfo
    request: UpRequest
    folder: DataFolder
    offer: ServerCandidate
    stack: ExitStack
    archived: "tuple[Store, Address] | None" = None
    """The backup location and the server address that the backup process connects to."""
    more_metrics: "list[Callable[[], list[MetricSample]]]" = field(default_factory=list)
    """Additional metrics sources, which the endpoint reads on each scrape."""

    def announce(self, notify: Callable[[Notice], None]) -> LocalServerInfo:
        """Record and register the running server, and return its connection details.

        This also starts the backup process, if a backup was requested.
        """
        record_server_binary(self.folder, self.offer)
        archive = "" if self.archived is None else self._start_archiver(*self.archived, notify)
        notes = [note for note in (self._get_memory_warning(), self.host.note) if note]
        if self.folder.is_accessible_to_others:
            chmod_command = shell_command("chmod", "700", str(self.folder.path))
            notes.append(
                "other users on this machine can access the data directory. Restrict it:\n"
                f"  {chmod_command}"
            )
        entry = RunningLocalServer(
            replace(self.planned, note="\n".join(notes)),  # `up -d` prints the banner from this
            self.request.spec,
            archive=archive,
            key_files=get_key_files(),
            recipients=get_recipients(),
        )
        try:
            self.stack.enter_context(server_registry.register_server(entry))
        except OSError as error:
            notes.append(
                "other commands cannot find this server automatically, so pass them its URL "
                f"({error.filename}: {error.strerror})"
            )
        return replace(self.planned, note="\n".join(notes))

    def _start_archiver(
        self, store: "Store", address: Address, notify: Callable[[Notice], None]
    ) -> str:
        """Start the backup process and return the backup location."""
        from sturdis.deploy.up.archiving import run_archiver

        binary = self.offer.server.path
        samples = self.stack.enter_context(
            run_archiver(
                self.request,
                folder=self.folder.path,
                store=store,
                address=address,
                notify=notify,
                program=binary,
            )
        )
        self.more_metrics.append(samples)
        return str(store)

    def _get_memory_warning(self) -> str:
        """Return a warning if the server has reached `maxmemory`, otherwise an empty string."""
        try:
            info = ports.server_info(self.host.address, "memory")
        except OSError:  # The server has just exited, which is reported elsewhere.
            return ""
        limit = replies.get_int_field(info, "maxmemory")
        used = replies.get_effective_memory_usage(info)
        if not limit or used < limit:
            return ""
        setting = "limit" if self.request.spec.memory.maxmemory is None else "maxmemory"
        return (
            f"the server is out of memory and rejects new jobs: it uses {human_bytes(used)}, and "
            f"maxmemory is {human_bytes(limit)}. Increase memory.{setting} in sturdis.yaml, then "
            "restart the server"
        )


@contextmanager
def prepare(request: UpRequest) -> Iterator[LocalDeployment]:
    """Acquire the resources for a local deployment, and release them on exit.

    Raises:
        DataError: The data directory is unusable or incompatible with this server.
        ServerError: No server binary was found.
        PortError: A port cannot be bound.
        AccessError: An adopted server requires a different password.
        CommandError: The user's command was not found.
    """
    require_command(request)
    with signals.interrupt_on_signal(), ExitStack() as stack:
        folder = stack.enter_context(closing(_open_folder(request)))
        offer = choose_server(request, folder)
        archive = _open_archive_store(request, folder)
        metrics = stack.enter_context(closing(listen_for_metrics(request)))
        probe_address = _prepare_address(request, folder)
        address = Address(
            probe_address.host,
            probe_address.port,
            password=probe_address.password,
            path=probe_address.socket,
        )
        metrics.serve(address)
        server_info = build_server_info(
            request, folder, offer, port=probe_address.port, metrics_port=metrics.port
        )
        stack.callback(signals.ignore)
        environ = build_command_env(server_info, request.password) if request.command else {}
        host = ServerRunner(
            server=offer.server,
            folder=folder,
            address=probe_address,
            command=request.command,
            environ=environ,
        )
        archiver = None if archive is None else (archive, address)
        yield LocalDeployment(
            host=host,
            planned=server_info,
            request=request,
            folder=folder,
            offer=offer,
            stack=stack,
            archived=archiver,
            more_metrics=metrics.more,
        )


def _open_archive_store(request: UpRequest, folder: DataFolder) -> "Store | None":
    """Open the backup location, or return None if no backup was requested.

    A server with existing data starts even if the location is unavailable, since the backup process
    retries.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.store`, `archive.foreign`.
    """
    if request.archive is None:
        return None
    from sturdis.data.archive.records import segments
    from sturdis.data.archive.stores.opening import open_store

    store = open_store(request.archive)
    archives.load_archive_record(folder.path)  # fail early if a newer version wrote the record
    if folder.is_fresh:
        segments.open_for_writing(store)
    return store


def build_command_env(
    at: LocalServerInfo, password: str | None, sentinels: Sentinels | None = None
) -> dict[str, str]:
    """Return the variables that lead the user's command to this server.

    Those that do not apply are set too, because dotenv only fills in variables that are unset.
    """
    url = at.build_url(password)
    settings = {
        "HOST": at.host,
        "PORT": str(at.port),
        "USER": "",
        "USERNAME": "",
        "PASSWORD": password or "",
        "DB": "0",
    }
    variables = {
        **_redirect_variables(url, settings),
        **{f"REDIS_{name}": value for name, value in settings.items()},
        **{f"QUEUE_BULL_REDIS_{name}": value for name, value in settings.items()},  # n8n
        "QUEUE_BULL_REDIS_TLS": "false",
        "QUEUE_BULL_REDIS_CLUSTER_NODES": "",
        TLS_ENV_VAR: "",  # JavaScript takes "false" for true
        SENTINELS_ENV_VAR: str(sentinels or ""),
        MASTER_NAME_ENV_VAR: sentinels.master_name if sentinels else "",
        URL_ENV_VAR: url,
        TARGET_ENV_VAR: at.url,
    }
    return variables if password is None else variables | {PASSWORD_ENV_VAR: password}


def _redirect_variables(url: str, settings: Mapping[str, str]) -> dict[str, str]:
    """Override the project's own Redis variables, from the environment or an env file."""
    variables = {}
    for name, value in (dotenv.read_all(Path()) | os.environ).items():
        named = re.search(r"(?:REDIS|VALKEY)\w*_(UR[LI]|HOST|PORT|USER|USERNAME|PASSWORD)$", name)
        if named and named[1] in settings:
            variables[name] = settings[named[1]]
        elif address.has_scheme(value) or (named and not value.startswith("http")):
            variables[name] = url
            with suppress(UsageError):  # flushing a cache's own database must not delete the jobs
                if db := address.parse(value).db:
                    variables[name] = f"{url}/{db}"
    return variables


def _prepare_address(request: UpRequest, folder: DataFolder) -> ports.ProbeAddress:
    """Return the server's address, claiming a port and writing redis.conf for a new server."""
    if folder.left_behind is not None:
        return resolve_adopted_address(folder, request)
    port = _claim_redis_port(request)
    listening = " ".join(ports.get_listen_addresses(request.bind))
    socket = (
        ports.choose_socket_path(server_registry.registry_dir(), port) if request.password else ""
    )
    setup = redis_conf.ServerSetup(
        folder=str(folder.path),
        bind=listening,
        port=port,
        password=request.password,
        socket=socket,
        archived=request.archive is not None,
    )
    conf = redis_conf.render_redis_conf(request.spec, setup)
    folder.write_conf(conf + databases.databases_directive(folder))
    return ports.ProbeAddress(
        host=ports.LOOPBACK, port=port, conf=folder.conf, password=request.password, socket=socket
    )


def require_command(request: UpRequest) -> None:
    """Raise an error if the user's command cannot be found.

    Raises:
        CommandError: `command.not_found`.
    """
    if request.command and shutil.which(request.command[0]) is None:
        raise CommandError(
            "command.not_found",
            f"command not found: {request.command[0]}",
            why="it is not on PATH, and it is not the path of an executable file",
            do="check the spelling of the command, or pass its full path",
        )


def _open_folder(request: UpRequest) -> DataFolder:
    if request.ephemeral:
        return data_folder.open_temporary()
    path = resolve_data_dir(request)
    if data_folder.is_sentinel_dir(path):
        raise SpecError(
            "spec.topology",
            f"{path} contains data from a Sentinel deployment",
            why="the config file does not set topology: sentinel",
            do=f"start it with a config file that sets topology: sentinel:\n"
            f"  {data_folder.sentinel_start_command(path)}",
        )
    return data_folder.open_folder(path, adopt=request.adopt)


def resolve_data_dir(request: UpRequest) -> Path:
    """Return the data directory of a non-ephemeral deployment.

    Raises:
        DataError: `data.not_writable` if no directory was specified and the user has
            no home directory.
        SpecError: `spec.topology` if the directory belongs to a Sentinel deployment.
    """
    if request.data is not None:
        path = Path(request.data).absolute()
        if group := data_folder.find_sentinel_dir(path):
            copy = shell_command("cp", "-a", f"{path}/.", "NEW")
            raise SpecError(
                "spec.topology",
                f"{path} is part of the Sentinel deployment in {group}",
                why="anything that a standalone server writes there would be overwritten the "
                "next time the deployment starts",
                do="to run this server on its own, use a copy of its data:\n"
                f"  mkdir NEW && {copy} && {DEFAULT_COMMANDS.sturdis('up', '--data', 'NEW')}\n"
                "Or start the whole deployment, where FILE sets topology: sentinel:\n"
                f"  {data_folder.sentinel_start_command(group)}",
            )
        return path
    try:
        return platformdirs.user_data_path("sturdis") / request.spec.name
    except RuntimeError as error:
        raise DataError(
            "data.not_writable",
            "cannot find a default data directory",
            why="HOME is not set, and this user has no home directory",
            do=f"specify a data directory:\n  {DEFAULT_COMMANDS.sturdis('up', '--data', 'DIR')}",
        ) from error


def choose_server(request: UpRequest, folder: DataFolder) -> ServerCandidate:
    """Select the server binary to use for a data directory.

    Raises:
        DataError: `data.unknown_server` or `data.newer_server`.
        ServerError: No server is installed, or the one that wrote the data is missing.
        FormatError: `format.newer`.
    """
    binary_records.load_last_binary(folder.path)  # fail early if a newer version wrote the record
    if folder.left_behind is not None:
        return adopted_binary(folder)
    data_folder.require_known_server(folder, request.server)
    record = None if folder.is_fresh else folder.load_record()  # without data, any server will do
    offers = binaries.iter_candidates(request.server, record, folder.path, or_compatible=True)
    offer = servers.choose_server(offers)
    if folder.is_fresh:
        record_server_binary(folder, offer)
    else:
        servers.require_readable_data(offer.server, record)
    return offer


def record_server_binary(folder: DataFolder, offer: ServerCandidate) -> None:
    """Record which server binary uses the data directory."""
    folder.save_record(binaries.build_server_record(offer.server))
    if not folder.ephemeral:
        binary_records.save_last_binary(folder.path, offer.server.path)


def _claim_redis_port(request: UpRequest) -> int:
    default = 0 if request.ephemeral else REDIS_PORT
    requested_port = default if request.port is None else request.port
    return ports.ensure_available(requested_port, option="--port", beside=request.bind)


def build_server_info(
    request: UpRequest, folder: DataFolder, offer: ServerCandidate, port: int, metrics_port: int
) -> LocalServerInfo:
    """Collect a server's addresses, data directory and binary details."""
    return LocalServerInfo(
        host=ports.get_display_address(request.bind),
        port=port,
        metrics_url=f"http://{ports.LOOPBACK}:{metrics_port}/metrics",
        data=os.fsencode(folder.path).decode(errors="replace"),  # for display
        ephemeral=request.ephemeral,
        server=str(offer.server),
        server_path=offer.server.path,
        chosen=offer.origin.value,
        tested=offer.server.is_tested,
        password_required=request.password is not None,
        drills=request.drills,
    )


def listen_for_metrics(request: UpRequest) -> MetricsEndpoint:
    """Bind the metrics port. Metrics are served only after `serve` is called.

    Raises:
        PortError: The port cannot be bound.
    """
    default = 0 if request.ephemeral else request.spec.monitoring.exporter.port
    requested_port = default if request.metrics_port is None else request.metrics_port
    try:
        return MetricsEndpoint(ports.LOOPBACK, requested_port)
    except OSError as error:
        raise ports.bind_error(requested_port, error, option="--metrics-port") from error
