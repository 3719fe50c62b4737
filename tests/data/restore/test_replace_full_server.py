"""`restore --replace` on a server that must be emptied first, because both datasets do not fit."""

import os
import re
import shlex

import pytest

from sturdis.data.archive.notices import InSync
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.restore import plan
from sturdis.data.restore.replacing import replace_data
from sturdis.data.restore.run import RestoreRequest
from sturdis.errors import TargetError
from sturdis.model.target import TargetRequest
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, TcpProxy, start_server

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]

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


class AddingProxy(TcpProxy):
    """Adds a job when the first restored key passes."""

    def __init__(self, server):
        super().__init__(server.port)
        self.server = server

    def asks(self, sent):
        if b"ABSTTL" in sent and self.server.call("SET", "bull:mails:id", 1, "NX"):
            self.server.call("HSET", "bull:mails:meta", "version", "bullmq:6.7.0")
            fields = ("name", "meanwhile", "data", "{}", "opts", "{}", "timestamp", 1)
            self.server.call("HSET", "bull:mails:1", *fields)
            self.server.call("LPUSH", "bull:mails:wait", 1)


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


def test_libraries_that_cannot_be_listed_are_not_left_in_place(server, store):
    point = wait_until_stored(server)
    server.call("FUNCTION", "LOAD", LIBRARY.replace("old", "newer"))
    server.call("ACL", "SETUSER", "default", "-function|list")
    with pytest.raises(TargetError, match="refuses FUNCTION LIST"):
        run_replace(server, store, point)
    assert server.call("DBSIZE") == KEYS


def test_failed_swap_says_how_to_restore_the_jobs_that_were_added(server, store):
    class RevokingProxy(TcpProxy):
        def asks(self, sent):
            if b"SWAPDB" in sent and b"INFO" in sent:
                server.call("ACL", "SETUSER", "default", "-swapdb")

    with RevokingProxy(server.port) as proxy, pytest.raises(TargetError) as raised:
        run_replace(proxy, store, wait_until_stored(server))

    assert "--all-queues --to " in raised.value.why


def test_printed_command_restores_a_job_that_was_added_during_the_copy(server, store):
    point = wait_until_stored(server)
    url = f"redis://{LOOPBACK}:{server.port}"
    with AddingProxy(server) as proxy:
        through_proxy = f"redis://{LOOPBACK}:{proxy.port}"
        result = sturdis(
            "restore", str(store), "--to", str(point), "--into", through_proxy, "--replace", "--yes"
        )
    assert server.call("EXISTS", "bull:mails:1") == 0, result

    (advice,) = re.findall(r"(?m)^ .*sturdis (restore .*--all-queues.*)", result.stdout)
    restored = sturdis(*shlex.split(advice.replace(through_proxy, url)), "--yes")

    assert server.call("HGET", "bull:mails:1", "name") == b"meanwhile", restored.stdout
    assert server.call("EXISTS", "k0") == 1
