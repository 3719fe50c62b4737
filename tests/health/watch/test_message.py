"""Tests for the formatting of notifications."""

import re
import shlex
from math import inf
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.health.doctor.catalog import CATALOG
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.watch.alerting import recovery
from sturdis.health.watch.notices import Notice, add_details_command
from sturdis.health.watch.notify import incidents
from sturdis.health.watch.notify.markup import (
    escape_discord_title,
    escape_mentions,
    render_markdown,
)
from sturdis.health.watch.notify.message import TRUNCATION_NOTE, AlertMessage, Priority
from sturdis.health.watch.outcomes import LOSS_CLEARED_NOTE, OUTCOMES_BY_NOTE
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.explanation import list_possible_causes, rank_causes
from sturdis.model.report import Severity
from sturdis.model.steps import DATA_LOSS_MARKER, Precaution, keep_together, make_step
from tests.support.running import extract_commands

pytestmark = pytest.mark.pure

PARTS = {"summary": "seen", "impact": "why", "steps": "do"}
STUCK = Diagnosis.create(
    id="workers.none", severity=Severity.CRITICAL, title="stuck", **PARTS
).with_queue(Queue("bull", "mails"))
RISK = Diagnosis.create(id="memory.maxmemory", severity=Severity.MINOR, title="no limit", **PARTS)
WORDY = STUCK.revise(summary="a fact; " * 90, impact="A cause. " * 90, steps="Try this. " * 90)


def make_queue_finding(name, finding=STUCK):
    return finding.with_queue(Queue("bull", name))


def test_message_starts_with_the_problem_and_ends_with_the_link():
    finding = replace(STUCK, since=60).revise(subject="bull:mails", summary="3 jobs wait")
    message = AlertMessage(
        "redis://h:1", [Notice("problem", 120, finding)], "shop", "https://w.example"
    )
    assert message.to_dict()["text"].splitlines() == [
        "[shop] mails: stuck",
        "3 jobs wait.",
        "Fix: do.",
        "Critical since 00:01 UTC [workers.none]",
        "https://w.example?queue=bull%3Amails",
    ]
    assert replace(message, name="").title == "[h:1] mails: stuck"


def test_alert_title_shows_most_severe_open_problem():
    ended = Notice("problem", 1, STUCK), Notice("resolved", 2, STUCK, recovery="workers are back")
    assert AlertMessage("s", ended).title == "[s] Resolved: workers are back in mails"
    assert AlertMessage("s", ended).priority is Priority.LOW
    other = Notice("problem", 3, make_queue_finding("other"))
    assert AlertMessage("s", [*ended, other]).title.startswith("[s] other: stuck")
    assert AlertMessage("s", [Notice("event", 3, RISK), other]).title.startswith("[s] other")


def test_later_event_does_not_supersede_a_loss_of_the_same_kind():
    restart = Diagnosis.create(
        id="server.restarted", severity=Severity.SERIOUS, title="restarted", **PARTS
    )
    loss = replace(restart, severity=Severity.CRITICAL, what="jobs were lost")
    message = AlertMessage("s", [Notice("event", 1, loss), Notice("event", 2, restart)])
    assert message.title == "[s] jobs were lost"
    assert message.priority is Priority.URGENT


def test_note_applies_only_to_its_queue():
    notices = [
        Notice("problem", 9, STUCK, "It may be over."),
        Notice("problem", 9, make_queue_finding("b")),
    ]
    assert len(AlertMessage("server", notices).groups) == 2


@pytest.mark.parametrize("kind", ["event", "problem"])
def test_lists_commands_for_ten_queues_and_counts_the_rest(kind):
    findings = (
        make_queue_finding(f"q{n}", STUCK.revise(steps=make_step("run", f"sturdis q{n}")))
        for n in range(11)
    )
    summary = AlertMessage("server", [Notice(kind, 9, finding) for finding in findings]).summary()
    assert extract_commands(summary) == [f"sturdis q{n}" for n in range(10)]
    assert "for 1 more queue." in summary


