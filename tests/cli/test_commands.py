"""Suggested commands act on the target that was named, and a shell reads every word back."""

import importlib
import shlex
import subprocess
from dataclasses import replace
from pathlib import Path

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.cli.main import SUBCOMMANDS
from sturdis.cli.shared.output import Output
from sturdis.health.doctor.rules.advice import queue_command
from sturdis.model.address import Tls, has_scheme
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import Queue, parse_queue_name
from sturdis.model.commands import DEFAULT_COMMANDS, Commands, shell_command

pytestmark = pytest.mark.pure

WORD = st.text(
    st.characters(exclude_categories=("C", "Z"), include_characters=" "), min_size=1
).filter(lambda text: not text.startswith("-"))
MAYBE = st.none() | WORD
SPEC = {"spec_file": MAYBE, "environment": MAYBE, "password_file": MAYBE}
SERVERS = st.builds(
    Commands, address=st.none() | st.just("rediss://h"), tls=st.builds(Tls, ca=MAYBE), **SPEC
)
CLUSTERS = st.builds(Commands, context=WORD, namespace=WORD, spec_namespace=WORD, **SPEC)

REST = {
    "cli": ("lrange", "a b", "0", "-1"),
    "copy": ("DIR",),
    "probe": ("QUEUE",),
    "repair": ("DATA", "--yes"),
}
"""What a verb needs, or is suggested with."""

IN_A_CLUSTER = Commands(
    context="my ctx",
    namespace="redis",
    spec_namespace="redis",
    spec_file="a b.yaml",
    environment="stage",
    password_file="/p",
)
SPEC_WORDS = "--context 'my ctx' --spec 'a b.yaml' --env stage"


def parse_command(command: str) -> dict[str, object]:
    """Parse a command of ours as the command line does; what it does not take is an error."""
    program, verb, *args = shlex.split(command)
    assert program == "sturdis"
    group = importlib.import_module(SUBCOMMANDS[verb][0]).command
    params: dict[str, object] = group.make_context(verb, args, obj=Output()).params
    return params


@pytest.mark.slow
@pytest.mark.parametrize(
    "verb", ["cli", "copy", "doctor", "probe", "queues", "render", "repair", "up", "verify"]
)
@given(commands=SERVERS)
def test_commands_accept_suggested_server_options(verb, commands):
    params = parse_command(commands.sturdis(verb, *REST.get(verb, ())))
    if verb in {"cli", "copy", "doctor", "probe", "verify"}:
        assert params["target"] == commands.address
        assert params["password_file"] == commands.password_file
        assert params["tls_ca"] == commands.tls.ca


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["apply", "cli", "connect", "doctor", "grow", "render", "verify"])
@given(commands=CLUSTERS)
def test_commands_accept_suggested_deployment_options(verb, commands):
    params = parse_command(commands.sturdis(verb, *REST.get(verb, ())))
    assert params["environment"] == commands.environment
    if verb != "render":
        assert params["context"] == commands.context
    if verb != "render" and commands.namespace != commands.spec_namespace:
        assert params["namespace"] == commands.namespace


def test_namespace_is_named_only_if_it_differs_from_the_config():
    elsewhere = replace(IN_A_CLUSTER, namespace="other")
    for verb in ("apply", "grow"):
        assert IN_A_CLUSTER.sturdis(verb) == f"sturdis {verb} {SPEC_WORDS}"
        assert " -n other " in elsewhere.sturdis(verb)
    assert " -n other " in elsewhere.sturdis("verify")


def test_kubectl_command_targets_the_deployment():
    assert IN_A_CLUSTER.kubectl("get", "pods") == "kubectl --context 'my ctx' -n redis get pods"
    nodes = IN_A_CLUSTER.kubectl("get", "nodes", namespace="")
    assert nodes == "kubectl --context 'my ctx' get nodes"
    assert DEFAULT_COMMANDS.kubectl("get", "pods") == "kubectl get pods"


@pytest.mark.slow
@given(words=st.lists(WORD, min_size=1))
def test_quoted_names_round_trip_through_a_shell(words):
    assert shlex.split(shell_command(*words)) == words
    assert shlex.split(DEFAULT_COMMANDS.redis(*words))[2:] == words
    assert shlex.split(DEFAULT_COMMANDS.kubectl(*words))[1:] == words


def test_hostile_name_is_quoted_as_one_visible_word():
    names = [chr(code) for code in range(1, 0x250)]
    names += ["a;b", "$(x)", "`x`", "it's\n\\n", "\x1b[2J", "\u202eoj", "\udcff", "7\n7", "", "-n"]
    command = shell_command("printf", "%s\\0", *names)
    assert command.isprintable()
    printed = subprocess.run(["bash", "-c", command], capture_output=True, check=True).stdout
    assert printed.decode(errors="surrogateescape").split("\0") == [*names, ""]


