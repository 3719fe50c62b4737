"""Resolve a command's target: a Redis URL, a local server or a Kubernetes deployment."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from urllib.parse import quote

from msgspec import Struct

from sturdis.errors import TargetError, UsageError
from sturdis.model import address as addresses
from sturdis.model import formats, providers
from sturdis.model.address import (
    APPLICATION_PASSWORD_VARIABLE,
    MASTER_NAME_VARIABLE,
    NO_FILES,
    PASSWORD_VARIABLE,
    SENTINELS_VARIABLE,
    TARGET_VARIABLE,
    URL_VARIABLE,
    Address,
    Sentinels,
    Tls,
)
from sturdis.model.commands import PLAIN, Commands
from sturdis.model.spec import Spec
from sturdis.text.logs import Logger

logger = Logger(__name__)

CHANGING = (
    "cli", "queues clean", "queues pause", "queues promote", "queues remove", "queues restore",
    "queues resume", "queues retry",
)  # fmt: skip
"""Commands that change data, and so by default never take their target from REDIS_URL."""

HOST_VARIABLE, PORT_VARIABLE = "REDIS_HOST", "REDIS_PORT"
"""Environment variables that locate an application's server when REDIS_URL is not set."""

USER_VARIABLE, TLS_VARIABLE, DB_VARIABLE = "REDIS_USERNAME", "REDIS_TLS", "REDIS_DB"
"""Environment variables that are used together with REDIS_HOST."""

APPLICATION_VARIABLES = (URL_VARIABLE, HOST_VARIABLE)
"""The environment variables that read-only commands fall back on, in order."""

ALLOW_EVICTION_VARIABLE = "STURDIS_ALLOW_EVICTION"
"""Lets a command read from a server although that could make the server evict jobs."""

EXAMPLE = "redis://localhost:6379"

TYPED = "the command line"
FROM_UP = "the local server"
"""Labels for addresses that did not come from an environment variable."""


class UpServer(Struct, frozen=True):
    """Details of a local server started by `sturdis up`."""

    host: str
    port: int
    metrics_url: str
    data: str
    ephemeral: bool
    server: str
    """Product and version: `valkey 9.1.2`."""
    server_path: str
    chosen: str
    """Why this server binary was chosen, in a few words."""
    tested: bool
    """Whether the server's version is in the test matrix."""
    password_required: bool = False
    drills: bool = False
    """Whether `sturdis drill` may inject faults into this server."""
    note: str = ""
    """A limitation to report, if there is one."""
    sentinels: Sentinels | None = None
    """The Sentinels of a replicated deployment. If set, `port` is the current master's port."""
    first_url: str = ""
    """With sentinels: the initial master's URL, as `up` passed it to the user's command."""
    password_file: str = ""
    """With sentinels: the file with the deployment's password."""

    def matches_address(self, address: Address) -> bool:
        """Return whether an address refers to this server or one of its Sentinels."""
        sentinels = self.sentinels.addresses if self.sentinels else ()
        endpoints = (
            (self.host, self.port),
            *((sentinel.host, sentinel.port) for sentinel in sentinels),
        )
        return any(address.points_to(*endpoint) for endpoint in endpoints)

    @property
    def url(self) -> str:
        """The URL for clients, without the password."""
        return f"redis://{_in_url(self.host)}:{self.port}"

    def build_url(self, password: str | None) -> str:
        """Return the URL for clients, with the password if there is one."""
        login = "" if password is None else f":{quote(password, safe='')}@"
        return f"redis://{login}{_in_url(self.host)}:{self.port}"


class RunningUp(Struct, frozen=True):
    """A running local server and its configuration."""

    at: UpServer
    spec: Spec
    format: int = formats.FIRST
    archive: str = ""
    """The backup location, if any."""
    key_files: tuple[str, ...] = ()
    """Paths of the backup's encryption key files."""
    recipients: tuple[str, ...] = ()
    """Additional public keys for which the archive is encrypted."""


