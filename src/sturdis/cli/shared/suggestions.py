"""Build usage errors with "did you mean" suggestions for mistyped command lines."""

import re
from collections.abc import Iterable, Mapping, Sequence

import click

from sturdis.cli.shared.usage import get_command_usage
from sturdis.errors import UsageError, closest
from sturdis.text.invocation import sturdis
from sturdis.text.redaction import redact_passwords

HINTS: Mapping[tuple[str, ...], str] = {
    ("dump", "save", "snapshot"): (
        "to back up continuously to a directory or a bucket, run:\n"
        "  sturdis archive run TARGET STORE\n"
        "To copy the data files once:\n"
        "  sturdis copy DIR\n"
        "To save the jobs of any server once:\n"
        "  sturdis queues export -o FILE"
    ),
    ("recover", "rollback", "undo", "pitr"): (
        "to restore from a backup, see:\n"
        "  sturdis restore --help\n"
        "To repair a damaged append-only file:\n"
        "  sturdis repair DIR"
    ),
    ("start", "run", "serve"): "to start a local server, run:\n  sturdis up",
    ("stop", "kill", "shutdown"): "to stop the local server, run:\n  sturdis down",
    ("restart",): ("stop the local server:\n  sturdis down\nThen start it again:\n  sturdis up -d"),
    ("ps", "info"): "to show the local servers, run:\n  sturdis status",
    ("logs", "log"): (
        "the local server writes server.log in its data directory. To find that directory, run:\n"
        "  sturdis status\n"
        "To list the Redis commands recorded in a backup:\n"
        "  sturdis archive log\n"
        "To read a pod's log:\n"
        "  kubectl logs -n NAMESPACE POD"
    ),
    ("init", "setup"): (
        "to back up and monitor an existing Redis server, see:\n"
        "  sturdis protect --help\n"
        "To start a local server, which needs no config file:\n"
        "  sturdis up\n"
        "To print a commented config that you can save as sturdis.yaml:\n"
        "  sturdis spec show"
    ),
    ("new", "create", "config"): (
        "a local server needs no config file. To start one, run:\n"
        "  sturdis up\n"
        "To print a commented config that you can save as sturdis.yaml:\n"
        "  sturdis spec show"
    ),
    ("check", "test", "lint", "health", "audit"): (
        "to check whether a Redis is safe for BullMQ, run:\n"
        "  sturdis verify TARGET\n"
        "To find out why jobs are stuck:\n"
        "  sturdis doctor TARGET"
    ),
    ("diagnose", "debug", "fix"): (
        "to diagnose a server and its queues, run:\n  sturdis doctor TARGET"
    ),
    ("deploy", "install", "upgrade"): (
        "to deploy to Kubernetes, see:\n"
        "  sturdis apply --help\n"
        "To generate files for GitOps, Helm or Compose:\n"
        "  sturdis render --help"
    ),
    ("scale", "resize"): (
        "to find out whether and how to scale, run:\n"
        "  sturdis advise\n"
        "To expand a volume in Kubernetes, see:\n"
        "  sturdis grow --help"
    ),
    ("move",): "to move all data to another server, see:\n  sturdis migrate --help",
    ("jobs", "list", "ls", "top"): "to list the queues and their jobs, run:\n  sturdis queues",
    ("dashboard",): (
        "to run a dashboard together with backups and alerts, see:\n"
        "  sturdis protect --help\n"
        "To browse jobs in bull-board:\n"
        "  sturdis queues board"
    ),
    ("ui",): "to browse jobs in bull-board, run:\n  sturdis queues board",
    ("shell", "exec", "redis-cli", "ping"): "to open a Redis prompt, run:\n  sturdis cli",
}
"""Maps command names from other tools to the equivalent Sturdis commands."""

QUEUE_SUBCOMMANDS = (
    "board",
    "clean",
    "export",
    "find",
    "pause",
    "promote",
    "remove",
    "resume",
    "retry",
)
"""Subcommands that users often run without the `queues` prefix."""

_UNSAFE_OPTIONS = ("--yes", "--no-export", "--adopt", "--tls-insecure")
"""Options that skip a safeguard."""

_ADDRESS_OPTIONS = {
    "--host": "host", "--hostname": "host", "-H": "host", "--port": "port", "-p": "port",
    "--db": "db", "--database": "db", "--user": "user", "--username": "user",
}  # fmt: skip
"""Maps other tools' connection options to the address component they set."""

_URL_OPTIONS = ("--url", "--uri", "-u", "--redis", "--redis-url")
_TLS_OPTIONS = ("--tls", "--ssl")
_PASSWORD_OPTIONS = ("--password", "--pass", "--auth", "-a")


def mistyped_command_error(word: str, known: list[str]) -> UsageError | None:
    """Return an error suggesting the intended command, or None if there is no close match."""
    hint = next((hint for words, hint in HINTS.items() if word in words), "")
    hint = hint.replace("  sturdis ", f"  {sturdis()} ")
    if not hint and word in QUEUE_SUBCOMMANDS:
        hint = did_you_mean(sturdis(), f"queues {word}")
    if not hint and (similar := closest(word, known)):
        hint = did_you_mean(sturdis(), similar)
    if not hint:
        return None
    return unknown_command_error(sturdis(), word, known, hint)


