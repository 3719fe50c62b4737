"""The rules about lost jobs, over everything that a source can know."""

from itertools import product
from typing import get_args

import pytest

from sturdis.jobs.rules import RESTORED, Fate, Knowledge, Policy, fate_of

pytestmark = pytest.mark.pure

EXPLANATIONS = [None, *(one for one in get_args(Fate) if one not in RESTORED)]
KNOWN = [Knowledge(*one) for one in product(EXPLANATIONS, *[(False, True)] * 4)]
POLICIES = [Policy(*one) for one in product((False, True), repeat=3)]


def test_no_choice_returns_a_job_that_is_there_or_that_another_accident_took():
    for known, policy in product(KNOWN, POLICIES):
        if known.explained in ("present", "back", "later", "restored_before"):
            assert fate_of(known, policy) == known.explained


def test_by_default_a_job_returns_as_it_was_only_if_nothing_speaks_against_it():
    plain = [one for one in KNOWN if fate_of(one, Policy()) == "lost" and not one.drives_scheduler]
    assert plain == [Knowledge()]


def test_a_choice_never_keeps_back_a_job_that_returns_without_it():
    for known, policy in product(KNOWN, POLICIES):
        assert fate_of(known, policy) in RESTORED or fate_of(known, Policy()) not in RESTORED


def test_the_job_that_drives_a_scheduler_returns_to_run():
    for explained, policy in product((None, "ran", "expired", "removed"), POLICIES):
        known = Knowledge(explained, was_running=True, drives_scheduler=True)
        assert fate_of(known, policy) in ("lost", "unknown")