def _in_url(host: str) -> str:
    return f"[{host}]" if ":" in host else host


class EvictionRisk(Struct, frozen=True):
    """The risk that reading from a nearly full server evicts keys. Defaults to no risk."""

    warning: str = ""
    refusal: TargetError | None = None
    """The error to raise if reading could make the server start evicting keys."""


@dataclass(frozen=True)
class TargetRequest:
    """The user's choice of a server."""

    address: str | None = None
    """Defaults to STURDIS_TARGET, then the running local server, then REDIS_URL."""
    password: str | None = field(default=None, repr=False)
    """Defaults to the password in the address, then REDISCLI_AUTH."""
    tls: Tls = NO_FILES
    """TLS certificate and key files for a rediss:// address."""
    commands: Commands = PLAIN
    """The user's other options, for suggested commands."""
    verb: Sequence[str] = ("verify",)
    """The subcommand being run, used to suggest a command line if several local servers are
    running."""
    fallbacks: Sequence[str] | None = None
    """Which of `APPLICATION_VARIABLES` may supply the address. If None, this depends on `verb`."""
    master_name: str | None = None
    """The master name to look up in Sentinel. Defaults to REDIS_MASTER_NAME, then the only
    monitored master."""
    on_billed: Callable[[str, int | None], None] | None = field(default=None, compare=False)
    """Called after login with the provider name and key count, if the provider bills per command.
    """
    dotenv: str | None = None
    """Path of a `.env` file with a server address, used as a last resort by read-only commands."""
    on_dotenv: Callable[[str], None] | None = field(default=None, compare=False)
    """Called with a notice whenever the `.env` file is used. If None, the file is ignored."""
    on_eviction_risk: Callable[[EvictionRisk], None] | None = field(default=None, compare=False)
    """Called after each login, before any key is read. May raise `EvictionRisk.refusal` to abort.
    """


@dataclass(frozen=True)
class ClusterRequest:
    """The user's choice of a deployment in a cluster."""

    context: str | None = None
    """The kubeconfig context, or None for the current context."""
    namespace: str | None = None
    """Defaults to the namespace in the config file."""
    password: str | None = field(default=None, repr=False)
    """The password of the sturdis user. Defaults to the password in the configured Secret, if any.
    """
    commands: Commands = PLAIN
    """The user's other options, for suggested commands."""


class ResolvedTarget(Struct, frozen=True):
    """The selected server address, and the matching local server if there is one."""

    address: Address
    running: RunningUp | None
    commands: Commands
    origin: str = TYPED
    """Where the address came from: `TYPED`, `FROM_UP` or the name of a variable."""
    master_name: str | None = None
    """The master name to look up if the address is a Sentinel, or None for its only master."""
    on_billed: Callable[[str, int | None], None] | None = None
    """Called after the login if the provider bills each command; see `TargetRequest.on_billed`."""
    on_eviction_risk: Callable[[EvictionRisk], None] | None = None
    """See `TargetRequest.on_eviction_risk`."""


def choose(
    request: TargetRequest, environ: Mapping[str, str], found: Sequence[RunningUp]
) -> ResolvedTarget:
    """Return the requested server, with its password and TLS files.

    If several local servers are running, the non-ephemeral one is used.

    Raises:
        UsageError: `usage.address`; `usage`: the options do not suit the address.
        TargetError: `target.none` or `target.ambiguous`.
    """
    address_text, origin = _name(request, environ, found)
    running: RunningUp | None
    if address_text is None:
        running = _of_command(environ, found) or _only(found, request, environ)
        address = Address(running.at.host, running.at.port)
    else:
        address = addresses.parse(address_text, origin="" if origin == TYPED else origin)
        if origin == HOST_VARIABLE:
            address = _with_variables(address, environ)
        running = next((server for server in found if server.at.matches_address(address)), None)
    if running is None:
        address = _with_provider(address, environ)
    if origin == TARGET_VARIABLE and [server.at.url for server in found] != [str(address)]:
        # The variable may be set for this command only, so suggested commands need an explicit
        # address.
        request = replace(request, address=address_text)
    if origin in APPLICATION_VARIABLES:
        request = replace(request, address=address_text)  # suggested commands may change data
        if password := environ.get(APPLICATION_PASSWORD_VARIABLE):
            environ = {PASSWORD_VARIABLE: password} | dict(environ)
    commands = _commands(request, address)
    address = _with_password(_with_tls(address, request.tls), request, environ)
    master_name = request.master_name or environ.get(MASTER_NAME_VARIABLE) or None
    return ResolvedTarget(
        address=address,
        running=running,
        commands=commands,
        origin=origin,
        master_name=master_name,
        on_billed=request.on_billed,
        on_eviction_risk=request.on_eviction_risk,
    )


