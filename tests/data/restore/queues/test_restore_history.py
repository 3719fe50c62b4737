"""The history of each job, read from the stream, agrees with a ledger of what really happened.

`Application` is a stand-in that emits the writes of BullMQ 6's scripts;
test_restore_queue.py runs the real ones.
"""

import random

import pytest

from sturdis.access.bullmq.export_format import JobLine, SchedulerLine
from sturdis.access.bullmq.rules import RestorePolicy
from sturdis.access.redis.client import encode_command
from sturdis.data.archive.layout import StreamSegment, StreamSegmentHeader
from sturdis.data.archive.stream.loss.deletions import DeletionDetector
from sturdis.data.archive.stream.parsing import (
    StreamCommand,
    WriteUnit,
    parse_commands,
    parse_units,
)
from sturdis.data.restore.queues.gap_verdicts import GapVerdict
from sturdis.data.restore.queues.history import QueueReplayState
from sturdis.data.restore.queues.lost_jobs import LostJobs
from sturdis.model.bullmq.queues import Queue
from tests.support.backup_calls import iter_events

pytestmark = pytest.mark.pure

BASE = "bull:mails"
PARTS = ("", ":logs", ":dependencies", ":processed", ":failed", ":unsuccessful")


def make_key(suffix):
    return f"{BASE}:{suffix}"


class Application:
    """Jobs are (id, timestamp); the timestamp is unique, and is the job's data too."""

    def __init__(self, seed):
        self.random = random.Random(seed)  # noqa: S311
        self.units = []
        self.accidents = []
        self.clock = self.counter = 0
        self.waiting = []
        self.active = []
        self.completed = []
        self.lost = {}
        self.removed = set()

    def emit(self, *unit):
        self.clock += 10_000
        encoded = [[str(word).encode() for word in command] for command in unit]
        writes = [(0, command[0], command) for command in encoded]
        self.units.append(WriteUnit("ab" * 20, len(self.units), self.clock, writes))

    def event(self, name, job=("",)):
        return "XADD", make_key("events"), "1-0", "event", name, "jobId", job[0]

    def delete(self, jobs):
        return [("DEL", *(make_key(job[0] + part) for part in PARTS)) for job in jobs]

    def put(self, job, *more, push="LPUSH"):
        self.waiting.insert(len(self.waiting) if push == "LPUSH" else 0, job)
        content = ("HMSET", make_key(job[0]), "data", job[1], "timestamp", job[1])
        self.emit(*more, content, (push, make_key("wait"), job[0]))

    def add(self):
        self.counter += 1
        job = (str(self.counter), self.clock)
        push = self.random.choice(["LPUSH"] * 3 + ["RPUSH"])
        self.put(job, ("INCR", make_key("id")), self.event("added", job), push=push)

    def start(self):
        if self.waiting:
            self.active.append(job := self.waiting.pop(0))
            move = ("RPOPLPUSH", make_key("wait"), make_key("active"))
            self.emit(move, ("HMSET", make_key(job[0]), "processedOn", self.clock))

    def finish(self):
        if self.active:
            job = self.active.pop(0)
            end = self.delete([job])
            if self.random.random() < 0.5:
                self.completed.append(job)
                end = [("ZADD", make_key("completed"), self.clock, job[0])]
            self.emit(("LREM", make_key("active"), -1, job[0]), *end, self.event("completed", job))

    def remove(self):
        if self.waiting:
            job = self.waiting.pop(self.random.randrange(len(self.waiting)))
            self.removed.add(job[1])
            self.emit(
                ("LREM", make_key("wait"), 1, job[0]), *self.delete([job]), self.event("removed")
            )

    def restore(self):
        """Another run puts a lost job back, under a new id, or under its own if that is free."""
        if waiting := [job for job, state in self.lost.items() if state == "waiting"]:
            del self.lost[job := self.random.choice(waiting)]
            own_id = job[0].partition("-")[0]
            used_ids = {other[0] for other in (*self.waiting, *self.active, *self.completed)}
            is_free = own_id not in used_ids and int(own_id) <= self.counter
            self.put((own_id if is_free else f"{own_id}-{job[1]}", job[1]))

    def lose(self, kind, **states):
        self.accidents.append(kind)
        for state, jobs in states.items():
            self.lost |= dict.fromkeys(jobs, state)
            jobs.clear()

    def drain(self):
        if self.waiting:
            self.emit(
                *self.delete(self.waiting), ("LTRIM", make_key("wait"), len(self.waiting), -1)
            )
            self.lose("drain", waiting=self.waiting)

    def clean(self):
        if self.completed:
            ids = [job[0] for job in self.completed]
            end = ("ZREM", make_key("completed"), *ids), self.event("cleaned")
            self.emit(*self.delete(self.completed), *end)
            self.lose("clean", completed=self.completed)

    def obliterate(self):
        self.emit(("HSET", make_key("meta"), "paused", 1), self.event("paused"))
        for job in (*self.active, *self.completed, *self.waiting):
            lock = [("DEL", make_key(f"{job[0]}:lock"))] if job in self.active else []
            self.emit(*lock, *self.delete([job]), ("LTRIM", make_key("wait"), 1, -1))
        self.emit(("DEL", *map(make_key, ("events", "delay", "id", "meta"))))
        self.lose_all("obliterate")

    def flush(self):
        self.emit(("FLUSHALL",))
        self.lose_all("flushall")

    def lose_all(self, kind):
        self.lose(kind, waiting=self.waiting, failed=self.active, completed=self.completed)
        self.counter = 0


