"""Command-line options shared between commands."""

import functools
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sturdis.cli.shared import backup_env, completion, cost, recorded_spec
from sturdis.cli.shared.durations import FloatParamType
from sturdis.cli.shared.help import SharedOption
from sturdis.cli.shared.output import Output
from sturdis.errors import UsageError
from sturdis.model import address as addresses
from sturdis.model.address import DEFAULT_TLS, PASSWORD_ENV_VAR, Tls
from sturdis.model.commands import DEFAULT_COMMANDS, SAVED_JOBS_FILENAME, Commands, shell_command
from sturdis.text import units
from sturdis.text.env_values import parse_boolean, parse_text, read_variable

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest

Command = Callable[..., Any]


if TYPE_CHECKING:
    _StringParamType = click.ParamType[str]
else:  # ParamType is not generic before click 8.4.
    _StringParamType = click.ParamType


class DurationParamType(FloatParamType):
    """Parses a duration with a unit, such as 90s, 1h30m or 2 days, into seconds."""

    name = "age"

    def convert(
        self, value: Any, parameter: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Convert a duration to seconds."""
        try:
            return value if isinstance(value, float) else units.parse_duration(str(value))
        except ValueError as error:
            self.fail(f"{error}.", parameter, ctx)


AGE = DurationParamType()


class EnvironmentOption(click.Option):
    """An option that reads its environment variables with `parse`, and names them in errors."""

    def __init__(
        self, *arguments: Any, parse: Callable[[str], Any] = parse_text, **settings: Any
    ) -> None:
        super().__init__(*arguments, **settings)
        self._parse = parse_boolean if self.is_flag else parse

    def value_from_envvar(self, ctx: click.Context) -> Any:  # noqa: ARG002
        """Return the parsed value of the first variable that is not blank."""
        values = (read_variable(os.environ, name, self._parse) for name in self.envvar or ())
        return next((value for value in values if value is not None), None)

    def get_error_hint(self, ctx: click.Context | None) -> str:
        """Return the name under which the user passed the value."""
        source = ctx and ctx.get_parameter_source(self.name or "")
        if source is click.core.ParameterSource.COMMANDLINE:
            return super().get_error_hint(ctx)
        return " or ".join(self.envvar or ())


def json_option(command: Command) -> Command:
    """Add a `--json` option that switches the command's `Output` to JSON mode."""

    def callback(ctx: click.Context, _parameter: click.Parameter, value: bool) -> None:
        ctx.ensure_object(Output).json = value

    return click.option(
        "--json",
        is_flag=True,
        expose_value=False,
        is_eager=True,
        callback=callback,
        help="Print the result as JSON.",
    )(command)


def _get_server_argument() -> str | None:
    """Return the server address given as the target or with `--into`, if any."""
    params = click.get_current_context().params
    target = params.get("target")
    destination = params.get("into")
    if isinstance(target, str):
        return target
    return destination if isinstance(destination, str) and "://" in destination else None


def _get_default_store() -> str | None:
    if click.get_current_context().resilient_parsing:
        return None
    from sturdis.access.local import archives

    # Click processes explicit parameters first, so the server is already known.
    return archives.detect_backup_location(_get_server_argument())


store_argument = click.argument(
    "store", cls=backup_env.StoreArgument, metavar="[STORE]", default=_get_default_store
)
"""The STORE argument, which defaults to STURDIS_BACKUP, then to the local server's backup."""


@contextmanager
def using_backup_keys(key_files: Sequence[str], recipients: Sequence[str]) -> Iterator[None]:
    """Use these keys in the block, or the local server's keys if its backup is the default."""
    from sturdis.data.archive.stores import keys

    ctx = click.get_current_context()
    uses_local_backup = ctx.get_parameter_source("store") is click.core.ParameterSource.DEFAULT
    if uses_local_backup and not (key_files or keys.load(os.environ)):
        from sturdis.access.local import archives

        key_files, local_recipients = archives.detect_encryption_keys(_get_server_argument())
        recipients = (*local_recipients, *(recipients or keys.get_recipients()))
    with keys.using_keys(*key_files, recipients=recipients):
        backup_env.shorten_suggested_commands()
        yield


key_file_option = click.option(
    "--key-file",
    "key_files",
    type=click.Path(readable=False),
    multiple=True,
    metavar="FILE",
    help="Key file for an encrypted backup, created with age-keygen. Can be repeated "
    "(default: $STURDIS_KEY_FILE).",
)


def key_option(command: Command) -> Command:
    """Add `--key-file` and `--recipient`, which apply to every backup the command opens."""

    @functools.wraps(command)
    def wrapper(
        *arguments: Any, key_files: tuple[str, ...], recipients: tuple[str, ...], **kwargs: Any
    ) -> Any:
        with using_backup_keys(key_files, recipients):
            return command(*arguments, **kwargs)

    with_recipients = click.option(
        "--recipient",
        "recipients",
        multiple=True,
        metavar="PUBLIC_KEY",
        help="Also encrypt for this public key, such as an offline recovery key. Requires "
        "--key-file. Can be repeated.",
    )(wrapper)
    return key_file_option(with_recipients)


server_binary_option = click.option(
    "--server",
    metavar="PATH",
    help="Redis or Valkey binary that loads the backup (default: an installed one).",
)

verbose_option = click.option(
    "-v", "--verbose", is_flag=True, help="Also show the checks that passed, with their evidence."
)

yes_option = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")

dry_run_option = click.option(
    "--dry-run", is_flag=True, help="Show what would happen without changing anything."
)


def _choose_spec(ctx: click.Context, _parameter: click.Parameter, path: Path | None) -> Path | None:
    if path is None and not ctx.resilient_parsing:
        from sturdis.model.spec import load

        if warning := load.get_duplicate_file_warning():
            ctx.ensure_object(Output).warning(warning)
        return recorded_spec.find_spec_file(ctx)
    return path


def spec_option(default: str = "./sturdis.yaml") -> Callable[[Command], Command]:
    """Add `--spec` and `--env` to a command, showing `default` in the help text."""
    spec = click.option(
        "--spec",
        "spec_file",
        cls=SharedOption,
        type=click.Path(path_type=Path),
        metavar="FILE",
        callback=_choose_spec,
        help=f"Config file to use, or - for stdin (default: {default}).",
    )
    environment = click.option(
        "--env",
        "environment",
        cls=SharedOption,
        metavar="NAME",
        shell_complete=completion.complete_environments,
        help="Environment to use from the config file (default: the top-level settings).",
    )
    return lambda command: spec(environment(command))


def load_explicit_spec(spec_file: Path | None, environment: str | None) -> "Spec | None":
    """Load the config selected by `--spec` or `--env`, or return None if neither is set."""
    if not spec_file and not environment:
        return None
    from sturdis.model.spec import load

    return load.load_spec(spec_file, environment)


def make_command_builder(spec_file: Path | None, environment: str | None) -> Commands:
    """Return a `Commands` whose suggested commands repeat `--spec` and `--env`."""
    file = None if spec_file is None else str(spec_file)
    return Commands(
        spec_file=file,
        environment=environment,
        saved_jobs=_find_unused_filename(SAVED_JOBS_FILENAME) if os.access(".", os.W_OK) else "",
    )


def _find_unused_filename(preferred_name: str) -> str:
    """Return an unused file name for a suggested export.

    An export will not overwrite an existing file, and restoring that file would bring back older
    jobs.
    """
    name = preferred_name
    number = 1
    while os.path.lexists(name):
        number += 1
        name = preferred_name.replace(".", f"-{number}.")
    return name


class ContextName(_StringParamType):
    """A kubeconfig context name. Rejects empty values, which usually mean an unset variable."""

    name = "context"

    def convert(
        self, value: Any, _parameter: click.Parameter | None, _ctx: click.Context | None
    ) -> str:
        """Validate the context name and return it unchanged.

        Raises:
            UsageError: `usage`: the name is empty.
        """
        if not value:
            raise UsageError(
                "usage",
                "--context is empty",
                why="the value may come from an environment variable that is not set",
                do="pass the name of a kubectl context. To list them, run:\n"
                "  kubectl config get-contexts",
            )
        return str(value)

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> "list[CompletionItem]":
        """Return the contexts that start with `incomplete`."""
        from click.shell_completion import CompletionItem

        return [
            CompletionItem(name) for name in completion.complete_contexts(ctx, param, incomplete)
        ]


CONTEXT = ContextName()


def _warn_about_insecure_tls(output: Output, setting: str) -> None:
    output.warning(
        f"{setting} skips certificate verification. Anyone who can intercept the "
        "connection can read your password and jobs."
    )


def _announce_unused_url(output: Output, request: "TargetRequest | ClusterRequest") -> None:
    from sturdis.model.target import APPLICATION_ENV_VARS

    if any(map(os.environ.get, APPLICATION_ENV_VARS)):
        from sturdis.cli.shared import unused_url

        unused_url.report_if_ignored(output, request)


@dataclass(frozen=True)
class ConnectionOptions:
    """Command-line options for authentication, TLS and Sentinel."""

    password_file: str | None
    tls: Tls
    master_name: str | None = None
    prefers_env: bool = False
    """Whether the environment's server comes before a local server, and `.env` is ignored."""
    _passwords: dict[str, str] = field(default_factory=dict, compare=False, repr=False)
    """Passwords by file. A command may build several requests, but can read a pipe only once."""

    def server(
        self, output: Output, address: str | None, *verb: str, typed: Commands = DEFAULT_COMMANDS
    ) -> "TargetRequest":
        """Build the request for a server address, warning if its password is exposed.

        Args:
            output: Receives warnings.
            address: The address from the command line, if any.
            verb: The subcommand and its arguments, for use in suggested commands.
            typed: The result of `make_command_builder`.

        Raises:
            UsageError: `usage.address`.
            AccessError: `access.unreadable`.
        """
        from sturdis.access.local import dotenv
        from sturdis.cli.shared.eviction_guard import EvictionGuard
        from sturdis.model.target import TLS_INSECURE_ENV_VAR, TargetRequest

        if address is not None and addresses.parse(address).password is not None:
            output.warning(
                "other users of this machine can see the password in the process list. Put it in "
                f"{PASSWORD_ENV_VAR} instead of the address."
            )
        if self.tls.insecure:
            _warn_about_insecure_tls(output, "--tls-insecure")
        backup_env.shorten_suggested_commands()
        prefers_env = self.prefers_env or verb[:1] == ("protect",)
        commands = replace(typed, password_file=self.password_file)
        request = TargetRequest(
            address=address,
            password=self._load_password(output),
            tls=self.tls,
            commands=commands,
            verb=verb,
            master_name=self.master_name,
            on_billed=cost.make_cost_reporter(output, verb),
            dotenv=dotenv.find_server_env_file() if address is None and not prefers_env else None,
            on_dotenv=functools.cache(output.info),  # print the message only once
            on_eviction_risk=EvictionGuard(output, verb),
            prefers_env=prefers_env,
            is_selected=True,
            on_insecure_env=functools.cache(
                lambda: _warn_about_insecure_tls(output, TLS_INSECURE_ENV_VAR)
            ),
        )
        _announce_unused_url(output, request)
        return request

    def build_request(
        self,
        output: Output,
        address: str | None,
        where: "ClusterOptions",
        *verb: str,
        typed: Commands,
    ) -> "TargetRequest | ClusterRequest":
        """Build the request for either a server address or a Kubernetes deployment.

        Args:
            output: Receives warnings.
            address: The address from the command line, if any.
            where: The Kubernetes context and namespace options.
            verb: The subcommand and its arguments, for use in suggested commands.
            typed: The result of `make_command_builder`.

        Raises:
            UsageError: `usage.address`, or `usage` if the options conflict.
            AccessError: `access.unreadable`.
        """
        if not where.is_cluster_selected(address):
            return self.server(output, address, *verb, typed=typed)
        request = self.build_cluster_request(output, where, typed=typed)
        _announce_unused_url(output, request)
        return request

    def build_cluster_request(
        self, output: Output, where: "ClusterOptions", *, typed: Commands
    ) -> "ClusterRequest":
        """Build the request for a Kubernetes deployment.

        Raises:
            UsageError: `usage` if the options conflict.
            AccessError: `access.unreadable`.
        """
        from sturdis.model.target import ClusterRequest

        if self.tls != DEFAULT_TLS:
            raise UsageError(
                "usage",
                "the --tls-* options cannot be combined with --context",
                why="the connection goes through the Kubernetes API server, and uses the TLS "
                "settings in your kubeconfig",
                do="remove the --tls-* options",
            )
        commands = replace(typed, password_file=self.password_file)
        return ClusterRequest(where.context, where.namespace, self._read_password(output), commands)

    def _load_password(self, output: Output) -> str | None:
        from sturdis.access.local import passwords

        if (path := self.password_file) is None:
            return None
        if path not in self._passwords:
            password = self._read_password(output) or ""
            self._passwords[path] = passwords.follow_rotation(path, password)
        return self._passwords[path]

    def _read_password(self, output: Output) -> str | None:
        if self.password_file is None:
            return None
        from sturdis.access.local import passwords

        result = passwords.read_password(self.password_file)
        if result.readable_by_all:
            output.warning(
                f"other users of this machine can read the password in {self.password_file}",
                do="restrict the file's permissions:\n"
                f"  {shell_command('chmod', 'o-r', self.password_file)}",
            )
        return result.password


@dataclass(frozen=True)
class ClusterOptions:
    """Command-line options that select a Kubernetes context and namespace."""

    context: str | None
    namespace: str | None

    def is_cluster_selected(self, target: str | None) -> bool:
        """Return whether the options select a Kubernetes cluster rather than an address.

        Raises:
            UsageError: `usage`: both were given, or a namespace was given without a context.
        """
        if self.context is not None and target is not None:
            raise UsageError(
                "usage",
                "both an address and --context were given",
                why="the command can only work on one server",
                do="remove either the address or --context",
            )
        if self.context is None and self.namespace is not None:
            raise UsageError(
                "usage",
                "--namespace requires --context",
                why="a namespace belongs to a Kubernetes cluster, and no cluster was selected",
                do="add --context CONTEXT. To list your contexts, run:\n"
                "  kubectl config get-contexts",
            )
        return self.context is not None


def cluster_options(command: Command) -> Command:
    """Add `--context` and `-n` to a command, passed as its `where` argument."""

    @functools.wraps(command)
    def wrapper(*arguments: Any, context: str | None, namespace: str | None, **options: Any) -> Any:
        return command(*arguments, where=ClusterOptions(context, namespace), **options)

    context = click.option(
        "--context",
        cls=SharedOption,
        type=CONTEXT,
        metavar="CONTEXT",
        help="Connect to the deployment in this kubectl context instead of an address.",
    )
    return context(namespace_option(wrapper))


namespace_option = click.option(
    "-n",
    "--namespace",
    cls=SharedOption,
    metavar="NAMESPACE",
    help="Kubernetes namespace of the deployment (default: from sturdis.yaml).",
)

current_context_option = click.option(
    "--context",
    type=CONTEXT,
    metavar="CONTEXT",
    help="kubectl context to use (default: the current context).",
)
"""The `--context` option for Kubernetes-only subcommands."""

CONNECTION_OPTIONS = tuple(
    # With `is_flag=False`, click would silently ignore an option whose value is missing.
    click.option(name, cls=SharedOption, metavar=metavar, is_flag=not metavar or None, help=text)
    for name, metavar, text in (
        (
            "--password-file",
            "FILE",
            (
                "Read the password from this file, or prompt for it with - (default: "
                f"${PASSWORD_ENV_VAR})."
            ),
        ),
        ("--tls-ca", "FILE", "Additional CA certificates to trust (PEM)."),
        ("--tls-cert", "FILE", "Client certificate for mutual TLS (PEM)."),
        ("--tls-key", "FILE", "Private key for the client certificate (PEM)."),
        (
            "--tls-server-name",
            "NAME",
            "Host name to expect in the server's certificate (default: the host in the address).",
        ),
        ("--tls-insecure", None, "Do not verify the server's certificate."),
        ("--master-name", "NAME", "Name of the master to use when Sentinel monitors several."),
    )
)


def connection_options(command: Command) -> Command:
    """Add the `ConnectionOptions` options to a command, passed as its `reach` argument."""

    @functools.wraps(command)
    def wrapper(
        *arguments: Any,
        password_file: str | None,
        tls_ca: str | None,
        tls_cert: str | None,
        tls_key: str | None,
        tls_server_name: str | None,
        tls_insecure: bool,
        master_name: str | None,
        **options: Any,
    ) -> Any:
        tls = Tls(
            ca=tls_ca,
            cert=tls_cert,
            key=tls_key,
            server_name=tls_server_name,
            insecure=tls_insecure,
        )
        reach = ConnectionOptions(password_file, tls, master_name)
        return command(*arguments, reach=reach, **options)

    return functools.reduce(
        lambda inner, option: option(inner), reversed(CONNECTION_OPTIONS), wrapper
    )


def parse_listen_address(
    _ctx: click.Context, _option: click.Parameter, value: str | None
) -> tuple[str, int] | None:
    """Parse `[HOST:]PORT` into a host and port. The host defaults to loopback."""
    if value is None:
        return None
    host, _colon, port = value.rpartition(":")
    if not port.isdecimal() or int(port) >= 1 << 16:
        raise click.BadParameter(f"{port!r} is not a port number between 0 and 65535.")
    return host or "127.0.0.1", int(port)
