"""Tests the lost-job rules with every combination of inputs."""

from itertools import product
from typing import get_args

import pytest

from sturdis.access.bullmq.rules import RESTORED, Fate, Knowledge, Policy, fate_of

pytestmark = pytest.mark.pure

EXPLANATIONS = [None, *(fate for fate in get_args(Fate) if fate not in RESTORED)]
KNOWN = [Knowledge(*fields) for fields in product(EXPLANATIONS, *[(False, True)] * 4)]
POLICIES = [Policy(*flags) for flags in product((False, True), repeat=3)]


def test_never_restores_existing_jobs_or_those_of_another_accident():
    for knowledge, policy in product(KNOWN, POLICIES):
        if knowledge.explained in ("present", "back", "later", "restored_before"):
            assert fate_of(knowledge, policy) == knowledge.explained


def test_default_restores_only_jobs_without_doubt_unchanged():
    plain = [
        knowledge
        for knowledge in KNOWN
        if fate_of(knowledge, Policy()) == "lost" and not knowledge.drives_scheduler
    ]
    assert plain == [Knowledge()]


def test_options_never_restore_fewer_jobs_than_the_default():
    for knowledge, policy in product(KNOWN, POLICIES):
        assert (
            fate_of(knowledge, policy) in RESTORED or fate_of(knowledge, Policy()) not in RESTORED
        )


def test_scheduler_job_is_restored_as_runnable():
    for explained, policy in product((None, "ran", "expired", "removed"), POLICIES):
        knowledge = Knowledge(explained, was_running=True, drives_scheduler=True)
        assert fate_of(knowledge, policy) in ("lost", "unknown")
