"""Tests for the formatting of notifications."""

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.health.doctor.catalog import CATALOG
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.rules.advice import format_likely_cause, format_possible_causes
from sturdis.health.watch import advice
from sturdis.health.watch.alerting import recovery
from sturdis.health.watch.notices import OUTCOMES_BY_NOTE, Notice
from sturdis.health.watch.notify import incidents
from sturdis.health.watch.notify.markup import render_markdown
from sturdis.health.watch.notify.message import TRUNCATION_NOTE, AlertMessage, Priority
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.bullmq.queues import Queue
from sturdis.model.precautions import mark_data_loss_risk
from sturdis.model.report import Severity
from tests.support.running import extract_commands

pytestmark = pytest.mark.pure

STUCK = Diagnosis("workers.none", Severity.CRITICAL, "stuck", "seen", "why", "do").with_queue(
    Queue("bull", "mails")
)
RISK = Diagnosis("memory.maxmemory", Severity.MINOR, "no limit", "seen", "why", "do")
WORDY = replace(STUCK, seen="a fact; " * 90, why="A cause. " * 90, do="Try this. " * 90)


def make_queue_finding(name, finding=STUCK):
    return finding.with_queue(Queue("bull", name))


def test_message_starts_with_the_problem_and_ends_with_the_link():
    finding = replace(STUCK, seen="bull:mails: 3 jobs wait", since=60)
    message = AlertMessage(
        "redis://h:1", [Notice("problem", 120, finding)], "shop", "https://w.example"
    )
    assert message.to_dict()["text"].splitlines() == [
        "[shop] mails: stuck",
        "3 jobs wait.",
        "why",
        "Fix: do.",
        "Critical since 00:01 UTC [workers.none]",
        "https://w.example?queue=bull%3Amails",
    ]
    assert replace(message, name="").title == "[h:1] mails: stuck"


def test_title_is_the_worst_open_problem():
    ended = Notice("problem", 1, STUCK), Notice("resolved", 2, STUCK, recovery="workers are back")
    assert AlertMessage("s", ended).title == "[s] Resolved: workers are back in mails"
    assert AlertMessage("s", ended).priority is Priority.LOW
    other = Notice("problem", 3, make_queue_finding("other"))
    assert AlertMessage("s", [*ended, other]).title.startswith("[s] other: stuck")
    assert AlertMessage("s", [Notice("event", 3, RISK), other]).title.startswith("[s] other")


def test_note_applies_only_to_its_queue():
    notices = [
        Notice("problem", 9, STUCK, "It may be over."),
        Notice("problem", 9, make_queue_finding("b")),
    ]
    assert len(AlertMessage("server", notices).groups) == 2


@pytest.mark.parametrize("kind", ["event", "problem"])
def test_ten_queues_get_their_own_commands_and_the_rest_is_counted(kind):
    findings = (
        make_queue_finding(f"q{n}", replace(STUCK, do=f"run:\n  sturdis q{n}")) for n in range(11)
    )
    summary = AlertMessage("server", [Notice(kind, 9, finding) for finding in findings]).summary()
    assert extract_commands(summary) == [f"sturdis q{n}" for n in range(10)]
    assert "for 1 more queue." in summary


def test_steps_that_several_queues_share_are_given_once():
    fixes = {"a": "undo:\n  all\nhurry", "b": "undo:\n  all\nor:\n  list\nhurry"}
    fixes["c"] = "undo:\n  c\nhurry"
    notices = [
        Notice("event", 9, make_queue_finding(name, replace(STUCK, do=fixes[name])))
        for name in fixes
    ]
    steps = (
        AlertMessage("server", notices).to_dict()["text"].partition("Fix: ")[2].rpartition("\n")[0]
    )
    assert steps == "undo:\n  all\nOr:\n  list\nUndo:\n  c\nHurry."


