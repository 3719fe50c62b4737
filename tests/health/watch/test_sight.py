"""Tests for alerts when something can no longer be monitored."""

import pytest

from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.watch.alerting import visibility
from sturdis.health.watch.alerting.tracking import advance
from sturdis.health.watch.rounds import Round
from sturdis.model.commands import PLAIN
from sturdis.model.facts import Unseen
from sturdis.model.report import Severity

pytestmark = pytest.mark.pure

NO_KEY = Unseen("the archive: access is denied", ("archive",))
LOADING = Diagnosis("ping", Severity.CRITICAL, "it is loading", "", "", "")


def told(pattern, step=60.0, *, has_store=False):
    """Return the news by round. ?: no backup visible; !: the same, and the server is in trouble.

    r: a replica is connected; a: an archiver is; .: none of these.
    """
    memory, tracked, news = visibility.Visibility(), {}, {}
    for number, sign in enumerate(pattern, 1):
        port = {"r": 6380, "a": 0}.get(sign)
        info = {"role": "master", "connected_slaves": str(int(port is not None))}
        info |= {} if port is None else {"slave0": f"ip=127.0.0.1,port={port},state=online"}
        diagnoses = Diagnoses("", [LOADING] * (sign == "!"), [NO_KEY] * (sign in "?!"))
        timestamp, masters = step * number, [ServerActivity(2.0, info, info)]
        memory, missed, seen = visibility.compare(
            memory, Round(timestamp, timestamp, diagnoses, masters), PLAIN, has_store=has_store
        )
        tracked, notices = advance(tracked, seen, missed, 1e9)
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
def test_only_previously_visible_facts_can_lose_visibility(pattern, news):
    assert told(pattern) == news


def test_configured_backup_must_be_visible_from_the_start():
    assert told("???..", has_store=True) == {2: "unseen.archive", 5: "Resolved"}


def test_long_absent_replica_is_dropped_and_not_resolved():
    assert told("rrr" + "." * 40, step=3600) == {5: "replica.lost", 30: "No longer watched"}