def follow(stream, policy):
    history = QueueReplayState(undo_removals=policy.removed)
    detector = DeletionDetector([BASE.encode()])
    for unit in stream:
        writes = detector.group_by_queue(unit).get((0, BASE.encode()), [])
        match detector.find_deletions(unit):
            case [deletion]:
                history.apply_deletion(deletion.kind, writes, unit.time_ms)
            case []:
                history.write(writes)
    lost = LostJobs(Queue("bull", "mails"), history, policy)
    return history, [line for line in lost.iter_lines(None, "name") if isinstance(line, JobLine)]


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", [0, 100])
def test_restores_exactly_the_lost_jobs_in_their_last_state(first_seed):
    weights = {"add": 30, "start": 14, "finish": 12, "remove": 3, "restore": 6}
    weights |= {"drain": 1, "clean": 1, "obliterate": 1, "flush": 1}
    for seed in range(first_seed, first_seed + 100):
        app = Application(seed)
        for step in app.random.choices([*weights], [*weights.values()], k=120):
            getattr(app, step)()
        history, lines = follow(app.units, RestorePolicy())
        actual = sorted((int(line.fields["data"]), line.state) for line in lines)
        assert actual == sorted((job[1], state) for job, state in app.lost.items()), seed
        assert len({line.id for line in lines}) == len(lines), seed
        removed = {int(loss.job.timestamp) for loss in history.losses if loss.fate == "removed"}
        assert removed == app.removed, seed
        kinds = [event.kind for event in iter_events(app.units, DeletionDetector())]
        assert [kind for kind in kinds if kind != "remove"] == app.accidents, seed


def test_drained_jobs_return_in_their_order():
    app = Application(1)
    for _ in range(30):
        app.add()
    order = [job[0] for job in app.waiting]
    app.drain()
    _history, lines = follow(app.units, RestorePolicy())
    assert [(line.place, line.id) for line in lines] == [*zip(["", *order], order, strict=False)]


@pytest.mark.parametrize("include_removed", [False, True])
def test_job_that_is_cancelled_after_losing_its_list_counts_as_removed(include_removed):
    app = Application(1)
    app.add()
    app.emit(("DEL", make_key("wait")))
    app.emit(*app.delete(app.waiting), app.event("removed"))
    _history, lines = follow(app.units, RestorePolicy(removed=include_removed))
    assert len(lines) == include_removed


@pytest.mark.parametrize(("timestamp", "restored"), [(4, ["lost"]), (6, [])])
def test_lost_job_is_deduplicated_only_by_newer_job(timestamp, restored):
    app = Application(1)
    app.put(("lost", 5))
    app.emit(("HSET", make_key("lost"), "deid", "d"))
    app.drain()
    app.emit(("HSET", make_key("other"), "timestamp", timestamp, "deid", "d"))
    assert [line.id for line in follow(app.units, RestorePolicy())[1]] == restored


