"""The rules that tell a restored job that has run from one that was deleted again."""

import random

import pytest
from msgspec.structs import replace

from sturdis.data.archive.exports.records import ServerCounters
from sturdis.data.archive.records.losses import summarize_events_since
from sturdis.data.archive.stream.loss.repeat_deletions import DeletionEvidence, RestorePlacement
from sturdis.data.restore.queues.flush_baseline import FlushBaseline

TIMESTAMP = 1_700_000_000_000


NEW_JOB_EVENTS = {
    "none": ([], []),
    "drained": ([b"added"], []),
    "completed": ([b"added", b"completed"], []),
    "retried": ([b"added", b"failed", b"completed", b"removed"], []),
    "waiting": ([b"added"], []),
    "completed later": ([b"added"], [b"completed", b"removed"]),
}
"""The events of a new job that has taken a lost job's ID, before and after the restore."""


@pytest.mark.parametrize("seed", range(20))
def test_missing_job_was_deleted_only_if_it_has_not_ended(seed):
    choices = random.Random(seed)  # noqa: S311
    before, after, marks, has_ended = [], [], [], {}
    for job in (b"%d" % number for number in range(1, 30)):
        fate = choices.choice([*NEW_JOB_EVENTS])
        before += [(kind, job) for kind in NEW_JOB_EVENTS[fate][0]]
        after += [(kind, job) for kind in NEW_JOB_EVENTS[fate][1]]
        restored_id = job
        if fate in ("waiting", "completed later"):
            restored_id = b"%b-%d" % (job, TIMESTAMP)
            marks.append((b"renamed %b@%d@file" % (job, TIMESTAMP), b"yes"))
        has_ended[job] = choices.random() < 0.5
        after += [(choices.choice([b"completed", b"removed"]), restored_id)] * has_ended[job]
    marks.append((b"after %d-%d@file" % (TIMESTAMP, len(before)), b"yes"))
    entries = [
        ((TIMESTAMP, place), {b"event": kind, b"jobId": job})
        for place, (kind, job) in enumerate(before + after, start=1)
    ]
    evidence = DeletionEvidence(
        events=summarize_events_since((), entries, is_untrimmed=True),
        placement=RestorePlacement.parse(marks),
        keeps_events=True,
        has_counter_fallen=False,
    )
    without_placement = replace(evidence, placement=RestorePlacement())
    for job, is_ended in has_ended.items():
        assert evidence.was_deleted(job, TIMESTAMP) != is_ended
        assert not (is_ended and without_placement.was_deleted(job, TIMESTAMP))


@pytest.mark.parametrize(
    ("now", "may_lack_flush"),
    [
        (ServerCounters(flushes=2, total_commands=500), False),
        (ServerCounters(flushes=2), False),
        (ServerCounters(flushes=3, total_commands=500), True),
        (ServerCounters(flushes=1, total_commands=500), True),
        (ServerCounters(flushes=2, total_commands=50), True),
        (ServerCounters(total_commands=500), True),
    ],
)
def test_only_an_unchanged_flush_count_rules_out_a_flush(now, may_lack_flush):
    assert FlushBaseline(counted=2, total_commands=100).may_lack_flush(now) == may_lack_flush
