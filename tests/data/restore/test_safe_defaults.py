"""With default options, a restore repeats no job unasked, and loses no work."""

import json
from contextlib import ExitStack

import pytest

from sturdis.data.archive.notices import InSync
from sturdis.data.archive.process import lease
from sturdis.data.restore import run
from sturdis.data.restore.plan import Latest
from sturdis.data.restore.run import RestoreRequest
from sturdis.errors import OK, UNDETERMINED
from tests.support.archives import archiving, wait_until_stored
from tests.support.backup_sites import ExportsEnv, StreamEnv, build_add_script
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]

N8N_DATA = "{ workflowId: 'flow', executionId: '1', loadStaticData: false }"

ADD_FLOWS = """
for (const jobId of ['page-1', 'page-2']) {
  const children = [{ name: 'page', queueName: 'pages', opts: { jobId } }];
  await flows.add({ name: 'report', queueName: 'reports', children });
}
""".replace("\n", " ")


@pytest.fixture(params=[StreamEnv, ExportsEnv])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


in_replication_mode = pytest.mark.parametrize("backup_env", [StreamEnv], indirect=True)


def restore_fully(backup_env, destination, *options):
    """Restore the latest point, and return the paused queues after a restart, and the report."""
    folder = backup_env.folder / "new"

    def restore(into):
        result = sturdis("restore", backup_env.address, "--into", into, "--yes", "--json", *options)
        assert result.returncode == OK, result.stdout
        return json.loads(result.stdout)

    if destination == "directory":
        report = restore(str(folder))
    else:
        with start_server(folder, "--appendonly", "yes", "--appendfsync", "always") as server:
            report = restore(f"redis://{LOOPBACK}:{server.port}")
    with start_server(folder, "--appendonly", "yes") as server:
        queues = server.call("KEYS", "bull:*:meta")
        return {key.split(b":")[1] for key in queues if server.call("HGET", key, "paused")}, report


@in_replication_mode
@pytest.mark.parametrize("destination", ["directory", "server"])
@pytest.mark.parametrize("is_server_running", [True, False])
def test_full_restore_pauses_if_the_backup_stopped_first(
    backup_env, destination, is_server_running
):
    backup_env.app(build_add_script("mails", 3))
    with backup_env.backed_up():
        pass
    if not is_server_running:
        backup_env.server.kill()
    assert restore_fully(backup_env, destination)[0] == {b"mails"}


@in_replication_mode
def test_full_restore_does_not_pause_while_the_backup_sees_the_server_stopped(backup_env):
    backup_env.app(build_add_script("mails", 3))
    with archiving(backup_env.server, backup_env.store) as archiver:
        archiver.next(InSync)
        wait_until_stored(backup_env.server)
        assert not lease.has_followed_to_end(backup_env.store)
        backup_env.server.kill()
        wait_until(lambda: lease.has_followed_to_end(backup_env.store), "the stop is recorded")
        assert restore_fully(backup_env, "directory")[0] == set()
        request = RestoreRequest(backup_env.address, Latest(), has_later_writes=True)
        assert run.restore(request, backup_env.folder / "outdated").paused
    assert not lease.has_followed_to_end(backup_env.store)


def add_bull_jobs(backup_env):
    script = f"""
        await queue('jobs').add('job', {N8N_DATA});
        await queue('jobs-gpu').add('job', {N8N_DATA});
        await queue('jobs-other').add('job', {{ order: 1 }});
    """
    backup_env.app(script.replace("\n", " "), "bull")


@in_replication_mode
@pytest.mark.tier("older-bullmq")
def test_full_restore_leaves_n8n_running(backup_env):
    add_bull_jobs(backup_env)
    with backup_env.backed_up():
        pass
    paused, report = restore_fully(backup_env, "directory")
    assert paused == {b"jobs-other"}
    assert sorted(report["n8n_queues"]) == ["bull:jobs", "bull:jobs-gpu"]


@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("options", [(), ("--pause",)])
def test_queue_restore_pauses_n8n_only_if_asked(backup_env, options):
    add_bull_jobs(backup_env)
    with backup_env.backed_up():
        pass
    backup_env.restart()
    with backup_env.backed_up():
        pass
    into = ("--into", backup_env.url, "--loss", "all", "--yes")
    result = sturdis("restore", backup_env.address, *into, *options)
    assert "as crashed" in " ".join(result.stdout.split())
    backup_env.restart(backup_env.save())
    paused = {key.split(b":")[1] for key in backup_env.server.call("KEYS", "*:meta-paused")}
    assert paused == ({b"jobs", b"jobs-gpu", b"jobs-other"} if options else {b"jobs-other"})


@pytest.mark.tier("older-bullmq")
@in_replication_mode
def test_warns_when_pausing_n8n(backup_env):
    add_bull_jobs(backup_env)
    for queue, is_n8n in (("jobs", True), ("jobs-other", False)):
        result = sturdis("queues", "pause", backup_env.url, queue)
        assert (result.returncode, "n8n" in result.stderr) == (OK, is_n8n)


@in_replication_mode
def test_exits_with_3_until_the_children_of_restored_parents_are_back(backup_env):
    backup_env.app(ADD_FLOWS)
    with backup_env.backed_up():
        backup_env.server.call("FLUSHALL")
    assert len(backup_env.restore("--queue", "reports", exit_code=UNDETERMINED)["stuck"]) == 2
    assert backup_env.restore("--queue", "pages")["stuck"] == []


@in_replication_mode
def test_unrelated_job_with_a_childs_id_does_not_hide_a_stuck_parent(backup_env, tmp_path):
    backup_env.app(ADD_FLOWS)
    file = str(tmp_path / "reports.jsonl")
    assert sturdis("queues", "export", backup_env.url, "reports", "--output", file).returncode == OK
    backup_env.server.call("FLUSHALL")
    backup_env.app("await add('pages', { jobId: 'page-1' });")
    result = sturdis("queues", "restore", backup_env.url, file, "--yes", "--json")
    assert (result.returncode, json.loads(result.stdout)["stuck_parents"]) == (UNDETERMINED, 2)
