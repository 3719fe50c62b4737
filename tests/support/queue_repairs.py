"""Damages, checks and repairs queues on a real server."""

import json
import subprocess

from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.local.clock import now_ms
from sturdis.queues import restore
from sturdis.queues.check import run as check
from sturdis.queues.check.database import CheckBudget
from sturdis.queues.repair import plan as repair_plan
from sturdis.queues.repair.plan import RepairChoices
from sturdis.queues.repair.run import repair
from sturdis.queues.undo_file import UndoFile
from tests import tiers
from tests.support import SUPPORT
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK

QUICK = CheckBudget(settle_seconds=0)
"""No settling time is needed, because the queues are idle in most of these tests."""

EVERYTHING = RepairChoices("requeue", "release", "restart", "move")


def node(conn, package, task):
    script = SUPPORT / "checking.mjs"
    command = [tiers.program("node"), str(script), str(conn.address.port), package, task]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout


def queues(conn, *args):
    return sturdis("queues", *map(str, args), "--target", f"{LOOPBACK}:{conn.address.port}")


def count_problems(conn, *names):
    report = check.check(conn, QUICK, names)
    assert report.is_complete
    return {(problem.kind, problem.queue.name): problem.count for problem in report.problems}


def fix(conn, path, choices=EVERYTHING, meanwhile=lambda: None, names=()):
    """Repair, and return how many cases of each kind were fixed."""
    with (
        check.open_check_session(conn, QUICK, names) as checked,
        UndoFile(path, db=0, reason="repair") as file,
    ):
        meanwhile()
        outcomes = repair(checked, repair_plan.plan_repair(checked.report.problems, choices), file)
    return {outcome.step.problem.kind: outcome.fixed for outcome in outcomes}


def undo(conn, path):
    return restore.restore(conn, path, read_summary(path), lambda _jobs: None)


def add(conn, job, state="wait", base="bull:q", **fields):
    """Write a job as BullMQ 6 does. With no state, write it as a leaked job."""
    conn.call("HSET", f"{base}:meta", "version", "bullmq:6.3.0", "opts.maxLenEvents", 10_000)
    conn.call("SET", f"{base}:id", 100_000)
    options = json.dumps({} if str(job).isdigit() else {"jobId": job})
    values = {"name": "n", "data": "{}", "opts": options, "timestamp": now_ms(), **fields}
    conn.call("HSET", f"{base}:{job}", *(part for pair in values.items() for part in pair))
    if state in ("wait", "paused", "active"):
        conn.call("LPUSH", f"{base}:{state}", job)
    elif state:
        conn.call("ZADD", f"{base}:{state}", now_ms(), job)
