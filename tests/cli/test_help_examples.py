"""The examples in the help of each command work as printed."""

import asyncio
import os
import shlex

import click
import pytest

from sturdis.cli import main
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.usage import load_usage_entries
from sturdis.data.archive.stores.opening import open_store
from tests.support import archives
from tests.support.examining import SETTINGS, add
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

EXAMPLES = [
    f"{path} {arguments}".partition(" >")[0].strip()
    for path, usage in load_usage_entries().items()
    for _purpose, arguments in usage.examples
] + [arguments for _purpose, arguments in main.EXAMPLES if not arguments.startswith("help")]

ONLY_PARSED = (
    "apply", "archive run", "copy --context", "down", "drill report", "drill run", "grow",
    "queues board", "queues list redis://localhost:6379 --watch", "status", "up", "watch",
    "protect redis://localhost:6379 --backup ./protected --notify",
)  # fmt: skip
"""They need a cluster or `up`, or run for long. The tests of these commands run them."""

NEEDS_A_TERMINAL = "cli redis://localhost:6379"

EXIT_CODES = {"verify": (0, 1, 3), "doctor": (0, 1, 3), "probe": (1,), "restore": (0, 13)}
"""This machine may have problems, the queue has no worker, and no job was lost."""


@pytest.mark.pure
@pytest.mark.parametrize("example", EXAMPLES)
def test_help_example_parses(example):
    command = main.group
    ctx = None
    name = "sturdis"
    args = shlex.split(example)
    while isinstance(command, click.Group):
        ctx = command.make_context(name, [*args], ctx, obj=Output())
        if not command.get_command(ctx, args[0]):
            args = ["list", *args]
        name, command, args = command.resolve_command(ctx, args)
    assert not command.make_context(name, args, ctx).args


@pytest.mark.slow
def test_examples_run_in_their_order(tmp_path):
    settings = (*SETTINGS, *archives.SETTINGS)
    os.environ["STURDIS_LISTEN"] = "127.0.0.1:0"
    (tmp_path / "worker.log").write_text("Worker started\n")
    with (
        start_server(tmp_path / "data", *settings) as server,
        start_server(tmp_path / "new", *settings) as new,
        archives.archiving(server, open_store(str(tmp_path / "backup"))),
    ):
        asyncio.run(add(url_of(server), 3))
        server.call("HSET", "bull:mails:meta", "version", "bullmq:6.7.0")  # as in Node
        archives.wait_until_stored(server)
        addresses = {
            "redis://localhost:6379": url_of(server),
            "redis://localhost:6380": url_of(new),
        }
        for example in dict.fromkeys(EXAMPLES):
            if example.startswith(ONLY_PARSED) or example == NEEDS_A_TERMINAL:
                continue
            args = [addresses.get(word, word) for word in shlex.split(example)]
            result = sturdis(*args, cwd=tmp_path)
            if "error[usage.not_agreed]" in result.stderr:  # the user would answer "y"
                result = sturdis(*args, "--yes", cwd=tmp_path)
            expected = EXIT_CODES.get(args[0], (0,))
            assert result.returncode in expected, (example, result.stdout, result.stderr)
