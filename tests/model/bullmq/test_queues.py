"""Telling BullMQ's queues from other keys."""

from base64 import b64encode

import pytest

from sturdis.model.bullmq import queues
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.replies import ErrorReply, Reply

pytestmark = pytest.mark.pure

WRONG = ErrorReply("WRONGTYPE Operation against a key holding the wrong kind of value")
MAILS = Queue("bull", "mails")


@pytest.mark.parametrize(
    ("key", "queue"),
    [
        (b"bull:mails:meta", MAILS),
        (b"bull:mails:id", MAILS),
        (b"{a}:b:mails:id", Queue("{a}:b", "mails")),
        (b"bull:mails:id-1", None),
        (b"bull:mails:metadata", None),
        (b"mails:meta", None),
        (b"meta", None),
        (b":mails:meta", Queue("", "mails")),
        (b"bull::meta", None),
        (b"bull:\xff:meta", None),
        (b"sturdis:verify:5f1c:probe:meta", None),
        (b"sturdis:verify", None),
    ],
)
def test_parses_queue_from_key(key, queue):
    assert queues.queue_from_key(key) == queue


def test_key_may_match_several_queues():
    assert list(queues.iter_candidate_queues(b"a:b:c:7", 2)) == [
        Queue("a", "b", 2),
        Queue("a:b", "c", 2),
    ]
    assert list(queues.iter_candidate_queues(b"a:\xff:c:7")) == []


def make_replies(**seen: Reply) -> list[Reply]:
    """Give the replies to the questions about a queue that has nothing but what is named."""
    nothing: dict[str, Reply] = {
        "meta": (None,) * 4,
        "paused_by_bull": None,
        "limited": None,
        "due": 0,
        "first": (),
        "counter": None,
        "events": 0,
        "active": 0,
        "completed": 0,
        "delayed": 0,
        "failed": 0,
        "paused": 0,
        "prioritized": 0,
        "waiting": 0,
        "waiting_children": 0,
        "wait_end": (),
        "paused_end": (),
    }
    assert len(nothing) == len(queues.build_snapshot_commands(MAILS, 0))
    return list((nothing | seen).values())


def make_snapshot(**seen: Reply) -> QueueSnapshot:
    return queues.parse_snapshot(MAILS, make_replies(**seen))


@pytest.mark.parametrize(
    ("meta", "is_bullmqs"),
    [
        ((b"bullmq:6.7.0", b"10000", None, None), True),
        ((None, b"10000", None, None), True),
        ((b"2.0", None, None, None), False),
        ((None, None, b"1", None), False),
        (WRONG, False),
    ],
)
def test_parses_bullmq_queue_settings(meta, is_bullmqs):
    assert make_snapshot(meta=meta).has_settings is is_bullmqs


def test_key_of_another_type_is_not_counted():
    counts = make_snapshot(waiting=2, active=WRONG, failed=WRONG, events=WRONG, due=WRONG).counts
    assert counts["waiting"] == 2
    assert counts.keys().isdisjoint({"active", "failed"})


def test_marker_is_not_a_job():
    idle = make_snapshot(waiting=1, wait_end=(b"0:1797508162983",))
    assert idle.counts["waiting"] == 0
    assert idle.next_jobs == ()
    busy = make_snapshot(waiting=3, wait_end=(b"7", b"0:0"), first=(b"9",))
    assert busy.counts["waiting"] == 2
    assert busy.next_jobs == ("7", "9")


def test_reports_leftovers_of_older_versions():
    seen = make_snapshot(paused=2, paused_by_bull=b"1", paused_end=(b"2", b"1"))
    assert seen.is_paused
    assert seen.next_jobs == ("1",)
    assert seen.older == (
        "2 jobs in the list of a paused queue (before BullMQ 6)",
        "paused by Bull 3",
    )


def test_queue_name_with_colon_matches_its_own_workers():
    """Bull and BullMQ 1 to 4 allow one; nothing in the keys says where the prefix ends."""
    queue = queues.queue_from_key(b"bull:a:b:meta")
    assert queue is not None
    assert queue.short_name == "bull:a:b"
    assert MAILS.short_name == "mails"
    assert queues.parse_queue_name(queue.short_name).base == queue.base
    assert f"bull:{b64encode(b'a:b').decode()}" in queue.worker_names
    assert f"bull:a:{b64encode(b'b').decode()}" in queue.worker_names