def render_fixes(*fixes):
    notices = [
        Notice("event", 9, make_queue_finding(f"q{n}", STUCK.revise(steps=fix)))
        for n, fix in enumerate(fixes)
    ]
    return AlertMessage("server", notices).summary().partition("Fix: ")[2].rpartition("\n")[0]


def test_steps_that_several_queues_share_are_given_once():
    hurry = Precaution("hurry", when="after")
    undo_all, undo_c = (make_step("undo", name).with_precautions(hurry) for name in ("all", "c"))
    steps = render_fixes(undo_all, keep_together(undo_all, make_step("or", "list")), undo_c)
    assert steps == "undo:\n  all\nOr:\n  list\nUndo:\n  c\nHurry."


def test_combined_advice_keeps_each_step_with_all_its_commands():
    fixes = (keep_together(make_step("run", f"show {name}", "doctor"), "wait") for name in "ab")
    assert render_fixes(*fixes) == "run:\n  show a\n  doctor\n  show b\n  doctor\nWait."


def render_summary(limit=inf, **parts):
    return AlertMessage("server", [Notice("problem", 9, STUCK.revise(**parts))]).summary(limit)


@pytest.mark.parametrize("padding", range(8))
def test_long_summary_is_clipped_only_for_a_service_and_never_within_a_number(padding):
    summary = "x" * padding + " 123,456" * 90
    assert render_summary(summary=summary).count("123,456") == 90
    assert " 123,456 …\nFix:" in render_summary(600, summary=summary)


def test_alert_has_only_the_likely_cause_and_the_full_text_has_everything():
    assert render_summary(causes=list_possible_causes(["a crash", "a typo"])) == render_summary()
    parts = {
        "causes": rank_causes("a crash", ["a typo"]),
        "evidence": ["3 more"],
        "steps": ("do", "wait"),
    }
    assert render_summary(**parts).splitlines()[:-1] == [
        "seen.",
        "Likely cause: a crash.",
        "Fix: do.",
    ]
    body = AlertMessage("server", [Notice("problem", 9, STUCK.revise(**parts))]).body
    assert all(text in body for text in ("3 more", "why", "a crash", "a typo", "Wait."))


@pytest.mark.parametrize(
    ("step", "ending"),
    [
        (make_step("Only if it is off, move the pod", "sturdis a"), ":\n  sturdis a"),
        (
            make_step("Run this", "docker stop a; docker start a"),
            ":\n  docker stop a; docker start a",
        ),
        (make_step("Then restart the server", may_lose_data=True), f" {DATA_LOSS_MARKER}"),
    ],
)
def test_long_step_keeps_its_condition_its_command_and_its_warning(step, ending):
    text = "Check this. " * 25 + step.text
    assert f"Fix: {text}{ending}" in render_summary(steps=replace(step, text=text))


def generate_notice(random, number):
    """Return an alert whose texts are unique, except that a few precautions are shared."""

    def generate_text(label):
        return f"<{label}>" + " word" * random.randint(0, 60)

    precautions = [
        Precaution(f"<guard {n}>", (f"sturdis <export {n}>",), when)
        for n, when in enumerate(("before", "before", "after", "after"))
    ]
    steps = [
        make_step(
            generate_text(f"step {number}.{n}"),
            f"sturdis <run {number}.{n}>",
            continues_previous=n == 1,
        ).with_precautions(*random.sample(precautions, random.randint(0, 3)))
        for n in range(random.randint(1, 4))
    ]
    group = random.randrange(4)
    finding = Diagnosis.create(
        id=f"id.{group}",
        severity=Severity.CRITICAL,
        title=f"<title {group}>",
        summary=generate_text(f"summary {number}"),
        steps=steps,
    )
    kind = random.choice(["event", "problem", "reminder"])
    notice = Notice(
        kind, 9, make_queue_finding(f"q{number}", finding), lost_jobs=random.randrange(2)
    )
    return add_details_command(notice, DEFAULT_COMMANDS)


