"""Parse the target server from a positional argument or the `--target` option."""

from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from sturdis.cli.shared import backup_env
from sturdis.cli.shared.help import SharedOption, SturdisCommand
from sturdis.cli.shared.output import Output
from sturdis.errors import UsageError
from sturdis.model import address as addresses
from sturdis.model.commands import DEFAULT_COMMANDS

if TYPE_CHECKING:
    from sturdis.access.connect.connected_server import ConnectedServer

TARGET_FLAG = "--target"

TARGETS_HELP = (
    f"TARGET is the address of a Redis server: {addresses.URL_FORMATS_HELP}.\n"
    "\n"
    "Without an address, a command uses $STURDIS_TARGET, and then the local server started by "
    f"`{DEFAULT_COMMANDS.sturdis('up')}`. Read-only commands then also try $REDIS_URL, "
    "$REDIS_HOST, .env.local and "
    ".env.\n"
    "\n"
    "If $STURDIS_BACKUP is set and you pass no backup location, `archive`, `restore` and `doctor` "
    "use that backup. They then try $REDIS_URL and $REDIS_HOST before the local server.\n"
    "\n"
    "With --context, a command connects to the deployment that your config file describes, in "
    "that Kubernetes cluster.\n"
    "\n"
    "Sturdis looks for the config file in this order: --spec, $STURDIS_SPEC, ./sturdis.yaml or "
    "./sturdis.yml, and the file that the manifests in this directory were rendered from. If "
    "there is none, it uses the defaults. The local server is always compared with the config "
    "that it was started with."
)


class ArgPositions(NamedTuple):
    """The positions of options and positional arguments in a command line."""

    options: list[int]
    arguments: list[int]
    literal: list[int]
    """The arguments after `--`."""


class TargetCommand(SturdisCommand):
    """A command that accepts its target as either `--target` or a positional argument.

    If the command has other arguments, the target is the one with a Redis scheme before `--`. No
    scheme is needed if the position is unambiguous: the command has no other arguments, or requires
    a target. A required target can be omitted if STORE comes from STURDIS_BACKUP, or, with
    `uses_env_server`, if the environment specifies a server.
    """

    def __init__(
        self,
        *arguments: Any,
        needs_target: bool = False,
        uses_env_server: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(*arguments, **options)
        self._needs_target = needs_target
        self._uses_env_server = uses_env_server
        self.params.insert(0, _target_option())

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Show the target before the other arguments."""
        options, *arguments = super().collect_usage_pieces(ctx)
        return [options, "TARGET" if self._needs_target else "[TARGET]", *arguments]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Convert a positional target into a `--target` option.

        Raises:
            UsageError: `usage` if more than one target is given.
        """
        options, arguments, literal = self.classify_args(ctx, args)
        option_names = {args[index].partition("=")[0] for index in options}
        ctx.ensure_object(Output).json |= "--json" in option_names  # for the errors below
        if "--context" in option_names - {name for param in self.params for name in param.opts}:
            raise _context_unsupported_error(ctx)
        argument_count = sum(isinstance(param, click.Argument) for param in self.params)
        if not ctx.allow_interspersed_args:
            arguments = list(takewhile(lambda index: addresses.has_scheme(args[index]), arguments))
        targets = [index for index in arguments if addresses.has_scheme(args[index])]
        positionals = [*arguments, *literal]
        if not argument_count:
            targets = positionals
        elif self._needs_target and not targets and len(positionals) > argument_count:
            targets = positionals[:1]
        target_count = len(targets) + sum(
            args[index].partition("=")[0] == TARGET_FLAG for index in options
        )
        if target_count > 1 and not ctx.resilient_parsing:
            # A misspelled option's value can look like a target: let click report that first.
            self.make_parser(ctx).parse_args([*args])
            raise multiple_targets_error(ctx)
        if not target_count and not ctx.resilient_parsing:
            reject_address_like_args(args[index] for index in arguments)
        other_args = (arg for index, arg in enumerate(args) if index not in targets)
        rest = super().parse_args(
            ctx, [*(f"{TARGET_FLAG}={args[index]}" for index in targets), *other_args]
        )
        if self._needs_target and not (
            target_count
            or "--context" in option_names
            or ctx.resilient_parsing
            or backup_env.is_store_from_env(ctx)
            or (self._uses_env_server and backup_env.has_env_server())
        ):
            raise click.MissingParameter(ctx=ctx, param_hint="'TARGET'", param_type="argument")
        return rest

    def classify_args(self, ctx: click.Context, words: Sequence[str]) -> ArgPositions:
        """Return the indexes of options and positional arguments, skipping option values."""
        options = (param for param in self.get_params(ctx) if isinstance(param, click.Option))
        with_value = {name for param in options if not param.is_flag for name in param.opts}
        positions = ArgPositions([], [], [])
        is_value = False
        for position, word in enumerate(words):
            if is_value:
                is_value = False
            elif word == "--":
                positions.literal.extend(range(position + 1, len(words)))
                break
            else:
                is_value = word in with_value
                (positions.options if is_option(word) else positions.arguments).append(position)
        return positions


def _target_option() -> SharedOption:
    return SharedOption(
        [TARGET_FLAG],
        metavar="ADDRESS",
        help="Address of the Redis server. This is the same as passing TARGET.",
    )


def shared_options() -> list[click.Parameter]:
    """Return the server selection and authentication options."""
    from sturdis.cli.shared.options import cluster_options, connection_options, spec_option

    command = click.command(cluster_options(spec_option()(connection_options(lambda: None))))
    return [_target_option(), *command.params]


def is_option(word: str) -> bool:
    """Return whether an argument is an option. A lone `-` means standard input."""
    return word.startswith("-") and word != "-"


def multiple_targets_error(ctx: click.Context) -> UsageError:
    """Return the error for a command line that specifies more than one server."""
    return UsageError(
        "usage",
        "more than one address was given",
        why=f"`{ctx.command_path}` works on a single server",
        do="pass only one address. To see the expected arguments, run:\n"
        f"  {ctx.command_path} --help",
    )


def reject_address_like_args(words: Iterable[str]) -> None:
    """Reject an address passed where a name is expected.

    Otherwise the command would be sent to the default server.

    Raises:
        UsageError: `usage.address`. The message omits the argument, which may
            contain a password.
    """
    if any(map(addresses.resembles_address, words)):
        raise UsageError(
            "usage.address",
            "an argument looks like an address, but does not start with redis://",
            why="without a scheme, it would be treated as a queue name, a directory or a command",
            do="write the address as redis://HOST:PORT. If it really is a name, put -- before "
            "it. If it is a directory, start it with ./",
        )


def _context_unsupported_error(ctx: click.Context) -> UsageError:
    return UsageError(
        "usage",
        f"`{ctx.command_path}` does not support --context",
        why="this command connects directly to an address, not through the Kubernetes API server",
        do=f"pass the server's address instead. For examples, run:\n  {ctx.command_path} --help",
    )


def announce_server(output: Output, server: "ConnectedServer") -> None:
    """Print the server about to be modified, and how it was selected, to stderr."""
    output.info(f"Server: {server.description}")
