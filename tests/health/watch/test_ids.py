"""The warning for a misspelled `--ignore`."""

import re

import pytest

from sturdis.health.watch.alerting.ids import check_rule_ids, check_rule_queues
from sturdis.model.bullmq.queues import Queue
from tests.tiers import ROOT

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    ("page", "section"), [("findings.md", "What it finds"), ("watch-reference.md", "IDs")]
)
def test_every_documented_id_is_known(page, section):
    text = (ROOT / "docs" / page).read_text().partition(f"## {section}\n")[2].partition("\n## ")[0]
    ids = re.findall(r"`([a-z][a-z_.]+)`", " ".join(re.findall(r"(?m)^\| (`[^|]+)\|", text)))
    assert len(ids) > 5
    assert list(check_rule_ids(ids)) == []


def test_misspelled_id_gets_a_suggestion_and_a_pattern_none():
    (warning,) = check_rule_ids(
        ["worker.none:mails", "workers.*", "unseen.archive", "persistence.appendonly"]
    )
    assert (
        warning == '--ignore worker.none:mails matches no finding ID; did you mean "workers.none"?'
    )


def test_misspelled_queue_gets_a_suggestion():
    rules = ["workers.none:mials", "workers.none:bull:mails", "jobs.lost:m*", "archive"]
    (warning,) = check_rule_queues(rules, [Queue("bull", "mails")])
    assert warning.endswith('matches no existing queue; did you mean "mails"?')
