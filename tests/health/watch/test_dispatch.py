"""Silences, and the incidents of a pager, over rounds and restarts."""

import json
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.facts import QueueSample, QueueSamples, ServerActivity
from sturdis.health.watch.alerting.tracking import TrackedFinding, update_tracked_findings
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.notify import silence
from sturdis.health.watch.notify.calls import CallFailure
from sturdis.health.watch.notify.delivery import AlertDestination
from sturdis.health.watch.notify.dispatch import WARMUP_CHECKS, DeploymentLabels, Dispatcher
from sturdis.health.watch.outcomes import OUTCOME_FAILED_JOBS_REMAIN, OUTCOME_PARTLY_RESOLVED
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.state import StateFolder
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import Queue
from sturdis.model.report import Severity
from tests.support.watching import hook

pytestmark = pytest.mark.pure

QUEUES = Queue("bull", "mails"), Queue("bull", "hooks")
DEAD = Diagnosis("schedulers.dead", Severity.CRITICAL, "dead", "seen", "why", "do")
MAILS, HOOKS = map(DEAD.with_queue, QUEUES)
RISK = Diagnosis("memory.maxmemory", Severity.SERIOUS, "no limit", "seen", "why", "do")


class StandInPager:
    """Keeps incidents by their keys as PagerDuty does, whose address cannot be changed."""

    name = key = "pager"
    is_pager = True

    def __init__(self):
        self.open = {}
        self.opened = 0
        self.refuses = False

    def send(self, message, incident):
        if self.refuses:
            return "HTTP status 429"
        self.opened += incident not in self.open
        self.open.setdefault(incident, message.notices[0].finding.queue)
        return ""

    def resolve(self, incident):
        self.open.pop(incident, None)
        return ""


@contextmanager
def start_dispatcher(path, *destinations, start=0, is_partial=False, is_copy=False):
    """Yield a function that makes rounds with some findings, and returns what they tell."""
    with StateFolder(path) as folder:
        state = folder.load("server")
        state.is_partial = is_partial
        minutes = iter(range(start + 1, 10_000))
        dispatcher = Dispatcher(
            destinations,
            None,
            DeploymentLabels(),
            folder=folder,
            state=state,
            warn=print,
            is_copy=lambda: is_copy,
        )
        samples = [QueueSamples(QueueSample(queue), QueueSample(queue)) for queue in QUEUES]

        def rounds(count, *findings, events=()):
            sent = []
            for _round in range(count):
                timestamp = 60.0 * next(minutes)
                diagnoses = Diagnoses("", findings, [], coverage=SearchCoverage())
                seen = CheckRound(
                    timestamp, timestamp, diagnoses, [ServerActivity(2.0, {}, {}, queues=samples)]
                )
                state.findings, notices = update_tracked_findings(
                    state.findings, seen, findings, 1e9
                )
                sent += dispatcher.enqueue([*events, *notices], seen)
                dispatcher.deliver()
            return [(notice.kind, notice.finding.queue) for notice in sent]

        yield rounds


def test_each_queue_has_its_own_incident(tmp_path):
    pager = StandInPager()
    with start_dispatcher(tmp_path, pager) as rounds:
        rounds(2, MAILS)
        rounds(2, MAILS, HOOKS)
        assert sorted(pager.open.values()) == ["hooks", "mails"]
        rounds(2, HOOKS)
        assert list(pager.open.values()) == ["hooks"]


def test_resolved_incident_does_not_hide_a_rejected_alert(tmp_path, capsys):
    pager = StandInPager()
    with start_dispatcher(tmp_path, pager) as rounds:
        rounds(2, MAILS)
        pager.send = lambda _message, _incident: CallFailure("HTTP status 400", 400)
        rounds(2, MAILS, HOOKS)
        rounds(1, HOOKS)
        capsys.readouterr()
        assert pager.open
        rounds(1, HOOKS)
    assert not pager.open
    assert "HTTP status 400" in capsys.readouterr().out


