"""Tests that docs/drill-record.md is current and that results survive a crash."""

import msgspec
import pytest
from bench.durability import page, plan, results
from bench.durability.results import Batch

from sturdis.model.report import Verdict
from tests.data.repair import record as repair_record
from tests.data.repair import table

KILLS = Batch("kill-9", "redis 7.0.15", 1, 50, Verdict.PASS, 1000, 0, 0, 0, 0)


def test_page_matches_the_record():
    written = page.PAGE.read_text()
    assert page.render(written, results.read()) == written


def test_repair_table_matches_the_record():
    lines = table.decode(repair_record.RESULTS_FILE.read_bytes())
    assert "\n".join(table.format_page_summary(lines)) in page.PAGE.read_text()


def test_page_without_its_markers_is_rejected():
    with pytest.raises(ValueError, match="record:begin"):
        page.render("# Nothing\n", [KILLS])


def test_text_outside_the_markers_is_kept():
    written = page.PAGE.read_text()
    empty = page.render(written, [])
    assert page.render(empty, results.read()) == written
    assert [line for line in empty.splitlines() if line.startswith("#")] == [
        line for line in written.splitlines() if line.startswith("#")
    ]


def test_failed_batch_is_shown_with_its_reason():
    bad = msgspec.structs.replace(
        KILLS, seed=2, verdict=Verdict.FAIL, reasons=("1 acknowledged job LOST",)
    )
    markdown = page.render(page.PAGE.read_text(), [KILLS, bad])
    assert "- fail: kill-9 on redis 7.0.15, seed 2: 1 acknowledged job LOST" in markdown
    assert "| kill-9 | 100 | 2,000 | 0 |" in markdown


def test_batch_is_appended_intact_after_a_torn_line(tmp_path):
    path = tmp_path / "results.jsonl"
    results.append(KILLS, path)
    content = path.read_bytes()
    path.write_bytes(content + content[: len(content) // 2])
    later = msgspec.structs.replace(KILLS, seed=2)
    results.append(later, path)
    assert results.read(path) == [KILLS, later]


def test_only_removed_batches_are_rerun(tmp_path):
    path = tmp_path / "results.jsonl"
    later = msgspec.structs.replace(KILLS, seed=2)
    results.append(KILLS, path)
    results.append(later, path)
    results.remove_batches({KILLS.key}, path)
    assert results.read(path) == [later]


def test_there_is_no_record_before_the_first_batch(tmp_path):
    assert results.read(tmp_path / "none.jsonl") == []


def test_record_has_1000_kills_and_300_power_cuts():
    assert {many.drill: many.rounds * many.batches for many in plan.RECORD} == {
        "kill-9": 1000,
        "power-cut": 300,
    }
