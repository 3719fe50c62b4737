"""A sequence that compares the five views of a loss whenever the backup has caught up."""

import html
import json
import re
import time

from sturdis.data.archive.records.losses import short_id
from sturdis.health.doctor.run import doctor
from sturdis.health.watch.page.content import render_dashboard
from sturdis.model.target import TargetRequest
from tests.data.restore.sequences.trial import STEP_SECONDS, Trial
from tests.health.watch.watchers import make_watcher
from tests.support.servers import wait_until


class ViewedTrial(Trial):
    """Has a watcher that only runs its checks when the views are compared."""

    def __init__(self, stack, deployment, *args):
        super().__init__(stack, deployment, *args)
        watcher = make_watcher(deployment.server, deployment.directory, archive=deployment.store)
        self.watcher = stack.enter_context(watcher)
        self.endings = []
        self._compared = ({}, [])

    def settle(self):
        status = super().settle()
        if _summarize(status.values) == self._compared:
            return status
        # A check of the watcher only has the losses that the backup process has recorded.
        wait_until(self._is_recorded, "the losses are recorded", seconds=STEP_SECONDS, every=0.5)
        values = self._run("archive", "status", self.deployment.url, self.deployment.store)
        notices = [notice for _ in range(2) for notice in self.watcher.run_check().notices]
        self.endings += (notice.recovery for notice in notices if notice.kind == "resolved")
        page = render_dashboard(self.watcher.view, self.watcher.history, time.time())
        diagnoses = doctor(TargetRequest(self.deployment.url), None, store=self.deployment.store)
        self._compare_open_losses(values, diagnoses.found, html.unescape(page))
        self._compare_closed_losses(values, diagnoses.backup, html.unescape(page))
        self._compared = _summarize(values)
        return status

    def _run(self, *arguments):
        return self.deployment.sturdis(*arguments).values

    def _is_recorded(self):
        store = self.deployment.store
        recorded, compared = (
            self._run("archive", "status", *location)
            for location in ([store], [self.deployment.url, store])
        )
        return _summarize(recorded) == _summarize(compared)

    def _compare_open_losses(self, status, found, page):
        deployment = self.deployment
        losses = _count_open_jobs(status["open_losses"])
        offer = self._run("restore", deployment.store, "--into", deployment.url, "--dry-run")
        assert _count_open_jobs(offer.get("losses", ())) == losses
        for findings in (found, self.watcher.view.findings if losses else ()):
            counts = sorted(loss.jobs for finding in findings for loss in finding.losses)
            assert counts == sorted(losses.values())
        assert all(re.search(rf"\b{jobs} (unfinished )?job", page) for jobs in losses.values())

        missing = self.facts.stored - self._list_runs() - {job.uid for job in self._survey()}
        # A loss also counts the next job of each scheduler.
        assert len(missing) <= sum(losses.values()) <= len(missing) + 2 * len(losses)
        self.facts.counts["open losses compared"] += len(losses)

    def _compare_closed_losses(self, status, overview, page):
        deployment = self.deployment
        described = {short_id(loss.point): loss.describe() for loss in overview.closed_losses}
        assert described == {loss["loss"]: loss["description"] for loss in status["closed_losses"]}
        transcript = (deployment.directory / "transcript.log").read_text()
        added = {(job["queue"], job["id"]) for job in self.app.events() if "sent" in job}
        for loss in (loss for loss in status["closed_losses"] if loss["account"]):
            account = loss["account"]
            assert f"Restored {account['restored']} jobs" in transcript
            listing = self._run("archive", "status", deployment.store, "--loss", loss["loss"])
            jobs = [*listing["restored"], *listing["interrupted"], *listing["unsure"]]
            assert len(jobs) == account["restored"]
            assert len(listing["repeated"]) == loss["repeated"]
            assert {(job["queue"], job["id"]) for job in jobs if ":" not in job["id"]} <= added
            if not status["open_losses"]:
                ending = loss["description"].partition(" after the ")[0]
                assert ending in self.endings, json.dumps(self.endings)
                assert ending in page
                self.facts.counts["closed losses compared"] += 1


def _count_open_jobs(losses):
    return {loss["loss"]: loss["jobs"] for loss in losses if loss["certain"]}


def _summarize(status):
    closed = [loss["loss"] for loss in status["closed_losses"]]
    return _count_open_jobs(status["open_losses"]), closed
