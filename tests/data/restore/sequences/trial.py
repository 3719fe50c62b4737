"""Runs one sequence through the command line, against a real server and application."""

import json
import random
import re
import shutil
import signal
import threading
from contextlib import ExitStack
from pathlib import Path

from sturdis.access.local import clock
from sturdis.data.archive.exports.journal.recorder import MAX_READ_GAP_SECONDS
from tests.data.restore.live import application
from tests.data.restore.live.deployment import FAST_SYNC, Deployment
from tests.data.restore.live.trial import POLL_SECONDS, has_alert
from tests.data.restore.sequences import programs, verdict
from tests.support.servers import leave_free, wait_until

SETTINGS = (*FAST_SYNC, "--enable-debug-command", "yes")
QUEUES = {"bullmq": ("emails", "invoices", "photos", "albums"), "bull": ("emails", "invoices")}
STEP_SECONDS = 90
UNREACHABLE = 13
NEEDS_CONFIRMATION = 3
"""The exit code of a restore that skipped jobs."""

STARVED_SECONDS = (0.02, 0.4)
"""How long a starved backup process runs, and how long it then waits."""


def run(mode, library, seed, directory, trial_type=None):
    """Run a sequence in an empty directory. Return its verdict and its counts."""
    with ExitStack() as stack:
        options = ["--exports"] * (mode == "exports")
        deployment = Deployment(
            stack, directory, options, settings=SETTINGS, has_proxy=False, delay_ms=0
        )
        script = Path(__file__).with_name("application.mjs")
        app = stack.enter_context(
            application.run_application(deployment.server.port, seed, directory, library, script)
        )
        trial = (trial_type or Trial)(stack, deployment, app, library, seed)
        app.call("schedule")
        for step in programs.generate(seed):
            deployment.note(f"step: {step}")
            trial.perform(step)
        trial.finish()
        return verdict.judge(app.events(), trial.facts), trial.facts.counts