def unknown_command_error(path: str, word: str, known: Iterable[str], hint: str = "") -> UsageError:
    """Return an error reporting that `word` is not a subcommand of `path`."""
    return UsageError(
        "usage",
        f"unknown command {redact_passwords(word, typed=[word])!r}",
        why=f"the available commands are {', '.join(sorted(known))}",
        do=hint or f"to see what each command does, run:\n  {path} --help",
    )


def did_you_mean(path: str, command: str) -> str:
    """Suggest a command's help rather than the command itself, which may change data."""
    return f"did you mean `{command}`? To see its options, run:\n  {path} {command} --help"


def usage_error(error: click.UsageError, arguments: Sequence[str]) -> UsageError:
    """Convert a click usage error to a Sturdis `UsageError`."""
    ctx = error.ctx
    path = ctx.command_path if ctx else sturdis()
    advice = f"to see the options and examples, run:\n  {path} --help"
    message = error.format_message()
    if isinstance(error, click.NoSuchOption) and ctx:
        if connection_error := _connection_option_error(error.option_name, ctx, arguments):
            return connection_error
        message = f"unknown option {error.option_name}"
        if similar := closest(error.option_name, _list_safe_options(ctx)):
            advice = f"did you mean {similar}? To see all options, run:\n  {path} --help"
    what = " ".join(redact_passwords(message, typed=arguments).split()).removesuffix(".")
    usage = " ".join((path, *ctx.command.collect_usage_pieces(ctx))) if ctx else f"{path} COMMAND"
    return UsageError(
        "usage", what[:1].lower() + what[1:], why=f"the usage is `{usage}`", do=advice
    )


def _list_safe_options(ctx: click.Context) -> list[str]:
    unsafe = {*get_command_usage(ctx).changing.split(), *_UNSAFE_OPTIONS}
    return [
        name for name in _iter_option_names(ctx) if name.startswith("--") and name not in unsafe
    ]


def _iter_option_names(ctx: click.Context) -> Iterable[str]:
    for option in ctx.command.get_params(ctx):
        if isinstance(option, click.Option) and not option.hidden:
            yield from option.opts


def _connection_option_error(
    name: str, ctx: click.Context, arguments: Sequence[str]
) -> UsageError | None:
    """Return an error with the equivalent usage if `name` is another tool's connection option."""
    from sturdis.model.address import PASSWORD_ENV_VAR

    own_options = set(_iter_option_names(ctx))
    if "--password-file" in own_options and name in _PASSWORD_OPTIONS:
        return UsageError(
            "usage",
            f"unknown option {name}",
            why="other users of this machine could read a password on the command line",
            do=f"set {PASSWORD_ENV_VAR}, or pass --password-file FILE. "
            "To be prompted for the password, pass --password-file -",
        )
    if "--target" not in own_options or name not in (
        *_ADDRESS_OPTIONS,
        *_URL_OPTIONS,
        *_TLS_OPTIONS,
    ):
        return None
    url, other_args = _build_equivalent_url(arguments)
    # Do not echo other arguments, which may be secrets or make the command change data.
    is_complete = (
        len(other_args) <= len(_get_command_names(ctx)) and not get_command_usage(ctx).changes_data
    )
    has_arguments = any(
        isinstance(parameter, click.Argument) and parameter.required
        for parameter in ctx.command.params
    )
    if is_complete and not has_arguments:
        advice = f"pass the address as a URL:\n  {' '.join((sturdis(), *other_args, url))}"
    else:
        advice = f"replace the connection options with this URL:\n  {url}"
    why = "Sturdis takes the server's address as a single URL argument"
    return UsageError("usage", f"unknown option {name}", why=why, do=advice)


def _get_command_names(ctx: click.Context) -> list[str]:
    return ctx.command_path.removeprefix(ctx.find_root().command_path).split()


def _build_equivalent_url(arguments: Sequence[str]) -> tuple[str, list[str]]:
    """Convert other tools' connection options to a URL, also returning the remaining args."""
    parts = {"host": "localhost", "port": "6379", "db": "", "user": ""}
    scheme = "redis"
    other_args = []
    args = iter(arguments)
    for arg in args:
        name, equals, value = arg.partition("=")
        if name in _TLS_OPTIONS:
            scheme = "rediss"
        elif name in _URL_OPTIONS:
            # The value is the URL already, but it may contain a password.
            parts |= {"host": "HOST", "port": "PORT"}
            value = value if equals else next(args, "")
        elif name in _ADDRESS_OPTIONS or name == "-h":
            part = _ADDRESS_OPTIONS.get(name, "host")
            parts[part] = _sanitize_url_part(part, value if equals else next(args, ""))
        else:
            other_args.append(arg)
    user = f"{parts['user']}@" if parts["user"] else ""
    db = f"/{parts['db']}" if parts["db"] else ""
    url = f"{scheme}://{user}{parts['host']}:{parts['port']}{db}"
    return f"'{url}'" if "[" in url else url, other_args


def _sanitize_url_part(part: str, value: str) -> str:
    """Format an address component for a URL, or return a placeholder if it is malformed."""
    if part == "host" and re.fullmatch(r"[0-9a-fA-F]*(?::[0-9a-fA-F]*){2,}", value):
        return f"[{value}]"
    pattern = r"[0-9]{1,5}" if part in {"port", "db"} else r"\w[\w.-]*"
    return value if re.fullmatch(pattern, value, re.ASCII) else part.upper()
