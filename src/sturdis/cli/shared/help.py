"""Help formatting for all commands."""

import inspect
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

import click

from sturdis.cli.shared import debug, suggestions
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.terminal import colorize
from sturdis.cli.shared.usage import HelpEntry, get_command_usage, load_usage_entries
from sturdis.errors import closest
from sturdis.text.invocation import sturdis

TARGETS_TOPIC = "targets"
"""Name of the help topic that explains how commands select a server."""

_ARGS_KEY = f"{__name__}.args"


class SharedOption(click.Option):
    """A connection or authentication option that is shared across commands."""


class StyledHelpCommand(click.Command):
    """A command that prints its help through `Output`, with colored headings."""

    def get_help_option(self, ctx: click.Context) -> click.Option | None:
        """Return click's help option with a custom description and callback."""
        option = super().get_help_option(ctx)
        if option:
            option.help = "Show this help."
            option.callback = _print_help
        return option

    def format_usage(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the usage line."""
        pieces = " ".join((ctx.command_path, *self.collect_usage_pieces(ctx)))
        formatter.write(f"{colorize('Usage:', 'green')} {pieces}\n")


def _print_help(ctx: click.Context, _option: click.Parameter, is_asked: bool) -> None:
    if is_asked and not ctx.resilient_parsing:
        Output().text(ctx.get_help())
        ctx.exit()


class SturdisCommand(StyledHelpCommand):
    """A command whose help includes examples, grouped options and a link to its guide."""

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Add the `--debug` option the same way click adds `--help`."""
        help_option = super().get_params(ctx)[len(self.params) :]
        return [*self.params, debug.debug_option(), *help_option]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, enabling path completion during shell completion."""
        if ctx.resilient_parsing:
            from sturdis.cli.shared.completion import enable_path_completion

            enable_path_completion(self.params)
        ctx.meta[_ARGS_KEY] = [*args]
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Log the command, and run it."""
        if isinstance(self, click.Group):
            return super().invoke(ctx)
        from sturdis.cli.shared import rerun

        debug.log_command(ctx)
        with rerun.recording(ctx, ctx.meta[_ARGS_KEY]):
            return super().invoke(ctx)

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the description and the examples."""
        usage = get_command_usage(ctx)
        formatter.write_paragraph()
        formatter.write_text(format_description(self, usage))
        write_examples(formatter, ctx.command_path, usage.examples)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options in sections: common, data-changing, rarely used and connection."""
        usage = get_command_usage(ctx)
        options = [param for param in self.get_params(ctx) if isinstance(param, click.Option)]
        by_name = {name: option for option in options for name in option.opts}
        common = [by_name[name] for name in usage.usual.split()]
        mutating = [by_name[name] for name in usage.changing.split()]
        others = [option for option in options if option not in (*common, *mutating)]
        shared = [option for option in others if isinstance(option, SharedOption)]
        rare = [option for option in others if option not in shared]
        # Without a target, the shared options only choose the config file and the namespace.
        if "--target" not in by_name:
            rare = [*shared, *rare]
            shared = []
        if not common:
            common = rare
            rare = []
        write_options(formatter, ctx, "Options", common)
        write_options(formatter, ctx, "Options that change data", mutating)
        write_options(formatter, ctx, "More options", rare)
        write_options(formatter, ctx, "Connection options", shared)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write links to further documentation."""
        write_heading(formatter, "Learn more")
        formatter.write(f"  Guide: docs/{get_command_usage(ctx).guide} in the Sturdis repository\n")
        if any(
            isinstance(param, SharedOption) and "--target" in param.opts for param in self.params
        ):
            formatter.write(
                "  Redis URLs and defaults: "
                f"{_highlight_command(f'{sturdis()} help {TARGETS_TOPIC}')}\n"
            )


class SturdisGroup(SturdisCommand, click.Group):
    """A command group whose help lists data-changing subcommands separately."""

    command_class = SturdisCommand

    aliases: ClassVar[Mapping[str, str]] = {}
    """Maps aliases to subcommand names."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return a subcommand by its name or alias."""
        return super().get_command(ctx, self.aliases.get(cmd_name, cmd_name))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve a subcommand or alias, suggesting the closest match for a typo.

        Raises:
            UsageError: `usage`.
        """
        name = self.aliases.get(args[0], args[0])
        if name not in self.commands and not ctx.resilient_parsing and not name.startswith("-"):
            ctx.ensure_object(Output).json |= "--json" in args
            similar = closest(name, list(self.commands))
            hint = suggestions.did_you_mean(ctx.command_path, similar) if similar else ""
            raise suggestions.unknown_command_error(ctx.command_path, name, self.commands, hint)
        return super().resolve_command(ctx, [name, *args[1:]])

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands in `usage.toml` order, most common first."""
        read_only: list[tuple[str, str]] = []
        mutating: list[tuple[str, str]] = []
        for path, usage in load_usage_entries().items():
            parent, _, name = path.partition(" ")
            if parent == ctx.info_name and name:
                summary = inspect.cleandoc(self.commands[name].help or "").partition("\n\n")[0]
                row = format_with_aliases(name, self.aliases), summary
                (mutating if usage.changes_data else read_only).append(row)
        write_rows(formatter, "Commands", read_only)
        write_rows(formatter, "Commands that change data", mutating)


def format_description(command: click.Command, usage: HelpEntry) -> str:
    """Format a command's description, noting whether it changes data."""
    summary, gap, details = inspect.cleandoc(command.help or "").partition("\n\n")
    if usage.changes_data:
        summary += " This command changes data."
    return summary + gap + details


def format_with_aliases(name: str, aliases: Mapping[str, str]) -> str:
    """Format a command name followed by its aliases, such as `list, ls`."""
    return ", ".join((name, *(alias for alias, target in aliases.items() if target == name)))


def _highlight_command(text: str) -> str:
    return colorize(text, "command")


def write_heading(formatter: click.HelpFormatter, title: str) -> None:
    """Write a section heading."""
    formatter.write(f"\n{colorize(f'{title}:', 'green')}\n")


def write_examples(
    formatter: click.HelpFormatter, path: str, examples: Iterable[Sequence[str]]
) -> None:
    """Write (purpose, arguments) examples, unwrapped so that they can be pasted."""
    write_heading(formatter, "Examples")
    for purpose, arguments in examples:
        formatter.write(f"  # {purpose}\n  {_highlight_command(f'{path} {arguments}'.rstrip())}\n")


def write_rows(formatter: click.HelpFormatter, title: str, rows: Sequence[tuple[str, str]]) -> None:
    """Write a section of names with their descriptions, if there are any."""
    if rows:
        write_heading(formatter, title)
        with formatter.indentation():
            formatter.write_dl([(colorize(name, "bold"), text) for name, text in rows], col_max=24)


def write_options(
    formatter: click.HelpFormatter,
    ctx: click.Context,
    title: str,
    options: Iterable[click.Parameter],
) -> None:
    """Write a section of options, if there are any."""
    write_rows(formatter, title, [row for option in options if (row := get_help_row(option, ctx))])


def get_help_row(option: click.Parameter, ctx: click.Context) -> tuple[str, str] | None:
    """Return an option's help record without click's range suffix, or None if hidden."""
    row = option.get_help_record(ctx)
    return row and (row[0], re.sub(r"  \[[\d.<=]*x[<>=][\d.<=]*\]$", "", row[1]))
