"""Tests for alerts when something can no longer be monitored."""

import pytest

from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.watch.alerting import visibility
from sturdis.health.watch.alerting.tracking import update_tracked_findings
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity

pytestmark = pytest.mark.pure

NO_KEY = Unavailable("backup: access is denied", ("archive",))
LOADING = Diagnosis("ping", Severity.CRITICAL, "it is loading", "", "", "")


def simulate_rounds(pattern, step=60.0, *, has_store=False):
    """Return the news by round. ?: no backup visible; !: the same, and the server is in trouble.

    r: a replica is connected; a: an archiver is; .: none of these.
    """
    memory = visibility.VisibilityState()
    tracked = {}
    news = {}
    for number, sign in enumerate(pattern, 1):
        port = {"r": 6380, "a": 0}.get(sign)
        info = {"role": "master", "connected_slaves": str(int(port is not None))}
        info |= {} if port is None else {"slave0": f"ip=127.0.0.1,port={port},state=online"}
        diagnoses = Diagnoses(
            "", [LOADING] if sign == "!" else [], [NO_KEY] if sign in "?!" else []
        )
        timestamp = step * number
        masters = [ServerActivity(2.0, info, info)]
        memory, missed, seen = visibility.compare_visibility(
            memory,
            CheckRound(timestamp, timestamp, diagnoses, masters),
            DEFAULT_COMMANDS,
            has_store=has_store,
        )
        tracked, notices = update_tracked_findings(tracked, seen, missed, 1e9)
        news.update((number, notice.effective_outcome or notice.finding.id) for notice in notices)
    return news


@pytest.mark.parametrize(
    ("pattern", "news"),
    [
        ("?????", {}),
        (".?.?.", {}),
        (".???..", {3: "unseen.archive", 6: "Resolved"}),
        (".!!!..", {}),
        (".??!!!", {3: "unseen.archive"}),
        ("rrr...rr", {5: "replica.lost", 8: "Resolved"}),
        ("aaa...aa", {5: "archiver.lost", 8: "Resolved"}),
        ("rr......", {}),
        ("rrr.rrr.", {}),
    ],
)
def test_reports_lost_access_only_for_previously_readable_data(pattern, news):
    assert simulate_rounds(pattern) == news


def test_configured_backup_must_be_visible_from_the_start():
    assert simulate_rounds("???..", has_store=True) == {2: "unseen.archive", 5: "Resolved"}


def test_long_absent_replica_is_dropped_and_not_resolved():
    assert simulate_rounds("rrr" + "." * 40, step=3600) == {
        5: "replica.lost",
        30: "No longer watched",
    }


@pytest.mark.parametrize(("name", "resolves"), [("memory.used", True), ("archive", False)])
def test_unreadable_backup_keeps_only_its_own_alerts_open(name, resolves):
    finding = Diagnosis.create(id=name, severity=Severity.CRITICAL, title="trouble")
    checks = [Diagnoses("", [finding], [])] * 2 + [Diagnoses("", [], [NO_KEY])] * 5
    tracked = {}
    kinds = []
    for number, diagnoses in enumerate(checks, 1):
        check = CheckRound(60.0 * number, 60.0 * number, diagnoses, [ServerActivity(2.0, {}, {})])
        tracked, notices = update_tracked_findings(tracked, check, diagnoses.found, 1e9)
        kinds += [notice.kind for notice in notices]
    assert kinds == (["problem", "resolved"] if resolves else ["problem"])
