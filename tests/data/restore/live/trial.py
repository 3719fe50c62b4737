"""One live trial: a loss and its restore, while producers and workers keep running."""

import dataclasses
import json
import random
from collections import defaultdict
from contextlib import ExitStack
from typing import NamedTuple

from sturdis.access.local import clock
from tests.data.restore.live import application, ledger
from tests.data.restore.live.deployment import FAST_SYNC, STOCK_SAVE_POINTS, Deployment
from tests.data.restore.live.losses import LOSSES
from tests.data.restore.live.restarts import RESTARTS
from tests.support.servers import wait_until

MODES = ("stream", "exports")
LIBRARIES = ("bullmq", "bull")

STEP_SECONDS = 90
"""A step that takes longer has failed. Only a failing trial waits that long."""

POLL_SECONDS = 0.3

LOCK_MS = 5_000
"""The `lockDuration` of application.mjs."""

LAST_TICKS = 3
"""A scheduler whose definition is gone still runs the job that it had."""


class Scenario(NamedTuple):
    mode: str
    loss: str
    auto: bool = False
    library: str = "bullmq"

    def __str__(self):
        suffix = "-bull" if self.library == "bull" else ""
        return f"{self.mode}-{self.loss}{'-auto' if self.auto else ''}{suffix}"


SCENARIOS = (
    *(Scenario(mode, loss) for mode in MODES for loss in LOSSES),
    *(Scenario(mode, loss, auto=True) for mode in MODES for loss in ledger.CRASHES),
    *(
        Scenario(mode, loss, auto=True, library=library)
        for library in LIBRARIES
        for mode in MODES
        for loss in RESTARTS
    ),
)


def run(scenario, seed, directory, delay_ms=0):
    """Run a trial in an empty directory, and return its facts and its verdict."""
    options = (["--exports"] if scenario.mode == "exports" else []) + [
        "--auto-restore"
    ] * scenario.auto
    with ExitStack() as stack:
        deployment = Deployment(
            stack,
            directory,
            options,
            settings=_choose_settings(scenario.loss),
            has_proxy=scenario.loss == "replacement",
            delay_ms=delay_ms,
        )
        port = deployment.application_port
        app = stack.enter_context(
            application.run_application(port, seed, directory, scenario.library)
        )
        trial_class = RestartTrial if scenario.loss in RESTARTS else Trial
        trial = trial_class(scenario, seed, deployment, app)
        trial.prepare()
        trial.lose_jobs()
        trial.recover()
        trial.settle()
        verdict = ledger.judge(app.events(), trial.facts)
    result = {"verdict": vars(verdict), "facts": dataclasses.asdict(trial.facts)}
    (directory / "result.json").write_text(json.dumps(result))
    return trial.facts, verdict


def _choose_settings(loss):
    if loss not in RESTARTS:
        return FAST_SYNC
    return () if loss == "stack" else STOCK_SAVE_POINTS


def has_alert(status):
    """Return whether `archive status` fails because of jobs, and not only because of the backup."""
    return len(status.values.get("problems", ())) > len(status.values.get("faults", ()))


def _is_far_off(job):
    """Return whether a job may be due tomorrow: a reminder, or an ID whose data is gone."""
    is_reminder = job.uid.startswith("reminder") or not (job.uid or job.scheduler)
    return job.state == "delayed" and is_reminder


def _is_due(job):
    return job.uid and job.state in ("wait", "active") and job.queue != ledger.PAUSED_QUEUE


