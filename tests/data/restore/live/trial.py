"""One live trial: a loss and its restore, while producers and workers keep running."""

import dataclasses
import json
import random
from collections import defaultdict
from contextlib import ExitStack
from typing import NamedTuple

from sturdis.access.local import clock
from tests.data.restore.live import application, ledger
from tests.data.restore.live.deployment import Deployment
from tests.data.restore.live.losses import LOSSES
from tests.support.servers import wait_until

MODES = ("stream", "exports")

STEP_SECONDS = 90
"""A step that takes longer has failed. Only a failing trial waits that long."""

POLL_SECONDS = 0.3

LAST_TICKS = 3
"""A scheduler whose definition is gone still runs the job that it had."""


class Scenario(NamedTuple):
    mode: str
    loss: str
    auto: bool = False

    def __str__(self):
        return f"{self.mode}-{self.loss}{'-auto' * self.auto}"


SCENARIOS = (
    *(Scenario(mode, loss) for mode in MODES for loss in LOSSES),
    *(Scenario(mode, loss, auto=True) for mode in MODES for loss in ledger.CRASHES),
)


def run(scenario, seed, directory):
    """Run a trial in an empty directory, and return its facts and its verdict."""
    options = ["--exports"] * (scenario.mode == "exports") + ["--auto-restore"] * scenario.auto
    with ExitStack() as stack:
        deployment = Deployment(stack, directory, options)
        app = stack.enter_context(application.running(deployment.server.port, seed, directory))
        trial = Trial(scenario, seed, deployment, app)
        trial.prepare()
        trial.lose_jobs()
        if scenario.auto:
            trial.await_auto_restore()
        else:
            trial.await_alert()
            if scenario.loss != "none":
                trial.restore()
        trial.settle()
        verdict = ledger.judge(app.events(), trial.facts)
    result = {"verdict": vars(verdict), "facts": dataclasses.asdict(trial.facts)}
    (directory / "result.json").write_text(json.dumps(result))
    return trial.facts, verdict


def has_alert(status):
    """Return whether `archive status` fails because of jobs, and not only because of the backup."""
    return len(status.values.get("problems", ())) > len(status.values.get("faults", ()))


def _is_far_off(job):
    """Return whether a job may be due tomorrow: a reminder, or an ID whose data is gone."""
    is_reminder = job.uid.startswith("reminder") or not (job.uid or job.scheduler)
    return job.state == "delayed" and is_reminder


class Trial:
    def __init__(self, scenario, seed, deployment, app):
        self.deployment = deployment
        self.application = app
        self.random = random.Random(seed)  # noqa: S311  no secret
        self.facts = ledger.Facts(*scenario)

    def survey(self):
        return application.survey(self.deployment.server)

    def prepare(self):
        """Start the application and the backup, and build a backlog that the backup has stored."""
        deployment, facts = self.deployment, self.facts
        self.application.call("start")
        deployment.start_backup()
        self._stored_in(1_000)
        if facts.loss == "rollback":
            began = clock.now_ms()
            deployment.server.call("SAVE")
            facts.snapshot = (began, clock.now_ms())
            deployment.snapshot.replace(deployment.directory / "older.rdb")
        self.application.call("congest")
        status = self._stored_in(ledger.UNSTORED_MS)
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

    def await_alert(self):
        """Let the workers act on what is left, and see whether `archive status` alerts."""
        is_expected = self.facts.loss != "none"
        # Export mode polls for some losses every three seconds.
        clock.sleep(self.random.uniform(3.5, 5))
        status = self._status(lambda status: has_alert(status) or not is_expected)
        self.facts.alerts["after"] = has_alert(status)

    def restore(self):
        """Restore every loss, and do what the result says is left to do."""
        facts, url = self.facts, self.deployment.url
        facts.before_restore = self.survey()
        facts.restore_began = clock.now_ms()
        result = self._command(
            "restore", self.deployment.store, "--into", url, "--loss", "all", "--yes"
        )
        facts.restore_ended = clock.now_ms()
        facts.restored_jobs = result.get("jobs", 0)

        failed = defaultdict(set)
        for loss in result.get("losses", ()):
            for child in loss["failed_children"]:
                failed[child["queue"]].add(child["id"])
        facts.retried = [job.uid for job in self.survey() if job.id in failed.get(job.queue, ())]
        for queue, ids in failed.items():
            self._command("queues", "retry", url, queue, *sorted(ids), "--yes")
        if application.paused_queues(self.deployment.server):
            self._command("queues", "resume", url, "--restored")

    def await_auto_restore(self):
        def results():
            events = self.deployment.backup_events("archive-auto-restore")
            return [event for event in events if event["state"] != "started"]

        self._wait(results, "the automatic restore")
        self.facts.restore_ended = clock.now_ms()
        for result in results():
            if result["state"] == "restored":
                self.facts.restored_jobs += result["jobs"]
            else:
                self.facts.failures.append(f"auto-restore {result['state']}: {result['reason']}")

    def settle(self):
        """Let the workers finish all that can run, and record what remains."""
        facts, deployment, app = self.facts, self.deployment, self.application
        facts.paused = application.paused_queues(deployment.server)
        for queue in facts.paused:  # or each of its jobs would be a fault too
            self._command("queues", "resume", deployment.url, queue)
        ticks_before = app.call("ticks")
        app.call("stopProducers")

        def is_idle():
            ticks, jobs = app.call("ticks"), self.survey()
            app.call("promote", [(job.queue, job.id) for job in jobs if _is_far_off(job)])
            return all(
                job.scheduler and ticks[job.scheduler] - ticks_before[job.scheduler] >= LAST_TICKS
                for job in jobs
                if job.is_runnable
            )

        self._wait(is_idle, "the workers finish all jobs")
        app.call("stopWorkers")
        facts.remaining = self.survey()
        facts.alerts["end"] = has_alert(self._status())
        if (exit_code := deployment.backup.poll()) is not None:
            facts.failures.append(f"the backup process exited with {exit_code}")

    def _stored_in(self, ms):
        """Let the application work, and return `archive status` once that work is stored."""
        clock.sleep(ms / 1000)
        moment = clock.now_ms()
        return self._status(lambda status: (status.values["stored_until_ms"] or 0) >= moment)

    def _status(self, is_final=lambda _status: True):
        """Return `archive status` once the backup itself has no faults, such as lagging behind."""
        deployment, answers = self.deployment, []

        def is_current():
            status = deployment.sturdis("archive", "status", deployment.url, deployment.store)
            answers.append(status)
            if deployment.backup.poll() is not None:
                return True
            return status.values.get("faults") == [] and is_final(status)

        self._wait(is_current, "archive status")
        status = answers[-1]
        if bool(status.exit_code) != has_alert(status):
            self.facts.failures.append(f"archive status exited with {status.exit_code}")
        return status

    def _command(self, *arguments):
        answer = self.deployment.sturdis(*arguments)
        if answer.exit_code:
            self.facts.failures.append(f"{' '.join(arguments)} exited with {answer.exit_code}")
        return answer.values

    def _wait(self, holds, step):
        """Wait for a step. After a timeout the trial continues, to account for the jobs."""
        try:
            wait_until(holds, step, seconds=STEP_SECONDS, every=POLL_SECONDS)
        except AssertionError as error:
            self.facts.failures.append(str(error))
