import pytest

from sturdis.data.shared.job_states import QueueJobs, QueueScan

pytestmark = pytest.mark.pure

BASE = b"bull:mails"


def make_scan(*ids: bytes, counter: int = 7) -> QueueScan:
    queue = QueueJobs(
        db=0,
        base=BASE,
        states={b"wait": ids},
        hashes=frozenset(ids),
        without_data=frozenset(),
        by_hash={},
        counter=counter,
    )
    return QueueScan((queue,), {0: 1})


def test_job_in_one_state_is_not_damage():
    assert list(make_scan(b"7", b"6").describe_duplicates()) == []
    assert list(make_scan(b"90001", counter=1).describe_duplicates()) == [], "an id of its own"


def test_reports_id_that_would_be_reused():
    assert list(make_scan(b"7", b"8").describe_id_collisions()) == [
        "the next job to be added would overwrite bull:mails:8"
    ]
    assert list(make_scan(b"7", b"90001").describe_id_collisions()) == []


def test_duplicate_list_entry_counts_as_one_job():
    assert list(make_scan(b"7", b"7").describe_duplicates()) == ["bull:mails:7 (wait, wait)"]
