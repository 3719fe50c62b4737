"""The compact set of a loss's jobs that need no restore."""

import random

import pytest

from sturdis.data.archive.exports.settled import SettledJobs
from sturdis.model import formats
from sturdis.model.bullmq.queues import Queue

MAILS = Queue("bull", "mails")


@pytest.mark.parametrize("seed", range(20))
def test_stored_set_has_exactly_its_numbers(seed):
    generator = random.Random(seed)  # noqa: S311  not secret
    numbers = sorted(generator.sample(range(50), generator.randrange(51)))
    stored = formats.encode(SettledJobs.from_numbers(MAILS, numbers))
    jobs = formats.decode(stored, SettledJobs)
    assert [number for number in range(60) if number in jobs] == numbers
    assert bool(jobs) == bool(numbers)


def test_consecutive_numbers_take_constant_space():
    assert SettledJobs.from_numbers(MAILS, range(5, 100_000)).bounds == (5, 100_000)
