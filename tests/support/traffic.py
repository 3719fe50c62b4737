"""A server under load with an export-mode backup, injected data loss and a job ledger.

`bench.journal` and `record.journal` use it. All times are epoch milliseconds.
"""

import json
import re
import shlex
import shutil
import subprocess
import tempfile
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

from sturdis.access.local import clock
from tests import tiers
from tests.support import SUPPORT
from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, start_server, wait_until

LOSS_KINDS = ("flush", "obliterate", "drain", "rollback", "empty restart")

QUEUES = ("mails", "reminders", "renewals")
"""Their jobs are due at once, in two seconds, and tomorrow."""

MIX = (*QUEUES[:2] * 10, "renewals")

MAX_RESTORES = 4


class LossEvent(NamedTuple):
    kind: str
    began: int
    ended: int
    snapshot: tuple[int, int] | None = None
    """Of a rollback: when the snapshot that the server returned to was begun and finished."""


class Gap(NamedTuple):
    queue: str
    since: int
    until: int


class AffectedJob(NamedTuple):
    """A job that is lost, or that a restore has repeated."""

    uuid: str
    queue: str
    time: int
    """When it was acknowledged, or when its earlier run ended."""

    def seconds_from(self, accident):
        """Return the seconds between this job and a loss event, in either direction."""
        return max(0, accident.began - self.time, self.time - accident.ended) / 1000

    def is_in(self, gaps):
        return any(gap.queue == self.queue and gap.since <= self.time <= gap.until for gap in gaps)


@dataclass
class Entry:
    queue: str
    sent: int
    acknowledged: int | None = None
    has_started: bool = False
    ends: list[int] = field(default_factory=list)
    """End times of completed runs. Stalled or interrupted runs are expected to repeat."""
    copies: int = 1
    """Its completed runs and its copies on the server, at the last account."""


class Ledger:
    """Every job that was added, and every run."""

    def __init__(self):
        self.entries = {}

    def account(self, report, accident=None):
        """Enter a report of `settle`; return the jobs that are newly lost, and newly repeated."""
        for added in report["added"]:
            uuid = added.pop("uuid")
            self.entries[uuid] = Entry(**added)
        for run in report["runs"]:
            entry = self.entries[run["uuid"]]
            entry.has_started = True
            if "ended" in run:
                entry.ends.append(run["ended"])
        delayed = Counter(report["delayed"])
        failed = {*report["failed"]}
        lost = []
        repeated = []
        for uuid, entry in self.entries.items():
            # A job that was active returns as failed, where its owner finds it.
            copies = len(entry.ends) + delayed[uuid] or int(entry.has_started or uuid in failed)
            if entry.acknowledged and entry.copies and not copies:
                lost.append(AffectedJob(uuid, entry.queue, entry.acknowledged))
            elif copies > max(1, entry.copies) + _is_rerun_by_server(entry, accident):
                time = entry.ends[0] if entry.ends else entry.sent
                repeated.append(AffectedJob(uuid, entry.queue, time))
            entry.copies = copies
        return lost, repeated


def _is_rerun_by_server(entry, accident):
    """Return whether a job is unfinished in the snapshot of a rollback, and had run since."""
    if not (accident and accident.snapshot and entry.ends):
        return False
    started_at, finished = accident.snapshot
    return entry.sent <= finished and started_at <= entry.ends[0] <= accident.ended


