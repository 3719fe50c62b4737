"""`restore --replace` on a server that must be emptied first, because both datasets do not fit."""

import os

import pytest

from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.restore import plan
from sturdis.data.restore.replacing import replace_data
from sturdis.data.restore.run import RestoreRequest
from sturdis.errors import TargetError
from sturdis.model.target import TargetRequest
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.servers import LOOPBACK, start_server

KEYS = 100

LIBRARY = "#!lua name=old\nredis.register_function('old', function() return 1 end)"


@pytest.fixture
def store(tmp_path):
    return open_store((tmp_path / "archive").as_uri())


@pytest.fixture
def server(store, tmp_path):
    settings = (*SETTINGS, "--maxmemory", "24mb", "--repl-backlog-size", "1mb")
    with start_server(tmp_path / "live", *settings) as server, archiving(server, store) as archiver:
        archiver.next(InSync)
        server.call("FUNCTION", "LOAD", LIBRARY)
        for number in range(KEYS):
            server.call("SETRANGE", f"k{number}", 100_000, os.urandom(8))
        yield server


def run_replace(server, store, point, **options):
    request = RestoreRequest(str(store), plan.parse_moment(str(point)))
    target = TargetRequest(f"redis://{LOOPBACK}:{server.port}")
    return replace_data(request, target, lambda _plan: True, **options)


@pytest.mark.parametrize("rule", ["-restore", "-function|load"])
def test_missing_permission_is_found_before_the_server_is_emptied(rule, server, store):
    point = wait_until_stored(server)
    server.call("FUNCTION", "FLUSH")
    server.call("ACL", "SETUSER", "default", rule)
    with pytest.raises(TargetError):
        run_replace(server, store, point)
    assert server.call("DBSIZE") == KEYS


def test_write_made_while_the_keys_are_copied_survives_the_undo(server, store):
    def write(step):
        if step.doing == "copying keys":
            server.call("SET", "added meanwhile", 1)

    result = run_replace(server, store, wait_until_stored(server), tell=write)
    assert result.empties_first is True
    wait_until_stored(server)
    run_replace(server, store, result.undo)
    assert server.call("EXISTS", "added meanwhile") == 1
