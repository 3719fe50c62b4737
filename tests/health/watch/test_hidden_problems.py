"""Problems that must not look healthy, with a real server and real libraries."""

import json
import socket
import threading
import time
from contextlib import ExitStack

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.health.doctor.run import doctor
from sturdis.health.probe.evaluation import ProbeStatus
from sturdis.health.probe.run import probe
from sturdis.health.watch.history import HOUR
from sturdis.health.watch.notify.silence import request_silence
from sturdis.health.watch.observe.event_reader import check_bull_events
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from sturdis.model.target import TargetRequest
from sturdis.text.iso_times import format_utc
from tests.health.watch.dashboard import render_page, texts
from tests.health.watch.watchers import find_problems, make_watcher, start_app
from tests.support.examining import SETTINGS
from tests.support.faults import url_of
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue, make_idle_queue, run_jobs

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]

with_node = pytest.mark.tier("node")


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data", *SETTINGS) as started:
        yield started


def fail_bull_jobs(app, jobs):
    app(
        "const q = new library('mails', { redis: { port: connection.port } });"
        "q.process(async () => { throw Error('a bug') });"
        f"for (let n = 0; n < {jobs}; n++) {{"
        "const failed = new Promise(go => q.once('failed', go));"
        "await q.add({}); await failed } await q.close();"
    )


def test_reports_denied_channels_until_they_are_allowed(server, tmp_path):
    server.call("SET", "bull:mails:id", 1)
    server.call("ACL", "SETUSER", "default", "resetchannels")
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        (gap,) = check_bull_events(conn, [Queue("bull", "mails")])
    with make_watcher(server, tmp_path) as watcher:
        (problem,) = find_problems(watcher, 2).values()
        assert problem.explanation.summary == gap.reason
        server.call("ACL", "SETUSER", "default", "allchannels")
        assert gap.reason not in watcher.run_check().unseen


def test_reports_no_loss_for_completed_jobs_whose_events_were_not_read(server, tmp_path):
    server.call_all(build_waiting_queue("mails", 20))
    with make_watcher(server, tmp_path) as watcher:
        watcher.run_check()
        # A new queue's past events are read first, so this refusal precedes all other reads.
        server.call_all(build_waiting_queue("other", 1))
        server.call("ACL", "SETUSER", "default", "-xrevrange")
        for job in range(1, 21):
            server.call("RPOP", "bull:mails:wait")
            server.call("DEL", f"bull:mails:{job}")
            server.call("XADD", "bull:mails:events", "*", "event", "completed", "jobId", job)
        view = watcher.run_check()
    assert "jobs.lost" not in [notice.finding.id for notice in view.notices]
    assert not view.activity["bull:mails"].is_complete


@with_node
def test_keeps_bull_failures_in_their_database(server, tmp_path):
    server.call_all(
        [("SET", "bull:mails:id", 1), ("COPY", "bull:mails:id", "bull:mails:id", "DB", 1)]
    )
    with start_app(server, tmp_path, "bull") as app, make_watcher(server, tmp_path) as watcher:
        watcher.run_check()
        fail_bull_jobs(app, 60)
        assert find_problems(watcher, 2).keys() == {"jobs.failing", "unseen.queues.events"}
        assert [item.db for item in watcher.view.findings if item.id == "jobs.failing"] == [None]


@with_node
def test_single_checks_report_a_bull_failure_once(server, tmp_path):
    with start_app(server, tmp_path, "bull") as app:
        fail_bull_jobs(app, 1)
    for is_new in (True, False):
        with make_watcher(server, tmp_path, expect=["mails:failures=none"]) as watcher:
            assert ("jobs.failed" in find_problems(watcher)) == is_new
            assert bool(watcher.view.unconfirmed) != is_new


@pytest.mark.parametrize("has_existed", [True, False])
def test_applies_runs_every_to_a_missing_queue(server, tmp_path, has_existed):
    rules = ["mails:runsEvery=1s"]
    if has_existed:
        make_idle_queue(server, "mails", 1)
        run_jobs(server, "mails", 1)
        with make_watcher(server, tmp_path, expect=rules) as watcher:
            watcher.run_check()
        server.call("DEL", *server.call("KEYS", "bull:*"))
    with make_watcher(server, tmp_path, expect=rules) as watcher:
        wait_until(lambda: "jobs.absent" in find_problems(watcher), "the alert")
        assert "the queue does not exist" in watcher.view.findings[0].seen


@with_node
def test_delayed_job_from_before_the_first_check_satisfies_runs_every(server, tmp_path):
    with start_app(server, tmp_path) as app:
        app("await queue('mails').add('report', {}, { delay: 36e5, removeOnComplete: true });")
        server.call("XADD", "bull:mails:events", "MAXLEN", 1, "*", "event", "drained")
        with make_watcher(server, tmp_path, expect=["mails:runsEvery.report=1d"]) as watcher:
            watcher.run_check()
            server.call("DEL", "bull:mails:delayed", "bull:mails:1")
            server.call("XADD", "bull:mails:events", "*", "event", "completed", "jobId", 1)
            assert watcher.run_check().activity["bull:mails"].names["report"].completed == 1


def fail_every_third_job(server):
    make_idle_queue(server, "mails", 1)
    for _batch in range(40):
        run_jobs(server, "mails", 2)
        run_jobs(server, "mails", 1, end="failed")


