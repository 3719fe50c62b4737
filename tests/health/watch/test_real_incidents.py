"""Incidents on a real server, whose advice is run as it is printed."""

import socket
from contextlib import ExitStack

import pytest

from sturdis.health.doctor.run import doctor
from sturdis.health.watch.notify.message import AlertMessage
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.model.report import Severity
from sturdis.model.target import TargetRequest
from tests import documents
from tests.support.examining import HOST_FINDING_IDS, SETTINGS
from tests.support.export_sites import ExportBackupEnv, application, build_finish_script
from tests.support.faults import url_of
from tests.support.running import extract_commands, run_printed_command
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue, hook, make_idle_queue, run_jobs

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data", *SETTINGS) as started:
        yield started


def make_watcher(server, folder, *ignored, **options):
    settings = WatchSettings(
        0.2, state=folder / "state", ignore=(*HOST_FINDING_IDS, *ignored), **options
    )
    return Watcher(TargetRequest(url_of(server)), None, settings)


def wait_for_notice(watching):
    notices = []

    def has_news():
        notices.extend(
            new for new in watching.run_check().notices if new.kind not in ("risk", "digest")
        )
        return notices

    wait_until(has_news, "a notification")
    (notice,) = notices
    return notice


def build_jobs_script(jobs, name, error="", options="{}"):
    """Return the JavaScript that adds jobs, and completes or fails them."""
    add = f"for (let n = 0; n < {jobs}; n++) await queue('mails').add('{name}', {{}}, {options});"
    fail = build_finish_script(jobs, how=f"moveToFailed(Error('{error}'), 'token', false)")
    return f"{{ {add} {fail if error else build_finish_script(jobs)} }}"


@pytest.mark.tier("node")
@pytest.mark.parametrize("package", ["bullmq-4", "bullmq"])
@pytest.mark.every_other
def test_suggested_retry_excludes_routine_failures(server, tmp_path, package):
    declined = build_jobs_script(1, "charge", "card declined")
    with (
        application(ExportBackupEnv(server, tmp_path / "store"), package) as app,
        make_watcher(server, tmp_path, "workers.*") as watching,
    ):
        app((build_jobs_script(19, "charge") + declined) * 4)
        watching.run_check()
        app((build_jobs_script(20, "charge", "a bug") + declined) * 3)
        assert wait_for_notice(watching).finding.id == "jobs.failing"
        app(build_jobs_script(5, "charge", "a bug") + build_jobs_script(20, "charge"))
        end = wait_for_notice(watching)
    retry, show = extract_commands(AlertMessage("", [end]).summary())
    run_printed_command(f"{retry} --yes")
    assert server.call("LLEN", "bull:mails:wait") == 65
    assert server.call("ZCARD", "bull:mails:failed") == 7
    assert "card declined" in run_printed_command(show)


@pytest.mark.tier("node")
@pytest.mark.parametrize("package", ["bullmq-4", "bullmq"])
def test_one_name_in_backoff_is_reported_and_only_its_jobs_are_promoted(server, tmp_path, package):
    hourly = "{ attempts: 10, backoff: 3600000 }"
    with (
        application(ExportBackupEnv(server, tmp_path / "store"), package) as app,
        make_watcher(server, tmp_path, "workers.*") as watching,
    ):
        app(build_jobs_script(1, "invoice", "no address", hourly) + build_jobs_script(5, "invoice"))
        watching.run_check()
        app(
            build_jobs_script(30, "invoice", "a bug", hourly)
            + build_jobs_script(2, "ping", "a bug", hourly)
            + build_jobs_script(9, "ping")
        )
        alert = wait_for_notice(watching).finding
    assert alert.what == "invoice jobs are failing every attempt"
    find, promote = extract_commands(alert.do)
    assert run_printed_command(find).count("a bug") == 30
    run_printed_command(f"{promote} --yes")
    assert server.call("LLEN", "bull:mails:wait") == 30
    assert server.call("ZCARD", "bull:mails:delayed") == 3


