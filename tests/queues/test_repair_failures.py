"""Whichever command of a repair or of its undo fails, no job is torn, and the undo still works."""

import contextlib
from collections import Counter
from itertools import count

import pytest
from msgspec.structs import replace

from sturdis.access.redis.masters import Masters
from sturdis.errors import TargetError
from sturdis.queues.check import run as check
from sturdis.queues.repair import plan as repair_plan
from sturdis.queues.repair.plan import RepairChoices
from sturdis.queues.repair.run import repair
from sturdis.queues.undo_file import UndoFile
from tests.support import empty_server
from tests.support.failing_link import FailingConnection
from tests.support.queue_exports import dump_exported_keys
from tests.support.queue_repairs import QUICK, add, undo

pytestmark = pytest.mark.tier("embedded")

started = empty_server.started
conn = empty_server.conn

DUE = 1_700_000_000_000


def add_stuck_parent(conn):
    add(
        conn, "child", "failed", timestamp=1, finishedOn=2, failedReason="x", parentKey="bull:q:job"
    )
    add(conn, "job", "waiting-children", timestamp=1, deid="user")
    conn.call("SADD", "bull:q:job:dependencies", "bull:q:child")
    conn.call("SET", "bull:q:de:user", "job")


def add_lost_job(conn):
    add(conn, "job", state="", timestamp=1, priority=3)
    conn.call("RPUSH", "bull:q:job:logs", "line")


def add_dead_scheduler(conn):
    add(conn, 1, timestamp=1)
    conn.call("ZADD", "bull:q:repeat", DUE, "tick")
    conn.call("HSET", "bull:q:repeat:tick", "name", "tick", "every", 1_000, "ic", 2)


SCENES = {
    "release": (add_stuck_parent, RepairChoices(stuck_parents="release")),
    "fail": (add_stuck_parent, RepairChoices(stuck_parents="fail")),
    "requeue": (add_lost_job, RepairChoices("requeue")),
    "drop": (add_lost_job, RepairChoices("drop")),
    "restart": (add_dead_scheduler, RepairChoices(dead_schedulers="restart")),
    "unschedule": (add_dead_scheduler, RepairChoices(dead_schedulers="remove")),
}


def outline(conn):
    """Return which keys exist, the entries of each state, and which jobs have finished."""
    keys = dump_exported_keys(conn)
    keys.pop(b"bull:q:de:user", None)  # it goes last; a check finds one that is left
    entries = Counter()
    for key, value in keys.items():
        if isinstance(value, dict):
            entries[key, b"finishedOn" in value] += 1
        elif isinstance(value, tuple):  # members and scores
            entries.update((key, member) for member in value[::2])
        elif not isinstance(value, bytes):
            entries.update((key, member) for member in value)
    return entries


def iter_failing_connections(conn, fault):
    """Yield a link that fails at the first command of a script, then at the second, and so on."""
    for command_number in count(1):
        conn.call("DEL", "reached")
        with FailingConnection(conn.address.port, fault, command_number) as failing:
            yield failing
        if not conn.call("DEL", "reached"):
            assert command_number > 5
            return


def snapshot(conn):
    """Return a function that resets the server to what it has now."""
    dumps = [("RESTORE", key, 0, conn.call("DUMP", key)) for key in conn.call("KEYS", "*")]
    return lambda: conn.call_all([("FLUSHALL",), *dumps])


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["refused", "full", "broken"])
@pytest.mark.parametrize("scene", SCENES)
@pytest.mark.each_value
def test_fix_and_undo_are_atomic(conn, tmp_path, scene, fault):
    fill, choices = SCENES[scene]
    fill(conn)
    reset = snapshot(conn)
    before = dump_exported_keys(conn)
    outlines = [outline(conn)]

    def require_whole():
        # A script that is broken off cannot take anything back; only the undo helps then.
        assert fault == "broken" or outline(conn) in outlines

    def require_undone(file):
        if file.exists():
            undo(conn, file)
        assert {
            key: value for key, value in dump_exported_keys(conn).items() if key != b"reached"
        } == before

    with check.open_check_session(conn, QUICK) as checked:
        plan = repair_plan.plan_repair(checked.report.problems, choices)
        with UndoFile(complete_export := tmp_path / "whole", db=0, reason="repair") as export:
            assert [outcome.fixed for outcome in repair(checked, plan, export)] == [1]
        outlines.append(outline(conn))
        reset_repaired = snapshot(conn)
        for number, failing in enumerate(iter_failing_connections(conn, fault)):
            reset()
            with (
                Masters(failing) as masters,
                UndoFile(file := tmp_path / str(number), db=0, reason="repair") as export,
                contextlib.suppress(TargetError),
            ):
                repair(replace(checked, masters=masters), plan, export)
            require_whole()
            require_undone(file)
    for failing in (
        iter_failing_connections(conn, fault) if scene != "drop" else ()
    ):  # that is a restore
        reset_repaired()
        with contextlib.suppress(TargetError):
            undo(failing, complete_export)
        require_whole()
        require_undone(complete_export)
