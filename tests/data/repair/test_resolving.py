from dataclasses import replace

import pytest

from sturdis.data.repair import plan
from sturdis.data.repair.conflicts import ConflictResolutions, resolve_conflicts
from sturdis.data.shared import job_states
from sturdis.data.shared.job_states import (
    HASH_FIELDS,
    REMOVED_STATE,
    InferredJobState,
    JobIdentity,
    QueueJobs,
    QueueScan,
    infer_state_from_hash,
)
from sturdis.model.bullmq.keys import HighestJobIds
from sturdis.model.bullmq.queues import ID_COUNTER_MARGIN

pytestmark = pytest.mark.pure

BASE = b"bull:mails"
DELAYED = {"delay": b"5000", "opts": b'{"delay":5000}'}
BULL_DELAYED = DELAYED | {"opts": b'{"delay":5000,"timestamp":1000}'}
UNKNOWN = InferredJobState(job_states.UNKNOWN_STATE)


def make_queue(
    counter: int = 9, *, hashes: str = "", without: str = "", started: str = "", **states: str
) -> QueueJobs:
    """Give a queue; ids are one letter each, and states named with `_` for `-`."""
    ids = {part.replace("_", "-").encode(): _ids(letters) for part, letters in states.items()}
    known = frozenset(_ids(hashes)).union(*ids.values()) if hashes != "none" else frozenset()
    by_hash = dict.fromkeys(known, InferredJobState(b"active" if started else b"wait"))
    return QueueJobs(
        db=0,
        base=BASE,
        states=ids,
        hashes=known,
        without_data=frozenset(_ids(without)),
        by_hash=by_hash,
        counter=counter,
    )


def _ids(letters: str) -> tuple[bytes, ...]:
    return tuple(job_id.encode() for job_id in letters)


def resolve_queue(
    now: QueueJobs,
    last_seen: dict[str, InferredJobState] | None = None,
    before: QueueJobs | None = None,
    lost: bytes = b"",
) -> ConflictResolutions:
    known = {
        JobIdentity(0, BASE, job_id.encode()): where for job_id, where in (last_seen or {}).items()
    }
    earlier = QueueScan((before,), {0: 1}) if before else None
    named = {
        base: HighestJobIds.from_ids(ids)
        for base, ids in plan.extract_job_ids([lost], [BASE]).items()
    }
    return resolve_conflicts(earlier, QueueScan((now,), {0: 1}), known, named)


def format_commands(found: ConflictResolutions) -> list[str]:
    return [str(command).replace("bull:mails:", "") for command in found.commands]


def test_counter_is_raised_above_every_id_found():
    assert format_commands(resolve_queue(make_queue(5, wait="7"))) == [
        f"INCRBY id {ID_COUNTER_MARGIN + 2}"
    ]
    for lost in (b"XX$12\r\nbull:mails:40\r\nXX", b"bull:mails:40:lock", b'{"k":"bull:mails:40"}'):
        assert format_commands(resolve_queue(make_queue(5), lost=lost)) == [
            f"INCRBY id {ID_COUNTER_MARGIN + 35}"
        ]


@pytest.mark.parametrize(
    "lost",
    [
        b"$43\r\nbull:mails:366082767759454c8e61f2ab9d0c7713\r\n",
        b"bull:mails:3660827\0\0",
        b"bull:mails:366082",
        b"bull:others:40\r\n",
        b"bull:mails:40-x\r\n",
    ],
)
def test_partial_id_does_not_raise_the_counter(lost):
    assert resolve_queue(make_queue(5), lost=lost) == resolve_queue(make_queue(5))


def test_implausible_id_is_reported_and_ignored():
    below = 10**13 - 1
    beyond = 10**13
    high = QueueJobs(
        db=0,
        base=BASE,
        states={},
        hashes=frozenset((b"%d" % beyond,)),
        without_data=frozenset(),
        by_hash={},
        counter=5,
    )
    for resolution in (
        resolve_queue(make_queue(5), lost=b"bull:mails:%d\r\n" % beyond),
        resolve_queue(high, before=high),
    ):
        assert format_commands(resolution) == [f"INCRBY id {ID_COUNTER_MARGIN}"]
        (message,) = resolution.undecided
        assert message.startswith(
            f"bull:mails: the ID counter is not raised above job ID {beyond},"
        )
    resolution = resolve_queue(make_queue(5), lost=b"bull:mails:%d\r\n" % below)
    assert format_commands(resolution) == [f"INCRBY id {below - 5 + ID_COUNTER_MARGIN}"]
    assert resolution.undecided == ()


def test_job_in_two_states_gets_state_of_last_transaction():
    resolution = resolve_queue(make_queue(wait="a", active="a"), {"a": InferredJobState(b"wait")})
    assert format_commands(resolution)[:-1] == ["LREM active 1 a"]


def test_job_in_two_states_defaults_to_the_later_state():
    assert format_commands(resolve_queue(make_queue(wait="a", completed="a")))[:-1] == [
        "LREM wait 1 a"
    ]


@pytest.mark.parametrize("finished", ["completed", "failed"])
@pytest.mark.parametrize("pending", ["wait", "active", "delayed"])
@pytest.mark.parametrize("last_state", [b"wait", b"active", b"delayed"])
def test_finished_job_stays_finished(finished, pending, last_state):
    resolution = resolve_queue(
        make_queue(**{finished: "a", pending: "a"}), {"a": InferredJobState(last_state, b"7")}
    )
    removal = "ZREM delayed a" if pending == "delayed" else f"LREM {pending} 1 a"
    assert format_commands(resolution)[:-1] == [removal]
    assert resolution.undecided[0].startswith(f"bull:mails:a: the job stays in {finished}")


