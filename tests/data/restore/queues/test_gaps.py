"""What a replication backup reports about the deletions in a gap between two chains."""

import json
import math
from contextlib import ExitStack

import pytest

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.stores.store import list_backup_objects
from sturdis.data.archive.stream.writer.loss_watch import LossMonitor
from tests.support.backup_sites import StreamEnv, build_add_script
from tests.support.running import sturdis
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

START_NEXT_JOB = """
const q = queue('mails');
const worker = isBull ? q : new library.Worker('mails', async () => 1, { connection });
if (isBull) q.process('tick', async () => 1);
const [last] = await q.getDelayed();
do await new Promise((resolve) => worker.once('completed', resolve));
while (!(await q.getDelayed()).some((job) => job.id !== last?.id));
await worker.close();
""".replace("\n", " ")

FAIL_JOB = (
    "await add('bills'); const worker = new library.Worker('bills', null, { connection });"
    "await (await worker.getNextJob('token')).moveToFailed(new Error('no route'), 'token');"
)


@pytest.fixture
def env(tmp_path):
    with ExitStack() as stack:
        yield StreamEnv(tmp_path, stack)


def resume_after_gap(env):
    """Overflow the replication backlog, so that the backup needs a new snapshot."""
    env.server.call("CONFIG", "SET", "repl-backlog-size", 16 << 10)
    env.server.call_all([("SET", "filler", bytes(1 << 16))] * 100 + [("DEL", "filler")])
    with env.backed_up():
        return env.status()


def list_missing(env):
    output = sturdis("archive", "missing", env.url, env.address, "--json").stdout
    groups = json.loads(output)
    return {(group["state"], job) for group in groups for job in group["ids"]}


@pytest.mark.parametrize(
    ("package", "deleted"),
    [
        ("bullmq", "hash"),
        ("bullmq", "scheduler"),
        ("bullmq", "nothing"),
        pytest.param("bull", "state", marks=pytest.mark.tier("older-bullmq")),
        pytest.param("bull", "hash", marks=pytest.mark.tier("older-bullmq")),
    ],
)
def test_reports_a_scheduler_whose_next_job_was_added_and_deleted_in_a_gap(env, package, deleted):
    call = env.server.call
    env.app("await schedule('mails', 1000);", package)
    with env.backed_up():
        name, saved_due = call("ZRANGE", "bull:mails:repeat", 0, -1, "WITHSCORES")
    env.app(START_NEXT_JOB, package)
    assert call("ZSCORE", "bull:mails:repeat", name) != saved_due
    (job,) = call("ZRANGE", "bull:mails:delayed", 0, -1)
    keys = {"state": [b"delayed"], "hash": [job], "scheduler": [job, b"delayed", b"repeat"]}
    for key in keys.get(deleted, ()):
        call("DEL", b"bull:mails:" + key)

    due_ms = int(job.rpartition(b":")[2])
    wait_until(lambda: clock.now_ms() > due_ms, "the job is overdue")
    status = resume_after_gap(env)
    is_stuck = deleted in ("state", "hash")
    assert [item["id"] for item in status["stuck"]] == [name.decode()] * is_stuck
    assert len(status["problems"]) == is_stuck

    call("DEL", "bull:mails:repeat")
    assert env.status()["stuck"] == []


@pytest.mark.parametrize("is_long", [False, True])
def test_loss_in_a_gap_is_not_called_a_restart_if_the_server_kept_running(env, is_long):
    env.app(build_add_script("mails", 3))
    with env.backed_up():
        pass
    env.app("await queue('mails').drain();")
    if is_long:  # as Redis does after an hour without replicas
        env.server.call("DEBUG", "CHANGE-REPL-ID")
    status = resume_after_gap(env)
    assert "lost 3 jobs in mails in a gap in the backup after" in status["problems"][0]

    with env.backed_up():
        env.restore_losses()
    (closed,) = env.status()["closed_losses"]
    assert "restart" not in closed["description"]


def restore_offered_losses(env):
    offer = sturdis("restore", env.address, "--into", env.url, "--dry-run", "--json")
    for loss in {loss["loss"] for loss in json.loads(offer.stdout)["losses"]}:
        env.restore("--loss", loss)


@pytest.mark.parametrize("states", [["waiting"], ["failed"], ["waiting", "failed"]], ids=str)
def test_lists_the_jobs_whose_state_was_deleted_in_a_gap_until_they_are_back(env, states):
    env.app(FAIL_JOB + build_add_script("mails", 1))
    keys = [
        {"waiting": "bull:mails:wait", "failed": "bull:bills:failed"}[state] for state in states
    ]
    with env.backed_up():
        pass
    env.server.call("DEL", *keys)
    resume_after_gap(env)
    assert list_missing(env) == {(state, "1") for state in states}

    with env.backed_up():
        restore_offered_losses(env)
    env.restart(env.save())
    assert env.server.call("EXISTS", *keys) == len(keys)
    assert list_missing(env) == set()


def test_offers_the_jobs_of_a_failed_set_that_is_deleted_outside_of_a_gap(env):
    env.app(FAIL_JOB)
    with env.backed_up():
        env.server.call("DEL", "bull:bills:failed")
        assert env.status()["problems"] == []
        restore_offered_losses(env)
    env.restart(env.save())
    assert env.server.call("ZRANGE", "bull:bills:failed", 0, -1) == (b"1",)


def test_slow_search_does_not_delay_the_alert_after_a_restart(env):
    env.plant("mails", 3)
    monitor = LossMonitor(env.store, compute_backoff=lambda _cpu_seconds: math.inf)

    def find_losses():
        monitor.start_review(dict(list_backup_objects(env.store)))
        return monitor.found

    with env.backed_up(), monitor.running():
        (chain,) = layout.group_chains(list_backup_objects(env.store))
        assert find_losses() == []
        wait_until(lambda: monitor.get_bases(chain.name) is not None, "the first search has ended")
        env.restart()
        wait_until(find_losses, "the loss is found")
        assert "lost 3 jobs" in str(monitor.found[0])
