"""The table of docs/targets.md, but for the pod: tests/cluster/test_targets.py."""

import contextlib
import os

import pytest

from sturdis.access.local import binaries
from sturdis.cli.shared.targets import TargetCommand
from sturdis.model.address import Address
from sturdis.model.aof.stamp import (
    LIBRARY_NAME,
    READ_STAMP_COMMAND,
    SHORT_REPLID_LENGTH,
    PositionStamp,
)
from tests import targets
from tests.support.cli_commands import COMMANDS
from tests.support.clusters import HEALTHY_SETTINGS, running_cluster
from tests.support.sentinels import sentinel
from tests.support.servers import LOOPBACK, start_server
from tests.targets import QUEUES, TargetEnv

pytestmark = pytest.mark.tier("embedded")

SETTINGS = (*HEALTHY_SETTINGS, "--repl-diskless-sync-delay", "0")


def get_address(server, db=0):
    return Address(LOOPBACK, server.port, db)


@contextlib.contextmanager
def single(folder, db=0):
    with start_server(folder / "server", *SETTINGS) as server:
        yield get_address(server, db), dict.fromkeys(QUEUES, get_address(server, db))


@contextlib.contextmanager
def with_sentinel(folder):
    with (
        single(folder) as (master, homes),
        sentinel(folder / "sentinel", jobs=master.port) as monitor,
    ):
        yield get_address(monitor), homes


@contextlib.contextmanager
def cluster(folder):
    with running_cluster(folder, binaries.find_embedded()) as (first, second):
        yield get_address(second), {"{a}": get_address(second), "{b}": get_address(first)}


@contextlib.contextmanager
def without_config(folder):
    """Yield a server whose default user may not CONFIG, as on a managed one."""
    users = ("default on nopass ~* &* +@all -config", "admin on nopass ~* &* +@all")
    args = (word for user in users for word in ("--user", *user.split()))
    with start_server(folder / "server", *SETTINGS, *args) as server:
        yield (
            get_address(server),
            dict.fromkeys(QUEUES, Address(LOOPBACK, server.port, username="admin")),
        )


KINDS = {
    "single server": single,
    "other database": lambda folder: single(folder, db=3),
    "Sentinel": with_sentinel,
    "Cluster": cluster,
    "no CONFIG": without_config,
}


@pytest.fixture(
    scope="module",
    params=[pytest.param(kind, marks=pytest.mark.xdist_group(f"target {kind}")) for kind in KINDS],
)
def servers(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("target")
    with KINDS[request.param](folder) as addresses, start_server(folder / "default") as default:
        yield request.param, *addresses, default


@pytest.mark.slow
@pytest.mark.parametrize("verb", targets.parameters())
@pytest.mark.each_value
def test_command_covers_all_nodes_or_fails(servers, verb, tmp_path):
    kind, address, homes, default = servers
    default.call("CONFIG", "RESETSTAT")
    environ = os.environ | dict.fromkeys(("STURDIS_TARGET", "REDIS_URL"), str(get_address(default)))
    targets.assert_documented_support(
        TargetEnv([str(address)], homes, environ, tmp_path), verb, kind
    )
    commands = {name.removeprefix("cmdstat_") for name in default.info("commandstats")}
    # `verify` in other tests asks every server of this machine which files it writes.
    assert commands <= {"auth", "config|get", "config|resetstat", "dbsize", "hello", "info", "ping"}


@pytest.mark.slow
def test_restoring_replication_backup_into_redis_cluster_fails(tmp_path):
    with cluster(tmp_path) as (address, homes):
        target_env = TargetEnv([str(address)], homes, os.environ, tmp_path)
        with targets.second_server(target_env) as other, targets.archived(other) as store:
            for verb, *args in (
                ("archive status",),
                ("archive test",),
                ("archive missing",),
                ("restore", "--yes"),
                ("restore", "--queue", "{a}", "--yes"),
            ):
                with pytest.raises(targets.RefusedError) as exc_info:
                    target_env.ask(verb, store, *args)
                assert exc_info.value.args[0] == "target.cluster", (verb, args)


def test_support_table_lists_every_server_command():
    verbs = {name for name, command in COMMANDS.items() if isinstance(command, TargetCommand)}
    only_our_own = {"down", "drill list", "drill run"}
    assert verbs - only_our_own <= targets.SUBCOMMAND_CHECKS.keys()
    assert set(targets.read_support_table()) == {
        (v, kind) for v in targets.SUBCOMMAND_CHECKS for kind in (*KINDS, "pod")
    }


def test_sentinel_position_stamp_is_not_counted_or_restored(tmp_path):
    own, archived = (PositionStamp(term, 1, "0" * SHORT_REPLID_LENGTH) for term in (1, 2))
    with single(tmp_path) as (address, homes):
        target_env = TargetEnv([str(address)], homes, os.environ, tmp_path)
        target_env.call("{a}", "FUNCTION", "LOAD", own.code)
        with targets.second_server(target_env) as other:
            other.call("{a}", "FUNCTION", "LOAD", archived.code)
            other.call("{a}", "FUNCTION", "LOAD", own.code.replace(LIBRARY_NAME, "theirs"))
            with targets.archived(other) as store:
                assert target_env.ask("restore", store, "--yes")[0]["libraries"] == 1
        assert target_env.call("{a}", "FCALL", "theirs", 0) == 1
        assert own.code.encode() in target_env.call("{a}", *READ_STAMP_COMMAND)[0]
