"""When a finding is told, and how a message reads."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.bullmq.coverage import Coverage
from sturdis.bullmq.queues import Queue
from sturdis.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.doctor.facts import KeyCheck, ServerActivity
from sturdis.facts import Unseen
from sturdis.report import Severity
from sturdis.watch import events
from sturdis.watch.notices import Message, Notice
from sturdis.watch.rounds import Round
from sturdis.watch.tracking import advance

pytestmark = pytest.mark.pure

MAILS = Queue("bull", "mails")
STUCK = Diagnosis("workers.none", Severity.CRITICAL, "stuck", "seen", "why", "do").about(MAILS)
RISK = Diagnosis("memory.maxmemory", Severity.MINOR, "no limit", "seen", "why", "do")
MASTER = ServerActivity(2.0, {}, {})


def told(pattern, finding=STUCK, repeat=1e9):
    """Return kinds by round. x: found; X: as critical; .: well; ?: unseen; -: unreachable.

    s and , are x and . in a sample of the keys.
    """
    tracked, kinds = {}, {}
    for number, sign in enumerate(pattern, 1):
        critical = replace(finding, severity=Severity.CRITICAL)
        found = {"x": [finding], "s": [finding], "X": [critical]}.get(sign, [])
        master = replace(MASTER, check=KeyCheck(gaps=["a sample"] * (sign in "s,")))
        unseen = [Unseen("CLIENT LIST is refused")] if sign == "?" else []
        result = Diagnoses("server", found, unseen, coverage=Coverage())
        seen = Round(60.0 * number, 60.0 * number, result, [] if sign == "-" else [master])
        tracked, notices = advance(tracked, seen, found, repeat)
        kinds.update((number, one.kind) for one in notices)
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
def test_a_finding_is_told_once_and_ends_only_in_plain_sight(pattern, kinds):
    assert told(pattern) == kinds


@pytest.mark.parametrize(
    ("name", "pattern", "end"),
    [
        ("deduplication.stale", "ss,,,,.,", 8),
        ("schedulers.dead", "ss,,", 4),
        ("schedulers.dead", "xx,,,,.,", 8),
    ],
)
def test_a_sample_of_keys_rules_out_only_what_it_cannot_miss(name, pattern, end):
    assert told(pattern, replace(STUCK, id=name, kind="kind")) == {2: "problem", end: "resolved"}


def test_only_what_is_critical_now_is_repeated():
    assert told("x" * 9, repeat=180) == {2: "problem", 5: "reminder", 8: "reminder"}
    assert told("x" * 9, replace(STUCK, severity=Severity.SERIOUS), 180) == {2: "problem"}


def test_a_standing_risk_comes_once_unless_it_becomes_a_problem():
    assert told("xxxx....xxxx", RISK, 60) == {2: "risk"}
    assert told("xxXxXXxx..", RISK) == {2: "risk", 6: "problem", 10: "resolved"}


@given(st.text("x.?-", max_size=120))
def test_however_it_flaps_problem_and_end_alternate_and_are_few(pattern):
    kinds = list(told(pattern).values())
    assert kinds == (["problem", "resolved"] * 5)[: len(kinds)]
    assert len(kinds) <= 8


def test_a_crash_loop_is_told_three_times_an_hour():
    restart, sent = replace(RISK, id=events.RESTARTED), []
    for minute in range(90):
        sent += filter(None, [events.worth_telling(restart, 60.0 * minute, sent)])
    assert [one.at / 60 for one in sent] == [0, 1, 2, 60, 61, 62]


def test_a_far_larger_loss_is_told_beyond_that_limit():
    loss, sent = replace(STUCK, id=events.LOST), []
    for minute, jobs in enumerate((40, 30, 45, 90, 330, 400)):
        sent += filter(None, [events.worth_telling(loss, 60.0 * minute, sent, jobs)])
    assert [one.lost_jobs for one in sent] == [40, 30, 45, 330]


@pytest.mark.parametrize(("now", "label"), [(True, "Restored or given up"), (False, "Resolved")])
def test_a_loss_that_may_have_been_accepted_is_not_called_resolved(now, label):
    tracked, found = {}, replace(RISK, id="archive", severity=Severity.CRITICAL, now=now or None)
    for at, current in enumerate(([found], [found], [], [])):
        seen = Round(at, at, Diagnoses("server", current, [], coverage=Coverage()), [MASTER])
        tracked, notices = advance(tracked, seen, current, 1e9)
    assert Message("server", notices).title.startswith(f"{label}: ")


def test_the_title_is_the_worst_news_that_still_holds():
    def title(*notices):
        return Message("server", notices).title

    other = STUCK.about(Queue("bull", "other"))
    ended = Notice("problem", 1, STUCK), Notice("resolved", 2, STUCK)
    assert title(*ended) == "Resolved: stuck: bull:mails (and 1 more)"
    assert title(*ended, Notice("problem", 3, other)).startswith("Critical: stuck: bull:other")
    assert title(Notice("event", 3, RISK), Notice("problem", 3, other)).startswith("Critical")


def test_the_note_on_one_queue_is_not_told_of_another():
    other = Notice("problem", 9, STUCK.about(Queue("bull", "other")))
    message = Message("server", [Notice("problem", 9, STUCK, "It may be over already."), other])
    assert len(message.groups) == 2


@pytest.mark.parametrize(("kind", "shown"), [("event", "first 10"), ("problem", "first")])
def test_a_message_says_when_it_lacks_the_commands_of_some_queues(kind, shown):
    found = (replace(STUCK, do=f"cure q{n}").about(Queue("bull", f"q{n}")) for n in range(11))
    body = Message("server", [Notice(kind, 9, one) for one in found]).body
    assert f"Do, for the {shown}: cure q0" in body
    assert ("cure q9" in body) is (kind == "event")


def test_a_thousand_queues_make_one_short_message():
    notices = [Notice("problem", 9, STUCK.about(Queue("bull", f"q{n}"))) for n in range(1000)]
    message = Message("server", [Notice("risk", 9, RISK), *notices])
    assert message.title.startswith("Critical: stuck: bull:q0, ")
    assert "and 990 more" in message.body
    assert len(message.body) < 500
    assert len(message.values()["notices"]) == 1001


@pytest.mark.parametrize(
    "name", ["@everyone", "<!channel>", "<@U1>", "<at>a</at>", "[a](b)", "\x1b["]
)
def test_a_name_stays_text(name):
    found = replace(STUCK.about(Queue("bull", name)), seen=name)
    values = Message("server", [Notice("problem", 9, found)]).values()
    assert name not in values["title"] + values["text"]
    assert values["notices"][0]["queue"] == name
