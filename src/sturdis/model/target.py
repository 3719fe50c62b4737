"""Resolve a command's target: a Redis URL, a local server or a Kubernetes deployment."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from urllib.parse import quote

from msgspec import Struct

from sturdis.errors import TargetError, UsageError
from sturdis.model import address as addresses
from sturdis.model import formats, providers
from sturdis.model.address import (
    APP_PASSWORD_ENV_VAR,
    BACKUP_ENV_VAR,
    DEFAULT_TLS,
    MASTER_NAME_ENV_VAR,
    PASSWORD_ENV_VAR,
    SENTINELS_ENV_VAR,
    TARGET_ENV_VAR,
    URL_ENV_VAR,
    Address,
    Sentinels,
    Tls,
)
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.spec import Spec
from sturdis.text.env_values import (
    BOOLEANS,
    UNEXPANDED_REASON,
    has_reference,
    is_set,
    parse_boolean,
    parse_text,
    read_variable,
    unwrap,
)
from sturdis.text.logs import Logger

logger = Logger(__name__)

MUTATING_COMMANDS = (
    "cli", "queues clean", "queues pause", "queues promote", "queues remove", "queues restore",
    "queues resume", "queues retry",
)  # fmt: skip
"""Commands that modify data and therefore ignore REDIS_URL by default."""

# Environment variables that locate an application's server when REDIS_URL is not set.
HOST_ENV_VAR = "REDIS_HOST"
PORT_ENV_VAR = "REDIS_PORT"

# Environment variables that are used together with REDIS_HOST.
USER_ENV_VAR = "REDIS_USERNAME"
TLS_ENV_VAR = "REDIS_TLS"
DB_ENV_VAR = "REDIS_DB"

APPLICATION_ENV_VARS = (URL_ENV_VAR, HOST_ENV_VAR)
"""The environment variables that read-only commands fall back on, in order."""

# Defaults for the connection options. They apply only to the environment's server.
PASSWORD_FILE_ENV_VAR = "STURDIS_PASSWORD_FILE"  # noqa: S105  its name, not its value
TLS_CA_ENV_VAR = "STURDIS_TLS_CA"
TLS_CERT_ENV_VAR = "STURDIS_TLS_CERT"
TLS_KEY_ENV_VAR = "STURDIS_TLS_KEY"
TLS_SERVER_NAME_ENV_VAR = "STURDIS_TLS_SERVER_NAME"
TLS_INSECURE_ENV_VAR = "STURDIS_TLS_INSECURE"
OWN_MASTER_NAME_ENV_VAR = "STURDIS_MASTER_NAME"

_TLS_ENV_VARS = (
    TLS_CA_ENV_VAR, TLS_CERT_ENV_VAR, TLS_KEY_ENV_VAR, TLS_SERVER_NAME_ENV_VAR,
    TLS_INSECURE_ENV_VAR,
)  # fmt: skip

ALLOW_EVICTION_ENV_VAR = "STURDIS_ALLOW_EVICTION"
"""Environment variable that allows reads even if they could cause the server to evict jobs."""

EXAMPLE_URL = "redis://localhost:6379"

ORIGIN_COMMAND_LINE = "the command line"
ORIGIN_LOCAL_SERVER = "the local server"
"""Labels for addresses that did not come from an environment variable."""


class LocalServerInfo(Struct, frozen=True):
    """Details of a local server started by `sturdis up`."""

    host: str
    port: int
    metrics_url: str
    data: str
    ephemeral: bool
    server: str
    """The product and version, such as `valkey 9.1.2`."""
    server_path: str
    chosen: str
    """Why this server binary was chosen, in a few words."""
    tested: bool
    """Whether the server's version is in the test matrix."""
    password_required: bool = False
    drills: bool = False
    """Whether `sturdis drill` is allowed to inject faults into this server."""
    note: str = ""
    """A limitation to report, if there is one."""
    sentinels: Sentinels | None = None
    """The Sentinels of a replicated deployment. If set, `port` is the current master's port."""
    first_url: str = ""
    """The initial master URL that `sturdis up` passed to the user's command. Sentinel only."""
    password_file: str = ""
    """Path to the deployment's password file. Sentinel only."""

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
        """The client connection URL, without the password."""
        return f"redis://{_format_url_host(self.host)}:{self.port}"

    def build_url(self, password: str | None) -> str:
        """Return the client connection URL, including the password if given."""
        login = "" if password is None else f":{quote(password, safe='')}@"
        return f"redis://{login}{_format_url_host(self.host)}:{self.port}"