class TrafficEnv:
    """A server without replication, an application, and a store; see `site`."""

    def __init__(self, stack, folder, package):
        self._stack = stack
        self._folder = folder
        self.store = str(folder / "store")
        self.server = self._serve(0)
        self.url = f"redis://{LOOPBACK}:{self.server.port}"
        self.archiver = self._snapshot = None
        self.gaps = set()
        """All gaps that `status` has reported."""
        command = [tiers.program("node"), SUPPORT / "traffic.mjs", str(self.server.port), package]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._application = stack.enter_context(subprocess.Popen(command, **pipes))
        stack.callback(self._application.kill)
        stack.callback(self.kill_archiver)

    def _serve(self, port):
        managed = ("--rename-command", "PSYNC", "", "--rename-command", "SYNC", "")
        program = shutil.which("redis-server")
        server = start_server(self._folder / "live", *managed, port=port, server=program)
        return self._stack.enter_context(server)

    def app(self, *action):
        """Run an action of traffic.mjs, and return its result."""
        print(json.dumps(action), file=self._application.stdin, flush=True)
        return json.loads(self._application.stdout.readline())

    def open_queues(self):
        """Start the workers, and give each queue a first job."""
        self.app("work")
        for queue in QUEUES:
            self.app("add", queue, 1)

    def start_archiver(self, *options, url=None):
        """Start the archiver, and wait for its first export."""
        before = len(self.exports())
        command = [*STURDIS, "archive", "run", url or self.url, self.store, "--exports", "--json"]
        with (self._folder / "archiver.log").open("ab") as log:
            self.archiver = subprocess.Popen([*command, *options], stdout=log, stderr=log)

        def has_exported():
            assert self.archiver.poll() is None, self.log()
            return len(self.exports()) > before

        wait_until(has_exported, "an export is stored")

    def kill_archiver(self):
        if self.archiver:
            self.archiver.kill()
            self.archiver.wait()
        self.archiver = None

    def log(self):
        path = self._folder / "archiver.log"
        return path.read_text() if path.exists() else ""

    def exports(self):
        """Return what the archivers have printed of their exports."""
        lines = self.log().split("\n")[:-1]
        return [json.loads(line) for line in lines if '"archive-exported"' in line]

    def save(self):
        """Take the snapshot that a rollback returns to."""
        started_at = clock.now_ms()
        self.server.call("SAVE")
        self._snapshot = (started_at, clock.now_ms())

    def cause(self, kind, queue="reminders"):
        """Cause one of `LOSS_KINDS`; an obliterate and a drain hit only `queue`."""
        if kind in ("rollback", "empty restart"):
            self.server.process.kill()
            started_at = clock.now_ms()
            self.server.process.wait()
            if kind == "empty restart":
                (self._folder / "live/dump.rdb").unlink(missing_ok=True)
            self.server = self._serve(self.server.port)
            snapshot = self._snapshot if kind == "rollback" else None
            return LossEvent(kind, started_at, clock.now_ms(), snapshot)
        started_at = clock.now_ms()
        if kind == "flush":
            self.server.call("FLUSHALL")
        else:
            self.app(kind, queue)
        return LossEvent(kind, started_at, clock.now_ms())

    def status(self):
        """Return what `archive status` prints."""
        status = sturdis_json("archive", "status", self.url, self.store)
        assert "error" not in status, status
        for note in status["notes"]:
            if gap := re.search(r"a gap in (\S+) between (\S+) and (\S+): ", note):
                self.gaps.add(Gap(gap[1], _epoch_ms(gap[2]), _epoch_ms(gap[3])))
        return status

    def restore(self):
        """Run each restore that `status` advises; return what they print."""
        results = []
        while len(results) < MAX_RESTORES:
            advice = re.search(r"sturdis (restore .*)", "\n".join(self.status()["problems"]))
            if not advice:
                break
            results.append(sturdis_json(*shlex.split(advice[1]), "--yes"))
        return results


@contextmanager
def backup_env(package="bullmq"):
    """Yield a `TrafficEnv` whose archiver is not started yet."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        yield TrafficEnv(stack, Path(folder), package)


def sturdis_json(*arguments):
    command = [*STURDIS, *arguments, "--json"]
    result = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=WAIT_TIMEOUT_SECONDS
    )
    assert result.stdout, result.stderr
    return json.loads(result.stdout)


def _epoch_ms(timestamp):
    return round(1000 * datetime.fromisoformat(timestamp).timestamp())
