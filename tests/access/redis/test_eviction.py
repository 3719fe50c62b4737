"""Reading jobs does not change which keys the server evicts next, or Sturdis warns first."""

import pytest

from tests import matrix
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, leave_free, start_server
from tests.support.watching import waiting

JOBS = [f"bull:mails:{number}" for number in range(1, 6)]
READS = (
    ("queues", "find", "mails", "--contains", "nowhere"),
    ("queues", "check"),
    ("queues", "export", "--output", "jobs.jsonl"),
    ("doctor",),
)
WARNING = "CLIENT NO-TOUCH would prevent that"


def counting_reads(folder, name):
    """Start a server whose frequency counters rise by one for each use of a key."""
    lfu = ("--maxmemory-policy", "allkeys-lfu", "--lfu-log-factor", "0", "--lfu-decay-time", "0")
    # Otherwise the first use of each command allocates a histogram.
    untracked = ("--latency-tracking", "no")
    return start_server(folder, *lfu, *untracked, server=matrix.BY_NAME[name].server)


def uses(server):
    return server.call_all([("OBJECT", "FREQ", job) for job in JOBS])


def run(server, *words, user=""):
    return sturdis(*words, "--target", f"redis://{user}{LOOPBACK}:{server.port}")


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.tier(matrix.BY_NAME[name].tier))
        for name in ("valkey-9.1", "redis-7.2")
    ],
)
def test_reads_do_not_count_as_use_but_changes_do(name, home):
    with counting_reads(home / "data", name) as server:
        server.call_all(waiting("mails", 5))
        leave_free(server, 300_000)
        before = uses(server)
        for words in READS:
            done = run(server, *words)
            assert uses(server) == before, words
            assert WARNING not in done.stderr

        server.call_all([("LREM", "bull:mails:wait", 0, 1), ("ZADD", "bull:mails:failed", 1, 1)])
        assert run(server, "queues", "retry", "mails", "--yes").returncode == 0
        assert uses(server)[0] > before[0]


@pytest.mark.slow
@pytest.mark.tier(matrix.BY_NAME["redis-7.0"].tier)
def test_an_older_server_gets_a_warning_only_if_it_is_about_to_evict(home):
    with counting_reads(home / "data", "redis-7.0") as server:
        server.call_all(waiting("mails", 5))
        leave_free(server, 50 << 20)
        assert WARNING not in run(server, *READS[0]).stderr
        leave_free(server, 300_000)
        for words in READS:
            assert run(server, *words).stderr.count("needs Redis 7.2") == 1, words
        assert WARNING not in run(server, "queues").stderr


@pytest.mark.tier("embedded")
def test_a_user_without_the_permission_is_told_which_it_needs(home):
    with counting_reads(home / "data", "valkey-9.1") as server:
        server.call_all(waiting("mails", 5))
        server.call("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@all", "-client")
        leave_free(server, 200_000)
        assert "+client|no-touch" in run(server, *READS[0], user="reader:secret@").stderr