class RunningLocalServer(Struct, frozen=True):
    """A running local server and its configuration."""

    at: LocalServerInfo
    spec: Spec
    format: int = formats.FIRST_VERSION
    archive: str = ""
    """The backup location, if any."""
    key_files: tuple[str, ...] = ()
    """Paths of the backup's encryption key files."""
    recipients: tuple[str, ...] = ()
    """Additional public keys used to encrypt the backup."""


def _format_url_host(host: str) -> str:
    return f"[{host}]" if ":" in host else host


class EvictionRisk(Struct, frozen=True):
    """The risk that reading from a nearly full server evicts keys. Defaults to no risk."""

    warning: str = ""
    refusal: TargetError | None = None
    """The error to raise if reading could make the server start evicting keys."""


@dataclass(frozen=True)
class TargetRequest:
    """The target server requested by the user."""

    address: str | None = None
    """Defaults to STURDIS_TARGET, then the running local server, then REDIS_URL."""
    password: str | None = field(default=None, repr=False)
    """Defaults to the password in the address, then REDISCLI_AUTH."""
    tls: Tls = DEFAULT_TLS
    """TLS certificate and key files for a rediss:// address."""
    commands: Commands = DEFAULT_COMMANDS
    """Builder for suggested commands, preserving the user's other options."""
    verb: Sequence[str] = ("verify",)
    """The subcommand being run, used to suggest a command line if several local servers are
    running."""
    fallbacks: Sequence[str] | None = None
    """Which of `APPLICATION_ENV_VARS` may supply the address. If None, this depends on `verb`."""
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
    prefers_env: bool = False
    """Whether REDIS_URL and REDIS_HOST come before the local server, regardless of `fallbacks`."""
    on_insecure_env: Callable[[], None] | None = field(default=None, compare=False)
    """Called whenever STURDIS_TLS_INSECURE turns off certificate verification."""
    is_selected: bool = field(default=False, compare=False)
    """Whether this is a server of the running command, to which suggested commands should refer."""


@dataclass(frozen=True)
class ClusterRequest:
    """The Kubernetes deployment requested by the user."""

    context: str | None = None
    """The kubeconfig context, or None for the current context."""
    namespace: str | None = None
    """Defaults to the namespace in the config file."""
    password: str | None = field(default=None, repr=False)
    """The password of the sturdis user. Defaults to the password in the configured Secret, if any.
    """
    commands: Commands = DEFAULT_COMMANDS
    """Builder for suggested commands, preserving the user's other options."""


class ResolvedTarget(Struct, frozen=True):
    """The selected server address, and the matching local server if there is one."""

    address: Address
    running: RunningLocalServer | None
    commands: Commands
    origin: str = ORIGIN_COMMAND_LINE
    """The source of the address: `ORIGIN_COMMAND_LINE`, `ORIGIN_LOCAL_SERVER` or an environment
    variable name."""
    master_name: str | None = None
    """The master name to look up if the address is a Sentinel, or None for its only master."""
    on_billed: Callable[[str, int | None], None] | None = None
    """Called after authentication if the provider bills per command. See `TargetRequest.on_billed`.
    """
    on_eviction_risk: Callable[[EvictionRisk], None] | None = None
    """See `TargetRequest.on_eviction_risk`."""
    password_file: str | None = None
    """The file in STURDIS_PASSWORD_FILE, if the password must be read from it."""
    has_env_login: bool = False
    """Whether a suggested command finds the URL's password in the environment."""
    is_selected: bool = False
    """See `TargetRequest.is_selected`."""


