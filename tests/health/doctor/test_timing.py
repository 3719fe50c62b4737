"""One run of doctor gives the right answer despite latency, pauses and slow restarts."""

import random
import time

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.facts import ClosedConnection, StuckQueueTimes
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory
from sturdis.health.doctor.rules.clients import crashes
from sturdis.health.doctor.rules.queues import timeline
from tests.support.examining import SETTINGS, diagnose_target
from tests.support.live_facts import HEALTHY_SAMPLE, IDLE, WORKER, make_running_server, queue
from tests.support.queue_samples import add_queue
from tests.support.servers import LOOPBACK, TcpProxy, start_server


class DistantRoute(TcpProxy):
    """A stand-in for a network with a round trip of 40 ms."""

    def asks(self, _sent):
        time.sleep(0.04)


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_every_queue_of_a_small_server_is_checked_over_a_network(tmp_path):
    names = {f"queue-{number}" for number in range(14)}
    with start_server(tmp_path, *SETTINGS) as server, DistantRoute(server.port) as route:
        for name in names:
            add_queue(server, name)
            server.call("LPUSH", f"bull:{name}:wait", "job-without-a-hash")
        result = diagnose_target(f"redis://{LOOPBACK}:{route.port}")
    assert {finding.queue for finding in result.found if finding.id == "jobs.missing"} == names


@pytest.mark.pure
@pytest.mark.parametrize("paused_losses", range(6))
def test_event_loop_is_suspected_only_if_most_locks_were_lost_in_a_pause(paused_losses):
    is_paused = [number < paused_losses for number in range(5)]
    rng = random.Random(paused_losses)  # noqa: S311
    for _order in range(10):
        rng.shuffle(is_paused)
        events = []
        for number, has_pause in enumerate(is_paused):
            start = 500 - 100 * number
            events.append(HistoryEvent(start, "active", str(number)))
            if not has_pause:
                events += (
                    HistoryEvent(start - second, "completed", "other") for second in range(1, 60)
                )
            events.append(HistoryEvent(start - 60, "stalled", str(number)))
        samples = queue(HEALTHY_SAMPLE, history=RecentQueueHistory(events))
        activity = make_running_server(queues=samples, clients=[replace(WORKER, age=900)]).activity
        assert timeline.has_steady_completions(samples[0], activity) == (paused_losses < 3)


@pytest.mark.pure
@pytest.mark.parametrize(
    ("exits", "polled_seconds", "keeps_polling"),
    [(0, 5, True), (0, 7, False), (1, 7, True), (1, 16, False), (2, 5, False)],
)
def test_doctor_waits_longer_for_a_restart_once_a_worker_has_exited(
    exits, polled_seconds, keeps_polling
):
    departures = [ClosedConnection(WORKER, 4, 3), ClosedConnection(WORKER, 2, 1)][:exits]
    samples = queue(IDLE, standstill=StuckQueueTimes(60, checked=5))
    activity = make_running_server(queues=samples, clients=[], departures=departures).activity
    assert crashes.needs_more_time(activity, polled_seconds) == keeps_polling


@pytest.mark.pure
def test_restarts_are_a_crash_loop_only_if_the_same_job_has_no_lock_in_both_samples():
    rng = random.Random(1)  # noqa: S311  no secret
    departures = [ClosedConnection(WORKER, 4, 3), ClosedConnection(WORKER, 2, 1)]
    for _case in range(50):
        earlier_ids, later_ids = (
            frozenset(rng.sample("123456", rng.randrange(4))) for _ in range(2)
        )
        samples = queue(
            replace(IDLE, active=earlier_ids, unlocked=earlier_ids),
            replace(IDLE, active=later_ids, unlocked=later_ids, next_jobs=("8",)),
        )
        activity = make_running_server(queues=samples, departures=departures).activity
        assert crashes.is_crash_looping(samples[0], activity) == bool(earlier_ids & later_ids)
