"""Every job is counted, with real BullMQ and Bull, and across restarts of `watch`."""

import json
import subprocess
import threading
from contextlib import ExitStack

import pytest

from sturdis.access.local import binaries
from sturdis.access.redis.client import RedisConnection
from sturdis.health.watch.alerting.counters import QUIET_CHECKS_TO_RESOLVE
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.model.address import Address
from sturdis.model.target import TargetRequest
from tests import tiers
from tests.support import SUPPORT
from tests.support.clusters import find_key_owner, running_cluster
from tests.support.examining import HOST_FINDING_IDS, SETTINGS
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue, make_idle_queue, run_jobs

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def conn(tmp_path):
    with (
        start_server(tmp_path, *SETTINGS) as server,
        RedisConnection(Address(LOOPBACK, server.port)) as opened,
    ):
        yield opened


def make_watcher(conn, folder, *ignore):
    settings = WatchSettings(every=1, state=folder / "state", ignore=(*HOST_FINDING_IDS, *ignore))
    return Watcher(TargetRequest(str(conn.address)), None, settings)


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
def test_reports_failing_job_name_when_finished_jobs_are_removed(conn, tmp_path):
    queues = ("one-name-removed", "one-name-bull")
    findings = {}
    command = [tiers.program("node"), SUPPORT / "departures.mjs", str(conn.address.port), *queues]
    with (
        subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as app,
        make_watcher(conn, tmp_path) as watcher,
    ):
        assert app.stdout.readline() == "ready\n"
        print(*(f"break {queue}" for queue in queues), sep="\n", file=app.stdin, flush=True)

        def are_both_reported():
            stop = threading.Event()
            rounds = []

            def note(view):
                rounds.append(view)
                findings.update(
                    {
                        notice.finding.queue: notice.finding
                        for notice in view.notices
                        if notice.finding.queue
                    }
                )
                if len(rounds) == 3:
                    stop.set()

            watcher.run(stop, note)
            return len(findings) == len(queues)

        wait_until(are_both_reported, "both queues were reported")
    assert {finding.id for finding in findings.values()} == {"jobs.name_failing"}
    assert all("job password-reset: " in finding.seen for finding in findings.values())


@pytest.mark.slow
def test_counts_survive_restart_and_gaps_are_unknown(conn, tmp_path):
    make_idle_queue(conn, "mails", 1)
    run_jobs(conn, "mails", 5)
    with make_watcher(conn, tmp_path) as watcher:
        watcher.run_check()
    run_jobs(conn=conn, queue="mails", jobs=2, name="reset", end="failed")
    with make_watcher(conn, tmp_path) as watcher:
        activity = watcher.run_check().activity["bull:mails"]
        assert activity.names["mail"].completed == 5
        assert activity.names["reset"].failed == 2
        assert activity.recent.completed == 0
        assert activity.recent.failed == 2
        assert activity.is_complete is True
        run_jobs(conn, "mails", 4000)
        view = watcher.run_check()
    assert not view.activity["bull:mails"].is_complete
    assert view.queues["bull:mails"].completed == 4000


def test_denied_events_fall_back_to_examining_every_queue(conn, tmp_path):
    make_idle_queue(conn, "mails", 1)
    with make_watcher(conn, tmp_path) as watcher:
        watcher.run_check()
        conn.call("ACL", "SETUSER", "default", "-xread")
        view = watcher.run_check()
    assert not view.activity["bull:mails"].is_complete
    assert any("the server rejected XREAD" in reason for reason in view.unseen)


@pytest.mark.slow
def test_quiet_queue_is_examined_when_jobs_wait_and_deletion_is_reported(conn, tmp_path):
    make_idle_queue(conn, "mails", 1)
    with make_watcher(conn, tmp_path) as watcher:

        def poll_finding_ids():
            return [
                notice.finding.id for notice in watcher.run_check().notices if notice.finding.queue
            ]

        assert poll_finding_ids() + poll_finding_ids() == []
        conn.call("DEL", "bull:mails:completed")
        conn.call_all(build_waiting_queue("mails", 20))
        assert poll_finding_ids() + poll_finding_ids() == ["workers.none"]
        conn.call("DEL", *conn.call("KEYS", "bull:mails:*"))
        assert poll_finding_ids() == ["jobs.lost"]


