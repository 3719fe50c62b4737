"""Tests for when findings are notified, repeated and resolved."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.data.archive.status.overview import BackupOverview
from sturdis.health.doctor.diagnosis import BackedUpLoss, Diagnoses, Diagnosis, format_loss_subject
from sturdis.health.doctor.facts import (
    ClientConnection,
    KeyCheck,
    QueueSample,
    QueueSamples,
    ServerActivity,
)
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory
from sturdis.health.doctor.rules.queues.integrity import diagnose_with_causes
from sturdis.health.watch.alerting import events
from sturdis.health.watch.alerting.tracking import update_tracked_findings
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import Queue
from sturdis.model.closed_losses import ClosedLoss
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity

pytestmark = pytest.mark.pure

MAILS = Queue("bull", "mails")
STUCK = Diagnosis("workers.none", Severity.CRITICAL, "stuck", "seen", "why", "do").with_queue(MAILS)
RISK = Diagnosis("memory.maxmemory", Severity.MINOR, "no limit", "seen", "why", "do")
MASTER = ServerActivity(2.0, {}, {})


def simulate_rounds(pattern, finding=STUCK, repeat=1e9):
    """Return kinds by round. x: found; X: as critical; .: well; ?: unseen; -: unreachable.

    s and , are x and . in a sample of the keys.
    """
    tracked = {}
    kinds = {}
    for number, sign in enumerate(pattern, 1):
        critical = replace(finding, severity=Severity.CRITICAL)
        findings = {"x": [finding], "s": [finding], "X": [critical]}.get(sign, [])
        master = replace(MASTER, check=KeyCheck(gaps=["a sample"] if sign in "s," else []))
        unseen = [Unavailable("CLIENT LIST is refused")] if sign == "?" else []
        result = Diagnoses("server", findings, unseen, coverage=SearchCoverage())
        seen = CheckRound(60.0 * number, 60.0 * number, result, [] if sign == "-" else [master])
        tracked, notices = update_tracked_findings(tracked, seen, findings, repeat)
        kinds.update((number, notice.kind) for notice in notices)
    return kinds


@pytest.mark.parametrize(
    ("pattern", "kinds"),
    [
        ("x.x.x.x.", {}),
        ("xxxx....", {2: "problem", 6: "resolved"}),
        ("xx.xx.x..", {2: "problem", 9: "resolved"}),
        ("xx----xx", {2: "problem"}),
        ("xx????..", {2: "problem", 8: "resolved"}),
        ("xx.." * 3 + "." * 13, {2: "problem", 4: "resolved", 6: "problem", 25: "resolved"}),
    ],
)
def test_finding_is_sent_once_and_resolves_only_when_observable(pattern, kinds):
    assert simulate_rounds(pattern) == kinds


@pytest.mark.parametrize(
    ("name", "pattern", "end"),
    [
        ("deduplication.stale", "ss,,,,.,", 8),
        ("schedulers.dead", "ss,,", 4),
        ("schedulers.dead", "xx,,,,.,", 8),
    ],
)
def test_key_sample_resolves_only_findings_that_it_covers(name, pattern, end):
    assert simulate_rounds(pattern, replace(STUCK, id=name, kind="kind")) == {
        2: "problem",
        end: "resolved",
    }


@pytest.mark.parametrize(
    ("state", "age_seconds", "kinds"),
    [("started", 9, []), ("restored", 9, ["resolved"]), ("started", 900, ["resolved"])],
)
def test_loss_alert_waits_for_the_outcome_of_its_automatic_restore(state, age_seconds, kinds):
    loss = BackedUpLoss(format_loss_subject("point"), 0, (), "restart")
    finding = replace(RISK, id="archive", severity=Severity.CRITICAL, losses=(loss,))
    tracked = {}
    for at in (1, 2):
        check = CheckRound(at, at, Diagnoses("server", [finding], []), [MASTER])
        tracked, _notices = update_tracked_findings(tracked, check, [finding], 1e9)
    closed = ClosedLoss(point="point", time_ms=0, kind="restart", jobs=5, outcome="restored")
    record = AutoRestore(
        run_id="run", time_ms=0, state=state, cause="restart", losses=(), points=("point",)
    )
    backup = BackupOverview(closed_losses=(closed,))
    result = Diagnoses("server", [], [], backup=backup, auto_restores=[record])

    check = CheckRound(age_seconds, age_seconds, result, [MASTER])
    _tracked, notices = update_tracked_findings(tracked, check, [], 1e9)

    assert [notice.kind for notice in notices] == kinds


def test_repeats_only_currently_critical_findings():
    assert simulate_rounds("x" * 9, repeat=180) == {2: "problem", 5: "reminder", 8: "reminder"}
    assert simulate_rounds("x" * 9, replace(STUCK, severity=Severity.SERIOUS), 180) == {
        2: "problem"
    }


def test_configuration_warning_resolves_and_alerts_again():
    assert simulate_rounds("xxxx....xxxx", RISK, 60) == {2: "risk", 6: "resolved", 10: "risk"}
    assert simulate_rounds("xxXxXXxx..", RISK) == {2: "risk", 6: "problem", 10: "resolved"}


@pytest.mark.parametrize(
    "name", ["archive", "memory.used", "sentinel.replicas", "member.stopped", "volume.filling"]
)
def test_non_setting_finding_alerts_on_each_occurrence(name):
    finding = replace(RISK, id=name, severity=Severity.SERIOUS)
    assert simulate_rounds("xx..xx", finding) == {2: "problem", 4: "resolved", 6: "problem"}


@given(st.text("x.?-", max_size=120))
def test_flapping_sends_few_alternating_messages(pattern):
    kinds = list(simulate_rounds(pattern).values())
    assert kinds == (["problem", "resolved"] * 5)[: len(kinds)]
    assert len(kinds) <= 8


def test_crash_loop_alerts_three_times_an_hour():
    restart = replace(RISK, id=events.RESTARTED_ID)
    sent = []
    for minute in range(90):
        sent += filter(None, [events.throttle_event(restart, 60.0 * minute, sent)])
    assert [notice.at / 60 for notice in sent] == [0, 1, 2, 60, 61, 62]


def test_much_larger_loss_bypasses_the_rate_limit():
    loss = replace(STUCK, id=events.JOBS_LOST_ID)
    sent = []
    for minute, jobs in enumerate((40, 30, 45, 90, 330, 400)):
        sent += filter(None, [events.throttle_event(loss, 60.0 * minute, sent, jobs)])
    assert [notice.lost_jobs for notice in sent] == [40, 30, 45, 330]


@pytest.mark.parametrize(("now", "label"), [(True, "Restored or given up"), (False, "Resolved")])
def test_possibly_accepted_loss_is_not_reported_as_resolved(now, label):
    tracked = {}
    finding = replace(RISK, id="archive", severity=Severity.CRITICAL, now=now or None)
    for timestamp, current in enumerate(([finding], [finding], [], [])):
        seen = CheckRound(
            timestamp,
            timestamp,
            Diagnoses("server", current, [], coverage=SearchCoverage()),
            [MASTER],
        )
        tracked, notices = update_tracked_findings(tracked, seen, current, 1e9)
    assert [notice.effective_outcome for notice in notices] == [label]


def collect_subject_notes(*rounds):
    """Return the notes of the notices by round; each letter of a round is a failing subject."""
    tracked = {}
    notes = {}
    for number, subjects in enumerate(rounds, 1):
        findings = [replace(STUCK, subjects=(subject,)) for subject in subjects]
        seen = CheckRound(
            number, number, Diagnoses("", findings, [], coverage=SearchCoverage()), [MASTER]
        )
        tracked, notices = update_tracked_findings(tracked, seen, findings, 1e9)
        notes.update((number, notice.note) for notice in notices)
    return notes


@pytest.mark.parametrize(
    ("rounds", "news"),
    [
        ("a a ab ab ab b b", {4: "b"}),
        ("a a b b b", {4: "b"}),
        ("a a ab a a", {}),
        ("a a ab ab a a ab ab", {4: "b"}),
        ("ab ab" + " a" * 15 + " ab ab", {19: "b"}),
    ],
    ids=["joins", "replaces", "for one round", "flaps", "returns much later"],
)
def test_new_item_in_open_finding_alerts_once(rounds, news):
    notes = {number: f"Newly affected: {name}." for number, name in news.items()}
    assert collect_subject_notes(*rounds.split()) == {2: "", **notes}


@pytest.mark.parametrize("kind", [ProblemKind.SCHEDULER_DEAD, ProblemKind.SCHEDULER_OVERDUE])
@pytest.mark.parametrize(("count", "subjects"), [(1, ("scheduler kpi",)), (90, ())])
def test_tracks_stopped_schedulers_individually_if_all_are_listed(kind, count, subjects):
    queue = QueueSamples(QueueSample(MAILS), QueueSample(MAILS))
    problem = QueueProblem(kind, MAILS, count, ("kpi",))
    assert diagnose_with_causes(problem, queue, MASTER, DEFAULT_COMMANDS).subjects == subjects


def collect_endings(name, rounds):
    """Return the first words of the ends of a finding, after two rounds with it."""
    finding = Diagnosis(
        id=name, severity=Severity.CRITICAL, what="stuck", seen="", why="", do="", since=30
    ).with_queue(MAILS)
    worker = ClientConnection(
        address="127.0.0.1:1",
        name=MAILS.worker_names[0],
        idle=0,
        command="bzpopmin",
        flags="b",
        library="",
        pending=0,
    )
    tracked = {}
    endings = []
    for number, flags in enumerate(map(str.split, ("found", "found", *rounds)), 1):
        counts = {"waiting": 5 if "waiting" in flags else 0}
        sample = QueueSample(MAILS, counts=counts, is_paused="paused" in flags)
        history = RecentQueueHistory(
            [HistoryEvent(1, kind) for kind in ("active", "completed") if kind in flags]
        )
        queue = QueueSamples(sample, sample, history=history)
        master = ServerActivity(
            2.0, {}, {}, clients=[worker] if "worker" in flags else [], queues=[queue]
        )
        now = [finding] if "found" in flags else []
        result = Diagnoses("", now, [], coverage=SearchCoverage())
        tracked, notices = update_tracked_findings(
            tracked, CheckRound(60.0 * number, 60.0 * number, result, [master]), now, 1e9
        )
        endings += [notice.effective_outcome for notice in notices if notice.kind == "resolved"]
    return endings


RESOLVED = ["Resolved"]
DOUBTFUL = ["Ended, perhaps without a cure"]


@pytest.mark.parametrize(
    ("name", "rounds", "expected"),
    [
        ("workers.none", ["", ""], DOUBTFUL),
        ("workers.none", ["waiting"] * 5, []),
        ("workers.none", ["worker", "worker"], RESOLVED),
        ("workers.none", ["active waiting", "waiting"], RESOLVED),
        ("workers.idle", ["worker waiting"] * 5, []),
        ("workers.prefix", ["worker", "worker"], DOUBTFUL),
        ("jobs.failing", ["worker", "worker"], DOUBTFUL),
        ("jobs.failing", ["active waiting"] * 5, []),
        ("jobs.failing", ["completed", ""], RESOLVED),
        ("queue.paused", ["", ""], RESOLVED),
        ("schedulers.dead", ["", ""], RESOLVED),
    ],
)
def test_resolution_requires_a_working_queue(name, rounds, expected):
    assert collect_endings(name, rounds) == expected


def test_resolution_mentions_open_problem_with_the_same_id():
    behind = Diagnosis(
        id="archive",
        severity=Severity.SERIOUS,
        what="the backup is not current",
        seen="",
        why="",
        do="",
    )
    lost = Diagnosis(
        id="archive",
        severity=Severity.SERIOUS,
        what="the server has lost data",
        seen="",
        why="",
        do="",
        now=True,
    )
    tracked = {}
    ends = []
    for timestamp, findings in enumerate([[behind, lost]] * 2 + [[lost]] * 2 + [[]] * 2):
        diagnoses = Diagnoses("server", findings, [], coverage=SearchCoverage())
        seen = CheckRound(timestamp, timestamp, diagnoses, [ServerActivity(2.0, {}, {})])
        tracked, notices = update_tracked_findings(tracked, seen, findings, 1e9)
        ends += [notice for notice in notices if notice.kind == "resolved"]
    first, last = ends
    assert first.effective_outcome == "Over, but another problem is open"
    assert first.note == "Still open: the server has lost data."
    assert "Still open" not in last.note


@pytest.mark.parametrize(
    ("pattern", "alerts"),
    [("XXxxXXxxXX", [2]), ("XXxxxxxXX", [2, 9]), ("XXxxxxx" * 4 + "xxxxxXX", [2, 9, 35])],
)
def test_recurring_server_problem_alerts_with_backoff(pattern, alerts):
    crowded = Diagnosis(
        id="clients", severity=Severity.SERIOUS, what="few connections left", seen="", why="", do=""
    )
    assert simulate_rounds(pattern, crowded) == dict.fromkeys(alerts, "problem")