def test_combined_advice_keeps_each_step_with_all_its_commands():
    first, second = (f"run both:\n  sturdis show {name}\n  sturdis doctor\nWait" for name in "ab")
    assert list(advice.drop_repeated_steps([first, second])) == [
        first.removesuffix("\nWait"),
        second,
    ]
    assert advice.merge_advice([first, second]) == (
        f"{first}\nRun both:\n  sturdis show b\n  sturdis doctor"
    )


def render_summary(limit=inf, **texts):
    return AlertMessage("server", [Notice("problem", 9, replace(STUCK, **texts))]).summary(limit)


@pytest.mark.parametrize("separator", [". ", "; ", "\n"])
def test_long_evidence_is_clipped_only_for_a_service_and_after_a_whole_fact(separator):
    evidence = f"12 jobs are waiting{separator}" * 90
    assert render_summary(seen=evidence).count("12 jobs") == 90
    assert "12 jobs are waiting …\nFix:" in render_summary(600, seen=evidence)


@pytest.mark.parametrize("separator", [" ", "\n"])
def test_a_long_explanation_keeps_all_but_its_less_likely_causes(separator):
    effect = "Jobs wait. " * 90 + separator
    causes = ("a crash", "a typo")
    summary = render_summary(why=effect + format_possible_causes(causes))
    assert f"{effect}Possible causes:\n- a crash\n- a typo\nFix: do" in summary
    summary = render_summary(why=effect + format_likely_cause(causes[0], causes[1:]))
    assert f"{effect}Likely cause: a crash.\nFix: do" in summary


@pytest.mark.parametrize(
    "step",
    [
        "Only if it is off, move the pod:\n  sturdis doctor --node-is-off a",
        "Run this:\n  docker stop a; docker start a",
        mark_data_loss_risk("Then restart the server"),
    ],
)
def test_a_long_step_keeps_its_condition_its_command_and_its_warning(step):
    do = "Check this. " * 25 + step
    assert f"Fix: {do}" in render_summary(do=do)


def test_a_thousand_queues_make_one_short_message():
    notices = [Notice("problem", 9, make_queue_finding(f"q{n}")) for n in range(1000)]
    message = AlertMessage("server", [Notice("risk", 9, RISK), *notices])
    assert message.title.startswith("[server] q0, q1, q2 and 997 more: stuck")
    assert len(message.body) < 600
    assert len(message.to_dict()["notices"]) == 1001


@pytest.mark.slow
@given(st.integers(1, 12), st.integers(1, 4), st.one_of(st.just(inf), st.integers(100, 5000)))
def test_advice_is_dropped_before_any_fact_and_that_before_any_headline(problems, queues, limit):
    findings = [
        make_queue_finding(
            f"q{n}-{queue}", replace(WORDY, id=f"id.{n}", seen=f"Fäct {n}-{queue}; {WORDY.seen}")
        )
        for n in range(problems)
        for queue in range(queues)
    ]
    summary = AlertMessage(
        "server", [Notice("problem", 9, finding) for finding in findings]
    ).summary(limit)
    assert len(summary.encode()) <= limit
    has_facts = all(finding.seen.partition(";")[0] in summary for finding in findings)
    has_headlines = all(f"[{finding.id}]" in summary for finding in findings)
    assert has_facts or (limit < inf and "Fix:" not in summary)
    assert has_headlines or "Fäct" not in summary
    assert has_facts or summary.endswith(TRUNCATION_NOTE)


def test_the_title_names_the_other_queues():
    failing = make_queue_finding("payments", replace(STUCK, id="jobs.failing"))
    message = AlertMessage("s", [Notice("problem", 9, STUCK), Notice("problem", 9, failing)])
    assert message.title == "[s] mails: stuck (also: payments)"