class Trial:
    def __init__(self, scenario, seed, deployment, app):
        self.deployment = deployment
        self.application = app
        self.seed = seed
        self.random = random.Random(seed)  # noqa: S311  no secret
        self.facts = ledger.Facts(*scenario)

    def survey(self):
        return application.list_unfinished_jobs(self.deployment.server)

    def list_paused_queues(self):
        return application.paused_queues(self.deployment.server, self.facts.library)

    def prepare(self):
        """Start the application and the backup, and build a backlog that the backup has stored."""
        deployment = self.deployment
        facts = self.facts
        self.application.call("start")
        deployment.start_backup()
        self._wait_until_stored(1_000)
        if facts.loss == "rollback":
            self._save_snapshot()
            deployment.snapshot.replace(deployment.directory / "older.rdb")
        self.application.call("congest")
        self._store_backlog(ledger.UNSTORED_MS)

    def _save_snapshot(self):
        began = clock.now_ms()
        self.deployment.server.call("SAVE")
        self.facts.snapshot = (began, clock.now_ms())

    def _store_backlog(self, ms):
        facts = self.facts
        status = self._wait_until_stored(ms)
        assert not facts.failures, facts.failures
        facts.alerts["before"] = has_alert(status)
        facts.stored_until = status.values["stored_until_ms"]

    def lose_jobs(self):
        facts = self.facts
        clock.sleep(self.random.uniform(0, 0.7))  # or the backup would always have just saved
        self.deployment.note(f"loss: {facts.loss}")
        facts.loss_began = clock.now_ms()
        LOSSES[facts.loss](self)
        facts.loss_ended = clock.now_ms()
        self.application.call("relieve")
        if facts.loss == "unseen-flush":
            clock.sleep(self.random.uniform(0.3, 1))
            self.deployment.start_backup()

    def recover(self):
        if self.facts.auto:
            self.await_auto_restore()
            return
        self.await_alert()
        if self.facts.loss != "none":
            self.restore()
            if self.facts.loss == "eviction":
                self._restore_overwritten_jobs()
            if self.list_paused_queues():
                self._command("queues", "resume", self.deployment.url, "--restored")

    def _restore_overwritten_jobs(self):
        """Without its ID counter, a queue keeps overwriting old jobs until the first restore."""
        if has_alert(self._wait_until_stored(1000)):
            deployment = self.deployment
            result = self._command(
                "restore", deployment.store, "--into", deployment.url, "--loss", "all", "--yes"
            )
            self.facts.restored_jobs += result.get("jobs", 0)

    def await_alert(self):
        """Let the workers act on what is left, and see whether `archive status` alerts."""
        is_expected = self.facts.loss != "none"
        # Export mode polls for some losses every three seconds.
        clock.sleep(self.random.uniform(3.5, 5))
        status = self._status(lambda status: has_alert(status) or not is_expected)
        self.facts.alerts["after"] = has_alert(status)

    def restore(self, *options):
        """Restore every loss, and retry the failed children that the result lists."""
        facts = self.facts
        url = self.deployment.url
        facts.before_restore = self.survey()
        facts.restore_began = clock.now_ms()
        result = self._command(
            "restore", self.deployment.store, "--into", url, "--loss", "all", *options, "--yes"
        )
        facts.restore_ended = clock.now_ms()
        facts.restored_jobs += result.get("jobs", 0)

        failed = defaultdict(set)
        for loss in result.get("losses", ()):
            for child in loss["failed_children"]:
                failed[child["queue"]].add(child["id"])
        facts.retried = [job.uid for job in self.survey() if job.id in failed.get(job.queue, ())]
        for queue, ids in failed.items():
            self._command("queues", "retry", url, queue, *sorted(ids), "--yes")

    def await_auto_restore(self):
        def results():
            events = self.deployment.backup_events("archive-auto-restore")
            return [event for event in events if event["state"] != "started"]

        backup = self.deployment.backup
        self._wait(lambda: results() or backup.poll() is not None, "the automatic restore")
        self.facts.restore_ended = clock.now_ms()
        # Jobs that ended during the outage would stay locked for minutes.
        server = self.deployment.server
        for key in server.call("KEYS", "*:lock"):
            server.call("PEXPIRE", key, LOCK_MS)
        for result in results():
            if result["state"] == "restored":
                self.facts.restored_jobs += result["jobs"]
                self.facts.may_have_run += result.get("may_have_run", 0)
            else:
                self.facts.failures.append(f"auto-restore {result['state']}: {result['reason']}")

    def settle(self):
        """Let the workers finish all that can run, and record what remains."""
        facts = self.facts
        deployment = self.deployment
        app = self.application
        facts.paused = self.list_paused_queues()
        for queue in facts.paused:  # or each of its jobs would be a fault too
            self._command("queues", "resume", deployment.url, queue)
        ticks_before = app.call("ticks")
        app.call("stopProducers")

        def is_idle():
            ticks = app.call("ticks")
            jobs = self.survey()
            app.call("promote", [(job.queue, job.id) for job in jobs if _is_far_off(job)])
            return all(
                job.scheduler in ticks
                and ticks[job.scheduler] - ticks_before[job.scheduler] >= LAST_TICKS
                for job in jobs
                if job.is_runnable and (job.scheduler not in ledger.SLOW_SCHEDULERS)
            )

        self._wait(is_idle, "the workers finish all jobs")
        app.call("stopWorkers")
        facts.remaining = self.survey()
        facts.alerts["end"] = has_alert(self._status())
        if (exit_code := deployment.backup.poll()) is not None:
            facts.failures.append(f"the backup process exited with {exit_code}")

    def _wait_until_stored(self, ms):
        """Let the application work, and return `archive status` once that work is stored."""
        clock.sleep(ms / 1000)
        moment = clock.now_ms()
        return self._status(lambda status: (status.values["stored_until_ms"] or 0) >= moment)

    def _status(self, is_final=lambda _status: True):
        """Return `archive status` once the backup itself has no faults, such as lagging behind."""
        deployment = self.deployment
        statuses = []

        def is_current():
            status = deployment.sturdis("archive", "status", deployment.url, deployment.store)
            statuses.append(status)
            if deployment.backup.poll() is not None:
                return True
            return status.values.get("faults") == [] and is_final(status)

        self._wait(is_current, "archive status")
        status = statuses[-1]
        if bool(status.exit_code) != has_alert(status):
            self.facts.failures.append(f"archive status exited with {status.exit_code}")
        return status

    def _command(self, *arguments):
        result = self.deployment.sturdis(*arguments)
        if result.exit_code:
            self.facts.failures.append(f"{' '.join(arguments)} exited with {result.exit_code}")
        return result.values

    def _wait(self, holds, step):
        """Wait for a step. After a timeout the trial continues, to account for the jobs."""
        try:
            wait_until(holds, step, seconds=STEP_SECONDS, every=POLL_SECONDS)
        except AssertionError as error:
            self.facts.failures.append(str(error))


