"""One loss is one message with one count. These tests use a stock server and a real backup."""

import json
import re
import signal
import threading
from contextlib import ExitStack, contextmanager

import pytest
from msgspec import structs

from sturdis.data.archive.status.overview import BackupOverview, RepeatedJobs
from sturdis.health.doctor.diagnosis import LOSS_TITLE, BackedUpLoss, Diagnoses, Diagnosis
from sturdis.health.doctor.run import doctor
from sturdis.health.watch.alerting import auto_restores
from sturdis.health.watch.alerting.backed_up_losses import repeats_reported_flush
from sturdis.health.watch.alerting.events import DetectedEvent, throttle_event
from sturdis.health.watch.alerting.loss_endings import (
    is_effect_of_loss,
    iter_repeat_notices,
    summarize_events,
)
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.notify.message import AlertMessage
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.bullmq.queues import Queue
from sturdis.model.report import Severity
from sturdis.model.target import TargetRequest
from tests.data.restore.auto_site import AutoRestoreEnv
from tests.health.watch.watchers import make_watcher
from tests.support.running import extract_commands, run_printed_command, sturdis
from tests.support.servers import wait_until
from tests.support.watching import hook

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]

in_both_modes = pytest.mark.parametrize(
    "mode", [(), ("--exports",)], ids=["replication", "exports"]
)


class WatchedEnv(AutoRestoreEnv):
    """A server with 100 jobs, whose configuration warnings have already been sent."""

    def __init__(self, folder, stack, mode):
        super().__init__(folder, stack, mode)
        self.plant("mails", 100)
        self.receiver = stack.enter_context(hook())
        # The time during which a test suspends the backup process counts as unobserved.
        self.process = stack.enter_context(self.backup("--auto-restore", "--max-unobserved", "5m"))
        self.await_current()
        with self.open_watcher() as watcher:
            self.run_checks(watcher, 2)

    def open_watcher(self):
        settings = {"archive": self.address, "notify": [self.receiver.url]}
        return make_watcher(self.server, self.folder, ["workers.none"], **settings)

    def run_checks(self, watcher, checks=1):
        """Run checks through `Watcher.run`, without its pauses, and return the new messages."""
        self.receiver.bodies.clear()
        for _check in range(checks):
            stop = threading.Event()
            watcher.run(stop, lambda _view, stop=stop: stop.set())
        return [json.loads(body) for body in self.receiver.bodies]

    def await_recorded_loss(self):
        def is_recorded():
            status = json.loads(sturdis("archive", "status", self.address, "--json").stdout)
            return status["open_losses"]

        wait_until(is_recorded, "the loss is recorded")

    def describe_restore(self):
        """Return the expected ending. On a busy machine, the backup can miss the flush."""
        (loss,) = self.status()["closed_losses"]
        is_unsure = loss["account"]["unsure"]
        return "100 lost jobs were restored" + " (100 may have run before)" * bool(is_unsure)

    def diagnose(self):
        return doctor(TargetRequest(self.url), None, store=self.address)

    @contextmanager
    def suspend_backup(self):
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


@pytest.fixture
def mode():
    return ()


@pytest.fixture
def site(tmp_path, mode):
    with ExitStack() as stack:
        yield WatchedEnv(tmp_path, stack, mode)


@in_both_modes
@pytest.mark.every_other
def test_flush_alert_uses_backup_count_and_has_working_restore_command(site):
    site.plant("mails", 37)
    site.await_current()
    site.server.call("FLUSHALL")
    site.plant("mails", 21)
    wait_until(lambda: "137" in str(site.status()["problems"]), "the loss is recorded")
    with site.open_watcher() as watcher:
        (message,) = site.run_checks(watcher, 3)
    assert re.findall(r"(?<!\S)\d+(?= )(?! --)", message["text"]) == ["137"], message["text"]
    (restore,) = (line for line in extract_commands(message["text"]) if " restore " in line)
    assert " --loss " in restore
    run_printed_command(f"{restore} --yes")
    assert site.unfinished("mails") == 137 + 21


@in_both_modes
@pytest.mark.parametrize("checks_before_restore", [0, 1])
@pytest.mark.each_value
def test_restart_with_automatic_restore_sends_one_alert(site, checks_before_restore):
    with site.open_watcher() as watcher:
        with site.suspend_backup():
            site.come_back()
            assert site.run_checks(watcher, checks_before_restore) == []
        assert site.await_result()["state"] == "restored"
        site.await_current()
        (message,) = site.run_checks(watcher, 3)
    assert message["title"].endswith("] Redis restarted, and 100 lost jobs were restored")
    assert "sturdis restore" not in message["text"]
    (event,) = summarize_events(watcher.history.notices())
    assert event.finding.id == "jobs.restored"
    assert {notice["id"]: notice["merged_into"] for notice in message["notices"]} == {
        "server.restarted": "jobs.restored",
        "jobs.restored": None,
    }


