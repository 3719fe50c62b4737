"""The commands that `migrate` suggests work as printed, for servers with different passwords."""

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.data.migrate.server import MARKER_KEY
from sturdis.model.address import Address
from tests.support.moves import two_servers, url
from tests.support.running import extract_commands, run_printed_command, sturdis
from tests.support.servers import LOOPBACK

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]


@pytest.fixture
def servers(tmp_path):
    with two_servers(tmp_path) as (old, new):
        old.call("SET", "bull:mails:id", 1)
        for name, server in (("old", old), ("new", new)):
            (tmp_path / name).write_text(name)
            server.call("CONFIG", "SET", "requirepass", name)
        yield old, new


@pytest.fixture
def migrate(servers, tmp_path):
    old, new = map(url, servers)
    files = (f"--password-file={tmp_path}/old", f"--to-password-file={tmp_path}/new")
    return lambda *goal: sturdis("migrate", "--from", old, "--to", new, "--yes", *files, *goal)


def test_suggestions_lead_through_a_migration(servers, migrate, tmp_path):
    _old, new = servers
    (start,) = extract_commands(migrate("--confirm").stderr)
    connect, confirm, _abort = extract_commands(run_printed_command(f"{start} --yes"))
    assert connect == f"sturdis connect {url(new)} --password-file {tmp_path}/new"
    assert f"port: {new.port}" in run_printed_command(connect)
    run_printed_command(f"{confirm} --yes")
    assert extract_commands(migrate("--abort").stderr) == [
        f"sturdis migrate --from {url(new)} --to EMPTY --password-file {tmp_path}/new"
    ]


@pytest.mark.thorough
def test_suggests_listing_both_servers_if_both_accept_writes(servers, migrate):
    assert migrate().returncode == 0
    with RedisConnection(Address(LOOPBACK, servers[0].port, password="old")) as conn:
        conn.call("REPLICAOF", "NO", "ONE")
        conn.call("DEL", MARKER_KEY)
    for server, command in zip(servers, extract_commands(migrate().stderr), strict=True):
        assert url(server) in command
        assert "mails" in run_printed_command(command)
