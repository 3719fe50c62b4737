"""Resolve `queues` subcommands, distinguishing typos from server addresses."""

import re
import socket
from collections.abc import Mapping
from itertools import pairwise
from typing import TYPE_CHECKING, Any, ClassVar

import click

from sturdis.cli.shared import suggestions
from sturdis.cli.shared.help import SturdisGroup
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TARGET_FLAG, TargetCommand
from sturdis.errors import SturdisError, TargetError, UsageError, closest
from sturdis.model import address as addresses
from sturdis.model.commands import DEFAULT_COMMANDS, Commands

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

SYNONYMS = {
    "list": ("status", "stats", "ps", "top"),
    "show": ("get", "info", "inspect", "describe", "view"),
    "find": ("search", "grep", "jobs", "failed"),
    "remove": ("delete", "del"),
    "clean": ("prune", "purge"),
    "restore": ("import", "load"),
    "export": ("dump", "save", "backup"),
    "resume": ("unpause",),
    "board": ("ui", "dashboard"),
}
"""Names that other tools use for each subcommand."""

_NAME_PATTERN = re.compile(r"[\w{}][\w{} .:-]*")
"""Matches a queue or subcommand name. Excludes `@` so that URLs with passwords never match."""

_HOST_ARG_KEY = f"{__name__}.host_word"
"""`Context.meta` key for the argument that was passed to `list` as its host."""


class QueuesGroup(SturdisGroup):
    """A group that runs `list` if no subcommand is given."""

    aliases: ClassVar[Mapping[str, str]] = {"ls": "list", "rm": "remove"}

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Move the subcommand to the front, or insert `list`.

        Raises:
            UsageError: `usage` if the first argument is not a subcommand or an address.
        """
        is_help = bool(args) and args[0] in ctx.help_option_names
        if is_help or (ctx.resilient_parsing and not args):
            return super().parse_args(ctx, args)
        list_command = self.commands["list"]
        assert isinstance(list_command, TargetCommand)  # noqa: S101  for the type checker
        options, arguments, _literal = list_command.classify_args(ctx, args)
        option_names = {index: args[index].partition("=")[0] for index in options}
        # Options and a URL may come before the subcommand.
        first = next((index for index in arguments if not addresses.has_scheme(args[index])), None)
        # An argument that follows an option unknown to `list` may be that option's value.
        known_options = {name for param in list_command.get_params(ctx) for name in param.opts}
        if first is None or any(
            name not in known_options for position, name in option_names.items() if position < first
        ):
            return super().parse_args(ctx, ["list", *args])

        arg = args[first]
        if self.get_command(ctx, arg):
            return super().parse_args(ctx, [arg, *args[:first], *args[first + 1 :]])
        if _NAME_PATTERN.fullmatch(arg) and not _is_address(arg) and not ctx.resilient_parsing:
            # `list` takes one server, so this cannot be a host if another argument or server is
            # given.
            if len(arguments) > 1 or {TARGET_FLAG, "--context"} & set(option_names.values()):
                ctx.ensure_object(Output).json |= "--json" in option_names.values()
                hint = self._build_hint(ctx, arg, _commands_from_args(args))
                raise suggestions.unknown_command_error(ctx.command_path, arg, self.commands, hint)
            ctx.meta[_HOST_ARG_KEY] = arg
        return super().parse_args(ctx, ["list", *args])

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand, adding a suggestion if a presumed hostname is invalid.

        A bare name can be a host, such as a Compose service, so only a DNS lookup can rule that
        out. The error code is preserved because scripts also see it when DNS is down.
        """
        try:
            return super().invoke(ctx)
        except SturdisError as error:
            arg = ctx.meta.get(_HOST_ARG_KEY)
            if arg and (advice := self._explain_host_error(ctx, error, arg)):
                error.do = advice
            raise

    def _explain_host_error(self, ctx: click.Context, error: SturdisError, arg: str) -> str:
        if isinstance(error, TargetError) and isinstance(error.__cause__, socket.gaierror):
            error.what = f"{arg!r} is neither a command of `queues` nor a known host"
            error.why = f"the DNS lookup failed: {error.why}"
            return (
                f"{self._build_hint(ctx, arg, DEFAULT_COMMANDS)}\nIf you meant a host, "
                "check its name"
            )
        if isinstance(error, UsageError) and error.code == "usage.address":
            # Do not echo the argument: `host:secret` looks like `prefix:queue`.
            return f"{error.do}\nIf you meant a queue, run:\n  {ctx.command_path} show QUEUE"
        return ""

    def _build_hint(self, ctx: click.Context, arg: str, commands: Commands) -> str:
        """Return a hint for an argument that may be a mistyped subcommand or a queue name."""
        # `host:secret` looks like `prefix:queue`.
        show = commands.sturdis("queues show", "QUEUE" if ":" in arg else arg)
        subcommand = next((name for name, synonyms in SYNONYMS.items() if arg in synonyms), "")
        if subcommand := subcommand or closest(arg.lower(), list(self.commands)):
            did_you_mean = suggestions.did_you_mean(ctx.command_path, subcommand)
            return f"{did_you_mean}\nIf you meant a queue, run:\n  {show}"
        return f"to show the queue with that name, run:\n  {show}"

    def shell_complete(self, ctx: click.Context, incomplete: str) -> "list[CompletionItem]":
        """Complete subcommand names and `list` options."""
        if incomplete.startswith("-"):
            return self.commands["list"].shell_complete(ctx, incomplete)
        return super().shell_complete(ctx, incomplete)


def _is_address(arg: str) -> bool:
    """Return whether an argument has a port or otherwise looks like a server address."""
    return arg == "localhost" or re.fullmatch(r"(?:.*:)?[0-9.]+", arg) is not None


def _commands_from_args(args: list[str]) -> Commands:
    """Build a `Commands` from the address or context given on the command line."""
    tokens = [part for arg in args for part in (arg.split("=", 1) if arg[:2] == "--" else [arg])]
    values = dict(pairwise(tokens))
    raw_address = values.get(TARGET_FLAG) or next(filter(addresses.has_scheme, tokens), None)
    if raw_address is None:
        return Commands(context=values.get("--context"))
    address = addresses.parse(raw_address)
    password_file = "-" if address.password else values.get("--password-file")
    return Commands(str(address), password_file)