SWITCH = dict.fromkeys(("true", "1", "yes", "on", "{}"), True) | dict.fromkeys(
    ("false", "0", "no", "off", ""), False
)
"""The values of REDIS_TLS."""


def _with_variables(address: Address, environ: Mapping[str, str]) -> Address:
    """Fill in the user, TLS and database from the environment, unless the address sets them."""
    user, tls, db = (
        environ.get(name, "").strip().strip("'\"")
        for name in (USER_VARIABLE, TLS_VARIABLE, DB_VARIABLE)
    )
    if tls.lower() not in SWITCH:
        raise _bad_variable(TLS_VARIABLE, "true or false")
    if db and not (db.isascii() and db.isdigit()):
        raise _bad_variable(DB_VARIABLE, "the number of a database")
    if user and address.username is None:
        address = replace(address, username=user)
    if SWITCH[tls.lower()] and not address.path:
        address = replace(address, tls=NO_FILES)
    return address.with_db(int(db)) if db and not address.is_of_db else address


def _with_provider(address: Address, environ: Mapping[str, str]) -> Address:
    key = environ.get(providers.VARIABLE, "").strip().lower()
    if key and key not in providers.BY_KEY:
        raise _bad_variable(providers.VARIABLE, f"one of {', '.join(providers.BY_KEY)}")
    return replace(address, provider=key)


def _bad_variable(name: str, expected: str) -> UsageError:
    return UsageError(
        "usage.address",
        f"{name} is not valid",
        why=f"it must be {expected}",
        do=f"correct or unset {name}",
    )


def _name(
    request: TargetRequest, environ: Mapping[str, str], local_servers: Sequence[RunningUp]
) -> tuple[str | None, str]:
    """Return the address string and its origin. A None address means the local server."""
    if request.address is not None:
        return request.address, TYPED
    if TARGET_VARIABLE in environ and _of_command(environ, local_servers) is None:
        return environ[TARGET_VARIABLE], TARGET_VARIABLE
    usable = [name for name in _fallbacks(request) if environ.get(name)]
    if local_servers or not usable:
        return None, FROM_UP
    if usable[0] == HOST_VARIABLE:
        host, port = environ[HOST_VARIABLE], environ.get(PORT_VARIABLE, "")
        return addresses.from_host_and_port(host, port), HOST_VARIABLE
    return environ[usable[0]], usable[0]


def _fallbacks(request: TargetRequest) -> Sequence[str]:
    if request.fallbacks is not None:
        return request.fallbacks
    return () if request.verb[0] in CHANGING else (URL_VARIABLE,)


def _of_command(environ: Mapping[str, str], local_servers: Sequence[RunningUp]) -> RunningUp | None:
    """Return the local Sentinel deployment whose environment this process inherited, if any.

    After a failover, the inherited variables still point to the original master.
    """
    env_values = environ.get(TARGET_VARIABLE), environ.get(SENTINELS_VARIABLE)
    return next(
        (
            server
            for server in local_servers
            if env_values == (server.at.first_url, str(server.at.sentinels))
        ),
        None,
    )