ODD = (
    "--yes", "-y", "--", "-", "--target=redis://elsewhere", "--help", "list", "repair",
    "redis://elsewhere", "db.example.com:6379", "a b", "$(reboot)", "it's", "*", "=ls", "~",
    "two\nlines", "\x1b[2J", "\udcff",
)  # fmt: skip
"""Names that look like an option, a task or a target, or mean something to a shell."""

HERE = Commands(address="redis://here")


def parse_via_shell(commands: list[str]) -> list[dict[str, object]]:
    """Let a shell split each command, and return the parameters that the command line reads."""
    script = 'sturdis() { printf "%s\\0" "$@"; printf "\\1"; }\n' + "\n".join(commands)
    printed = subprocess.run(["bash"], input=script.encode(), capture_output=True, check=True)
    all_params = []
    for line in printed.stdout.decode(errors="surrogateescape").split("\0\1")[:-1]:
        verb, *args = line.split("\0")
        command = importlib.import_module(SUBCOMMANDS[verb][0]).command
        if isinstance(command, click.Group):
            verb, *args = args
            command = command.commands[verb]
        all_params.append(command.make_context(verb, args, obj=Output()).params)
    assert len(all_params) == len(commands)
    assert not any(params.get("yes") for params in all_params)
    return all_params


@pytest.mark.slow
@pytest.mark.parametrize("name", ODD)
def test_each_fix_names_only_its_queue_and_job(name):
    plain = name.replace(":", "")
    for queue in (Queue("bull", plain), Queue(name, "mails")):
        if has_scheme(queue.base):
            continue  # no queue may be named so on the command line
        problems = (
            QueueProblem(kind, queue, 1, children=(name, "7"), first=name) for kind in ProblemKind
        )
        fixes = [fix for problem in problems for fix in problem.fixes if fix.words]
        lines = [HERE.sturdis(" ".join(fix.words[:2]), *fix.words[2:]) for fix in fixes]
        for fix, params in zip(fixes, parse_via_shell(lines), strict=True):
            (typed,) = params.get("queues") or (params["queue"],)
            assert parse_queue_name(typed) == queue
            assert params["target"] == HERE.address
            ids = {"retry": (name, "7"), "remove": (name,)}.get(fix.words[1], ())
            assert params.get("ids", ()) == ids


@pytest.mark.parametrize("name", ODD)
def test_suggested_name_is_not_parsed_as_option(name):
    queue = Queue("-p", "mails")
    show, promote, find, resume, clean, probe, delete = parse_via_shell(
        [
            queue_command(HERE, "show", queue, name),
            queue_command(HERE, "promote", queue, name),
            queue_command(HERE, "find", queue, "--state", "failed"),
            HERE.sturdis("queues resume", name),
            HERE.format_rerun("queues clean", "mails", name),
            HERE.format_rerun("probe", name),
            HERE.redis("del", "key", name, db=3),
        ]
    )
    assert {show["queue"], promote["queue"], find["queue"]} == {queue.base}
    assert show["job"] == name
    assert promote["ids"] == (name,)
    assert resume["queue"] == name
    assert clean["queues"] == ("mails", name)
    assert probe["queues"] == (name,)
    assert ("del", "key", name) in delete.values()
    assert {params["target"] for params in (show, find, resume, clean, probe, delete)} == {
        HERE.address
    }


@pytest.mark.parametrize("path", ODD)
def test_suggested_path_is_not_parsed_as_option(path):
    restore, repair, undo, up = parse_via_shell(
        [
            HERE.sturdis("queues restore", path) + " --new-ids",
            DEFAULT_COMMANDS.sturdis("repair", path, "--dry-run"),
            DEFAULT_COMMANDS.sturdis("repair", "--undo", path),
            DEFAULT_COMMANDS.sturdis("up", "--data", path),
        ]
    )
    assert restore["new_ids"] is True
    assert repair["dry_run"] is True
    assert undo["undo"] is True
    assert {*map(Path, (restore["file"], repair["data"], undo["data"], up["data"]))} == {Path(path)}


def test_paths_never_become_options_and_names_are_not_truncated():
    assert shell_command("cp", "-a", "-rf", "new") == "cp -a ./-rf new"
    assert shell_command("rm", "-rf") == "rm ./-rf"
    assert shlex.split(shell_command("echo", "7\0x")) == ["echo", "7\\x00x"]
