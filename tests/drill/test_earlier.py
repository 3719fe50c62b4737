"""Runs and undo journals that an earlier release wrote are still read; `earlier/` holds them.

`run/` is a power cut under load. The two other files have each event and each step once.
"""

import json
from typing import get_args

import pytest
from msgspec.structs import replace

from sturdis.cli.drill import format_run
from sturdis.drill import events, run, undo
from sturdis.drill.report import StoredReason
from sturdis.drill.scenario import MetricExpectation, evaluate_metrics
from sturdis.model.report import Verdict
from tests.support.drill_runs import EARLIER

pytestmark = pytest.mark.pure


def test_reports_metrics_of_run_from_earlier_release():
    drill_report = run.report_drill(str(EARLIER / "run"))
    assert drill_report.run.verdict is Verdict.PASS
    assert drill_report.account
    assert len(drill_report.account.entries) == drill_report.run.figures["acknowledged"] == 27
    (lost,) = drill_report.lost
    assert lost.uuid == "29b7670e-dfb2-436c-aca1-ae955290f46a"
    assert lost.what == "pass: lost within 2s of power cut 1, before being fsynced"
    assert len(drill_report.doubled) == 2


def test_each_event_of_an_earlier_log_is_read():
    lines = (EARLIER / "events.jsonl").read_bytes().splitlines(keepends=True)
    read = [events.decode(line) for line in lines]
    assert {type(entry) for entry in read} == {*get_args(events.Event)}
    for event, line in zip(read, lines, strict=True):
        assert event
        assert json.loads(events.encode(event)).items() >= json.loads(line).items()


def test_each_step_of_an_earlier_journal_can_be_undone():
    journal = (EARLIER / "undo.jsonl").read_bytes()
    assert undo.find_damaged_lines(journal) == []
    assert {type(entry.step) for entry in undo.find_pending_steps(journal)} == {
        *get_args(undo.UndoStep)
    }


def test_passing_report_shows_losses_and_omits_expected_metrics():
    stored = run.report_drill(str(EARLIER / "run")).run
    (met,) = evaluate_metrics({"kills": 1}, {"kills": MetricExpectation(at_least=1)})
    stored = replace(stored, reasons=(*stored.reasons, StoredReason(*met, is_metric=True)))
    _head, *reasons = (line.strip() for line in format_run(stored).splitlines())
    assert reasons == [
        "Lost 1 of 27 jobs, which is within what this drill allows:",
        "- 1 acknowledged job LOST within 2 s of power cut 1, not fsynced",
    ]
