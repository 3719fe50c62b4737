"""A command that is suggested again means what the typed one meant."""

import random
import shlex

import click
import pytest

from sturdis.cli import main
from sturdis.cli.shared import rerun

NOW_MS = 1_800_000_000_000
VALUES = ("a b", "--yes", "-x", "it's", "$(reboot)", "", "1")


def parse(verb, *args):
    ctx = click.Context(main.group)
    for name in verb.split():
        ctx = click.Context(ctx.command.get_command(ctx, name), ctx, name)
    return ctx, rerun.parse_command_line(ctx, args, NOW_MS)


@pytest.mark.parametrize("verb", ["restore", "queues restore", "queues remove", "archive prune"])
def test_keeps_every_option_and_argument(verb):
    rng = random.Random(107)  # noqa: S311  a seed
    ctx, _line = parse(verb)
    options = [o for o in ctx.command.params if isinstance(o, click.Option) and o.name != "moment"]
    for _ in range(200):
        args = []
        for option in rng.choices(options, k=6):
            name = rng.choice([*option.opts, *option.secondary_opts])
            args += [name] if option.is_flag else [name, rng.choice(VALUES)]
        args += ["--", rng.choice(VALUES)]
        suggested = shlex.split(parse(verb, *args)[1].render())[1 + len(verb.split()) :]
        parser = ctx.command.make_parser(ctx)
        assert parser.parse_args(suggested)[0] == parser.parse_args([*args])[0], args


def test_makes_a_relative_time_absolute():
    line = parse("restore", "backup", "--to", "10m ago")[1]
    assert line.render() == "sturdis restore backup --to 2027-01-15T07:50:00.000Z"


@pytest.mark.parametrize("option", ["--into", "--target"])
@pytest.mark.parametrize(
    "url",
    ["redis://:hunter2@db:1/0", "redis://hunter2@db:1/0", "redis://db:1/0?password=hunter2"],
)
def test_omits_the_password_and_keeps_the_database(option, url):
    assert "redis://db:1/0" in parse("restore", option, url)[1].render().split()


def test_omits_credentials_in_a_backup_location():
    assert parse("restore", "s3://key:hunter/2@bucket/path")[1].render() == "sturdis restore URL"