def test_a_digest_is_short_quiet_and_pages_nobody():
    notices = [
        Notice("digest", 9, make_queue_finding(f"q{n}", replace(WORDY, id=f"id.{n // 49}")))
        for n in range(50)
    ]
    message = AlertMessage("s", notices)
    assert (message.title, message.priority) == ("[s] Daily digest", Priority.LOW)
    *_first, likewise, other_kind = lines = message.summary().splitlines()
    assert (len(lines), likewise.endswith("and 29 more")) == (12, True)
    assert other_kind.startswith("q49: ")
    assert not any(map(incidents.get_incident_name, notices))


def test_shortening_spares_commands_and_the_undo_of_a_loss():
    undo = f"sturdis restore /{'long' * 200} --only"
    loss = Notice("event", 1, replace(WORDY, id="jobs.lost", do=undo), lost_jobs=30)
    with_option = f"{WORDY.do}If it is meant, add --expect a:b"
    problem = Notice("problem", 0, replace(WORDY, do=with_option))
    assert (
        undo in AlertMessage("server", [problem, loss, replace(loss, at=2, finding=RISK)]).summary()
    )
    assert with_option in AlertMessage("server", [problem]).summary()


@pytest.mark.parametrize(
    "name", ["@everyone", "<!channel>", "<@U1>", "<at>a</at>", "[a](b)", "\x1b["]
)
def test_a_name_stays_text(name):
    finding = replace(make_queue_finding(name), seen=name)
    values = AlertMessage("server", [Notice("problem", 9, finding)], name).to_dict()
    assert name not in values["title"] + values["text"]
    assert values["notices"][0]["queue"] == name


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Do: sturdis a '*'    ends it", "Do: `sturdis a '*'` ends it"),
        ("_a_ and *b* wait in c_d", "`_a_` and `*b*` wait in c_d"),
        ("a`b fails\nredis-cli ping", "`a'b` fails\n`redis-cli ping`"),
        ("sturdis a 'b`c'", "\n```\nsturdis a 'b`c'\n```\n"),
    ],
)
def test_markdown_has_commands_as_code_and_styles_no_name(text, expected):
    assert render_markdown(text) == expected


@pytest.mark.parametrize(
    ("at", "period"), [(90, "at 00:01 UTC"), (120, "between 00:01 UTC and 00:02 UTC")]
)
def test_an_event_within_one_minute_has_one_time(at, period):
    message = AlertMessage("s", [Notice("event", at, replace(STUCK, since=60))])
    assert message.summary().splitlines()[-1].startswith(f"Critical, {period} [")


def test_a_shortened_message_points_to_no_page():
    summary = AlertMessage("s", [Notice("problem", 9, WORDY)]).summary(limit=200)
    assert summary.endswith("The watcher's output has the full text.")
    assert "page" not in summary


@pytest.mark.parametrize("problems", [2, 5, 30])
def test_every_incident_of_a_message_gets_its_first_step(problems):
    findings = [
        make_queue_finding(
            f"q{n}", replace(WORDY, id=f"id.{n}", do=f"run:\n  sturdis q{n}\n{WORDY.do}")
        )
        for n in range(problems)
    ]
    message = AlertMessage("s", [Notice("problem", 9, finding) for finding in findings])
    for limit in (inf, 450 * problems):
        assert extract_commands(message.summary(limit)) == [
            f"sturdis q{n}" for n in range(problems)
        ]


def test_no_resolution_repeats_the_headline_of_its_problem():
    for name in CATALOG:
        finding = replace(STUCK, id=name, what="the bad news")
        for doubt, outcome in {"": "", **OUTCOMES_BY_NOTE}.items():
            state = recovery.describe_recovery(
                finding, doubt, CheckRound(0, 0, Diagnoses("", (), ()))
            )
            end = Notice("resolved", 9, finding, doubt, outcome=outcome, recovery=state)
            message = AlertMessage("s", [end])
            assert ("bad news" in message.body) is (not state)
            assert message.title.endswith(f": {state or f'{name} is no longer reported'} in mails")
            assert message.title.startswith("[s] Resolved: ") is (not doubt)