@pytest.mark.parametrize("seed", range(30))
def test_alert_has_its_first_step_and_no_limit_separates_a_step_from_its_precautions(seed):
    random = Random(seed)  # noqa: S311  no secret
    notices = [generate_notice(random, number) for number in range(random.randint(1, 8))]
    message = AlertMessage("server", notices)
    text = message.to_dict()["text"]
    for notice in notices:
        assert notice.finding.title in text
        assert notice.finding.explanation.summary in text
        assert [step.text in text for step in notice.finding.steps] == [
            n < 2 for n in range(len(notice.finding.steps))
        ]
    for limit in (inf, *random.sample(range(80, len(text) + 200), 20)):
        shortened = message.summary(limit)
        assert len(shortened.encode()) <= limit
        for paragraph in shortened.split("\n\n"):
            for notice in notices:
                require_whole_procedure(paragraph, notice.finding.steps[:2])


def require_whole_procedure(paragraph, steps):
    is_shown = {text in paragraph for step in steps for text in (step.text, *step.commands)}
    assert len(is_shown) == 1
    for step in steps if is_shown.pop() else ():
        before, _text, after = paragraph.partition(step.text)
        for precaution in step.precautions:
            expected = f"{precaution.text}:\n  {precaution.commands[0]}"
            assert expected in (before if precaution.when == "before" else after)


@pytest.mark.parametrize("store", [None, "/backup"])
def test_command_for_details_does_not_repeat_the_fix(store):
    doctor = DEFAULT_COMMANDS.sturdis("doctor")
    notice = Notice("problem", 9, STUCK.revise(steps=make_step("run", doctor)))
    message = AlertMessage("s", [add_details_command(notice, DEFAULT_COMMANDS, store)])
    assert extract_commands(message.summary()) == [doctor]


def test_alert_for_thousand_queues_is_one_short_message():
    notices = [Notice("problem", 9, make_queue_finding(f"q{n}")) for n in range(1000)]
    message = AlertMessage("server", [Notice("risk", 9, RISK), *notices])
    assert message.title.startswith("[server] q0, q1, q2 and 997 more: stuck")
    assert len(message.body) < 600
    assert len(message.to_dict()["notices"]) == 1001


@pytest.mark.slow
@given(st.integers(1, 12), st.integers(1, 4), st.one_of(st.just(inf), st.integers(100, 5000)))
def test_shortening_drops_advice_then_facts_then_headlines(problems, queues, limit):
    findings = [
        make_queue_finding(
            f"q{n}-{queue}",
            replace(WORDY, id=f"id.{n}").revise(summary=f"Fäct {n}-{queue}; {WORDY.seen}"),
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


def test_title_shows_other_queues():
    failing = make_queue_finding("payments", replace(STUCK, id="jobs.failing"))
    message = AlertMessage("s", [Notice("problem", 9, STUCK), Notice("problem", 9, failing)])
    assert message.title == "[s] mails: stuck (also: payments)"


def test_digest_is_short_and_low_priority():
    notices = [
        Notice("digest", 9, make_queue_finding(f"q{n}", replace(WORDY, id=f"id.{n // 49}")))
        for n in range(50)
    ]
    message = AlertMessage("s", notices)
    assert message.title == "[s] Daily digest"
    assert message.priority == Priority.LOW
    *_first, likewise, other_kind = lines = message.summary().splitlines()
    assert len(lines) == 12
    assert likewise.endswith("and 29 more") is True
    assert other_kind.startswith("q49: ")
    assert not any(map(incidents.get_incident_name, notices))


def test_shortening_keeps_commands_and_restore_advice():
    undo = f"sturdis restore /{'long' * 200} --only"
    loss = Notice(
        "event",
        1,
        replace(WORDY, id="jobs.lost").revise(steps=make_step("run", undo)),
        lost_jobs=30,
    )
    with_option = f"{WORDY.do}If it is meant, add --expect a:b"
    problem = Notice("problem", 0, WORDY.revise(steps=with_option))
    assert (
        undo in AlertMessage("server", [problem, loss, replace(loss, at=2, finding=RISK)]).summary()
    )
    assert with_option in AlertMessage("server", [problem]).summary()


@pytest.mark.parametrize(
    "name", ["@everyone", "<!channel>", "<@U1>", "<at>a</at>", "[a](b)", "\x1b["]
)
def test_escapes_markup_in_names(name):
    finding = make_queue_finding(name).revise(summary=name)
    values = AlertMessage("server", [Notice("problem", 9, finding)], name).to_dict()
    assert name not in values["title"] + values["text"]
    assert values["notices"][0]["queue"] == name


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Fix:\n  sturdis a '*'", "Fix:\n```\nsturdis a '*'\n```"),
        ("_a_ and *b* wait in c_d", "`_a_` and `*b*` wait in c_d"),
        ("a`b fails\n  redis-cli ping", "`a'b` fails\n```\nredis-cli ping\n```"),
        ("  sturdis a 'b`c'", "```\nsturdis a 'b`c'\n```"),
    ],
)
def test_markdown_has_commands_as_code_and_styles_no_name(text, expected):
    assert render_markdown(text) == expected


