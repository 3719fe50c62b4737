"""The layout of help, `sturdis help`, and hints for words that are no command."""

import inspect
import re
import textwrap
from collections.abc import Iterable, Mapping
from typing import Any

import click

from sturdis.cli.shared import debug
from sturdis.cli.shared.usage import USAGE, Usage
from sturdis.errors import UsageError, closest
from sturdis.text.invocation import sturdis

TOPIC = "targets"
"""`sturdis help targets` describes the options that a command's own help only names."""

FEWEST_FOLDED = 5
"""A command with fewer shared options than this describes them in its own help."""

HINTS: Mapping[tuple[str, ...], str] = {
    ("backup", "dump", "save", "snapshot"): (
        "sturdis archive run TARGET STORE    continuous backup to a folder or a bucket\n"
        "sturdis copy DIR                    one backup of the data files\n"
        "sturdis queues export -o FILE       one backup of the jobs, of any server"
    ),
    ("recover", "rollback", "undo", "pitr"): (
        "sturdis restore --help    point-in-time restore from an archive\n"
        "sturdis repair DIR        repairs a damaged append-only file"
    ),
    ("start", "run", "serve"): "sturdis up    starts a local server; -d in the background",
    ("stop", "kill", "shutdown"): "sturdis down    stops the local server",
    ("restart",): "sturdis down, then sturdis up -d",
    ("ps", "info"): "sturdis status    shows the local servers",
    ("logs", "log"): (
        "sturdis status         shows the data folder, which holds server.log\n"
        "sturdis archive log    shows the commands that a server executed\n"
        "kubectl logs -n NAMESPACE POD    in Kubernetes"
    ),
    ("init", "new", "create", "config", "setup"): (
        "sturdis up           starts a local server; it needs no spec\n"
        "sturdis spec show    prints a commented spec, to save as sturdis.yaml"
    ),
    ("check", "test", "lint", "health", "audit"): (
        "sturdis verify TARGET    checks that a Redis is safe for BullMQ\n"
        "sturdis doctor TARGET    finds out why jobs are stuck"
    ),
    ("diagnose", "debug", "fix"): "sturdis doctor TARGET    diagnoses a server and its queues",
    ("deploy", "install", "upgrade"): (
        "sturdis apply     deploys to Kubernetes\n"
        "sturdis render    writes the files for GitOps, Helm or Compose"
    ),
    ("scale", "resize"): (
        "sturdis advise    estimates headroom and suggests how to scale\n"
        "sturdis grow      expands a volume in Kubernetes"
    ),
    ("move",): "sturdis migrate --from ADDRESS --to ADDRESS",
    ("jobs", "list", "ls", "top"): "sturdis queues    lists the queues and their jobs",
    ("ui", "dashboard"): "sturdis queues board    serves bull-board",
    ("shell", "exec", "redis-cli", "ping"): "sturdis cli [COMMAND]    sends a Redis command",
}
"""Maps command names from other tools to the equivalent Sturdis commands."""

QUEUE_TASKS = ("board", "clean", "export", "find", "pause", "promote", "remove", "resume", "retry")
"""Subcommands of `queues` that people type without it."""


class SharedOption(click.Option):
    """An option that selects the server or logs in, and means the same in every command."""