def resolve_target(
    request: TargetRequest,
    environ: Mapping[str, str],
    found: Sequence[RunningLocalServer],
    *,
    is_dotenv: bool = False,
) -> ResolvedTarget:
    """Return the requested server, with its password and TLS files.

    If several local servers are running, the non-ephemeral one is used. `is_dotenv` means that the
    address in `environ` comes from a `.env` file, so it is not the environment's server.

    Raises:
        UsageError: The address is invalid (`usage.address`) or is incompatible with
            the options (`usage`).
        TargetError: The target is missing (`target.none`) or ambiguous
            (`target.ambiguous`).
    """
    address_text, origin = _select_address(request, environ, found)
    running: RunningLocalServer | None
    if address_text is None:
        running = _find_inherited_server(environ, found) or _select_local_server(
            found, request, environ
        )
        address = Address(running.at.host, running.at.port)
    else:
        address = _parse_address(address_text, origin, environ)
        running = next((server for server in found if server.at.matches_address(address)), None)
    if running is None:
        address = _apply_provider(address, environ)
    if origin == TARGET_ENV_VAR and [server.at.url for server in found] != [str(address)]:
        # The variable may be set for this command only, so suggested commands need an explicit
        # address.
        request = replace(request, address=address_text)
    if origin in APPLICATION_ENV_VARS:
        request = replace(request, address=address_text)  # suggested commands may change data
    if address_text is None and is_set(environ, BACKUP_ENV_VAR) and find_server_env_var(environ):
        # Without an address, a suggested `doctor` would use the environment's server.
        request = replace(request, address=str(address))
    env_server = None if is_dotenv or address_text is None else find_env_server(environ)
    if env_server and not is_env_server(address, env_server):
        env_server = None
    variables = environ if env_server else {}
    has_env_login = env_server is not None and _has_env_login(address, env_server, environ)
    url_password = None if has_env_login else address.password
    password_file = _select_password_file(address, origin, request, variables)
    address = _apply_password(
        _apply_tls_env_vars(address, request.tls, variables), request, environ
    )
    if request.password is None and (password_file or address.password is None):
        if env_server and origin == ORIGIN_COMMAND_LINE:
            address = _copy_env_login(address, env_server, environ)
        elif origin in APPLICATION_ENV_VARS:
            address = _offer_password(address, environ.get(APP_PASSWORD_ENV_VAR))
    elif address.username_offered:  # REDIS_USERNAME does not belong to this password
        address = replace(address, username=None)
    commands = _build_suggested_commands(request, replace(address, password=url_password))
    master_name = (
        request.master_name
        or _read_text(variables, OWN_MASTER_NAME_ENV_VAR)
        or read_variable(environ, MASTER_NAME_ENV_VAR, unwrap)
    )
    return ResolvedTarget(
        address=address,
        running=running,
        commands=commands,
        origin=origin,
        master_name=master_name,
        is_selected=request.is_selected,
        on_billed=request.on_billed,
        on_eviction_risk=request.on_eviction_risk,
        password_file=password_file,
        has_env_login=has_env_login,
    )


def find_server_env_var(environ: Mapping[str, str]) -> str | None:
    """Return the name of the variable that specifies the environment's server, if any."""
    if TARGET_ENV_VAR in environ:
        return TARGET_ENV_VAR
    return next((name for name in APPLICATION_ENV_VARS if is_set(environ, name)), None)


def find_env_server(environ: Mapping[str, str]) -> Address | None:
    """Return the address of the environment's server, or None if it is unset or invalid."""
    try:
        text, origin = _select_address(TargetRequest(prefers_env=True), environ, ())
        if text is None:
            return None
        address = _parse_address(text, origin, environ)
    except UsageError:
        return None
    has_password = _has_separate_password(origin, environ) or environ.get(PASSWORD_ENV_VAR)
    return address.with_userinfo_as_username() if has_password else address


def _has_separate_password(origin: str, environ: Mapping[str, str]) -> bool:
    return bool(
        is_set(environ, PASSWORD_FILE_ENV_VAR)
        or (origin in APPLICATION_ENV_VARS and environ.get(APP_PASSWORD_ENV_VAR))
    )


def is_env_server(address: Address, env_server: Address) -> bool:
    """Return whether an address has the scheme, host, port and user of the environment's server."""
    # The URL itself has no user, or what looks like one may be the password.
    may_omit_user = env_server.username_offered or env_server.lone_user
    return str(address.without_login()) == str(env_server.without_login()) and (
        address.username == env_server.username or (may_omit_user and address.username is None)
    )


def _read_text(environ: Mapping[str, str], name: str) -> str | None:
    return read_variable(environ, name, parse_text, code="usage.address")


@contextmanager
def _explaining_references(*values: str) -> Iterator[None]:
    """Report an unexpanded reference as the cause of an invalid address."""
    try:
        yield
    except UsageError as error:
        if any(has_reference(unwrap(value)) for value in values):
            error.why = UNEXPANDED_REASON
        raise


def _parse_address(text: str, origin: str, environ: Mapping[str, str]) -> Address:
    with _explaining_references(text):
        address = addresses.parse(text, origin="" if origin == ORIGIN_COMMAND_LINE else origin)
    if origin == HOST_ENV_VAR:
        return _apply_env_vars(address, environ)
    has_login = address.username or address.password
    needs_user = origin == URL_ENV_VAR and not has_login and _has_separate_password(origin, environ)
    if needs_user and (user := _read_text(environ, USER_ENV_VAR)):
        return replace(address, username=user, username_offered=True)
    return address


