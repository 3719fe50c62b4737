"""Former command and option names keep working, but the help shows only the current ones."""

import click
import pytest

from sturdis.cli.main import group
from sturdis.cli.shared.output import Output

pytestmark = pytest.mark.pure

RENAMED_OPTIONS = [
    ("archive log ./backup", "--losses", "--accidents", []),
    ("restore ./backup", "--bullmq-version", "--release", ["5"]),
    ("queues retry mails", "--bullmq-version", "--release", ["5"]),
    ("queues pause mails", "--reason", "--why", ["maintenance"]),
    ("queues repair mails", "--unverified-keys", "--unproven-keys", ["drop"]),
]


def parse(args):
    ctx = click.Context(group, obj=Output())
    while isinstance(ctx.command, click.Group):
        name, *args = args
        ctx = click.Context(ctx.command.get_command(ctx, name), ctx, name)
    ctx.command.parse_args(ctx, args)
    return ctx


@pytest.mark.parametrize(("line", "current", "former", "value"), RENAMED_OPTIONS)
def test_former_option_sets_the_same_value(line, current, former, value):
    params = parse([*line.split(), former, *value]).params
    assert params == parse([*line.split(), current, *value]).params
    assert params != parse(line.split()).params


@pytest.mark.parametrize(("line", "current", "former"), [row[:3] for row in RENAMED_OPTIONS])
def test_help_shows_only_the_current_option(line, current, former):
    text = parse(line.split()).get_help()
    assert current in text
    assert former not in text


def test_former_subcommand_resolves_but_is_not_listed():
    ctx = click.Context(group)
    archive = group.get_command(ctx, "archive")
    assert archive.resolve_command(ctx, ["prove"]) == archive.resolve_command(ctx, ["test"])
    assert "prove" not in archive.list_commands(ctx)
