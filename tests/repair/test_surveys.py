import pytest

from sturdis.repair.jobs import QueueJobs, QueueSurvey

pytestmark = pytest.mark.pure

BASE = b"bull:mails"


def survey(*ids: bytes, counter: int = 7) -> QueueSurvey:
    queue = QueueJobs(0, BASE, {b"wait": ids}, frozenset(ids), frozenset(), {}, counter)
    return QueueSurvey((queue,), {0: 1})


def test_a_job_that_is_in_one_state_is_no_sign_of_damage():
    assert list(survey(b"7", b"6").doubled()) == []
    assert list(survey(b"90001", counter=1).doubled()) == [], "an id of its own"


def test_an_id_that_would_be_given_again_is_named():
    assert list(survey(b"7", b"8").taken()) == ["the next new job would overwrite bull:mails:8"]
    assert list(survey(b"7", b"90001").taken()) == []


def test_a_job_that_is_twice_in_its_queue_is_one():
    assert list(survey(b"7", b"7").doubled()) == ["bull:mails:7 (wait, wait)"]
