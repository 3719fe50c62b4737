"""Repeated full resyncs back off."""

import random

import pytest
from msgspec.structs import replace

from sturdis.data.archive.process import resyncs
from sturdis.data.archive.process.resyncs import FIRST_DELAY_SECONDS, ResyncHistory

pytestmark = pytest.mark.pure

NOW = 10**12


@pytest.mark.parametrize("seed", range(10))
def test_crash_loop_forks_at_most_14_times_in_an_hour(seed):
    generator = random.Random(seed)  # noqa: S311
    info = {"master_replid": "a"}
    history = ResyncHistory()
    forks = 0
    for now_ms in range(NOW, NOW + 3_600_000, generator.randint(500, 30_000)):
        if not resyncs.compute_delay(history, info, now_ms, FIRST_DELAY_SECONDS):
            forks += 1
            history = resyncs.add_request(history, info, now_ms)
            history = replace(history, replication_id=generator.choice(["", "a"]))
    assert 8 <= forks <= 14


@pytest.mark.parametrize(("stored_id", "is_delayed"), [("old", False), ("", True)])
def test_server_restart_resets_resync_backoff_after_successful_snapshot(stored_id, is_delayed):
    history = ResyncHistory(count=5, requested_ms=NOW, replication_id=stored_id)
    delay = resyncs.compute_delay(history, {"master_replid": "new"}, NOW, FIRST_DELAY_SECONDS)
    assert bool(delay) == is_delayed


def test_clock_that_was_ahead_does_not_block_the_backup():
    history = ResyncHistory(count=5, requested_ms=2 * NOW)
    assert resyncs.compute_delay(history, {}, NOW, FIRST_DELAY_SECONDS) == 0
