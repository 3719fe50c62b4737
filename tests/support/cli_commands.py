"""Every click command of `sturdis`."""

import click

from sturdis.cli.main import group


def iter_commands(command=group, path=()):
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from iter_commands(command.get_command(context, name), (*path, name))
    else:
        yield " ".join(path), command


COMMANDS = dict(iter_commands())
