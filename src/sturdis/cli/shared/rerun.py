"""Derives "run this again with X" from the parsed command line, so that no option is dropped."""

import time
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial

import click

from sturdis.model import address as addresses
from sturdis.model import running_command
from sturdis.model.command_line import CommandLine, Option
from sturdis.model.commands import options_to_args
from sturdis.text.redaction import redact_urls

_ADDRESS_OPTIONS = ("--from", "--target", "--to")
_SECRET_URL_OPTIONS = ("--heartbeat", "--metrics", "--notify")


def recording(ctx: click.Context, args: Sequence[str]) -> AbstractContextManager[None]:
    """Make a subcommand the running command during the block."""
    parse = partial(parse_command_line, ctx, args, time.time_ns() // 1_000_000)
    locations = (ctx.params.get(name) for name in ("store", "archive", "backup"))
    store = next((location for location in locations if isinstance(location, str)), None)
    return running_command.running(parse, store and _hide_userinfo(store))


def get_command_line() -> CommandLine:
    """Return the command that the user typed."""
    line = running_command.find_command_line()
    assert line is not None  # noqa: S101  every subcommand records itself
    return line


def suggest_rerun(name: str, value: str | None = None) -> str:
    """Return the command that the user typed, with one more option."""
    return get_command_line().with_option(name, value).render()


def get_long_name(parameter: click.Parameter) -> str:
    """Return the name to show for an option."""
    return max(parameter.opts, key=len)


def get_subcommand_path(ctx: click.Context) -> list[str]:
    """Return the words after `sturdis` that select a command."""
    return [] if ctx.parent is None else [*get_subcommand_path(ctx.parent), str(ctx.info_name)]


def to_absolute_time(point: str, now_ms: int) -> str:
    """Convert a restore point that is a time to UTC, since `10m ago` means another time later."""
    from sturdis.data.archive.layout import format_time_ms
    from sturdis.data.restore import plan

    restore_point = plan.parse_moment(point, now_ms)
    if isinstance(restore_point, plan.AtTime):
        return format_time_ms(restore_point.time_ms)
    return point


def parse_command_line(ctx: click.Context, args: Sequence[str], started_ms: int) -> CommandLine:
    """Parse a subcommand's arguments again, without converting them or adding defaults."""
    values, _rest, order = ctx.command.make_parser(ctx).parse_args([*args])
    arguments: list[str] = []
    options: list[Option] = []
    implied: list[Option] = []
    for parameter in dict.fromkeys(order):
        value = values.get(str(parameter.name))
        items = value if isinstance(value, list | tuple) else [value]
        texts = [item for item in items if isinstance(item, str)]
        name = get_long_name(parameter)
        if not isinstance(parameter, click.Option):
            arguments += map(_hide_userinfo, texts)
        elif parameter.is_flag:
            is_negated = parameter.secondary_opts and not value
            options.append(Option(parameter.secondary_opts[0] if is_negated else name))
        elif parameter.name == "moment":
            options += (Option(name, to_absolute_time(text, started_ms)) for text in texts)
        else:
            for text in texts:
                option, *login = _hide_secrets(name, text)
                options.append(option)
                implied += login
    options += (item for item in implied if all(item.name != typed.name for typed in options))
    verb = " ".join(get_subcommand_path(ctx))
    return _pin_deployment(CommandLine(verb, tuple(arguments), tuple(options)))


def _pin_deployment(line: CommandLine) -> CommandLine:
    """Name the cluster, since the kubeconfig's current context can change before the rerun."""
    deployment = running_command.find_deployment()
    if not (deployment and deployment.context):
        return line
    words = deployment.archive_options()
    others = line.without("--namespace", *words[::2]).options
    return replace(line, options=(*map(Option, words[::2], words[1::2]), *others))


def _hide_userinfo(value: str) -> str:
    """Replace a URL that has credentials, such as a mistyped backup location."""
    return value if redact_urls(value) == value else "URL"


def _hide_secrets(name: str, value: str) -> list[Option]:
    """Return an option without secrets, and the options that replace the omitted parts of a URL."""
    if name in _SECRET_URL_OPTIONS:
        return [Option(name, "URL")]
    is_address = name in _ADDRESS_OPTIONS or (name == "--into" and "://" in value)
    if not is_address or {"@", "?", ","}.isdisjoint(value):
        return [Option(name, _hide_userinfo(value))]
    address = addresses.parse(value)
    server = running_command.find_server(address)
    url = (server and server.address) or str(address)
    login = options_to_args(server.connection_options()) if server else []
    if name == "--to":  # the new server of `migrate` can have its own password
        file = server.password_file if server else None
        # Standard input can only supply the old server's password.
        login = options_to_args({"--to-password-file": "FILE" if file == "-" else file})
    return [Option(name, url), *map(Option, login[::2], login[1::2])]


def suggest_resuming() -> str:
    """Return the command that the user typed, but without agreeing to its next plan."""
    return get_command_line().without("--yes").render()