def test_queue_that_has_always_failed_often_gets_one_alert_and_is_not_green(server, tmp_path):
    fail_every_third_job(server)
    sent = []
    for _restart in range(2):
        with make_watcher(server, tmp_path) as watcher:
            for _check in range(3):
                view = watcher.run_check()
                sent += (notice.kind for notice in view.notices if notice.finding.queue)
                assert [finding.id for finding in view.unalerted] == ["jobs.failing"]
    assert sent == ["event"]


def test_alert_for_a_usual_failure_rate_is_sent_when_a_silence_ends(server, tmp_path):
    def check_twice(silenced_until):
        with make_watcher(server, tmp_path) as watcher:
            request_silence(watcher.folder.path, silenced_until)
            notices = (*watcher.run_check().notices, *watcher.run_check().notices)
        return [(notice.kind, notice.finding.id) for notice in notices if notice.finding.queue]

    fail_every_third_job(server)
    assert check_twice(time.time() + HOUR) == []
    assert check_twice(0) == [("event", "jobs.failing")]


def test_states_no_duration_for_a_digest_entry(server, tmp_path):
    with make_watcher(server, tmp_path) as watcher:
        watcher.run_check()
        make_idle_queue(server, "mails", 1)
        watcher.run_check()
        run_jobs(server, "mails", 1, end="failed")
        root = render_page(watcher.run_check())
    assert texts(root, ".//section[@id='unusual']//summary") == [
        "minor bull:mails: jobs failed after all attempts"
    ]


def test_dates_evidence_that_an_earlier_check_collected(server, tmp_path):
    def check():
        return texts(render_page(watcher.run_check()), ".//section[@id='problems']//dd")

    make_idle_queue(server, "mails", 1)
    with make_watcher(server, tmp_path, expect=["mails:failures=none"]) as watcher:
        check()
        run_jobs(server, "mails", 2, end="failed")
        evidence = check()[0]
        assert evidence == watcher.view.findings[0].seen
        dated = f"{evidence} (as of {format_utc(watcher.view.at)})"
        assert dated in check()
        server.kill()
        assert dated in check()


def test_rate_is_not_called_usual_while_one_job_name_has_all_the_failures(server, tmp_path):
    make_idle_queue(server, "mails", 1)
    for _batch in range(20):
        run_jobs(server, "mails", 2)
        run_jobs(server, "mails", 1, name="reset", end="failed")
    with make_watcher(server, tmp_path) as watcher:
        view = watcher.run_check()
    assert [finding.id for finding in view.unalerted] == ["jobs.failing"]
    assert [notice for notice in view.notices if notice.kind == "event"] == []


def run_in_loop(watcher):
    stop = threading.Event()
    watcher.run(stop, lambda _view: stop.set())
    return {finding.id for finding in watcher.view.findings}


def test_only_failed_logins_after_the_first_own_login_are_reported(server, tmp_path):
    def fail_logins():
        for _attempt in range(5):
            with socket.create_connection((LOOPBACK, server.port)) as client:
                client.sendall(b"AUTH nobody wrong\r\n")
                assert b"WRONGPASS" in client.recv(100)

    fail_logins()
    with make_watcher(server, tmp_path) as watcher:
        assert "clients.denied" not in run_in_loop(watcher) | run_in_loop(watcher)
        wait_until(lambda: fail_logins() or "clients.denied" in run_in_loop(watcher), "the finding")


def test_period_without_checks_is_recorded_but_not_sent(server, tmp_path):
    with make_watcher(server, tmp_path) as watcher:
        run_in_loop(watcher)
    path = tmp_path / "state" / "state.json"
    state = json.loads(path.read_text())
    path.write_text(json.dumps(state | {"saved_at": state["saved_at"] - 600}))
    with make_watcher(server, tmp_path) as watcher:
        run_in_loop(watcher)
        assert "watch.gap" not in {notice.finding.id for notice in watcher.view.notices}
        run_in_loop(watcher)
        (gap,) = (notice for notice in watcher.history.notices() if notice.kind == "event")
    assert gap.finding.title == "no check was recorded for 10m"


def test_ignores_connections_rejected_before_the_first_check(server, tmp_path):
    server.call("CONFIG", "SET", "maxclients", 30)
    with ExitStack() as stack:
        for _connection in range(40):
            last = stack.enter_context(socket.create_connection((LOOPBACK, server.port)))
        assert b"max number" in last.recv(100)
    with make_watcher(server, tmp_path) as watcher:
        assert find_problems(watcher, 2) == {}


@with_node
def test_follows_changed_schedulers_with_similar_ids(server, tmp_path):
    upsert = "await queue('mails').upsertJobScheduler('{}', {{ pattern: '0 {} 1 7 *' }});".format
    with start_app(server, tmp_path) as app, make_watcher(server, tmp_path) as watcher:
        app(upsert("report", 3) + upsert("report:weekly", 5))
        watcher.run_check()
        app(upsert("report", 4))
        schedulers = watcher.run_check().activity["bull:mails"].schedulers
    assert schedulers[0].title == "report (0 4 1 7 *)"
    assert not doctor(TargetRequest(url_of(server)), None).concerns


@with_node
def test_finds_missing_workers_while_lifo_jobs_arrive(server, tmp_path):
    with start_app(server, tmp_path) as app, make_watcher(server, tmp_path, every=1) as watcher:
        app("await add('mails', {}); setInterval(() => add('mails', { lifo: true }), 50);")
        (result,) = probe(["mails"], url_of(server), seconds=1).queues
        assert result.state is ProbeStatus.STUCK
        wait_until(lambda: "workers.none" in find_problems(watcher), "the alert")
