"""The `sturdis help` command, which shows the help for a command or a topic."""

import click

from sturdis.cli.shared.help import TARGETS_TOPIC, write_options


def get_help_text(root: click.Context, words: list[str]) -> str:
    """Return the help for the command path in `words`, without parsing or running it.

    Raises:
        UsageError: `usage`, with a hint.
    """
    if words == [TARGETS_TOPIC]:
        return _format_targets_help(root)
    if words == ["skill"]:
        from importlib import resources

        return resources.files("sturdis").joinpath("SKILL.md").read_text("utf-8").rstrip("\n")
    ctx = root
    while words and isinstance(ctx.command, click.Group):
        name, command, words = ctx.command.resolve_command(ctx, words)
        if command is not None:
            ctx = click.Context(command, ctx, info_name=name, **command.context_settings)
    return ctx.get_help()


def _format_targets_help(ctx: click.Context) -> str:
    from sturdis.cli.shared.targets import TARGETS_HELP, shared_options

    formatter = ctx.make_formatter()
    formatter.write_text(TARGETS_HELP)
    write_options(formatter, ctx, "Connection options", shared_options())
    return formatter.getvalue().rstrip("\n")
