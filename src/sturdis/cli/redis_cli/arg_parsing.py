"""Parse `sturdis cli` arguments: Sturdis options, redis-cli options and the Redis command."""

import re
from collections.abc import Sequence
from itertools import takewhile

import click

from sturdis.cli.shared.targets import (
    TARGET_FLAG,
    TargetCommand,
    is_option,
    multiple_targets_error,
    reject_address_like_args,
)
from sturdis.errors import UsageError
from sturdis.model import address as addresses
from sturdis.model.commands import DEFAULT_COMMANDS

DELETE_COMMANDS = {"del", "hdel", "srem", "unlink", "zrem"}
"""Variadic delete commands, which would silently take a trailing address as one more argument."""

SERVER_OPTIONS = {
    TARGET_FLAG, "-u", "-h", "-p", "--master-name", "--db", "-n", "--namespace", "--context",
    "--spec",
    "--env",
}  # fmt: skip
"""Options that select the server or database."""


class RedisCliCommand(TargetCommand):
    """A command that treats its trailing arguments as a Redis command."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, rejecting server options placed after the Redis command.

        Such options would be ignored, so the command would run on the wrong server.

        Raises:
            UsageError: `usage`.
        """
        # -h means --help only when used alone. Otherwise it specifies a host, and printing the help
        # would make a health check pass.
        if args == ["-h"]:
            args = ["--help"]
        arguments = self.classify_args(ctx, args).arguments
        start = next((index for index in arguments if not addresses.has_scheme(args[index])), None)
        if start is None or ctx.resilient_parsing:
            return super().parse_args(ctx, args)
        reject_address_like_args(args[start : start + 1])
        names = {name for param in self.get_params(ctx) for name in param.opts if is_option(name)}
        _reject_trailing_url(args[start:], names)
        return super().parse_args(
            ctx, [*args[:start], "--", *_extract_redis_command(args[start:], names)]
        )


def _reject_trailing_url(args: Sequence[str], options: set[str]) -> None:
    """Reject `del KEY redis://… [OPTIONS]`, which would delete KEY on the default server."""
    before_options = list(takewhile(lambda arg: arg.partition("=")[0] not in options, args))
    last_words = (*args[2:][-1:], *before_options[2:][-1:])
    if args[0].lower() in DELETE_COMMANDS and any(map(addresses.has_scheme, last_words)):
        raise UsageError(
            "usage",
            "the Redis URL must come before the Redis command, so nothing was sent",
            why="the URL would be treated as another key to delete, on the default server",
            do="put the URL first:\n"
            f"  {DEFAULT_COMMANDS.sturdis('cli', 'ADDRESS', 'COMMAND')}\n"
            "If it really is a key, put -- before the command:\n"
            f"  {DEFAULT_COMMANDS.sturdis('cli', '--', 'COMMAND')}",
        )


def _extract_redis_command(args: Sequence[str], options: set[str]) -> list[str]:
    """Return the Redis command, dropping any `--` used to escape option-like arguments."""
    names = [arg.partition("=")[0] for arg in args]
    if args[0].lower() in DELETE_COMMANDS:  # `del KEY -n1` would delete KEY in database 0
        names = [re.sub(r"^(-[np])\d+$", r"\1", name) for name in names]
    option_indexes = [index for index, name in enumerate(names) if name in options]
    if option_indexes and "--" in args[: option_indexes[0]]:
        index = args.index("--")
        return [*args[:index], *args[index + 1 :]]
    server_option_indexes = [index for index in option_indexes if names[index] in SERVER_OPTIONS]
    if not server_option_indexes:
        return list(args)
    option = names[server_option_indexes[0]]
    raise UsageError(
        "usage",
        f"{option} must come before the Redis command, so nothing was sent",
        why="everything after the command name is sent to Redis as an argument",
        do="put the option first:\n"
        f"  {DEFAULT_COMMANDS.sturdis('cli', option)} … COMMAND\n"
        "To send it to Redis as an argument, put -- before the command:\n"
        f"  {DEFAULT_COMMANDS.sturdis('cli', '--', 'COMMAND')}",
    )


def resolve_target_address(
    target: str | None, url: str | None, host: str | None, port: int | None
) -> str | None:
    """Return the address given by --target, -u, or -h and -p, or None if there is none.

    Raises:
        UsageError: `usage` if several addresses are given, or `usage.address` if one is invalid.
    """
    candidates = [address for address in (target, url) if address is not None]
    if host is not None or port is not None:
        if host is not None and (not host or is_option(host)):
            raise UsageError(
                "usage.address",
                "-h requires a host",
                why="the value may have come from an unset shell variable",
                do=f"pass -h HOST or {TARGET_FLAG} ADDRESS. To see all options, run:\n"
                f"  {DEFAULT_COMMANDS.sturdis('cli', '--help')}",
            )
        candidates.append(addresses.from_host_and_port(host or "127.0.0.1", str(port or "")))
    if len(candidates) > 1:
        raise multiple_targets_error(click.get_current_context())
    return candidates[0] if candidates else None
