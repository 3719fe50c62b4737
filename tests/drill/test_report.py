"""Tests that every format of a run's report matches the ledger."""

import re
from html.parser import HTMLParser
from xml.etree import ElementTree as ET

import pytest
from hypothesis import given

from sturdis.cli import drill_report as report_screen
from sturdis.drill import report as drill_report
from sturdis.drill import report_html
from sturdis.drill.events import (
    AddAcknowledged,
    AddOutcomeUnknown,
    AddRejected,
    JobProcessed,
    PhaseEvent,
    PhaseName,
)
from sturdis.drill.ledger import JobOutcome
from sturdis.drill.report import DrillOptions, DrillReport, StoredReason, StoredRun
from sturdis.model.report import Verdict
from tests.support import drills

pytestmark = pytest.mark.pure

NASTY = "</style><script>alert(1)</script> & \x1b[2J \x00 ]]>"

RUN = StoredRun(
    drill=NASTY,
    hypothesis="nothing is lost <b>",
    fault="kill",
    undo="started & served",
    seed=1,
    rounds=1,
    choices=DrillOptions(server=NASTY),
    server="valkey 9.1.2",
    began=0,
    ended=2000,
    reasons=(StoredReason(Verdict.FAIL, NASTY), StoredReason(Verdict.PASS, "good")),
    figures={"kills": 1.0, "unseen": None},
    lock_duration=1000,
    stalled_interval=500,
)


def build_report(*parts) -> DrillReport:
    drill = drills.make_drill(*parts)
    return drill_report.build_report(RUN, drill.events, drill.survey, "/runs/x")


def build_sample_report() -> DrillReport:
    return build_report(
        PhaseEvent(0, PhaseName.STEADY, 0, 90),
        *drills.acknowledged("fine", 50),
        drills.started("fine", 60),
        drills.done("fine", 70),
        *drills.killed(1, 1000),
        PhaseEvent(1000, PhaseName.FAULT, 1, 1010),
        *drills.acknowledged("lost", 950),
        *drills.acknowledged("twice", 150),
        drills.started("twice", 160),
        drills.started("twice", 1300, starts=2),
        drills.done("twice", 1310, starts=2),
        AddOutcomeUnknown(999, "x", "gone"),
        AddRejected(1001, "y", "LOADING"),
    )


def test_lists_lost_and_duplicated_jobs_with_cause():
    report = build_sample_report()
    assert [job.uuid for job in report.lost] == ["lost"]
    assert report.lost[0].what.startswith("fail: lost before kill 1, although no fsync")
    assert [(job.uuid, job.what) for job in report.doubled] == [("twice", "1 caused by redelivery")]


def test_timeline_uses_100_ms_buckets():
    report = build_sample_report()
    assert [bucket.acknowledged for bucket in report.buckets[:10]] == [1, 1, 0, 0, 0, 0, 0, 0, 0, 1]
    assert report.buckets[9].in_doubt == 1
    assert report.buckets[10].refused == 1
    assert report.buckets[13].done == 1


@pytest.mark.slow
@given(drills.drills)
def test_timeline_counts_each_event_once(drill):
    report = drill_report.build_report(RUN, drill.events, drill.survey, "/runs/x")
    assert report.account
    assert sum(bucket.acknowledged for bucket in report.buckets) == len(report.account.entries)
    for name, kind in (
        ("done", JobProcessed),
        ("refused", AddRejected),
        ("in_doubt", AddOutcomeUnknown),
    ):
        happened = {event for event in drill.events if isinstance(event, kind)}
        assert sum(getattr(bucket, name) for bucket in report.buckets) == len(happened)
    lost = {entry.uuid for entry in report.account.filter_by_outcome(JobOutcome.LOST)}
    assert {job.uuid for job in report.lost if ": lost " in job.what} == lost


class Strict(HTMLParser):
    """Takes a page apart as a browser does, and keeps what would fetch or run something."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[str] = []
        self.active: list[str] = []

    def handle_starttag(self, tag, attrs):
        self.seen.append(tag)
        risky = {"src", "href", "srcset", "action", "data"}
        self.active += [
            f"{tag} {name}" for name, _ in attrs if name in risky or name.startswith("on")
        ]
        if tag in {"script", "link", "iframe", "img", "object", "base"}:
            self.active.append(tag)


def parse_table_rows(page: str, identity: str) -> list[list[str]]:
    root = ET.fromstring(page.removeprefix("<!DOCTYPE html>"))  # noqa: S314  our own
    (table,) = (element for element in root.iter("table") if element.get("id") == identity)
    return [["".join(cell.itertext()) for cell in row] for row in table.iter("tr")][1:]


def test_page_is_self_contained_without_scripts():
    page = report_html.render_page(build_sample_report())
    ET.fromstring(page.removeprefix("<!DOCTYPE html>"))  # noqa: S314  our own
    strict = Strict()
    strict.feed(page)
    assert strict.active == []
    assert "svg" in strict.seen
    assert not re.findall(r"url\(|@import|https?://(?!www\.w3\.org/2000/svg)", page)


def test_page_numbers_match_the_ledger():
    report = build_sample_report()
    assert report.account
    page = report_html.render_page(report)
    assert parse_table_rows(page, "seconds") == [
        ["0.0", "3", "1", "0", "1"],
        ["1.0", "0", "1", "1", "0"],
    ]
    assert [row[0] for row in parse_table_rows(page, "lost")] == ["lost"]
    assert [row[0] for row in parse_table_rows(page, "doubled")] == ["twice"]
    assert parse_table_rows(page, "figures") == [["kills", "1"], ["unseen", "not measured"]]
    assert "3 acknowledged" in page


def test_chart_has_one_point_per_time_bucket():
    report = build_sample_report()
    page = report_html.render_page(report)
    (points,) = re.findall(r'<polyline class="acknowledged" points="([^"]*)"', page)
    heights = [float(point.split(",")[1]) for point in points.split()][::2]
    assert len(heights) == len(report.buckets)
    busy = [height < max(heights) for height in heights]
    assert busy == [bool(bucket.acknowledged) for bucket in report.buckets]


def test_chart_shades_and_labels_each_phase():
    page = report_html.render_page(build_sample_report())
    assert "<title>steady: 90ms</title>" in page
    assert "<title>fault 1: 10ms</title>" in page


def test_text_report_has_the_same_results_and_a_rerun_command():
    report = build_sample_report()
    text = "\n".join(report_screen.format_report_lines(report))
    assert re.search(r"Lost or unprocessed jobs\nJOB .*\nlost ", text)
    assert re.search(r"Duplicated jobs\nJOB .*\ntwice ", text)
    assert "\n  sturdis drill run" in text
    values = drill_report.report_to_dict(report)
    assert values["buckets"][9]["in_doubt"] == 1  # type: ignore[index]


def test_run_without_load_is_reported_too():
    events = (PhaseEvent(5, PhaseName.FAULT, 1, 9),)
    report = drill_report.build_report(RUN, events, None, "/runs/x")
    assert report.account is None
    assert any(
        "kills 1, unseen not measured" in line for line in report_screen.format_report_lines(report)
    )
    assert "<h2>Lost or unprocessed jobs: 0</h2>" in report_html.render_page(report)


def test_acknowledgement_that_was_written_twice_counts_once():
    job = drills.acknowledged("a", 50)
    report = build_report(*job, AddAcknowledged(80, "a", "1"), drills.done("a"))
    assert sum(bucket.acknowledged for bucket in report.buckets) == 1