class FoldingCommand(click.Command):
    """A command whose help begins with an example, and only names the shared options."""

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Add `--debug`, in the way that click adds `--help`."""
        help_option = super().get_params(ctx)[len(self.params) :]
        return [*self.params, debug.option(), *help_option]

    def invoke(self, ctx: click.Context) -> Any:
        """Log the command, and run it."""
        if not isinstance(self, click.Group):
            debug.log_command(ctx)
        return super().invoke(ctx)

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the summary, the example and the usual options, and then the details."""
        usage = _usage_of(ctx)
        summary, _, details = inspect.cleandoc(self.help or "").partition("\n\n")
        _write_paragraphs(formatter, f"{summary} Changes data." if usage.changes_data else summary)
        with formatter.section("Example"):
            # Not wrapped, so that it can be pasted.
            formatter.write(f"  {ctx.command_path} {usage.example}".rstrip() + "\n")
        by_name = {name: option for option in self.params for name in option.opts}
        _write_options(formatter, ctx, "Options", [by_name[name] for name in usage.usual.split()])
        _write_paragraphs(formatter, details)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options that change data, the rare ones, and the names of the shared ones."""
        usage = _usage_of(ctx)
        changing, rare, shared = [], [], []
        for option in self.get_params(ctx):
            if not isinstance(option, click.Option) or set(option.opts) & set(usage.usual.split()):
                continue
            if set(option.opts) & set(usage.changing.split()):
                changing.append(option)
            elif isinstance(option, SharedOption):
                shared.append(option)
            else:
                rare.append(option)
        if len(shared) < FEWEST_FOLDED:
            rare, shared = [*shared, *rare], []
        _write_options(formatter, ctx, "Options that change data", changing)
        _write_options(formatter, ctx, "More options" if usage.usual else "Options", rare)
        if shared:
            _write_names(formatter, f"Target options (see `{sturdis()} help {TOPIC}`)", shared)


class FoldingGroup(FoldingCommand, click.Group):
    """A verb with subcommands, whose help lists those that change data apart."""

    command_class = FoldingCommand

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands in the order of `USAGE`, which has the usual ones first."""
        harmless: list[tuple[str, str]] = []
        changing: list[tuple[str, str]] = []
        for path, usage in USAGE.items():
            verb, _, name = path.partition(" ")
            if verb == ctx.info_name and name:
                row = name, self.commands[name].get_short_help_str(formatter.width)
                (changing if usage.changes_data else harmless).append(row)
        for title, rows in (("Commands", harmless), ("Commands that change data", changing)):
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)


def _usage_of(ctx: click.Context) -> Usage:
    root = ctx.find_root().command_path
    return USAGE.get(ctx.command_path.removeprefix(root).strip(), Usage(""))


def _write_paragraphs(formatter: click.HelpFormatter, text: str) -> None:
    if text:
        formatter.write_paragraph()
        with formatter.indentation():
            formatter.write_text(text)


def _write_options(
    formatter: click.HelpFormatter,
    ctx: click.Context,
    title: str,
    options: Iterable[click.Parameter],
) -> None:
    if rows := [row for option in options if (row := help_row(option, ctx))]:
        with formatter.section(title):
            formatter.write_dl(rows)


def _write_names(
    formatter: click.HelpFormatter, title: str, options: Iterable[click.Parameter]
) -> None:
    with formatter.section(title):
        # click's own wrapping would break a name at its hyphens.
        names = " ".join("/".join(option.opts) for option in options)
        width = formatter.width - formatter.current_indent
        for line in textwrap.wrap(names, width, break_on_hyphens=False):
            formatter.write_text(line)


def help_row(option: click.Parameter, ctx: click.Context) -> tuple[str, str] | None:
    """Return an option's names and help, without click's `[0<=x<=65535]`; None if it is hidden."""
    row = option.get_help_record(ctx)
    return row and (row[0], re.sub(r"  \[[\d.<=]*x[<>=][\d.<=]*\]$", "", row[1]))


def unknown_command(word: str, known: list[str]) -> UsageError | None:
    """Return an error that names the command that `word` probably means; None without a guess."""
    hint = next((hint for words, hint in HINTS.items() if word in words), "")
    hint = hint.replace("sturdis ", f"{sturdis()} ")
    if not hint and word in QUEUE_TASKS:
        hint = f"{sturdis()} queues {word} --help"
    if not hint and (similar := closest(word, known)):
        hint = f"{sturdis()} {similar} --help"
    if not hint:
        return None
    why = f"`{sturdis()} --help` lists the commands"
    return UsageError("usage", f"sturdis has no command {word!r}", why=why, do=hint)


def help_text(root: click.Context, words: list[str]) -> str:
    """Return the help of the command that `words` name, without running or parsing anything.

    Raises:
        UsageError: `usage`, with a hint.
        click.UsageError: There is no such command.
    """
    if words == [TOPIC]:
        return _targets_text(root)
    if words == ["skill"]:
        from importlib import resources

        return resources.files("sturdis").joinpath("SKILL.md").read_text("utf-8").rstrip("\n")
    ctx = root
    while words and isinstance(ctx.command, click.Group):
        name, command, words = ctx.command.resolve_command(ctx, words)
        if command is not None:
            ctx = click.Context(command, ctx, info_name=name, **command.context_settings)
    return ctx.get_help()


def _targets_text(ctx: click.Context) -> str:
    from sturdis.cli.shared.targets import ABOUT_TARGETS, shared_options

    formatter = ctx.make_formatter()
    formatter.write_text(ABOUT_TARGETS)
    formatter.write_paragraph()
    formatter.write_dl([row for option in shared_options() if (row := help_row(option, ctx))])
    return formatter.getvalue().rstrip("\n")