@in_both_modes
@pytest.mark.parametrize("is_restored", [True, False])
@pytest.mark.each_value
def test_reports_the_end_of_a_flush_everywhere(site, is_restored):
    site.server.call("FLUSHALL")
    site.plant("mails", 1)
    site.await_recorded_loss()
    with site.open_watcher() as watcher:
        # After one check, the loss is only an event. After two, it is also an open alert.
        site.run_checks(watcher, 1 if is_restored else 2)
        if is_restored:
            options = ("--loss", "all", "--no-pause", "--yes")
            sturdis("restore", site.address, "--into", site.url, *options)
        else:
            sturdis("archive", "accept", site.address)
        (message,) = site.run_checks(watcher)
        assert site.run_checks(watcher) == []
    ending = site.describe_restore() if is_restored else "100 jobs were acknowledged as lost"
    assert message["title"].endswith(ending)
    (event,) = summarize_events(watcher.history.notices())
    title = rf"(?i).*flush.* 100 unfinished jobs.* \({re.escape(ending)}\)"
    assert re.fullmatch(title, event.finding.title)
    assert ending in " ".join(sturdis("archive", "status", site.url, site.address).stdout.split())
    diagnoses = site.diagnose()
    assert "keys.flushed" not in {finding.id for finding in diagnoses.found}
    assert f"over: {ending}" in str(diagnoses.notes)


@in_both_modes
@pytest.mark.parametrize("checks_before_restore", [1, 2])
@pytest.mark.each_value
def test_loss_stays_open_until_the_pause_of_its_restore_has_ended(site, checks_before_restore):
    site.server.call("FLUSHALL")
    site.plant("mails", 1)
    site.await_recorded_loss()
    pause = "the lost jobs were restored, but the queue mails is still paused"
    with site.open_watcher() as watcher:
        site.run_checks(watcher, checks_before_restore)
        options = ("--loss", "all", "--pause", "--bullmq-version", "5", "--yes")
        assert sturdis("restore", site.address, "--into", site.url, *options).returncode == 0
        status = ("archive", "status", site.url, site.address)
        wait_until(lambda: pause in " ".join(sturdis(*status).stdout.split()), "the warning")
        messages = site.run_checks(watcher, 3)
        notices = [notice for message in messages for notice in message["notices"]]
        (notice,) = (notice for notice in notices if notice["id"] == "archive")
        assert (notice["kind"], notice["title"]) == ("problem", pause)
        assert json.loads(sturdis(*status, "--json").stdout)["paused_queues"]
        assert pause in {finding.title for finding in site.diagnose().found}

        run_printed_command(*extract_commands(notice["do"]))
        messages = site.run_checks(watcher, 3)
    notices = [other for message in messages for other in message["notices"]]
    (ending,) = (other for other in notices if other["id"] == "archive")
    assert (ending["kind"], ending["key"]) == ("resolved", notice["key"])
    assert ending["recovery"] == site.describe_restore()


def test_missing_scheduler_raises_no_alert_while_its_queue_has_an_open_loss():
    gone = Diagnosis.create(id="schedulers.gone", severity=Severity.SERIOUS, title="gone")
    gone = gone.with_queue(Queue("bull", "mails"))
    for place, is_effect in (("bull:mails", True), ("", True), ("bull:other", False)):
        loss = structs.replace(gone, losses=(BackedUpLoss("loss", 1, (place,), "flush", 5),))
        assert is_effect_of_loss(gone, [gone, loss]) == is_effect


def test_reports_finished_jobs_that_a_restart_brought_back_once():
    backup = BackupOverview(repeats=(RepeatedJobs(5_000, 40, "sturdis archive status"),))
    round_ = CheckRound(9, 10, Diagnoses("", [], [], backup=backup))
    (notice,) = iter_repeat_notices(round_, [])
    assert notice.finding.title == "a restart brought back at least 40 jobs that had ended"
    assert [*iter_repeat_notices(round_, [notice])] == []