@pytest.mark.slow
def test_counts_the_queues_of_every_slot_of_a_cluster(tmp_path):
    names = [f"{{queue-{number}}}" for number in range(5)]
    with running_cluster(tmp_path, binaries.find_embedded()) as servers, ExitStack() as stack:
        addresses = {name: Address(LOOPBACK, find_key_owner(servers, name).port) for name in names}
        links = {
            name: stack.enter_context(RedisConnection(address))
            for name, address in addresses.items()
        }
        for name in names:
            make_idle_queue(links[name], name, 1)
        watcher = stack.enter_context(make_watcher(links[names[0]], tmp_path))
        watcher.run_check()
        for name in names:
            run_jobs(links[name], name, 7)
        activity = watcher.run_check().activity
    assert len(set(addresses.values())) == 2
    assert [(queue.recent.completed, queue.is_complete) for queue in activity.values()] == [
        (7, True)
    ] * 5


@pytest.mark.slow
def test_failures_during_restart_are_reported_and_resolved_once(conn, tmp_path):
    make_idle_queue(conn, "mails", 1)
    with make_watcher(conn, tmp_path) as watcher:
        watcher.run_check()
    run_jobs(conn, "mails", 60, end="failed")
    run_jobs(conn, "mails", 9)
    with make_watcher(conn, tmp_path) as watcher:
        notices = [notice for _round in range(3) for notice in watcher.run_check().notices]
    problem, end = (notice for notice in notices if notice.finding.queue)
    assert problem.finding.seen.endswith(
        "60 jobs in a row failed after all attempts (9 jobs have completed since)"
    )
    assert problem.kind == "problem"
    assert end.effective_outcome == "Over, but jobs may be lost"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("failed", "ignore", "entries"),
    [(2, (), 1), (0, (), 0), (2, ("watch.digest",), 0), (2, ("jobs.failed:mails",), 0)],
)
def test_digest_is_sent_once_a_day_unless_it_is_empty_or_off(
    conn, tmp_path, failed, ignore, entries
):
    make_idle_queue(conn, "mails", 1)
    run_jobs(conn=conn, queue="mails", jobs=failed, name="reset", end="failed")
    run_jobs(conn, "mails", 8)
    with make_watcher(conn, tmp_path, *ignore) as watcher:
        assert "digest" not in [notice.kind for notice in watcher.run_check().notices]
    file = tmp_path / "state/state.json"
    state = json.loads(file.read_text())
    state["digest"]["since"] -= 86_400
    file.write_text(json.dumps(state))
    with make_watcher(conn, tmp_path, *ignore) as watcher:
        notices = [notice for _round in range(2) for notice in watcher.run_check().notices]
    seen = [notice.finding.seen for notice in notices if notice.kind == "digest"]
    assert seen == ["bull:mails: 2 of 10 finished jobs (2 named reset)"] * entries


@pytest.mark.slow
def test_eviction_alert_resolves_and_fires_again(conn, tmp_path):
    def evict():
        conn.call("SET", "key", "value")
        conn.call("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", 1)
        wait_until(lambda: conn.call("DBSIZE") == 0, "the keys are evicted")
        conn.call("CONFIG", "SET", "maxmemory", "256mb")

    def poll_evictions(rounds):
        notices = [notice for _round in range(rounds) for notice in watcher.run_check().notices]
        return [
            notice.effective_outcome or notice.kind
            for notice in notices
            if notice.finding.id == "keys.evicted"
        ]

    with make_watcher(conn, tmp_path) as watcher:
        evict()
        assert poll_evictions(QUIET_CHECKS_TO_RESOLVE + 2) == [
            "problem",
            "Over, but jobs may be lost",
        ]
        evict()
        assert poll_evictions(2) == ["problem"]
