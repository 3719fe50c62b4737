"""The profile equals a generated queue's own record, and no rate finding hides another."""

import json
import random
import re

import pytest
from msgspec.structs import replace

from sturdis.health.doctor import compare
from sturdis.health.doctor.compare import JobGroup
from sturdis.health.doctor.facts import QueueSamples
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory, SampledJob
from sturdis.health.doctor.profile import COMPLETED, FAILED, RETRIED
from sturdis.health.doctor.rules.queues import vitals
from sturdis.model.bullmq import expectations
from sturdis.model.bullmq.applications import FailedResults
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.queues import Queue
from tests.documents import ROOT
from tests.support.live_facts import (
    HEALTHY_SAMPLE,
    IDLE,
    WORKER,
    get_diagnosis_ids,
    get_only_diagnosis,
    make_running_server,
    queue,
)

pytestmark = pytest.mark.pure

seeds = pytest.mark.parametrize("seed", range(20))

MEDUSA = Queue("RedisEventBusService", "events-queue")


def generate_failures(seed):
    """Return whether each job failed, oldest first."""
    rng = random.Random(seed)  # noqa: S311  no secret
    share = rng.choice((0.05, 0.3, 0.9))
    return [True, *(rng.random() < share for _ in range(rng.randint(20, 300)))]


def build_events(failures):
    for job, has_failed in enumerate(failures, start=1):
        age = len(failures) - job + 1
        yield HistoryEvent(age + 0.5, "waiting", str(job))
        yield HistoryEvent(age + 0.25, "active", str(job))
        yield HistoryEvent(age, "failed" if has_failed else "completed", str(job))


def build_bull_queue(failures, **options):
    """Return a Bull queue that has removed its completed jobs."""
    failed = [
        SampledJob(str(job), finished=len(failures) - job + 1, error="no", is_kept=False, **options)
        for job, has_failed in enumerate(failures, start=1)
        if has_failed
    ]
    sample = replace(HEALTHY_SAMPLE, counts={"failed": len(failed)}, counter=len(failures))
    return QueueSamples(sample, sample, history=RecentQueueHistory(failed=failed[::-1]))


def list_failures(profile):
    return [attempt.outcome == FAILED for attempt in reversed(profile.outcomes)]


@seeds
def test_events_give_the_outcomes_and_times(seed):
    failures = generate_failures(seed)
    (samples,) = queue(HEALTHY_SAMPLE, history=RecentQueueHistory([*build_events(failures)]))
    profile = samples.profile

    assert list_failures(profile) == failures
    assert profile.count(COMPLETED) == failures.count(False)
    assert {*profile.waits} == {*profile.runs} == {0.25}


@seeds
def test_gaps_in_bull_ids_count_as_removed_jobs(seed):
    failures = generate_failures(seed)
    assert list_failures(build_bull_queue(failures).profile) == failures


@pytest.mark.parametrize("option", ["has_custom_id", "drops_failure"])
def test_rate_without_a_denominator_is_unknown(option):
    samples = build_bull_queue([True] * 30 + [False] * 30, **{option: True})
    assert samples.profile.count(FAILED) is None
    assert "jobs.failing" not in get_diagnosis_ids(make_running_server(queues=[samples]))


@pytest.mark.parametrize("state", ["active", "delayed"])
def test_unread_jobs_do_not_count_as_completed(state):
    samples = build_bull_queue([True] * 30 + [False] * 300)
    after = replace(samples.after, counts={**samples.after.counts, state: 200})
    assert replace(samples, after=after).profile.count(COMPLETED) is None


@pytest.mark.parametrize(("last_completion", "is_reported"), [(100, True), (1, False)])
def test_streak_of_retries_is_reported_without_a_rate(last_completion, is_reported):
    retry = {"error": "no", "attempts": 1, "due": 3600, "drops_failure": True}
    history = RecentQueueHistory(
        delayed=[SampledJob(str(n), started=n, **retry) for n in range(1, 21)],
        completed=[SampledJob("99", finished=last_completion)],
    )
    sample = replace(HEALTHY_SAMPLE, counts={"delayed": 50, "completed": 1}, counter=100)
    samples = QueueSamples(sample, sample, history=history)
    server = make_running_server(queues=[samples], clients=[WORKER])

    assert samples.profile.outcomes is None
    assert ("jobs.retrying" in get_diagnosis_ids(server)) == is_reported