class RestartTrial(Trial):
    """An ordinary restart. The application also has an idle queue and a paused queue."""

    def prepare(self):
        deployment = self.deployment
        app = self.application
        loss = self.facts.loss
        # Stock Redis delays the first sync by five seconds. Until then, load only costs CPU time.
        app.call("warmUp")
        deployment.start_backup()
        self._wait(lambda: not self.survey(), "the queues catch up")
        self._wait(deployment.has_stored, "the first backup")
        if loss == "idle-snapshot":
            self._save_snapshot()
        if loss == "replacement":
            deployment.start_standby()
            clock.sleep(self.random.uniform(2, 5))

        for action in ("configure", "addDormantJobs", "start"):
            app.call(action)
        clock.sleep(1)  # some jobs finish, and must not run again
        app.call("congest")
        if loss == "snapshot":
            self._save_snapshot()
        app.call("addDormantJobs")
        self._wait(
            lambda: all(job.state == "failed" for job in self.survey() if "broken" in job.uid),
            "the broken jobs fail",
        )
        self._concurrency = application.read_concurrency(deployment.server)
        self._store_backlog(1_000)

    def lose_jobs(self):
        facts = self.facts
        clock.sleep(self.random.uniform(0, 0.7))  # or the backup would always have just saved
        self.deployment.note(f"loss: {facts.loss}")
        facts.loss_began = clock.now_ms()
        RESTARTS[facts.loss](self)
        facts.restart_ended = clock.now_ms()
        self.application.call("relieve")

    def recover(self):
        """Record what comes back automatically, and restore the open loss manually."""
        facts = self.facts
        self.await_auto_restore()
        facts.after_auto_restore = self.survey()
        self._check_settings("automatic")
        if facts.may_have_run:
            # Or a job that was wrongly restored would run later, and pass as manually restored.
            backlog = {job.uid for job in facts.after_auto_restore if _is_due(job)}
            self._wait(lambda: not any(job.uid in backlog for job in self.survey()), "the backlog")
            facts.alerts["after"] = has_alert(self._status())
            self.restore("--no-pause")
            self._check_settings("manual")
        self.application.call("resume", ledger.PAUSED_QUEUE)

    def _check_settings(self, restore):
        failures = self.facts.failures
        if (paused := self.list_paused_queues()) != [ledger.PAUSED_QUEUE]:
            failures.append(f"paused after the {restore} restore: {paused}")
        if application.read_concurrency(self.deployment.server) != self._concurrency:
            failures.append(f"global concurrency changed after the {restore} restore")
