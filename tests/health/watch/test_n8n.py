"""Tests for n8n's outcomes. A real Bull worker that publishes n8n's messages stands in for n8n."""

import json
import random

import pytest

from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.n8n import ExecutionOutcomes
from tests.health.watch.watchers import find_problems, make_watcher, start_app
from tests.support.examining import SETTINGS
from tests.support.servers import start_server

OPEN_QUEUE = "const q = new library('jobs', { redis: { port: connection.port } });"


def run_executions(app, watcher, workflows, outcome):
    """Run a job for each workflow ID. `outcome` is the JavaScript for the `success` field."""
    app(
        f"{OPEN_QUEUE} for (const workflowId of {json.dumps(workflows)})"
        "await q.add('job', { workflowId, executionId: 1 }, { removeOnComplete: true });"
        "await q.close();"
    )
    watcher.run_check()
    app(
        f"{OPEN_QUEUE} let remaining = {len(workflows)};"
        "q.process('job', async job => {"
        f"await job.progress({{ kind: 'job-finished', executionId: job.id, success: {outcome} }})"
        "}); await new Promise(go => q.on('completed', () => --remaining || go()));"
        "await q.close();"
    )


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.tier("node")
def test_reports_a_failing_workflow_or_that_outcomes_are_unknown(tmp_path):
    with (
        start_server(tmp_path / "data", *SETTINGS) as server,
        start_app(server, tmp_path, "bull") as app,
        make_watcher(server, tmp_path) as watcher,
    ):
        run_executions(app, watcher, ["sync"], "undefined")
        assert any("n8n does not publish" in reason for reason in watcher.run_check().unseen)

        run_executions(app, watcher, ["sync", "mail1234"] * 30, "job.data.workflowId == 'sync'")
        problem = find_problems(watcher, 2)["jobs.name_failing"]

        assert problem.title == "n8n workflow mail1234 is failing"
        assert "30 jobs in a row failed" in problem.explanation.summary
        assert "retry them there" in problem.do
        assert not any("n8n" in reason for reason in watcher.run_check().unseen)


@pytest.mark.pure
@pytest.mark.parametrize("seed", range(5))
def test_only_jobs_with_a_failed_outcome_count_as_failed(seed):
    generator = random.Random(seed)  # noqa: S311
    outcomes = ExecutionOutcomes()
    expected = {}
    for job in map(str, range(100)):
        progress = {
            "kind": generator.choice(["job-finished", "respond-to-webhook"]),
            "executionId": job,
            "success": generator.choice([True, False, None, 0]),
            "error": generator.choice([None, "text", {"message": 5}, {"message": "\ud800"}]),
        }
        message = json.dumps({"jobId": job, "progress": progress}, separators=(",", ":")).encode()
        is_whole = generator.random() < 0.9
        outcomes.record_progress(message if is_whole else message[:-3])
        has_failed = progress["kind"] == "job-finished" and progress["success"] is False
        expected[job.encode()] = "failed" if is_whole and has_failed else "completed"

    for job in generator.sample([*expected], len(expected)):
        assert outcomes.apply(Event("1-0", "completed", job, {})).kind == expected[job]
