"""Events and resolutions name the cause that was observed."""

import time
from functools import partial

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnoses
from sturdis.health.doctor.facts import QueueSample, QueueSamples, ServerActivity
from sturdis.health.watch.alerting import events
from sturdis.health.watch.observe import flushes
from sturdis.health.watch.remote.identity import read_info
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.target import TargetRequest
from tests.health.watch.watchers import make_watcher
from tests.support.faults import url_of
from tests.support.moves import two_servers
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data") as started:
        yield started


def make_round(server, jobs=0):
    """Return a check of a server that listens on the default port, as every pod does."""
    info = {**server.info("all"), "tcp_port": "6379"}
    sample = QueueSample(Queue("bull", "mails"), {"waiting": jobs})
    master = ServerActivity(0, info, info, queues=[QueueSamples(sample, sample)] if jobs else [])
    now = time.time()
    return CheckRound(now, now, Diagnoses("", [], [], coverage=SearchCoverage()), [master])


def collect_events(server, *rounds):
    """Return the IDs of each check's events."""
    baseline = events.CounterBaseline()
    target = TargetRequest(url_of(server))
    ids = []
    for round_ in rounds:
        baseline, changes, _emptied = flushes.detect_events(
            baseline, round_, DEFAULT_COMMANDS, partial(read_info, target, None)
        )
        ids.append([change.finding.id for change in changes])
    return ids


@pytest.mark.parametrize(
    ("command", "event"),
    [("FLUSHALL", "server.flushed"), ("FLUSHDB", "server.flushed"), ("PING", "jobs.lost")],
)
def test_reports_one_event_if_the_counters_were_read_before_the_loss(server, command, event):
    healthy = make_round(server, jobs=50)
    interrupted = make_round(server)
    server.call(command)
    assert collect_events(server, healthy, interrupted, make_round(server)) == [[], [event], []]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ignore", "expected"),
    [
        ((), ["server.flushed"]),
        (("server.flushed",), ["jobs.lost"]),
        (("server.flushed", "jobs.lost"), []),
    ],
)
def test_reports_lost_jobs_even_if_their_cause_is_ignored(server, tmp_path, ignore, expected):
    server.call_all(build_waiting_queue("mails", 50))
    with make_watcher(server, tmp_path, ignore) as watcher:
        watcher.run_check()
        server.call("FLUSHALL")
        notices = watcher.run_check().notices
    assert [notice.finding.id for notice in notices if notice.kind == "event"] == expected


def replicate(replica, master):
    replica.call("REPLICAOF", LOOPBACK, master.port)
    wait_until(lambda: replica.info("replication")["master_link_status"] == "up", "it is synced")


@pytest.mark.slow
def test_reports_a_handover_to_a_new_replica_as_a_failover(tmp_path):
    started_at = time.time()
    with two_servers(tmp_path) as (old, new):
        before = replace(make_round(old), began=started_at)
        replicate(new, old)
        new.call("REPLICAOF", "NO", "ONE")
        # So far, this is what a single server does when it restores itself from the backup.
        assert collect_events(new, before, make_round(new)) == [[], ["server.restarted"]]
        replicate(old, new)
        assert collect_events(new, before, make_round(new)) == [[], ["server.failover"]]


@pytest.mark.slow
def test_resolves_a_version_warning_only_after_an_upgrade(server, tmp_path):
    for name in ("deleted", "recreated", "upgraded"):
        server.call("HSET", f"bull:{name}:meta", "version", "bullmq:6.1.0", "opts.maxLenEvents", 9)
    with make_watcher(server, tmp_path) as watcher:
        for _check in range(2):
            watcher.run_check()
        server.call("DEL", "bull:deleted:meta")
        server.call("HDEL", "bull:recreated:meta", "version")
        server.call("HSET", "bull:upgraded:meta", "version", "bullmq:6.9.0")
        endings = {
            notice.finding.queue: notice.resolution_headline
            for _check in range(2)
            for notice in watcher.run_check().notices
            if notice.finding.id == "bullmq.release"
        }
    assert endings["deleted"] == "Alert closed: nothing is left to check"
    assert endings["recreated"] == "Alert closed: no BullMQ version is recorded"
    assert endings["upgraded"].startswith("Resolved: ")