@pytest.mark.parametrize("has_advanced", [False, True])
def test_next_job_is_lost_in_a_gap_unless_its_scheduler_has_advanced(has_advanced):
    due = 1_900_000_000_000
    common = {"format": 2, "prefix": "bull", "queue": "mails", "fields": {"timestamp": "1"}}
    job = JobLine(**common, id=f"repeat:daily:{due}", state="delayed", place="1")
    before, after = (
        SchedulerLine(**common, kind="scheduler", id="daily", next=str(time_ms))
        for time_ms in (due, due + has_advanced)
    )
    history = QueueReplayState()
    history.load_export(enumerate([job, before]))
    history.resume(lambda: [(2, after)], 5, {job.id.encode(): GapVerdict("lost")}, went_back=True)
    assert history.has_losses is not has_advanced


def test_transaction_offsets_are_valid_restore_points():
    value = b"*1\r\n$4\r\nEXEC\r\n" * 2_000
    select = encode_command(("SELECT", 3))
    stream = [("PING",), ("SET", "a", value), ("MULTI",), ("SELECT", 1), ("DEL", "a"), ("EXEC",)]
    body = select + b"".join(map(encode_command, stream))
    head = StreamSegmentHeader(
        number=1,
        history="ab",
        start=500,
        end=500 + len(body) - len(select),
        db=1,
        time_ms=0,
        previous="",
        size=len(body),
    )
    actual = [
        (unit.offset, unit.writes[0][:2]) for unit in parse_units(StreamSegment(head, body, ""))
    ]
    writes = [write for write in parse_commands(body) if write.name in (b"SET", b"DEL")]
    assert actual == [(500 + write.start - len(select), (write.db, write.name)) for write in writes]


@pytest.mark.parametrize(
    ("command", "names_it"),
    [
        ("HSET bull:mails:25 name a", True),
        ("DEL bull:mails:24 bull:mails:25:logs", True),
        ("ZADD bull:mails:delayed 7 25", True),
        ("SREM bull:other:1:dependencies bull:mails:25", True),
        ("XADD bull:mails:events MAXLEN ~ 9 1-0 event added jobId 25", True),
        ("HSET bull:mails:26 data 14:25:03 delay 25", False),
        ("ZADD bull:mails:delayed 25 7", False),
        ("LTRIM bull:mails:wait 25 -1", False),
        ("RPUSH bull:mails:7:logs 25", False),
        ("XADD bull:mails:events 1-0 event progress jobId 7 data 25", False),
        ("HSET bull:mails:order:25 name a", False),
    ],
)
def test_matches_jobs_by_key_or_member_and_never_by_value(command, names_it):
    parsed = StreamCommand(0, 0, tuple(command.encode().split()))
    assert parsed.references_job(b"25", b"mails") is names_it


def test_jobs_inserted_by_priority_return_in_their_order():
    app = Application(1)
    for _ in range(3):
        app.add()
    for _ in range(40):
        job = (f"p{app.clock}", app.clock)
        index = app.random.randrange(len(app.waiting))
        insertion = ("LINSERT", make_key("wait"), "BEFORE", app.waiting[index][0], job[0])
        app.waiting.insert(index + 1, job)
        app.emit(("HMSET", make_key(job[0]), "timestamp", job[1]), insertion)
    order = [job[0] for job in app.waiting]
    app.flush()
    _history, lines = follow(app.units, RestorePolicy())
    assert [(line.place, line.id) for line in lines] == [*zip(["", *order], order, strict=False)]


def test_scheduler_named_like_a_queue_key_keeps_its_template_when_that_key_expires():
    app = Application(1)
    app.emit(
        ("ZADD", make_key("repeat"), 1_900_000_000_000, "stalled-check"),
        ("HMSET", make_key("repeat:stalled-check"), "pattern", "0 * * * *"),
    )
    app.emit(("DEL", make_key("stalled-check")))
    app.flush()
    history, _lines = follow(app.units, RestorePolicy())
    assert history.lost_schedulers[b"stalled-check"].fields == {"pattern": "0 * * * *"}