def test_retries_of_removed_jobs_are_unknown():
    kinds = ("active", "delayed", "waiting", "active", "completed")
    events = [HistoryEvent(9 - n, kind, "1") for n, kind in enumerate(kinds)]
    (samples,) = queue(HEALTHY_SAMPLE, history=RecentQueueHistory(events))
    assert (samples.profile.count(COMPLETED), samples.profile.count(RETRIED)) == (1, None)


def test_jobs_from_a_fast_clock_have_not_waited():
    history = RecentQueueHistory(waiting=[SampledJob("1", added=-60)], waiting_ages=[-60, -70])
    sample = replace(HEALTHY_SAMPLE, counts={"waiting": 30})
    profile = QueueSamples(sample, sample, history=history, seconds=2).profile
    assert (profile.oldest_wait, profile.flow.arriving) == (0, 0)


def test_reused_id_does_not_inherit_an_earlier_wait():
    events = [HistoryEvent(3000, "waiting", "a", "delayed"), HistoryEvent(1, "waiting", "a")]
    assert RecentQueueHistory(events, waiting=[SampledJob("a", added=1)]).waits == {"a": 1}


@seeds
def test_outage_is_reported_whatever_came_before(seed):
    failures = [*generate_failures(seed), *[False] * 200, *[True] * 8]
    (samples,) = queue(HEALTHY_SAMPLE, history=RecentQueueHistory([*build_events(failures)]))
    for sample in (samples, build_bull_queue(failures)):
        server = make_running_server(queues=[sample], clients=[WORKER])
        assert "jobs.failing" in get_diagnosis_ids(server)


@pytest.mark.parametrize(
    ("arrivals", "title"),
    [
        ([300] * 900, None),
        ([300 - n / 30 for n in range(900)], None),
        ([age for age in (300, 210, 120, 30) for _ in range(400)], "the backlog is growing"),
        ([*range(300)], "the backlog is not shrinking"),
    ],
    ids=["import", "slow import", "batches", "steady"],
)
def test_backlog_is_a_finding_if_it_will_not_clear(arrivals, title):
    events = [HistoryEvent(age, "waiting", f"new-{n}") for n, age in enumerate(arrivals)]
    events += [HistoryEvent(age, "active", f"old-{age}") for age in range(300)]
    history = RecentQueueHistory(
        sorted(events, key=lambda event: -event.age), waiting=[SampledJob("7", added=300)]
    )
    before = replace(HEALTHY_SAMPLE, counts={"waiting": 600, "active": 1})
    samples = queue(before, replace(before, next_jobs=("8",)), history=history, seconds=2)
    server = make_running_server(queues=samples, clients=[WORKER])

    assert get_diagnosis_ids(server) == ["queue.backlog"] * bool(title)
    assert title is None or get_only_diagnosis(server).title == title


def test_young_backlog_that_grows_in_batches_needs_attention():
    events = [HistoryEvent(age, "waiting", f"{age}-{n}") for age in (40, 10) for n in range(80)]
    events += [HistoryEvent(age, "active", f"old-{age}") for age in range(40)]
    history = RecentQueueHistory(
        sorted(events, key=lambda event: -event.age), waiting=[SampledJob("7", added=40)]
    )
    before = replace(HEALTHY_SAMPLE, counts={"waiting": 120, "active": 1})
    samples = queue(before, replace(before, next_jobs=("8",)), history=history, seconds=2)
    activity = make_running_server(queues=samples, clients=[WORKER]).activity

    assert [concern.status for concern in vitals.iter_queue_concerns(activity)] == ["backlog"]


def generate_jobs(rng, count, **data):
    def generate_fields():
        values = {"tenant": f"secret-{rng.randint(1, 6)}", "order": rng.random(), **data}
        values = {name: value for name, value in values.items() if value is not None}
        name, worker = rng.choice((b"mail", b"sms")), rng.choice((b"a", b"b", b"c"))
        return {b"name": name, b"pb": worker, b"opts": b"{}", b"data": json.dumps(values).encode()}

    return {str(rng.random()): compare.extract_traits(generate_fields()) for _ in range(count)}