def test_removes_duplicate_list_entry():
    assert format_commands(resolve_queue(make_queue(wait="aba")))[:-1] == ["LREM wait 1 a"]


def test_job_moves_to_the_state_of_its_last_unit():
    resolution = resolve_queue(make_queue(wait="a"), {"a": InferredJobState(b"delayed", b"77")})
    assert format_commands(resolution)[:-1] == ["LREM wait 1 a", "ZADD delayed 77 a"]


def test_job_that_waits_in_a_paused_queue_stays_there():
    assert (
        format_commands(resolve_queue(make_queue(paused="a"), {"a": InferredJobState(b"wait")}))[
            :-1
        ]
        == []
    )


def test_job_that_was_removed_leaves_its_state():
    resolution = resolve_queue(make_queue(completed="a"), {"a": InferredJobState(REMOVED_STATE)})
    assert format_commands(resolution)[:-1] == ["ZREM completed a"]


def test_removes_id_without_a_hash():
    assert format_commands(resolve_queue(make_queue(hashes="none", wait="ab")))[:-1] == [
        "LREM wait 1 a",
        "LREM wait 1 b",
    ]


def test_marker_is_not_a_job():
    now = QueueJobs(
        db=0,
        base=BASE,
        states={b"wait": (b"0:0",)},
        hashes=frozenset(),
        without_data=frozenset(),
        by_hash={},
        counter=9,
    )
    assert format_commands(resolve_queue(now))[:-1] == []


def test_job_without_payload_reaches_no_worker():
    resolution = resolve_queue(make_queue(wait="a", without="a"))
    assert format_commands(resolution)[:-1] == ["LREM wait 1 a"]
    assert resolution.undecided == ("bull:mails:a: the job's data was lost",)


def test_unstarted_orphan_becomes_waiting():
    assert format_commands(resolve_queue(make_queue(hashes="a")))[:-1] == ["LPUSH wait a"]


def test_orphan_that_was_seen_active_becomes_active():
    assert format_commands(resolve_queue(make_queue(hashes="a", started="a")))[:-1] == [
        "LPUSH active a"
    ]


@pytest.mark.parametrize(
    ("fields", "options", "state"),
    [
        (DELAYED, {}, UNKNOWN),
        (BULL_DELAYED, {"has_bullmq_keys": True}, UNKNOWN),
        (BULL_DELAYED, {}, InferredJobState(b"delayed", b"%d" % (6000 << 12))),
        (BULL_DELAYED | {"delay": b"7000"}, {}, UNKNOWN),
        (BULL_DELAYED, {"has_finished_children": True}, UNKNOWN),
        ({}, {"is_rate_limited": True}, UNKNOWN),
        ({}, {"waits": True, "event": "waiting"}, UNKNOWN),
        ({"gid": b"7"}, {}, UNKNOWN),
        ({"priority": b"0.5"}, {"has_priorities": True}, (b"prioritized", b"2147483648")),
        ({"priority": b"3"}, {}, InferredJobState(b"wait")),
        (
            {"priority": b"3"},
            {"has_priorities": True},
            InferredJobState(b"prioritized", b"12884901888"),
        ),
        ({"processedOn": b"9"}, {}, UNKNOWN),
        ({"processedOn": b"9"}, {"waits": True}, UNKNOWN),
        ({"processedOn": b"9"}, {"event": "active"}, InferredJobState(b"active")),
        ({"processedOn": b"9"}, {"event": "waiting"}, InferredJobState(b"wait")),
        ({"processedOn": b"9"}, {"event": "7000"}, (b"delayed", b"%d" % (7000 << 12))),
        ({}, {"waits": True}, InferredJobState(b"waiting-children", b"1000")),
        ({"processedOn": b"9", "finishedOn": b"10"}, {}, InferredJobState(b"failed", b"10")),
        ({"finishedOn": b"10", "returnvalue": b"0"}, {}, InferredJobState(b"completed", b"10")),
    ],
)
def test_infers_state_from_the_job_hash(fields, options, state):
    known = {b"timestamp": b"1000", **{name.encode(): value for name, value in fields.items()}}
    values = [known.get(name) for name in HASH_FIELDS]
    assert (
        infer_state_from_hash(values, **{"waits": False, "has_priorities": False, **options})
        == state
    )


def test_ignores_job_orphaned_before_the_damage():
    assert (
        format_commands(resolve_queue(make_queue(hashes="a"), before=make_queue(hashes="a")))[:-1]
        == []
    )


@pytest.mark.parametrize("job_id", [b"7", b"repeat:tick:1700000000000", b"order:7:wait"])
def test_tracks_jobs_with_any_id(job_id):
    key = BASE + b":" + job_id
    job = JobIdentity(0, BASE, job_id)
    fetched = [(b"SET", key + b":lock", b"token"), (b"HSET", key, b"processedOn", b"5")]
    assert dict(job_states.infer_job_states(0, fetched))[job].state == b"active"
    deleted = dict(job_states.infer_job_states(0, [(b"DEL", key, key + b":logs", BASE + b":meta")]))
    assert {
        deleted_job: last.state for deleted_job, last in deleted.items() if deleted_job.base == BASE
    } == {job: b""}


def test_orphan_joins_the_paused_list():
    queue = replace(make_queue(hashes="1"), waiting_list=b"paused")
    assert "LPUSH paused 1" in format_commands(resolve_queue(queue))


@pytest.mark.parametrize(("source", "target"), [("wait", "paused"), ("paused", "wait")])
def test_moves_all_waiting_jobs_to_the_list_that_matches_the_pause_flag(source, target):
    queue = make_queue(completed="3", **{source: "123", target: "4"})
    commands = format_commands(resolve_queue(replace(queue, waiting_list=target.encode())))
    assert commands.count(f"RPOPLPUSH {source} {target}") == 2
