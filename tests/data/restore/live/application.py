"""Runs application.mjs, and reads its queues from the server."""

import json
import select
import subprocess
from contextlib import contextmanager
from pathlib import Path

from tests import tiers
from tests.data.restore.live.ledger import IDLE_QUEUE, PAUSED_QUEUE, StoredJob
from tests.support.servers import WAIT_TIMEOUT_SECONDS

SCRIPT = Path(__file__).with_suffix(".mjs")

QUEUES = ("emails", "invoices", "albums", "photos", "syncs")
"""The busy queues."""

ALL_QUEUES = (*QUEUES, IDLE_QUEUE, PAUSED_QUEUE)

LIST_JOBS_SCRIPT = """
local found = {}
local lists = {wait = true, paused = true, active = true}
local states = {"wait", "paused", "active", "delayed", "prioritized", "waiting-children", "failed"}
for _, queue in ipairs(ARGV) do
  local base = "bull:" .. queue .. ":"
  for _, state in ipairs(states) do
    for _, id in ipairs(redis.call(lists[state] and "LRANGE" or "ZRANGE", base .. state, 0, -1)) do
      table.insert(found, {queue, id, state, redis.call("HGET", base .. id, "data") or "{}"})
    end
  end
end
return found
"""
"""A script, so that a job which moves is seen exactly once."""


class Application:
    def __init__(self, process, ledger):
        self._process = process
        self._ledger = ledger

    def call(self, action, *arguments):
        """Run an action of application.mjs, and return its result."""
        print(json.dumps([action, *arguments]), file=self._process.stdin, flush=True)
        assert select.select([self._process.stdout], [], [], WAIT_TIMEOUT_SECONDS)[0], (
            f"{action} hangs"
        )
        line = self._process.stdout.readline()
        assert line, "the application has exited; see application.log"
        return json.loads(line)

    def events(self):
        """Return the ledger, without a last line that is still being written."""
        return [json.loads(line) for line in self._ledger.read_text().split("\n")[:-1]]


@contextmanager
def run_application(port, seed, directory, library, script=SCRIPT):
    ledger = directory / "ledger.jsonl"
    command = [tiers.program("node"), script, str(port), str(seed), ledger, library]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        (directory / "application.log").open("w") as log,
        subprocess.Popen(command, stderr=log, **pipes) as process,
    ):
        try:
            yield Application(process, ledger)
        finally:
            process.kill()


def list_unfinished_jobs(server):
    """Return the jobs on the server that have not completed."""
    jobs = []
    for row in server.call("EVAL", LIST_JOBS_SCRIPT, 0, *ALL_QUEUES):
        queue, job_id, state, data = (field.decode() for field in row)
        scheduler = job_id.split(":")[1] if job_id.startswith("repeat:") else ""
        values = json.loads(data)
        scheduler = values.get("scheduler", scheduler)  # Bull has only a hash of it in the ID
        jobs.append(
            StoredJob(
                queue=queue, id=job_id, state=state, uid=values.get("uid", ""), scheduler=scheduler
            )
        )
    return jobs


def paused_queues(server, library):
    if library == "bull":
        return [queue for queue in ALL_QUEUES if server.call("EXISTS", f"bull:{queue}:meta-paused")]
    return [queue for queue in ALL_QUEUES if server.call("HEXISTS", f"bull:{queue}:meta", "paused")]


def read_concurrency(server):
    """Return the global concurrency of the idle queue. Bull has no such setting."""
    return server.call("HGET", f"bull:{IDLE_QUEUE}:meta", "concurrency")
