"""Every command spells the same idea the same way, and the help leads to the right command."""

import re
import runpy
import shlex

import click
import pytest

from sturdis.cli import main
from sturdis.cli.shared import help as layout
from sturdis.cli.shared import suggestions
from sturdis.cli.shared.usage import load_usage_entries
from tests.documents import ROOT

pytestmark = pytest.mark.pure

USAGE = load_usage_entries()

REFERENCE = runpy.run_path(str(ROOT / "scripts/reference.py"))


def iter_contexts(command=main.group, parent=None, name="sturdis"):
    ctx = click.Context(command, parent, info_name=name)
    yield ctx
    if isinstance(command, click.Group):
        for below in command.list_commands(ctx):
            yield from iter_contexts(command.get_command(ctx, below), ctx, below)


COMMANDS = {ctx.command_path: ctx for ctx in iter_contexts()}
LEAVES = {path: ctx for path, ctx in COMMANDS.items() if not isinstance(ctx.command, click.Group)}


def get_options(ctx):
    return [
        param
        for param in ctx.command.params
        if isinstance(param, click.Option) and not param.hidden
    ]


def get_option_names(ctx):
    return {name for param in get_options(ctx) for name in param.opts}


def run_cli(capsys, *args):
    status = main.run(list(args))
    return status, *capsys.readouterr()


def test_overview_gives_every_command_one_line(capsys):
    status, out, _err = run_cli(capsys, "--help")
    assert status == 0
    assert max(map(len, out.splitlines())) < 80
    for verb, (_module, summary) in main.SUBCOMMANDS.items():
        assert re.search(rf"(?m)^  {verb}\b.* {re.escape(summary)}$", out), verb


def test_every_help_has_a_description_examples_options_and_a_guide():
    assert {f"sturdis {path}" for path in USAGE} == COMMANDS.keys() - {"sturdis"}
    for path, usage in USAGE.items():
        ctx = COMMANDS[f"sturdis {path}"]
        text = ctx.get_help()
        assert 2 <= len(usage.examples) <= 4, path
        assert (ROOT / "docs" / usage.guide).is_file(), path
        examples = [
            f"\n  sturdis {path} {arguments}".rstrip() for _for, arguments in usage.examples
        ]
        listing = "\nOptions:\n" if ctx.command_path in LEAVES else "\nCommands:\n"
        parts = [ctx.command.help.split("\n")[0], *examples, listing, f"docs/{usage.guide}"]
        assert re.search(".*".join(map(re.escape, parts)), text, re.DOTALL), path


def test_help_lists_common_options_first():
    for path, usage in USAGE.items():
        section = COMMANDS[f"sturdis {path}"].get_help().partition("\nOptions:\n")[2]
        listed = re.findall(r"(?m)^  (?:-\w, )?(--[\w-]+)", section)
        assert listed[: len(usage.usual.split())] == usage.usual.split(), path


def test_options_listed_in_usage_file_exist():
    for path, usage in USAGE.items():
        listed = {*usage.usual.split(), *usage.changing.split()}
        assert listed <= get_option_names(COMMANDS[f"sturdis {path}"]), path


def test_command_that_asks_for_confirmation_is_marked():
    asking = {path for path, ctx in LEAVES.items() if "--yes" in get_option_names(ctx)}
    for path in asking - {"sturdis render"}:  # it only overwrites its own files
        assert re.search(r"[Cc]hanges?\s+data", LEAVES[path].get_help()), path


@pytest.mark.parametrize(
    ("word", "flag"),
    [
        ("help", "--help"),
        ("version", "--version"),
        ("-V", "--version"),
        ("backup --help", "archive --help"),
        ("help backup run", "archive run --help"),
        ("queues ls --help", "queues list --help"),
        ("queues rm --help", "queues remove --help"),
        ("help queues retry", "queues retry --help"),
        ("help cli", "cli --help"),
        ("help up true", "up --help"),  # as arguments of `up`, these would start a server
    ],
)
def test_alias_prints_same_help(capsys, word, flag):
    assert run_cli(capsys, *word.split()) == run_cli(capsys, *flag.split())


