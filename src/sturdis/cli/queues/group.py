"""Finds the subcommand of `queues`."""

import click

from sturdis.cli.shared import debug
from sturdis.cli.shared.help import FoldingGroup


class TaskGroup(FoldingGroup):
    """A group that runs `list` if no task is named."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert `list` unless the first argument is a subcommand or `--help`."""
        first = next((word for word in args if word != debug.OPTION), None)
        if first not in {*self.commands, *ctx.help_option_names}:
            args = ["list", *args]
        return super().parse_args(ctx, args)