def test_restore_pause_is_not_ruled_out_by_a_check_that_misses_queues():
    pause = Diagnosis.create(id="archive", severity=Severity.SERIOUS, title="", variant=LOSS_TITLE)
    round_ = CheckRound(9, 10, Diagnoses("", [], [], backup=BackupOverview()))
    assert not round_.can_rule_out(pause, frozenset())


def test_every_loss_that_the_backup_has_is_reported_as_an_event():
    loss = BackedUpLoss("loss", 1, ("",), "flush", 5)
    finding = Diagnosis.create(id="server.flushed", severity=Severity.CRITICAL, title="flushed")
    sent = [Notice("event", 1, finding, lost_jobs=5)] * 3
    assert throttle_event(finding, 2, sent, 5) is None
    assert throttle_event(structs.replace(finding, losses=(loss,)), 2, sent, 5)


@in_both_modes
def test_keeps_reporting_a_flush_that_the_backup_did_not_observe(site):
    site.process.terminate()
    site.process.wait()
    site.plant("other", 5)
    site.server.call("FLUSHALL")
    site.server.call("CONFIG", "SET", "repl-backlog-size", "16kb")
    for _write in range(3):
        site.server.call("SET", "cache", "x" * (1 << 16))
    with site.backup():
        site.await_recorded_loss()
        sturdis("restore", site.address, "--into", site.url, "--loss", "all", "--yes")
        site.await_current()
        assert "keys.flushed" in {finding.id for finding in site.diagnose().found}


@pytest.mark.parametrize("counts", [(20, 20, 20, 20), (50, 30)])
def test_adds_up_the_losses_of_all_queues_in_the_title(counts):
    finding = Diagnosis.create(id="jobs.lost", severity=Severity.CRITICAL, title="", summary="lost")
    notices = []
    for name, jobs in zip("abcd", counts, strict=False):
        loss = BackedUpLoss(subject=name, at=0, places=(), jobs=jobs)
        part = structs.replace(finding, what=f"{jobs} jobs", losses=(loss,))
        notices.append(Notice("event", 1, part.with_queue(Queue("bull", name))))
    assert AlertMessage("", notices).title.endswith(": 80 unfinished jobs were lost")


def test_held_alert_is_sent_once_if_no_restore_follows(site):
    with site.suspend_backup():
        with site.open_watcher() as watcher:
            site.come_back()
            assert site.run_checks(watcher) == []
        # Backdate the held alert instead of waiting for its time limit.
        path = site.folder / "state/state.json"
        state = json.loads(path.read_text())
        (held,) = state["awaiting_restore"]
        held["at"] -= auto_restores.MAX_HOLD_SECONDS
        path.write_text(json.dumps(state))
        with site.open_watcher() as watcher:
            (message,) = site.run_checks(watcher)
            assert "server.restarted" not in str(site.run_checks(watcher))
    assert re.search(r"\] Redis restarted, and .*jobs were lost", message["title"])
    assert message["priority"] == "urgent"
    assert "sturdis restore" in message["text"]


def test_new_watcher_merges_a_held_alert_with_its_restore(site):
    with site.suspend_backup(), site.open_watcher() as watcher:
        site.come_back()
        assert site.run_checks(watcher) == []
    site.await_result()
    site.await_current()
    with site.open_watcher() as watcher:
        (message,) = site.run_checks(watcher, 2)
    assert message["title"].endswith("] Redis restarted, and 100 lost jobs were restored")


def test_single_check_does_not_delay_alerts(site):
    with site.suspend_backup(), site.open_watcher() as watcher:
        site.come_back()
        assert [notice.finding.id for notice in watcher.run_check().notices] == ["server.restarted"]


@pytest.mark.parametrize("first_id", ["server.flushed", "jobs.lost"])
@pytest.mark.parametrize("second_id", ["server.flushed", "jobs.lost"])
@pytest.mark.parametrize(
    ("flushed_at", "queue", "is_same"),
    [(101, "mails", True), (70, "mails", False), (101, "other", False)],
)
def test_flush_during_a_check_is_reported_once(first_id, second_id, flushed_at, queue, is_same):
    def create_finding(finding_id):
        return Diagnosis.create(
            id=finding_id, severity=Severity.CRITICAL, title="lost", summary="lost", since=100
        )

    loss = BackedUpLoss(subject="a loss", at=flushed_at, places=("bull:mails", ""), kind="flush")
    first = Notice("event", 102, structs.replace(create_finding(first_id), losses=(loss,)))
    second = DetectedEvent(create_finding(second_id), [Queue("bull", queue)])
    assert repeats_reported_flush(second, [first]) == (is_same and first_id != second_id)