def _with_tls(address: Address, tls: Tls) -> Address:
    if tls == NO_FILES:
        return address
    if address.tls is None:
        raise UsageError(
            "usage",
            f"the --tls-* options do not apply to {address}",
            why="this address does not use TLS",
            do="use rediss://HOST:PORT, or remove these options",
        )
    if tls.key is not None and tls.cert is None:
        raise UsageError(
            "usage",
            "--tls-key requires --tls-cert",
            why="a client key cannot be used without its certificate",
            do="add --tls-cert FILE",
        )
    if tls.insecure and tls.ca is not None:
        raise UsageError(
            "usage",
            "--tls-insecure cannot be combined with --tls-ca",
            why="--tls-insecure turns off certificate verification, so the CA would be ignored",
            do="remove --tls-insecure. If the certificate is for another host name, add "
            "--tls-server-name",
        )
    if tls.server_name is not None and not addresses.is_host_name(tls.server_name):
        raise UsageError(
            "usage",
            "--tls-server-name is not a host name",
            why="it is compared with the names in the server's certificate",
            do="pass a single host name, without a scheme, port or wildcard",
        )
    return replace(address, tls=tls)


def _with_password(address: Address, request: TargetRequest, environ: Mapping[str, str]) -> Address:
    if request.password is None:
        default = environ.get(PASSWORD_VARIABLE)
        if address.password is not None:
            logger.debug("password: from the address")
            return address
        if not default:
            return address
        logger.debug("password: from the environment")
        return replace(address, password=default, password_offered=True)
    if address.password is not None:
        raise UsageError(
            "usage",
            "two passwords were given",
            why="the address contains a password, and --password-file is set too",
            do="remove the password from the address",
        )
    logger.debug("password: from a file or the caller")
    return replace(address, password=request.password)


def _commands(request: TargetRequest, address: Address) -> Commands:
    commands = replace(request.commands, tls=request.tls, master_name=request.master_name)
    if request.address is None:  # suggested commands will resolve to the same server
        return commands
    password_file = commands.password_file if address.password is None else "-"
    return replace(commands, address=str(address), password_file=password_file)


def _only(
    local_servers: Sequence[RunningUp], request: TargetRequest, environ: Mapping[str, str]
) -> RunningUp:
    persistent_servers = [server for server in local_servers if not server.at.ephemeral]
    for candidates in (persistent_servers, local_servers):
        if len(candidates) == 1:
            return candidates[0]
    if not local_servers:
        raise _no_target(request, environ)
    urls = [server.at.url for server in local_servers]
    suggested_command = replace(request.commands, address=urls[0]).format_rerun(*request.verb)
    raise TargetError(
        "target.ambiguous",
        f"{len(local_servers)} local servers are running, and no address was given",
        why=f"the command could mean {' or '.join(urls)}",
        do=f"pass one of these addresses, for example:\n  {suggested_command}",
    )


def _no_target(request: TargetRequest, environ: Mapping[str, str]) -> TargetError:
    what = "no Redis address was given"
    add_address = f"add the address to the command, such as {EXAMPLE}, or set {TARGET_VARIABLE}"
    unused = [name for name in APPLICATION_VARIABLES if environ.get(name)]
    if request.dotenv:
        unused.append(f"the address in {request.dotenv}")
    if unused or URL_VARIABLE not in _fallbacks(request):
        why = (
            f"this command does not use {next(iter(unused), URL_VARIABLE)}, so that it cannot "
            "change your application's data by accident"
        )
        return TargetError("target.none", what, why=why, do=add_address)
    example = replace(request.commands, address=EXAMPLE).format_rerun(*request.verb)
    return TargetError(
        "target.none",
        what,
        why=f"{URL_VARIABLE} is not set, and no local server is running",
        do=f"set {URL_VARIABLE}, or pass the address of your Redis server:\n"
        f"  {example if EXAMPLE in example else EXAMPLE}",
    )
