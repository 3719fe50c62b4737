"""The example in the help of each command works as printed."""

import asyncio

import click
import pytest

from sturdis.cli import main
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.usage import ADDRESS, USAGE
from sturdis.data.archive.stores.opening import open_store
from tests.support import archives
from tests.support.examining import SETTINGS, add
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

ONLY_PARSED = {
    "apply", "archive", "archive run", "down", "drill", "drill report", "drill run", "grow",
    "queues board", "status", "up", "watch",
}  # fmt: skip
"""They need a cluster or `up`, or run for long. The tests of these verbs run them."""

STATUSES = {"verify": (0, 1, 3), "doctor": (0, 1, 3), "probe": (1,), "restore": (13,)}
"""This machine may have problems, the queue has no worker, and no job was lost."""


def words_of(path):
    return [*path.split(), *USAGE[path].example.split()]


@pytest.mark.parametrize("path", sorted(ONLY_PARSED))
def test_example_is_accepted(path):
    command, ctx, words = main.group, None, words_of(path)
    name = "sturdis"
    while isinstance(command, click.Group):
        ctx = click.Context(command, ctx, info_name=name, obj=Output())
        name, command, words = command.resolve_command(ctx, words)
    assert not command.make_context(name, words, ctx).args


def test_examples_run_in_their_order(tmp_path):
    settings = (*SETTINGS, *archives.SETTINGS)
    with (
        start_server(tmp_path / "data", *settings) as server,
        start_server(tmp_path / "new", *settings) as new,
        archives.archiving(server, open_store(str(tmp_path / "backup"))),
    ):
        asyncio.run(add(url_of(server), 3))
        server.call("HSET", "bull:mails:meta", "version", "bullmq:6.7.0")  # as in Node
        archives.wait_until_stored(server)
        addresses = {ADDRESS: url_of(server), "redis://localhost:6380": url_of(new)}
        for path in [path for path in USAGE if path not in ONLY_PARSED]:
            words = [addresses.get(word, word) for word in words_of(path)]
            result = sturdis(*words, cwd=tmp_path)
            assert result.returncode in STATUSES.get(path, (0,)), (
                words,
                result.stdout,
                result.stderr,
            )
