"""Identifying the server address among command-line arguments."""

import shlex

import click
import pytest

from sturdis.cli.main import group
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import UsageError
from tests.support.cli_commands import COMMANDS

pytestmark = pytest.mark.pure

AT = "redis://h:1"


WITH_TARGET = [
    name
    for name, command in COMMANDS.items()
    if name != "migrate" and any(param.name == "target" for param in command.params)
]


def parse_args(verb, line):
    parent = click.Context(group, obj=Output(), help_option_names=["-h", "--help"])
    return COMMANDS[verb].make_context(verb, shlex.split(line), parent).params


@pytest.mark.parametrize("verb", WITH_TARGET)
def test_every_command_takes_its_target_as_an_argument_and_as_an_option(verb):
    assert isinstance(COMMANDS[verb], TargetCommand)
    rest = " ".join(
        __file__ for param in COMMANDS[verb].params if isinstance(param, click.Argument)
    )
    if verb == "queues export":
        rest = f"--output file {rest}"
    expected = parse_args(verb, f"--target {AT} {rest}")
    assert expected["target"] == AT
    assert parse_args(verb, f"{AT} {rest}").keys() == expected.keys()
    assert parse_args(verb, f"{AT} {rest}")["target"] == AT
    assert parse_args(verb, f"{rest} {AT}")["target"] == (None if verb == "cli" else AT)
    for line in (f"{AT} --target redis://other {rest}", f"--target {AT} --target=other {rest}"):
        with pytest.raises(UsageError, match="more than one address"):
            parse_args(verb, line)


@pytest.mark.parametrize(
    ("verb", "line", "target", "others"),
    [
        ("verify", "h:1", "h:1", {}),
        ("verify", "-- h:1", "h:1", {}),
        ("probe", "bull:1", None, {"queues": ("bull:1",)}),
        ("probe", f"-- {AT}", None, {"queues": (AT,)}),
        ("queues find", f"mails --reason {AT}", None, {"queue": "mails"}),
        ("archive run", "h:1 file:///a", "h:1", {"store": "file:///a"}),
        ("cli", f"set url {AT}", None, {"words": ("set", "url", AT)}),
        ("cli", f"{AT} --db 2 lrange l 0 -1", AT, {"db": 2, "words": ("lrange", "l", "0", "-1")}),
        ("cli", "-- set k --target", None, {"words": ("set", "k", "--target")}),
        ("cli", "set k -- --target", None, {"words": ("set", "k", "--target")}),
        ("cli", "echo --json", None, {"words": ("echo", "--json")}),
        ("cli", "set k -- --json", None, {"words": ("set", "k", "--json")}),
        ("cli", "rpush l --help --tls-ca", None, {"words": ("rpush", "l", "--help", "--tls-ca")}),
        ("cli", "set k --", None, {"words": ("set", "k", "--")}),
        ("cli", "-h h -p 1 ping", None, {"host": "h", "port": 1, "words": ("ping",)}),
    ],
)
def test_only_an_unambiguous_argument_is_the_target(verb, line, target, others):
    assert parse_args(verb, line).items() >= {"target": target, **others}.items()


@pytest.mark.parametrize(
    "option",
    [f"--target {AT}", f"--target={AT}", "--db 1", "-h h", "-p 1", "-n 1", "--context c",
     "--env prod", "--json --spec s", "-n1", "-p6380"],
)  # fmt: skip
def test_options_that_name_a_server_are_rejected_after_a_redis_command(option):
    with pytest.raises(UsageError, match="must come before the Redis command"):
        parse_args("cli", f"del key {option}")


@pytest.mark.parametrize(
    "word", ["127.0.0.1:6380", ":s3cr3t@h:6379", "redis:/:s3cr3t@h", "db.example:6379/2"]
)
@pytest.mark.parametrize(("verb", "rest"), [("probe", "mails"), ("copy", ""), ("cli", "ping")])
def test_mistyped_address_does_not_select_the_default_server(verb, rest, word):
    with pytest.raises(UsageError, match="looks like an address") as exc_info:
        parse_args(verb, f"{word} {rest}")
    assert "s3cr3t" not in str(vars(exc_info.value))
    assert parse_args(verb, f"-- {word} {rest}")["target"] is None


@pytest.mark.parametrize("options", ["", "--json", "--password-file secret", "--tls-ca=ca.pem"])
def test_address_is_not_treated_as_a_key_to_delete(options):
    with pytest.raises(UsageError, match="must come before the Redis command"):
        parse_args("cli", f"del key {AT} {options}")
