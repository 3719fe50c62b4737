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
link = empty_server.link

DUE = 1_700_000_000_000


def add_stuck_parent(link):
    add(
        link, "child", "failed", timestamp=1, finishedOn=2, failedReason="x", parentKey="bull:q:job"
    )
    add(link, "job", "waiting-children", timestamp=1, deid="user")
    link.call("SADD", "bull:q:job:dependencies", "bull:q:child")
    link.call("SET", "bull:q:de:user", "job")


def add_lost_job(link):
    add(link, "job", state="", timestamp=1, priority=3)
    link.call("RPUSH", "bull:q:job:logs", "line")


def add_dead_scheduler(link):
    add(link, 1, timestamp=1)
    link.call("ZADD", "bull:q:repeat", DUE, "tick")
    link.call("HSET", "bull:q:repeat:tick", "name", "tick", "every", 1_000, "ic", 2)


SCENES = {
    "release": (add_stuck_parent, RepairChoices(stuck_parents="release")),
    "fail": (add_stuck_parent, RepairChoices(stuck_parents="fail")),
    "requeue": (add_lost_job, RepairChoices("requeue")),
    "drop": (add_lost_job, RepairChoices("drop")),
    "restart": (add_dead_scheduler, RepairChoices(dead_schedulers="restart")),
    "unschedule": (add_dead_scheduler, RepairChoices(dead_schedulers="remove")),
}


def outline(link):
    """Return which keys exist, the entries of each state, and which jobs have finished."""
    keys = dump_exported_keys(link)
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


def iter_failing_connections(link, fault):
    """Yield a link that fails at the first command of a script, then at the second, and so on."""
    for command_number in count(1):
        link.call("DEL", "reached")
        with FailingConnection(link.address.port, fault, command_number) as failing:
            yield failing
        if not link.call("DEL", "reached"):
            assert command_number > 5
            return


def snapshot(link):
    """Return a function that resets the server to what it has now."""
    dumps = [("RESTORE", key, 0, link.call("DUMP", key)) for key in link.call("KEYS", "*")]
    return lambda: link.call_all([("FLUSHALL",), *dumps])


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["refused", "full", "broken"])
@pytest.mark.parametrize("scene", SCENES)
def test_fix_and_undo_are_atomic(link, tmp_path, scene, fault):
    fill, choices = SCENES[scene]
    fill(link)
    reset = snapshot(link)
    before = dump_exported_keys(link)
    outlines = [outline(link)]

    def require_whole():
        # A script that is broken off cannot take anything back; only the undo helps then.
        assert fault == "broken" or outline(link) in outlines

    def require_undone(file):
        if file.exists():
            undo(link, file)
        assert {
            key: value for key, value in dump_exported_keys(link).items() if key != b"reached"
        } == before

    with check.open_check_session(link, QUICK) as checked:
        plan = repair_plan.plan_repair(checked.report.problems, choices)
        with UndoFile(complete_export := tmp_path / "whole", db=0, reason="repair") as export:
            assert [outcome.fixed for outcome in repair(checked, plan, export)] == [1]
        outlines.append(outline(link))
        reset_repaired = snapshot(link)
        for number, failing in enumerate(iter_failing_connections(link, fault)):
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
        iter_failing_connections(link, fault) if scene != "drop" else ()
    ):  # that is a restore
        reset_repaired()
        with contextlib.suppress(TargetError):
            undo(failing, complete_export)
        require_whole()
        require_undone(complete_export)