def _has_env_login(address: Address, env_server: Address, environ: Mapping[str, str]) -> bool:
    """Return whether an address would get the same password if it were typed without one."""
    env_password = environ.get(PASSWORD_ENV_VAR) or env_server.with_userinfo_as_password().password
    return address.with_userinfo_as_password().password == env_password


def _copy_env_login(address: Address, env_server: Address, environ: Mapping[str, str]) -> Address:
    password = env_server.password
    if password is None and TARGET_ENV_VAR not in environ:
        password = environ.get(APP_PASSWORD_ENV_VAR)
    if env_server.lone_user and address.username is None:
        return _offer_password(address, env_server.username)
    if env_server.username_offered:
        address = replace(address, username=env_server.username, username_offered=True)
    return _offer_password(address, password)


def _offer_password(address: Address, password: str | None) -> Address:
    if not password:
        return address
    logger.debug("password: from the environment")
    return replace(address, password=password, password_offered=True)


def _select_password_file(
    address: Address, origin: str, request: TargetRequest, variables: Mapping[str, str]
) -> str | None:
    path = _read_text(variables, PASSWORD_FILE_ENV_VAR)
    if not path or request.password is not None:
        return None
    if address.password is None:
        return path
    if origin == ORIGIN_COMMAND_LINE:
        return None
    raise UsageError(
        "usage",
        "two passwords were given",
        why=f"{origin} contains a password, and {PASSWORD_FILE_ENV_VAR} is set too",
        do=f"remove the password from {origin}, or unset {PASSWORD_FILE_ENV_VAR}",
    )


def _apply_tls_env_vars(address: Address, options: Tls, variables: Mapping[str, str]) -> Address:
    """Apply the TLS options, which take precedence over the variables that they conflict with."""
    ca, cert, key, server_name, _insecure = (_read_text(variables, name) for name in _TLS_ENV_VARS)
    is_insecure = bool(
        read_variable(variables, TLS_INSECURE_ENV_VAR, parse_boolean, code="usage.address")
    )
    tls = options
    if tls.ca is None and not tls.insecure:
        tls = replace(tls, ca=ca, insecure=is_insecure)
    if tls.cert is None:
        tls = replace(tls, cert=cert, key=key if tls.key is None else tls.key)
    if tls.server_name is None:
        tls = replace(tls, server_name=server_name)
    try:
        return _apply_tls(address, tls)
    except UsageError as error:
        if tls != options:
            names = ", ".join(filter(variables.get, _TLS_ENV_VARS))
            error.why = f"{error.why}. TLS options are set by {names}"
        raise


BOOLEAN_ENV_VALUES = BOOLEANS | {"{}": True, "": False}
"""Accepted REDIS_TLS values and their boolean meanings."""


def _apply_env_vars(address: Address, environ: Mapping[str, str]) -> Address:
    """Fill in the user, TLS and database from the environment, unless the address sets them."""
    user, tls, db = (
        _read_text(environ, name) or "" for name in (USER_ENV_VAR, TLS_ENV_VAR, DB_ENV_VAR)
    )
    if tls.lower() not in BOOLEAN_ENV_VALUES:
        raise _invalid_env_var_error(TLS_ENV_VAR, "true or false")
    if db and not (db.isascii() and db.isdigit()):
        raise _invalid_env_var_error(DB_ENV_VAR, "the number of a database")
    if user and address.username is None:
        address = replace(address, username=user)
    if BOOLEAN_ENV_VALUES[tls.lower()] and not address.path:
        address = replace(address, tls=DEFAULT_TLS)
    return address.with_db(int(db)) if db and not address.is_of_db else address


def _apply_provider(address: Address, environ: Mapping[str, str]) -> Address:
    key = (_read_text(environ, providers.PROVIDER_ENV_VAR) or "").lower()
    if key and key not in providers.PROVIDERS_BY_KEY:
        raise _invalid_env_var_error(
            providers.PROVIDER_ENV_VAR, f"one of {', '.join(providers.PROVIDERS_BY_KEY)}"
        )
    return replace(address, provider=key)


def _invalid_env_var_error(name: str, expected: str) -> UsageError:
    return UsageError(
        "usage.address",
        f"{name} is not valid",
        why=f"it must be {expected}",
        do=f"correct or unset {name}",
    )