@pytest.mark.parametrize(
    ("word", "hint"),
    [
        ("dump", "sturdis archive run"),
        ("help dump", "sturdis archive run"),
        ("archive stauts", "sturdis archive status --help"),
        ("stop", "sturdis down"),
        ("logs", "server.log"),
        ("init", "sturdis spec show"),
        ("retry", "sturdis queues retry"),
        ("docter", "sturdis doctor"),
    ],
)
def test_synonym_suggests_the_command_and_runs_nothing(capsys, word, hint):
    status, out, err = run_cli(capsys, *word.split())
    assert status == 2
    assert out == ""
    assert hint in err


def test_every_hint_names_a_command_and_options_that_exist():
    assert not {word for synonyms in suggestions.HINTS for word in synonyms} & {
        *main.SUBCOMMANDS,
        *main.ALIASES,
    }
    tasks = [f"sturdis queues {task}" for task in suggestions.QUEUE_SUBCOMMANDS]
    for hint in (*suggestions.HINTS.values(), *tasks):
        for line in re.findall(r"sturdis(?: [^ ,\n]+)+", hint):
            args = shlex.split(line)
            path = " ".join(word for word in args if re.fullmatch("[a-z]+", word))
            flags = {word for word in args if word.startswith("-")} - {"--help"}
            assert flags <= get_option_names(COMMANDS[path]), line


def test_shared_options_are_listed_and_described_in_their_topic(capsys):
    topic = run_cli(capsys, "help", "targets")[1]
    for ctx in LEAVES.values():
        documented = re.findall(r"-[\w-]+", ctx.get_help())
        assert get_option_names(ctx) <= set(documented), ctx.command_path
        for param in get_options(ctx):
            assert not isinstance(param, layout.SharedOption) or param.opts[-1] in topic


COMPANIONS = {
    "--yes": {"-y", "--dry-run"},
    "--context": {"-n", "--namespace"},
    "--spec": {"--env"},
    "--verbose": {"-v"},
    "--output": {"-o"},
    "--tls-ca": {"--tls-cert", "--tls-key", "--password-file", "--master-name"},
}


def test_related_options_are_offered_together():
    missing = [
        (path, name)
        for path, ctx in LEAVES.items()
        for option, companions in COMPANIONS.items()
        if option in get_option_names(ctx)
        for name in {"--json", *companions} - get_option_names(ctx)
    ]
    assert not missing


PLACEHOLDERS = {
    "ADDRESS", "AGE", "COMMAND", "CONTEXT", "DAYS", "DIR", "EXPRESSION", "FILE", "HOST", "ID",
    "KEY", "N", "NAME", "NAMESPACE", "NODE", "PATH", "POD", "PORT", "QUEUE", "RUN", "SECONDS",
    "SERVER", "STATE", "STORE", "TARGET", "TEXT", "TIME", "URL", "VALUE",
}  # fmt: skip


def test_placeholders_are_consistent():
    unknown = {
        (path, word)
        for path, ctx in LEAVES.items()
        for param in ctx.command.params
        if not getattr(param, "is_flag", False) and not getattr(param, "hidden", False)
        for word in re.findall(r"\b[A-Z]+\b", param.make_metavar(ctx))
        if word not in PLACEHOLDERS
    }
    assert not unknown


def test_every_option_has_a_sentence_with_its_default_in_parentheses():
    odd = [
        (path, param.opts[-1], param.help)
        for path, ctx in LEAVES.items()
        for param in get_options(ctx)
        if not (param.help or "").endswith(".") or re.search(r"(?i)(?<!\()default:", param.help)
    ]
    assert not odd


def test_subcommand_summaries_are_not_truncated():
    groups = (ctx for path, ctx in COMMANDS.items() if path not in LEAVES and ctx.parent)
    lines = (line for ctx in groups for line in ctx.get_help().splitlines()[1:])
    assert not [line for line in lines if line.endswith("...")]


@pytest.mark.parametrize("page", REFERENCE["PAGES"])
def test_command_reference_is_up_to_date(page):
    assert (ROOT / "docs" / page).read_text() == REFERENCE["regenerate_page"](page), (
        "run `make docs`"
    )


def test_every_command_has_the_debug_option():
    for path, ctx in COMMANDS.items():
        assert ["--debug"] in [option.opts for option in ctx.command.get_params(ctx)], path
