"""Tests the lost-job rules with every combination of inputs."""

from itertools import product
from typing import get_args

import pytest

from sturdis.access.bullmq.rules import (
    RESTORABLE_DECISIONS,
    MissingJobFacts,
    RestoreDecision,
    RestorePolicy,
    classify_missing_job,
)

pytestmark = pytest.mark.pure

EXPLANATIONS = [
    None,
    *(fate for fate in get_args(RestoreDecision) if fate not in RESTORABLE_DECISIONS),
]
KNOWN = [MissingJobFacts(*fields) for fields in product(EXPLANATIONS, *[(False, True)] * 4)]
POLICIES = [RestorePolicy(*flags) for flags in product((False, True), repeat=3)]


def test_never_restores_existing_jobs_or_jobs_from_another_loss():
    for knowledge, policy in product(KNOWN, POLICIES):
        if knowledge.explained in ("present", "back", "later", "restored_before"):
            assert classify_missing_job(knowledge, policy) == knowledge.explained


def test_default_restores_only_certainly_lost_jobs_as_they_were():
    plain = [
        knowledge
        for knowledge in KNOWN
        if classify_missing_job(knowledge, RestorePolicy()) == "lost"
        and not knowledge.drives_scheduler
    ]
    assert plain == [MissingJobFacts()]


def test_options_never_restore_fewer_jobs_than_the_default():
    for knowledge, policy in product(KNOWN, POLICIES):
        assert (
            classify_missing_job(knowledge, policy) in RESTORABLE_DECISIONS
            or classify_missing_job(knowledge, RestorePolicy()) not in RESTORABLE_DECISIONS
        )


def test_scheduler_job_is_restored_as_runnable():
    for explained, policy in product((None, "ran", "expired", "removed"), POLICIES):
        knowledge = MissingJobFacts(explained, was_running=True, drives_scheduler=True)
        assert classify_missing_job(knowledge, policy) in ("lost", "unknown")