def test_watcher_without_state_continues_and_resolves_old_incidents(tmp_path):
    pager = StandInPager()
    with start_dispatcher(tmp_path / "old", pager) as rounds:
        rounds(2, MAILS, HOOKS, RISK)
    with start_dispatcher(tmp_path / "new", pager, start=100) as rounds:
        rounds(WARMUP_CHECKS, HOOKS, RISK)
        assert sorted(pager.open.values()) == ["", "hooks"]
        assert pager.opened == 3
        rounds(2)
    assert not pager.open


def test_watcher_without_the_stored_state_resolves_no_other_incidents(tmp_path):
    pager = StandInPager()
    with start_dispatcher(tmp_path / "production", pager) as rounds:
        rounds(2, MAILS)
    with start_dispatcher(tmp_path / "copy", pager, is_partial=True) as rounds:
        rounds(WARMUP_CHECKS + 2)
    assert list(pager.open.values()) == ["mails"]


@pytest.mark.parametrize("state", ["copy", "production"])
def test_refused_copy_does_not_resolve_the_incidents_of_production(tmp_path, state):
    pager = StandInPager()
    with start_dispatcher(tmp_path / "production", pager) as rounds:
        rounds(2, MAILS)
    with start_dispatcher(tmp_path / state, pager, start=100, is_copy=True) as rounds:
        rounds(2, MAILS)
        rounds(WARMUP_CHECKS + 2)
    assert list(pager.open.values()) == ["mails"]


def test_worsening_problem_pages_again_even_after_failed_delivery(tmp_path):
    pager = StandInPager()
    with start_dispatcher(tmp_path, pager) as rounds:
        rounds(2, replace(MAILS, severity=Severity.MINOR))
        pager.refuses = True
        rounds(3, MAILS)
        assert len(pager.open) == 1
        assert pager.opened == 1
        pager.refuses = False
        rounds(1, MAILS)
    assert len(pager.open) == 1
    assert pager.opened == 2


def test_incident_from_older_state_stays_open_until_resolved(tmp_path):
    finding = {"id": DEAD.id, "severity": "critical", "queue": "mails", "prefix": "bull"}
    finding |= {"what": "dead", "seen": "", "why": "", "do": "", "since": 1}
    tracked = {"finding": finding, "held": 2, "told": 6, "told_at": 2}
    state = {"target": "server", "format": 1, "findings": {f"{DEAD.id}\nbull:mails\n": tracked}}
    (tmp_path / "state.json").write_text(json.dumps(state))
    pager = StandInPager()
    pager.open["0221a2d740b5e31ed6b2d6e76938c20a"] = "mails"
    with start_dispatcher(tmp_path, pager) as rounds:
        assert rounds(WARMUP_CHECKS, MAILS) == []
        assert len(pager.open) == 1
        assert rounds(2) == [("resolved", "mails")]
    assert not pager.open


@pytest.mark.filterwarnings("ignore:.imghdr. is deprecated:DeprecationWarning")
def test_pagerduty_is_addressed_with_the_key_and_the_action():
    """Apprise reads the URL; nothing is sent."""
    pager = AlertDestination("pagerduty://key@token?region=eu", "URL")
    plugin = pager.create_incident_client("abc", "resolve")[0]
    assert pager.is_pager
    assert plugin.region_name == "eu"
    assert plugin.dedup == "abc"
    assert plugin.action == "resolve"


def test_only_open_problems_are_sent_after_a_silence(tmp_path):
    pager = StandInPager()
    with start_dispatcher(tmp_path, pager) as rounds:
        silence.request_silence(tmp_path, 60 * 5.5)
        assert rounds(2, MAILS, HOOKS) + rounds(2, HOOKS) == []
    with start_dispatcher(tmp_path, pager, start=4) as rounds:
        assert rounds(1, HOOKS) == []
        assert pager.opened == 0
        assert rounds(3, HOOKS) == [("problem", "hooks")]