@pytest.mark.tier("node")
def test_queue_that_is_stopped_by_a_rate_limit_is_reported(server, tmp_path):
    with (
        application(ExportBackupEnv(server, tmp_path / "store")) as app,
        make_watcher(server, tmp_path) as watching,
    ):
        app(
            "await queue('mails').rateLimit(36e6);"
            "const options = { connection, limiter: { max: 100, duration: 1000 } };"
            "globalThis.worker = new library.Worker('mails', async () => {}, options);"
            "await worker.waitUntilReady(); await add('mails', {});"
        )
        try:
            alert = wait_for_notice(watching).finding
        finally:
            app("await worker.close(true);")
    assert alert.id == "queue.limited"
    assert "1 job is waiting for the rate limit" in alert.seen


def test_running_out_of_connections_is_reported_each_time(server, tmp_path):
    server.call_all([*build_waiting_queue("mails", 3), ("CONFIG", "SET", "maxclients", 30)])
    with make_watcher(server, tmp_path, "workers.*") as watching:
        watching.run_check()
        for outage in range(2):
            with ExitStack() as leaked:
                for _connection in range(40):
                    leaked.enter_context(socket.create_connection((LOOPBACK, server.port)))
                alert = wait_for_notice(watching).finding
            assert alert.id == "clients"
            assert alert.severity == Severity.CRITICAL
            assert "3 unfinished jobs in 1 queue (mails)" in alert.seen
            if outage == 0:
                assert wait_for_notice(watching).recovery == "Redis has free connections again"


def test_growing_memory_is_not_mistaken_for_lost_permissions(server, tmp_path):
    server.call("CONFIG", "SET", "maxmemory", "40mb")
    make_idle_queue(server, "mails", 600)
    with make_watcher(server, tmp_path) as watching:
        unchecked = watching.run_check().unseen
        jobs = range(3, 1200, 2)
        server.call_all([("HSET", f"bull:mails:{job}", "data", "1" * 25_000) for job in jobs])
        views = [watching.run_check() for _round in range(3)]
    assert [notice for view in views for notice in view.notices if notice.kind == "problem"] == []
    assert set(views[-1].unseen) <= set(unchecked)


@pytest.mark.parametrize("fails_at_start", [False, True])
def test_critical_finding_without_an_alert_reaches_the_dashboard(server, tmp_path, fails_at_start):
    make_idle_queue(server, "mails", 1)
    with make_watcher(server, tmp_path) as watching:
        if not fails_at_start:
            assert not watching.run_check().unalerted
        run_jobs(server, "mails", 4, end="failed")
        by_doctor = doctor(TargetRequest(url_of(server)), None).found[0]
        assert by_doctor.id == "jobs.failing"
        assert by_doctor.severity == Severity.CRITICAL
        for _round in range(3):
            assert [finding.id for finding in watching.run_check().unalerted] == ["jobs.failing"]
        run_jobs(server, "mails", 20)
        assert not watching.run_check().unalerted


@pytest.mark.parametrize(("reply", "pings"), [(b"OK", 1), (b"OK (rate limited)", 1), (b"{}", 3)])
def test_only_healthchecks_gets_fewer_pings_than_there_are_checks(server, tmp_path, reply, pings):
    with hook() as monitor, make_watcher(server, tmp_path, heartbeat=monitor.url) as watching:
        monitor.answer = reply
        assert not any(watching.run_check().is_heartbeat_lost for _round in range(3))
    assert monitor.beats == pings


def test_guide_shows_the_alert_that_is_sent(server, tmp_path):
    server.call_all(build_waiting_queue("invoices", 20))
    with make_watcher(server, tmp_path) as watching:
        sent = AlertMessage("", [wait_for_notice(watching)], "shop").to_dict()["text"]
    guide = (documents.ROOT / "docs/watch.md").read_text()
    sample = guide.split("```text\n")[1].partition("```")[0]
    sent = sent.replace(url_of(server), "redis://localhost:6379")
    assert documents.matches(sent, sample.replace("14:06", "…").replace("2.0s", "…")), sent
