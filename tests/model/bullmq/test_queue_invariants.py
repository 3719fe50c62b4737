"""Unit tests for the rules of `queues check`."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.model.bullmq.invariants import JobFacts, JobFields, diagnose_job
from sturdis.model.bullmq.problems import ProblemKind, QueueProblem
from sturdis.model.bullmq.queues import Queue
from sturdis.model.bullmq.schedulers import (
    ScheduledJob,
    Scheduler,
    diagnose_scheduler,
    find_duplicates,
)
from sturdis.queues.repair.plan import RepairChoices, plan_repair

pytestmark = pytest.mark.pure

QUEUE = Queue("bull", "mails")
DELETED = (
    ProblemKind.FINISHED_ORPHAN,
    ProblemKind.REMNANT,
    ProblemKind.JOB_PARTS,
    ProblemKind.JOB_MISSING,
    ProblemKind.DANGLING,
)

facts = st.builds(
    JobFacts,
    fields=st.builds(JobFields, finishedOn=st.sampled_from([None, b"5"])),
    states=st.lists(st.sampled_from(["waiting", "active", "completed"]), max_size=2).map(tuple),
    is_job=st.booleans(),
    names=st.frozensets(st.sampled_from([b"progress", b"data", b"color"])),
    parts=st.sampled_from([(), ("logs",)]),
    is_claimed=st.booleans(),
    are_lists_known=st.booleans(),
    displaced_to=st.sampled_from([None, QUEUE]),
)


@pytest.mark.slow
@settings(derandomize=True, max_examples=300)
@given(facts)
def test_runnable_or_unknown_keys_are_not_leaks(job):
    if diagnose_job(job) in DELETED:
        assert not job.is_job or (job.fields.finishedOn and not job.states)
        assert job.is_job or b"color" not in job.names
        assert not (job.displaced_to if job.states else job.is_claimed)


@pytest.mark.parametrize(
    ("member", "shown", "end_ms"),
    [
        (b"__default__:::10000", "__default__ (every 10s)", 0),
        (b"sync::::5000", "sync (every 5s)", 0),
        (b"sync:a:b:99::5000", "sync (every 5s)", 99),
        (b"sync:::Europe/Berlin:0 3 * * *", "sync (0 3 * * * Europe/Berlin)", 0),
        (b"sync:id:99::*/5 * * * *", "sync (*/5 * * * *)", 99),
    ],
)
def test_legacy_repeatable_is_read_from_its_key(member, shown, end_ms):
    scheduler = Scheduler.from_hash(member, 1, {})
    assert str(scheduler) == shown
    assert scheduler.end_ms == end_ms
    assert scheduler.has_template is False


def test_limit_of_a_legacy_repeatable_is_read_from_its_last_job():
    scheduler = Scheduler.from_hash(b"sync::::5000", 1, {})
    for count, expected in ((3, None), (2, ProblemKind.SCHEDULER_DEAD)):
        last = ScheduledJob(
            b"", is_finished=True, options=b'{"repeat":{"limit":3,"count":%d}}' % count
        )
        assert diagnose_scheduler(scheduler, last, 10**6) is expected


def test_repeatables_are_similar_only_with_the_same_data():
    members = {b"a::::0 3 * * *": b"1", b"a::::0 4 * * *": b"1", b"a::::0 5 * * *": b"2"}
    running = [
        (Scheduler.from_hash(m, 1, {}), ScheduledJob(m, data=data)) for m, data in members.items()
    ]
    kinds = {scheduler.pattern: kind for scheduler, kind in find_duplicates(running)}
    assert kinds == dict.fromkeys([b"0 3 * * *", b"0 4 * * *"], ProblemKind.SCHEDULER_SIMILAR)


NIGHTLY = {b"name": b"sync", b"pattern": b"0 3 * * *"}
UUIDS = [b"0b7f6c1e-2d4a-4c58-9e3b-00000000000%d" % number for number in (1, 2)]


def make_upserted_scheduler(name: bytes) -> tuple[Scheduler, ScheduledJob]:
    return Scheduler.from_hash(name, 1, NIGHTLY | {b"ic": b"1"}), ScheduledJob(name)


def make_bull_repeatable(key: bytes) -> tuple[Scheduler, ScheduledJob]:
    return Scheduler.from_hash(key, 1, {}), ScheduledJob(key)


def make_hashed_repeatable(digit: bytes, job_id: bytes = b"") -> tuple[Scheduler, ScheduledJob]:
    options = b'{"repeat":{"jobId":"%s"}}' % job_id if job_id else b"{}"
    return Scheduler.from_hash(digit * 32, 1, NIGHTLY), ScheduledJob(digit, options=options)


@pytest.mark.parametrize(
    ("running", "kind"),
    [
        ([make_upserted_scheduler(b"acme"), make_upserted_scheduler(b"globex")], None),
        ([make_upserted_scheduler(b"tenant-1"), make_upserted_scheduler(b"tenant-2")], None),
        (
            [
                make_bull_repeatable(b"sync:acme:::0 3 * * *"),
                make_bull_repeatable(b"sync:globex:::0 3 * * *"),
            ],
            None,
        ),
        (
            [
                make_bull_repeatable(b"sync:acme:::0 3 * * *"),
                make_bull_repeatable(b"sync:globex:::0 4 * * *"),
            ],
            None,
        ),
        ([make_hashed_repeatable(b"a", b"acme"), make_hashed_repeatable(b"b", b"globex")], None),
        (
            [make_hashed_repeatable(b"a"), make_hashed_repeatable(b"b")],
            ProblemKind.SCHEDULER_DUPLICATE,
        ),
        (
            [make_hashed_repeatable(b"a"), make_upserted_scheduler(b"nightly")],
            ProblemKind.SCHEDULER_DUPLICATE,
        ),
        (
            [
                make_upserted_scheduler(b"s-1790000000000"),
                make_upserted_scheduler(b"s-1790000360000"),
            ],
            ProblemKind.SCHEDULER_DUPLICATE,
        ),
        ([*map(make_upserted_scheduler, UUIDS)], ProblemKind.SCHEDULER_RANDOM_IDS),
        (
            [
                make_bull_repeatable(b"sync:acme:::0 3 * * *"),
                make_bull_repeatable(b"sync:acme:::0 4 * * *"),
            ],
            ProblemKind.SCHEDULER_SIMILAR,
        ),
    ],
)
def test_custom_id_distinguishes_schedulers(running, kind):
    assert [actual for _scheduler, actual in find_duplicates(running)] == (
        [kind] * 2 if kind else []
    )


@pytest.mark.parametrize("kind", ProblemKind)
def test_each_suggested_repair_has_a_step_and_unread_queues_have_none(kind):
    problem = QueueProblem(kind, QUEUE, 2, ("7",), related=QUEUE)
    assert not {"|", "{"} & {*problem.summary}
    for args, _note in problem.fixes:
        if args[1:2] == ("repair",) and kind is not ProblemKind.QUEUE_REMAINS:
            option, value = (*args[3:], True, True)[:2]
            choices = (
                RepairChoices(**{option[2:].replace("-", "_"): value})
                if args[3:]
                else RepairChoices()
            )
            assert len(plan_repair([problem], choices).steps) == 1
            assert not plan_repair([problem], choices, partial=[QUEUE]).steps