def test_silence_hides_no_loss_or_earlier_problems_resolution(tmp_path):
    restart = Notice("event", 0, RISK)
    loss = Notice("event", 0, MAILS, lost_jobs=30)
    with start_dispatcher(tmp_path) as rounds:
        rounds(2, MAILS, HOOKS)
        silence.request_silence(tmp_path, 1e9)
        assert rounds(1, HOOKS, events=[restart, loss]) + rounds(2, HOOKS) == []
        silence.request_silence(tmp_path, 0)
        assert sorted(rounds(2, HOOKS)) == [
            ("event", "mails"),
            ("reminder", "hooks"),
            ("resolved", "mails"),
        ]


@pytest.mark.parametrize("last_incident", ["open", "resolved", "has failed jobs"])
def test_silence_keeps_the_retry_command_of_each_incident(last_incident):
    first_end = Notice("resolved", 2, MAILS, outcome=OUTCOME_FAILED_JOBS_REMAIN, retry="first")
    withheld = [Notice("problem", 1, MAILS), first_end, Notice("problem", 3, MAILS)]
    findings = {}
    expected = [first_end]
    if last_incident == "open":
        findings[first_end.key] = TrackedFinding(MAILS, notified_urgency=6)
        expected.append(Notice("problem", 5, MAILS, incident=first_end.key))
    elif last_incident == "resolved":
        withheld.append(Notice("resolved", 4, MAILS))
    else:
        withheld.append(replace(first_end, at=4, retry="second"))
        expected.append(withheld[-1])
    assert silence.build_catch_up_notices(withheld, findings, 5) == expected


def test_silence_drops_a_partial_resolution_once_the_incident_is_over():
    withheld = [
        Notice("problem", 1, MAILS),
        Notice("resolved", 2, MAILS, "Still open: a backlog.", outcome=OUTCOME_PARTLY_RESOLVED),
        Notice("resolved", 3, MAILS),
    ]
    assert silence.build_catch_up_notices(withheld, {}, 4) == []


def test_damaged_silence_file_mutes_no_alerts(tmp_path):
    (tmp_path / silence.SILENCE_FILENAME).write_text("{")
    assert silence.read_silence_end(tmp_path, 0) is None


def list_received(receiver):
    return sorted((notice["kind"], notice["queue"]) for notice in receiver.notices)


def test_new_destinations_get_open_and_undelivered_alerts_once(tmp_path):
    pager = StandInPager()
    with hook() as revoked, hook() as kept, hook() as corrected:
        removed = [AlertDestination(revoked.url + path, "URL") for path in ("/a", "/b")]
        unchanged = AlertDestination(kept.url, "URL")
        with start_dispatcher(tmp_path, unchanged, *removed) as rounds:
            rounds(2, MAILS)
            revoked.status = 404
            rounds(2, MAILS, HOOKS)
            loss = Notice("event", 240, replace(MAILS, id="jobs.lost"), lost_jobs=3)
            rounds(1, MAILS, HOOKS, events=[loss])
        added = AlertDestination(corrected.url, "URL")
        for start in (10, 20):
            with start_dispatcher(tmp_path, unchanged, added, pager, start=start) as rounds:
                assert rounds(2, MAILS, HOOKS) == []
    expected = [("event", "mails"), ("problem", "hooks"), ("problem", "mails")]
    assert list_received(corrected) == expected
    assert list_received(kept) == expected
    assert sorted(pager.open.values()) == ["hooks", "mails", "mails"]


def test_destination_added_during_a_silence_gets_open_alerts_once(tmp_path):
    with start_dispatcher(tmp_path, StandInPager()) as rounds:
        rounds(2, MAILS, RISK)
    silence.request_silence(tmp_path, 60 * 12.5)
    with (
        hook() as added,
        start_dispatcher(tmp_path, AlertDestination(added.url, "URL"), start=10) as rounds,
    ):
        rounds(2, MAILS, RISK)
        assert not added.bodies
        rounds(2, MAILS, RISK)
    assert list_received(added) == [("reminder", "mails"), ("risk", None)]