class Trial:
    def __init__(self, stack, deployment, app, library, seed):
        stack.callback(self.wake_backup)
        self.deployment = deployment
        self.app = app
        self.library = library
        self.random = random.Random(seed)  # noqa: S311  no secret
        self.facts = verdict.Facts()
        self._outage = "stop"
        self._was_down = False
        self._stored_until = self._settled_ms = self._frozen_ms = 0
        self._snapshot_times = ()
        self._starving = None
        self._restoring = None

    def perform(self, step):
        self._supervise_backup()
        if step in programs.LOSSES:
            self._lose_jobs(getattr(self, step))
        elif hasattr(self, step):
            getattr(self, step)()
        else:
            self.app.call(step)

    def _survey(self):
        return application.list_unfinished_jobs(self.deployment.server)

    def _list_runs(self):
        return {event["uid"] for event in self.app.events() if event["event"] == "ran"}

    # The application

    def add(self):
        self.app.call("add", self.random.randint(18, 26))

    def work(self):
        self.app.call("work", self.random.choice((3, 8, 99)))

    def save(self):
        began = clock.now_ms()
        # The server refuses while it saves a snapshot for the backup process.
        wait_until(lambda: self.deployment.server.call("SAVE") == b"OK", "a snapshot")
        self._snapshot_times = (began, clock.now_ms())
        self.deployment.snapshot.replace(self.deployment.directory / "older.rdb")

    def trim(self):
        """Trim the events, as 10,000 newer ones would."""
        for queue in QUEUES[self.library]:
            self.deployment.server.call("XTRIM", f"bull:{queue}:events", "MAXLEN", 1)

    # Losses

    def _lose_jobs(self, cause):
        began = clock.now_ms()
        cause()
        self.facts.losses.append((began, clock.now_ms()))
        if cause in (self.flush, self.restart, self.rollback):
            self.facts.erased.append((self._settled_ms, clock.now_ms()))
        # A backup process that is running is at most two seconds behind.
        if self._outage in (None, "starve"):
            self.facts.unstored.append((self._stored_until, clock.now_ms()))

    def flush(self):
        self.deployment.server.call("FLUSHALL")

    def drain(self):
        self.app.call("drain", self._pick_queues())

    def obliterate(self):
        self.app.call("obliterate", self._pick_queues())

    def _pick_queues(self):
        queues = QUEUES[self.library]
        picked = self.random.choice((queues, queues[:1], queues[:3]))
        self.deployment.note(f"queues: {picked}")
        return picked

    def restart(self, snapshot=None):
        deployment = self.deployment
        deployment.server.kill()
        deployment.snapshot.unlink(missing_ok=True)
        if snapshot:
            shutil.copy(snapshot, deployment.snapshot)
            self.facts.rollbacks.append((*self._snapshot_times, clock.now_ms()))
        deployment.start_server()

    def rollback(self):
        self.restart(self.deployment.directory / "older.rdb")

    def evict(self):
        """Fill the server with a cache until a quarter of the queues' keys are gone."""
        server = self.deployment.server
        keys = server.call("KEYS", "bull:*")
        server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-random")
        leave_free(server, 50_000)
        entries = []
        while keys and server.call("EXISTS", *keys) > 0.75 * len(keys):
            entries.append(f"cache:{len(entries)}")
            server.call("SET", entries[-1], b"x" * 4096)
        server.call("CONFIG", "SET", "maxmemory", 0, "maxmemory-policy", "noeviction")
        server.call("DEL", "cache", *entries)
        self.deployment.note(f"left: {b' '.join(sorted(server.call('KEYS', 'bull:*'))).decode()}")

    # The backup process

    def start(self):
        if self._outage in ("stop", "kill"):
            if self.random.random() < 0.7:  # the outage has outlasted the replication backlog
                self.deployment.server.call("DEBUG", "CHANGE-REPL-ID")
            self.deployment.start_backup()
        if self._outage == "freeze":  # a shorter pause is within the promised delay
            clock.sleep(
                max(0, MAX_READ_GAP_SECONDS + 0.5 - (clock.now_ms() - self._frozen_ms) / 1000)
            )
        if self._outage != "starve":
            self._stored_until = clock.now_ms()
        self.wake_backup()
        self._was_down, self._outage = True, None

    def stop(self):
        self.deployment.stop_backup(signal.SIGTERM)
        self._outage = "stop"

    def kill(self):
        self.deployment.stop_backup(signal.SIGKILL)
        self._outage = "kill"

    def freeze(self):
        self.deployment.backup.send_signal(signal.SIGSTOP)
        self._outage = "freeze"
        self._frozen_ms = clock.now_ms()

    def starve(self):
        backup, is_over = self.deployment.backup, threading.Event()

        def alternate():
            while not is_over.wait(STARVED_SECONDS[0]):
                backup.send_signal(signal.SIGSTOP)
                is_over.wait(STARVED_SECONDS[1])
                backup.send_signal(signal.SIGCONT)

        self._starving = (threading.Thread(target=alternate), is_over)
        self._starving[0].start()
        self._outage = "starve"

    def _supervise_backup(self):
        """Start the backup process again if it found no server at its start, as a platform does."""
        if not self._outage and (exit_code := self.deployment.backup.poll()) is not None:
            assert exit_code == UNREACHABLE, f"the backup process has exited with {exit_code}"
            self.deployment.start_backup()

    def wake_backup(self):
        if self._starving:
            self._starving[1].set()
            self._starving[0].join()
            self._starving = None
        if self.deployment.backup:
            self.deployment.backup.send_signal(signal.SIGCONT)

    def settle(self):
        """Wait until `archive status` reports that the unfinished jobs are backed up."""
        jobs = self._survey()
        status = self._read_current_status()
        if self._was_down:  # a job can have been overwritten before the backup had resumed
            self._was_down, survivors = False, {job.uid for job in self._survey()}
            jobs = [job for job in jobs if job.uid in survivors or job.uid in self.facts.stored]
        is_missing = self.facts.stored - self._list_runs() - {job.uid for job in jobs}
        has_schedulers = {job.scheduler for job in jobs if job.is_runnable} >= {*verdict.SCHEDULERS}
        if has_alert(status) and has_schedulers and not is_missing:
            self.facts.counts["needless alerts"] += 1
        self.facts.stored.update(job.uid for job in jobs if job.uid and job.state != "failed")
        return status

    def _read_current_status(self):
        deployment = self.deployment
        moment = clock.now_ms()
        statuses = []

        def is_current():
            self._supervise_backup()
            status = deployment.sturdis("archive", "status", deployment.url, deployment.store)
            statuses.append(status)
            stored_until = status.values.get("stored_until_ms") or 0
            return stored_until >= moment and not status.values["faults"]

        clock.sleep(1)  # asking sooner would only cost CPU time
        wait_until(is_current, "the backup", seconds=STEP_SECONDS, every=5 * POLL_SECONDS)
        self._settled_ms = self._stored_until = statuses[-1].values["stored_until_ms"]
        return statuses[-1]

    # Restores

    def restore(self):
        self.start_restore()
        self.end_restore()

    def kill_restore(self):
        self.start_restore()
        self._restoring.kill()
        self.end_restore()

    def start_restore(self, *options):
        """Start a restore, and return once it has written something or has ended."""
        deployment = self.deployment
        markers = self._count_markers()
        arguments = ("restore", deployment.store, "--into", deployment.url, "--loss", "all")
        self._restoring = process = deployment.start_command(*arguments, "--yes", *options)
        wait_until(
            lambda: process.poll() is not None or self._count_markers() > markers,
            "the restore",
            seconds=STEP_SECONDS,
            every=0.03,
        )

    def _count_markers(self):
        keys = [f"bull:{queue}:sturdis:removed" for queue in QUEUES[self.library]]
        return sum(self.deployment.server.call_all([("HLEN", key) for key in keys]))

    def end_restore(self, *, is_again=False):
        """Wait for the restore, and do what it says: repeat it with `--again`, and resume."""
        facts = self.facts
        exit_code = self._restoring.wait(STEP_SECONDS)
        self.deployment.note(f"the restore exited with {exit_code}")
        facts.counts["restores"] += 1
        paused = application.paused_queues(self.deployment.server, self.library)
        repeats = self._list_runs()
        repeats.update(event["id"] for event in self.app.events() if event["event"] == "scheduled")
        runnable = (job for job in self._survey() if job.is_runnable)
        at_risk = {job.queue for job in runnable if (job.uid or job.id) in repeats}
        facts.counts["pauses"] += len(paused)
        facts.counts["needless pauses"] += len({*paused} - at_risk)
        self.deployment.note(f"paused: {sorted(paused)}, at risk: {sorted(at_risk)}")
        facts.warnings += ((queue, clock.now_ms()) for queue in paused)
        self.app.call("resume", paused)

        if exit_code == NEEDS_CONFIRMATION and not is_again:
            facts.warnings += ((queue, clock.now_ms()) for queue in QUEUES[self.library])
            self.start_restore("--again")
            self.end_restore(is_again=True)

    def finish(self):
        """Run all that can run, and record what is left and what Sturdis says about it."""
        deployment, facts = self.deployment, self.facts
        self.app.call("resume", application.paused_queues(deployment.server, self.library))
        for _round in range(2):  # a parent or a retry can become runnable in the first
            self.app.call("work", 999)
        status = self.settle()
        facts.counts["alerts left"] += has_alert(status)
        losses = status.values["open_losses"]
        facts.reported = {queue["queue"] for loss in losses for queue in loss["queues"]}
        facts.stuck = {item["queue"] for item in status.values["stuck"]}
        transcript = (deployment.directory / "transcript.log").read_text()
        facts.stuck.update(re.findall(r"\((\w+) [^)]*\) had no next job", transcript))
        facts.remaining = self._survey()
        listing = deployment.sturdis("archive", "missing", deployment.url, deployment.store)
        facts.listed = {(group["queue"], job) for group in listing.values for job in group["ids"]}
        deployment.note(f"remaining: {json.dumps(facts.remaining)}")
