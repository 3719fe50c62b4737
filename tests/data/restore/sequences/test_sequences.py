"""A few sequences of losses. `make bench ARGS=sequences` runs 150 of each mode and library."""

import pytest

from tests.data.restore.sequences import trial
from tests.data.restore.sequences.verdict import FAULTS, Facts, judge
from tests.data.restore.sequences.views import ViewedTrial

BULL = pytest.mark.tier("older-bullmq")


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize(
    ("mode", "library", "seed"),
    [
        ("exports", "bullmq", 1001),
        ("exports", "bullmq", 1007),
        ("exports", "bullmq", 1008),
        ("exports", "bullmq", 1010),
        ("exports", "bullmq", 1011),
        ("exports", "bullmq", 1016),
        pytest.param("exports", "bull", 1006, marks=BULL),
        ("stream", "bullmq", 1002),
        ("stream", "bullmq", 1008),
    ],
)
@pytest.mark.every_other
def test_no_job_runs_twice_without_a_warning_or_is_missing_unlisted(mode, library, seed, tmp_path):
    verdict, counts = trial.run(mode, library, seed, tmp_path)

    assert not verdict.keys() & {*FAULTS}, f"see transcript.log and ledger.jsonl in {tmp_path}"
    assert counts["restores"] >= 2


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("mode", ["exports", "stream"])
@pytest.mark.every_other
def test_all_views_of_a_loss_agree_with_each_other_and_the_application(mode, tmp_path):
    verdict, counts = trial.run(mode, "bullmq", 1023, tmp_path, ViewedTrial)

    assert not verdict.keys() & {*FAULTS}
    assert min(counts["open losses compared"], counts["closed losses compared"]) >= 2


@pytest.mark.pure
def test_verdict_finds_a_repeat_and_a_loss_unless_sturdis_has_named_them():
    job = {"queue": "emails", "id": "1", "sent": 1, "time": 2}
    run = {"event": "ran", "uid": "twice", "queue": "emails", "isConfirmed": True}
    events = [
        *({"event": "added", "uid": uid, **job} for uid in ("twice", "never")),
        *({**run, "fetched": time, "time": time + 1} for time in (10, 20)),
    ]

    silent = judge(events, Facts(stored={"twice", "never"}))
    assert (silent["silent repeats"], silent["silent losses"]) == (["twice"], ["never"])
    named = judge(events, Facts({"never"}, warnings=[("emails", 15)], listed={("emails", "1")}))
    assert (named["warned repeats"], named["listed losses"]) == (["twice"], ["never"])
    assert not named.keys() & {"silent repeats", "silent losses"}