def _select_address(
    request: TargetRequest, environ: Mapping[str, str], local_servers: Sequence[RunningLocalServer]
) -> tuple[str | None, str]:
    """Return the address string and its origin. A None address means the local server."""
    if request.address is not None:
        return request.address, ORIGIN_COMMAND_LINE
    if TARGET_ENV_VAR in environ and _find_inherited_server(environ, local_servers) is None:
        return environ[TARGET_ENV_VAR], TARGET_ENV_VAR
    usable = [name for name in _get_fallback_env_vars(request) if is_set(environ, name)]
    skips_local_servers = request.prefers_env and TARGET_ENV_VAR not in environ
    if not usable or (local_servers and not skips_local_servers):
        return None, ORIGIN_LOCAL_SERVER
    if usable[0] == HOST_ENV_VAR:
        host = environ[HOST_ENV_VAR]
        port = environ.get(PORT_ENV_VAR, "")
        with _explaining_references(host, port):
            return addresses.from_host_and_port(host, port), HOST_ENV_VAR
    return environ[usable[0]], usable[0]


def _get_fallback_env_vars(request: TargetRequest) -> Sequence[str]:
    if request.prefers_env:
        return APPLICATION_ENV_VARS
    if request.fallbacks is not None:
        return request.fallbacks
    return () if request.verb[0] in MUTATING_COMMANDS else (URL_ENV_VAR,)


def _find_inherited_server(
    environ: Mapping[str, str], local_servers: Sequence[RunningLocalServer]
) -> RunningLocalServer | None:
    """Return the local Sentinel deployment whose environment this process inherited, if any.

    After a failover, the inherited variables still point to the original master.
    """
    env_values = environ.get(TARGET_ENV_VAR), environ.get(SENTINELS_ENV_VAR)
    return next(
        (
            server
            for server in local_servers
            if env_values == (server.at.first_url, str(server.at.sentinels))
        ),
        None,
    )


def _apply_tls(address: Address, tls: Tls) -> Address:
    if tls == DEFAULT_TLS:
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


def _apply_password(
    address: Address, request: TargetRequest, environ: Mapping[str, str]
) -> Address:
    if request.password is None:
        if address.password is not None:
            logger.debug("password: from the address")
            return address
        return _offer_password(address, environ.get(PASSWORD_ENV_VAR))
    if address.password is not None:
        raise UsageError(
            "usage",
            "two passwords were given",
            why="the address contains a password, and --password-file is set too",
            do="remove the password from the address",
        )
    logger.debug("password: from a file or the caller")
    return replace(address, password=request.password)


def _build_suggested_commands(request: TargetRequest, address: Address) -> Commands:
    commands = replace(request.commands, tls=request.tls, master_name=request.master_name)
    if request.address is None:  # suggested commands will resolve to the same server
        return commands
    password_file = commands.password_file if address.password is None else "-"
    return replace(commands, address=str(address), password_file=password_file)


def _select_local_server(
    local_servers: Sequence[RunningLocalServer], request: TargetRequest, environ: Mapping[str, str]
) -> RunningLocalServer:
    persistent_servers = [server for server in local_servers if not server.at.ephemeral]
    for candidates in (persistent_servers, local_servers):
        if len(candidates) == 1:
            return candidates[0]
    if not local_servers:
        raise _no_target_error(request, environ)
    urls = [server.at.url for server in local_servers]
    suggested_command = replace(request.commands, address=urls[0]).format_rerun(*request.verb)
    raise TargetError(
        "target.ambiguous",
        f"{len(local_servers)} local servers are running, and no address was given",
        why=f"the command could mean {' or '.join(urls)}",
        do=f"pass one of these addresses, for example:\n  {suggested_command}",
    )


def _no_target_error(request: TargetRequest, environ: Mapping[str, str]) -> TargetError:
    what = "no Redis address was given"
    add_address = f"add the address to the command, such as {EXAMPLE_URL}, or set {TARGET_ENV_VAR}"
    unused = [name for name in APPLICATION_ENV_VARS if is_set(environ, name)]
    if request.dotenv:
        unused.append(f"the address in {request.dotenv}")
    if unused or URL_ENV_VAR not in _get_fallback_env_vars(request):
        why = (
            f"this command does not use {next(iter(unused), URL_ENV_VAR)}, so that it cannot "
            "change your application's data by accident"
        )
        return TargetError("target.none", what, why=why, do=add_address)
    example = replace(request.commands, address=EXAMPLE_URL).format_rerun(*request.verb)
    return TargetError(
        "target.none",
        what,
        why=f"{URL_ENV_VAR} is not set, and no local server is running",
        do=f"set {URL_ENV_VAR}, or pass the address of your Redis server:\n"
        f"  {example if EXAMPLE_URL in example else EXAMPLE_URL}",
    )
