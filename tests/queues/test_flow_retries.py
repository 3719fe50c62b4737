"""`queues retry` does not run a parent before its child has completed."""

import json
import subprocess

import pytest

from tests import tiers
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]

APPLICATION = """
const [library, port, phase, removes] = process.argv.slice(1);
const { FlowProducer, Queue, Worker } = require(library);
const options = { connection: { host: '127.0.0.1', port: Number(port) } };
const queue = new Queue('videos', options);
const job = { name: 'video', queueName: 'videos' };
if (phase === 'failed') {
  const opts = { jobId: 'child', failParentOnFailure: true, removeOnFail: Boolean(removes) };
  const children = [{ ...job, opts }];
  new FlowProducer(options).add({ ...job, opts: { jobId: 'parent' }, children });
}
new Worker('videos', async () => { if (phase === 'failed') throw new Error('Timeout'); }, options);
const last = phase === 'failed' ? 'parent' : 'child';
setInterval(async () => (await queue.getJobState(last)) === phase && process.exit(), 20);
"""


@pytest.mark.slow
@pytest.mark.parametrize("library", ["bullmq-5.40", "bullmq-5.79"])
def test_skips_a_parent_until_its_child_has_completed(library, tmp_path):
    with start_server(tmp_path / "data") as server:

        def work_until(phase):
            command = [tiers.program("node"), "-e", APPLICATION, library, str(server.port), phase]
            subprocess.run(command, cwd=tiers.ROOT / "tests/bullmq", check=True, timeout=60)

        def retry(*arguments):
            return sturdis(
                "queues", "retry", url_of(server), "videos", *arguments, cwd=tmp_path
            ).stdout

        work_until("failed")
        plan = retry("parent", "--dry-run")
        assert "will be retried" in plan
        assert "Warning: 1 job has a failed or unfinished child" in plan
        for expected_count in (1, 0):  # the child has failed, and then it is waiting
            result = json.loads(retry("--yes", "--json"))
            assert result["changed_jobs"] == expected_count
            assert [job["id"] for job in result["stayed"]] == ["parent"]
        work_until("completed")
        assert json.loads(retry("--yes", "--json"))["changed_jobs"] == 1


@pytest.mark.slow
def test_skips_a_parent_whose_failed_child_was_removed(tmp_path):
    with start_server(tmp_path / "data") as server:
        arguments = ["bullmq-5.40", str(server.port), "failed", "remove"]
        command = [tiers.program("node"), "-e", APPLICATION, *arguments]
        subprocess.run(command, cwd=tiers.ROOT / "tests/bullmq", check=True, timeout=60)
        retry = ("queues", "retry", url_of(server), "videos", "--yes")
        assert "add its flow again" in sturdis(*retry, cwd=tmp_path).stdout
        assert server.call("ZCARD", "bull:videos:failed") == 1
        assert "Warning: 1 job has a failed" in sturdis(*retry, "parent", cwd=tmp_path).stderr
        assert server.call("ZCARD", "bull:videos:failed") == 0