@pytest.mark.parametrize(
    ("at", "period"), [(90, "at 00:01 UTC"), (120, "between 00:01 UTC and 00:02 UTC")]
)
def test_event_within_one_minute_has_one_time(at, period):
    message = AlertMessage("s", [Notice("event", at, replace(STUCK, since=60))])
    assert message.summary().splitlines()[-1].startswith(f"Critical, {period} [")


def test_shortened_message_does_not_link_to_missing_dashboard():
    summary = AlertMessage("s", [Notice("problem", 9, WORDY)]).summary(limit=200)
    assert summary.endswith("The watcher's output has the full text.")
    assert "page" not in summary


@pytest.mark.parametrize("problems", [2, 5, 30])
def test_every_incident_of_a_message_gets_its_first_step(problems):
    findings = [
        make_queue_finding(
            f"q{n}",
            replace(WORDY, id=f"id.{n}").revise(
                steps=(make_step("run", f"sturdis q{n}"), WORDY.steps)
            ),
        )
        for n in range(problems)
    ]
    message = AlertMessage("s", [Notice("problem", 9, finding) for finding in findings])
    for limit in (inf, 450 * problems):
        assert extract_commands(message.summary(limit)) == [
            f"sturdis q{n}" for n in range(problems)
        ]


def test_resolution_headline_differs_from_alert_headline():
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
            assert message.title.startswith("[s] Resolved: ") is (doubt in ("", LOSS_CLEARED_NOTE))


@pytest.mark.parametrize("kind", ["problem", "risk", "digest"])
def test_line_break_in_a_name_does_not_start_a_command(kind):
    name = "a\n  sturdis queues drain b"
    findings = [make_queue_finding(name).revise(summary=name), make_queue_finding("  c")]
    summary = AlertMessage("s", [Notice(kind, 9, finding) for finding in findings]).summary()
    assert "```" not in render_markdown(summary)


def test_problems_with_one_cause_have_one_fix():
    notices = [
        Notice(
            "problem",
            9,
            Diagnosis.create(
                id=name,
                severity=Severity.CRITICAL,
                title=f"title {name}",
                summary=f"figures of {name}",
                steps=make_step("run", f"sturdis {name}"),
            ),
        )
        for name in ("memory.used", "keys.evicted", "clients", "jobs.missing")
    ]
    message = AlertMessage("s", notices)
    assert message.title == "[s] title keys.evicted (also: title clients)"
    assert extract_commands(message.summary()) == ["sturdis keys.evicted", "sturdis clients"]
    assert re.findall(r"Figures of (\S*\w)", message.summary()) == [
        "keys.evicted",
        "memory.used",
        "jobs.missing",
        "clients",
    ]
    assert len(extract_commands(message.body)) == len(notices)


@pytest.mark.parametrize("queue", ["mail@all", "a @everyone", "<!here>"])
def test_disables_mentions_without_changing_a_command(queue):
    words = ["sturdis", "queues", "show", queue]
    escaped = escape_mentions(f"  {shlex.join(words)}")
    assert queue not in escaped
    assert shlex.split(escaped) == words


def test_escapes_markdown_in_discord_titles():
    assert escape_discord_title("a__b *c* ||d|| e_f") == r"a\_\_b \*c\* \|\|d\|\| e_f"
