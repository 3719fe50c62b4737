"""Help that fits one screen: `sturdis help`, folded shared options, and hints for other words."""

import re
from collections.abc import Mapping

import click

from sturdis.errors import UsageError, closest
from sturdis.invocation import sturdis

TOPIC = "targets"
"""`sturdis help targets` describes the options that a command's own help only names."""

FEWEST_FOLDED = 5
"""Fewer shared options than this are described in place."""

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
"""Words that other tools use, and the commands that do it here."""

QUEUE_TASKS = ("board", "clean", "export", "find", "pause", "promote", "remove", "resume", "retry")
"""Subcommands of `queues` that people type without it."""


class SharedOption(click.Option):
    """An option that selects the server or logs in, and means the same in every command."""


class FoldingCommand(click.Command):
    """A command whose help describes its own options, and only names the shared ones."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write a row for each own option, then the shared options as one paragraph."""
        options = [one for one in self.get_params(ctx) if isinstance(one, click.Option)]
        shared = [one for one in options if isinstance(one, SharedOption)]
        if len(shared) < FEWEST_FOLDED:
            shared = []
        rows = (help_row(one, ctx) for one in options if one not in shared)
        with formatter.section("Options"):
            formatter.write_dl([row for row in rows if row])
        if shared:
            with formatter.section(f"Target options (see `{sturdis()} help {TOPIC}`)"):
                lines = [""]
                for name in ("/".join(one.opts) for one in shared):
                    # click's own wrapping would break a name at its hyphens
                    if len(lines[-1]) + len(name) > formatter.width - formatter.current_indent:
                        lines.append("")
                    lines[-1] += f"{name} "
                for line in lines:
                    formatter.write_text(line.rstrip())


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
    formatter.write_dl([row for one in shared_options() if (row := help_row(one, ctx))])
    return formatter.getvalue().rstrip("\n")
