"""Checks and repairs of busy, healthy queues, which must find nothing and change nothing."""

import contextlib
import subprocess
from pathlib import Path

from sturdis.queues.check import run as check
from sturdis.queues.repair import plan as repair_plan
from sturdis.queues.repair.run import repair
from sturdis.queues.undo_file import UndoFile
from tests import tiers

PACKAGES = ("bull", "bullmq-4", "bullmq-5", "bullmq")
EVERY_FIX = repair_plan.RepairChoices("drop", "fail", "remove", "move", abandoned=True)
QUEUES_PER_LOAD = 3


def collect_false_alarms(conn, runs, folder, packages=PACKAGES):
    """Check and repair `runs` times under the healthy.mjs load; return the problems found."""
    script = Path(__file__).with_suffix(".mjs")
    alarms = []
    with contextlib.ExitStack() as stack:
        loads = []
        for package in packages:
            command = [tiers.program("node"), script, str(conn.address.port), package]
            loads.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)))
            stack.callback(loads[-1].kill)
        assert [load.stdout.readline() for load in loads] == [b"busy\n"] * len(loads)
        for run in range(runs):
            with (
                check.open_check_session(conn) as checked,
                UndoFile(folder / f"repair-{run}") as export,
            ):
                report = checked.report
                repair(checked, repair_plan.plan_repair(report.problems, EVERY_FIX), export)
            assert len(report.queues) == QUEUES_PER_LOAD * len(loads), report.queues
            alarms += report.problems
        assert all(load.poll() is None for load in loads)
    assert not [*folder.glob("repair-*")] or alarms
    return alarms
