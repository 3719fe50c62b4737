"""Whether a run that has lost its lock can fail the next run of the same job."""

import subprocess
import sys

import pytest

from tests.support.servers import start_server, wait_until
from tests.tiers import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]


@pytest.mark.parametrize(
    ("worker", "attempts", "state"),
    [
        ("drill", 1, "completed"),
        # Once BullMQ completes this job, remove UniqueTokenWorker and the note in docs/workers.md.
        ("bullmq", 1, "failed"),
        ("bullmq", 2, "completed"),
    ],
)
def test_state_of_a_job_whose_first_run_lost_its_lock(tmp_path, worker, attempts, state):
    with start_server(tmp_path / "data") as server:
        arguments = (str(server.port), worker, str(attempts))
        command = (sys.executable, "-m", "tests.drill.overlapping_runs", *arguments)
        with subprocess.Popen(command, cwd=ROOT) as process:
            try:
                wait_until(
                    lambda: server.call("EXISTS", "bull:mails:completed", "bull:mails:failed"),
                    "the job is finished",
                )
            finally:
                process.kill()
        assert server.call("ZRANGE", f"bull:mails:{state}", 0, -1) == (b"1",)