def compare_generated(seed, **data):
    rng = random.Random(seed)  # noqa: S311  no secret
    failed = JobGroup("failed", generate_jobs(rng, rng.randint(20, 100), **data))
    return compare.compare(failed, JobGroup("completed", generate_jobs(rng, 100)))


@seeds
def test_random_split_has_no_difference(seed):
    (line,) = compare_generated(seed)
    assert line.startswith("no difference from completed jobs was found")


@seeds
@pytest.mark.parametrize(
    ("tenant", "text"),
    [
        ("secret-7", "share one value of data.tenant"),
        (None, "lack data.tenant"),
        (7, "have a number as data.tenant"),
    ],
)
def test_names_a_difference_in_the_data_without_its_value(seed, tenant, text):
    lines = compare_generated(seed, tenant=tenant)
    assert lines[0].startswith(f"failed jobs {text}")
    assert "secret" not in " ".join(lines)


@pytest.mark.parametrize(
    ("data", "other_data"),
    [
        ({"to": {"secret": 1}}, {"to": {"other": 1}}),
        ({"to": {"secret@example.com": 1}}, {"to": {"secret@example.com": 2}}),
        ({"secret-7": 1}, {}),
    ],
)
def test_hides_keys_that_may_be_data(data, other_data):
    rng = random.Random(1)  # noqa: S311  no secret
    failed = JobGroup("failed", generate_jobs(rng, 50, **data))
    lines = compare.compare(failed, JobGroup("completed", generate_jobs(rng, 50, **other_data)))
    assert "a field in data" in lines[0]
    assert "secret" not in " ".join(lines)


@pytest.mark.parametrize(
    ("name", "rules", "result", "has_failed"),
    [
        (MEDUSA, [], b"[null,{}]", True),
        (MEDUSA, [], b'[{"__isMedusaError":true}]', True),
        (MEDUSA, [], b'[{"id":1},{}]', True),
        (MEDUSA, [], b'[{"message":"no","name":"TypeError"}]', True),
        (MEDUSA, [], b'[{"message":"sent"}]', False),
        (MEDUSA, [], b'[null,{"id":"order_1"}]', False),
        (Queue("bull", "mails"), [], b"[{}]", False),
        (Queue("bull", "mails"), ['mails:failedResult="sent":false'], b'{"sent":false}', True),
        (Queue("bull", "mails"), ['sms:failedResult="sent":false'], b'{"sent":false}', False),
    ],
)
def test_result_that_means_failure_counts_as_a_failure(name, rules, result, has_failed):
    expected = expectations.parse(rules).for_queue(name)
    events = [HistoryEvent(20 - n, "completed", str(n), result=result) for n in range(20)]
    sample = replace(HEALTHY_SAMPLE, queue=name)
    samples = QueueSamples(sample, sample, history=RecentQueueHistory(events), expected=expected)
    event = Event("1-0", "completed", b"1", {b"returnvalue": result})

    assert samples.profile.count(FAILED) == 20 * has_failed
    results = FailedResults.for_queue(name, expected.failed_results)
    assert (results.apply(event).kind == "failed") == has_failed


def test_unconfirmed_cause_has_a_link_and_the_observed_addresses():
    addresses = ["10.0.0.1", "10.0.0.2"]
    server = make_running_server(queues=queue(IDLE), clients=[WORKER], host_addresses=addresses)
    finding = get_only_diagnosis(server)

    assert [cause.is_link for cause in finding.explanation.causes] == [True]
    assert finding.explanation.to_dict()["causes"] == []
    assert "several addresses (10.0.0.1, 10.0.0.2)" in finding.seen
    assert "findings.md#workersidle" in finding.why
    assert len(finding.steps) == 1


def test_manual_has_the_known_causes_of_every_unconfirmed_finding():
    sources = (ROOT / "src/sturdis/health/doctor/rules").rglob("*.py")
    text = "".join(path.read_text() for path in sources)
    calls = re.findall(r'id="([\w.]+)"(?:(?!id="|\ndef ).)*causes=UNCONFIRMED', text, re.DOTALL)
    headings = re.findall(r"^### `([\w.]+)`", (ROOT / "docs/findings.md").read_text(), re.MULTILINE)

    assert calls
    assert {*calls} <= {*headings}
