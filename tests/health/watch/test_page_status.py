"""What the dashboard claims: statuses, totals, explanations and axes."""

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import BackedUpLoss
from sturdis.health.watch.history import HOUR, HistoryDatabase
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.observe.backup import ArchiveView, RestorableLoss
from sturdis.health.watch.page import content, scales
from sturdis.health.watch.view import WatchView
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.explanation import rank_causes
from sturdis.model.steps import make_step
from sturdis.text.iso_times import format_utc
from tests.health.watch.dashboard import (
    IDLE,
    NOW,
    parse_page,
    problem,
    queue_table,
    render_page,
    texts,
)

pytestmark = pytest.mark.pure

HEALTHY = WatchView("t", 60, NOW, queues={"bull:a": IDLE, "bull:b": IDLE})


def test_critical_finding_without_an_alert_is_a_problem():
    root = render_page(replace(HEALTHY, unalerted=[problem("b")]))
    assert texts(root, ".//h1") == ["1 problem"]
    assert texts(root, "head/title") == ["1 problem · Sturdis"]
    assert texts(root, ".//summary") == ["critical bull:b: it is stuck no open alert"]
    statuses = [(name, row["Status"]) for name, row in queue_table(root).items()]
    assert statuses == [("bull:a", "ok"), ("bull:b", "problem no open alert")]


@pytest.mark.parametrize(
    ("changes", "status"),
    [
        ({"findings": [replace(problem("a"), id="workers.none")]}, "no workers"),
        ({"findings": [replace(problem("a"), id="jobs.name_failing"), problem("a")]}, "failing +1"),
        ({"findings": [problem("a")], "unalerted": [problem("a")]}, "problem"),
        ({"findings": [problem("a")], "unconfirmed": {problem("a")}}, "problem not confirmed"),
        ({"findings": [replace(problem(), id="writes.paused")]}, "blocked"),
        ({"queues": {"bull:a": IDLE._replace(waiting=3, workers=0)}}, "no workers"),
        ({"at": NOW - HOUR}, "unknown"),
        ({"counts": {"bull:a": {"waiting": 2_000}}}, "ok partly checked"),
    ],
)
def test_computes_queue_status(changes, status):
    assert queue_table(render_page(replace(HEALTHY, **changes)))["bull:a"]["Status"] == status


def test_problem_that_has_ended_is_not_counted_while_its_alert_stays_open():
    ended = problem("a")
    view = replace(HEALTHY, findings=[ended], unconfirmed={ended}, ended={ended: NOW - 26})
    root = render_page(view)
    assert texts(root, ".//h1") == ["No problems"]
    assert "Ended 26s ago: it is stuck" in texts(root, ".//header")[0]
    assert queue_table(root)["bull:a"]["Status"] == "ok"


def test_duration_ends_at_the_last_check():
    root = render_page(replace(HEALTHY, at=NOW - HOUR + 180, findings=[problem()]))
    assert texts(root, ".//summary/small") == ["for 3m"]


def test_open_loss_is_listed_once_and_marks_its_queues(tmp_path):
    losses = (BackedUpLoss("loss", NOW - 60, ("bull:a", ""), "flush", 5),)
    history = HistoryDatabase(tmp_path / "history.db", 60)
    flush = replace(problem(), what="FLUSHALL deleted 5 jobs", losses=losses)
    history.record(NOW, {}, None, [Notice("event", NOW - 60, flush)])
    row = RestorableLoss(NOW - 60, "flush", "", is_missing=True)
    archive = ArchiveView("/backup", NOW, accidents=[row])
    view = replace(HEALTHY, findings=[replace(problem(), losses=losses)], archive=archive)
    root = render_page(view, history)
    assert texts(root, ".//details[@class!='queue']/summary") == ["critical it is stuck for 60m"]
    assert [row["Status"] for row in queue_table(root).values()] == ["lost jobs", "ok"]


def test_event_in_a_period_without_checks_is_dated_with_a_range(tmp_path):
    history = HistoryDatabase(tmp_path / "history.db", 60)
    history.record(NOW, {}, None, [Notice("event", NOW, problem())])
    (time,) = texts(render_page(HEALTHY, history), ".//section[@id='events']//summary/small")
    assert time == f"{format_utc(NOW - HOUR)} to {format_utc(NOW)}"


def test_totals_are_zero_if_a_complete_search_finds_no_queue():
    root = render_page(WatchView("t", 60, NOW, coverage=SearchCoverage()))
    assert texts(root, ".//section[@id='totals']//dd")[:4] == ["0"] * 4


def test_queue_with_doctor_note_is_not_shown_as_ok():
    root = parse_page(
        content.render_dashboard(HEALTHY, None, NOW, concerns={"bull:a": "may be stuck"})
    )
    assert queue_table(root)["bull:a"]["Status"] == "may be stuck"
    assert texts(root, ".//h1") == ["1 queue may need attention"]


def test_totals_never_count_an_unknown_value_as_zero():
    totals = ".//section[@id='totals']//dd"
    assert texts(render_page(WatchView("t", 60, NOW)), totals) == ["unknown"] * 5
    hidden = IDLE._replace(waiting=5, seconds=0, workers=None)
    view = replace(HEALTHY, queues={"bull:a": IDLE._replace(waiting=2), "bull:b": hidden})
    assert texts(render_page(view), totals) == ["7", "unknown", "unknown", "≥1", "unknown"]


def test_problem_expands_to_evidence_causes_and_fix():
    finding = problem("a").revise(
        summary="3 jobs",
        impact="Jobs wait.",
        causes=rank_causes("a crash", ["a typo", "a firewall"]),
        steps=make_step("run", "sturdis doctor"),
    )
    row = render_page(replace(HEALTHY, findings=[finding])).find(".//details")
    assert dict(zip(texts(row, "dl/dt"), texts(row, "dl/dd"), strict=True)) == {
        "Evidence": "3 jobs",
        "Explanation": "Jobs wait.",
        "Likely cause": "A crash.",
        "Less likely causes": "- a typo\n- a firewall",
        "Fix": "Run:\nsturdis doctor",
        "Finding ID": "a.b",
    }


def test_outcomes_and_recent_events_are_shown(tmp_path):
    history = HistoryDatabase(tmp_path / "history.db", 60)
    ended = Notice("resolved", NOW, problem("a"), recovery="workers are back")
    flush = Notice("event", NOW - 300, replace(problem(), what="Redis was flushed"))
    history.record(NOW, {}, None, [flush, ended])
    root = render_page(HEALTHY, history)
    assert (
        "bull:a: Resolved: workers are back" in texts(root, ".//section[@id='ended']//summary")[0]
    )
    assert "5m ago: Redis was flushed" in texts(root, ".//header")[0]


@pytest.mark.parametrize(
    ("scale", "highest", "labels"),
    [
        (scales.COUNT_SCALE, 0, ["0", "1"]),
        (scales.COUNT_SCALE, 2_880, ["0", "1k", "2k", "3k"]),
        (scales.RATE_SCALE, 0.25, ["0", "0.1", "0.2", "0.3"]),
        (scales.DURATION_SCALE, 700, ["0", "5m", "10m", "15m"]),
        (scales.BYTES_SCALE, 2**28, ["0", "100 MiB", "200 MiB", "300 MiB"]),
    ],
)
def test_axis_ticks_are_round_numbers_and_cover_the_data(scale, highest, labels):
    ticks = scale.compute_ticks(highest)
    assert list(ticks.values()) == labels
    assert max(ticks) >= highest
