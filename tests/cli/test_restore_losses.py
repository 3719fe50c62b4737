"""`--loss` selects a listed loss, and the list, the plan and the result count the same jobs."""

import json
import re
from collections import Counter
from contextlib import ExitStack

import pytest

from sturdis.access.bullmq.restore.plan import JobRestorePlan
from sturdis.access.bullmq.restore_file import ExportSummary
from sturdis.cli.restore.counts import RestoreJobCounts
from sturdis.data.archive.records import restores
from sturdis.data.archive.records.restores import StuckItem
from sturdis.data.restore.queues.outcomes import QueueRestoreOutcome
from sturdis.model.bullmq.queues import Queue
from tests.support.backup_sites import ExportsEnv, StreamEnv
from tests.support.running import error_code, sturdis
from tests.support.servers import start_server

embedded = pytest.mark.tier("embedded")


@pytest.fixture(params=[StreamEnv, ExportsEnv])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        backup_env = request.param(tmp_path, stack)
        for queue, jobs in (("orders", 30), ("mails", 5)):
            with backup_env.backed_up():
                backup_env.plant(queue, jobs)
            backup_env.server.call("FLUSHALL")
        with backup_env.backed_up():
            backup_env.plant("newer", 2)
        yield backup_env


def restore(backup_env, *options):
    return sturdis("restore", backup_env.address, "--into", backup_env.url, *options)


def get_loss_ids(backup_env):
    return [loss["loss"] for loss in backup_env.status()["open_losses"]]


@pytest.mark.slow
@embedded
def test_restores_one_loss_and_acknowledges_the_other(backup_env):
    orders, mails = get_loss_ids(backup_env)
    with backup_env.backed_up():
        process = restore(backup_env, "--loss", orders, "--yes")
    assert process.returncode == 0, process.stderr
    assert re.search(r"^30 jobs will be restored\n(.*\n)*orders +30$", process.stderr, re.MULTILINE)
    assert process.stdout.startswith("Restored 30 jobs\n")
    assert backup_env.unfinished("orders") == 30
    assert backup_env.unfinished("mails") == 0
    assert get_loss_ids(backup_env) == [mails]

    assert error_code(restore(backup_env, "--loss", orders, "--yes")) == "usage"
    assert sturdis("archive", "accept", backup_env.address, "--loss", mails).stdout.startswith(
        "Acknowledged 1 loss\n"
    )
    nothing = restore(backup_env, "--loss", "all", "--yes")
    assert nothing.returncode == 0
    assert nothing.stdout.split("\n")[0] == "No losses to restore"
    assert backup_env.unfinished("mails") == 0


@pytest.mark.slow
@embedded
def test_restores_all_losses_with_one_json_document(backup_env):
    orders, mails = get_loss_ids(backup_env)
    with backup_env.backed_up():
        assert "error[usage.not_agreed]" in restore(backup_env, "--loss", "all").stderr
        process = restore(backup_env, "--loss", "all", "--yes", "--json")
    result = json.loads(process.stdout)
    assert process.returncode == 0
    assert result["unfinished_jobs"] == 35
    assert result["stuck"] == []
    assert [(loss["loss"], loss["jobs"]) for loss in result["losses"]] == [(mails, 5), (orders, 30)]
    assert backup_env.unfinished("orders") == 30
    assert backup_env.unfinished("mails") == 5


@pytest.mark.slow
@embedded
def test_reports_a_parent_that_can_never_run_until_it_is_acknowledged(backup_env):
    backup_env.server.call(
        "HSET", "bull:orders:parent", "name", "job", "data", "{}", "timestamp", 1
    )
    backup_env.server.call("ZADD", "bull:orders:waiting-children", 1, "parent")
    backup_env.server.call("SADD", "bull:orders:parent:dependencies", "bull:orders:child")
    with backup_env.backed_up():
        process = restore(backup_env, "--loss", "all", "--yes")
    assert process.returncode == 3, process.stderr
    assert "1 parent job (orders parent) can never run" in process.stdout
    assert restores.load_stuck(backup_env.store) == (
        StuckItem("parent", Queue("bull", "orders"), "parent"),
    )
    assert [job["id"] for job in backup_env.status()["stuck"]] == ["parent"]
    status = sturdis("archive", "status", backup_env.url, backup_env.address)
    assert status.returncode == 1
    assert "can never run" in status.stdout
    assert (
        "Cleared the alert for 1 parent" in sturdis("archive", "accept", backup_env.address).stdout
    )
    assert backup_env.status()["stuck"] == []


@pytest.mark.slow
@embedded
def test_restore_into_another_server_keeps_the_alert_for_a_stuck_parent(backup_env, tmp_path):
    backup_env.server.call("HSET", "bull:orders:parent", "name", "job", "timestamp", 1)
    backup_env.server.call("ZADD", "bull:orders:waiting-children", 1, "parent")
    restores.record_stuck(
        backup_env.store, [StuckItem("parent", Queue("bull", "orders"), "parent")]
    )
    assert [job["id"] for job in backup_env.status()["stuck"]] == ["parent"]
    with start_server(tmp_path / "staging") as staging:
        into = f"redis://127.0.0.1:{staging.port}"
        process = sturdis("restore", backup_env.address, "--into", into, "--loss", "all", "--yes")
    assert process.returncode == 0, process.stderr
    assert [job["id"] for job in backup_env.status()["stuck"]] == ["parent"]


@pytest.mark.parametrize(
    "options",
    [
        ("--to", "latest"),
        ("--queue", "mails"),
        ("--all-queues",),
        ("--only",),
        ("--replace",),
        ("--into", "directory"),
    ],
)
def test_loss_excludes_other_selections(tmp_path, options):
    result = sturdis("restore", str(tmp_path), "--loss", "all", *options, cwd=tmp_path)
    assert error_code(result) == "usage"
    assert "--loss cannot be combined with" in result.stderr


@pytest.mark.pure
def test_counts_unfinished_jobs_as_the_list_does():
    queue = Queue("bull", "mails")
    jobs = Counter({(queue, "waiting"): 5, (queue, "failed"): 3, (queue, "completed"): 7})
    outcome = QueueRestoreOutcome(queue, jobs=Counter(interrupted=2), held_back=1)
    counts = RestoreJobCounts.from_plan(JobRestorePlan(ExportSummary(), jobs), [outcome])
    assert counts.headline_count == 6
    assert counts.extra_count == 9
    assert counts.format_table(5).split() == [
        "QUEUE",
        "WAITING",
        "WAS",
        "ACTIVE",
        "mails",
        "4",
        "2",
    ]
    assert counts.describe_extras(1, has_settings=False) == (
        "Also restored: 7 completed jobs, 1 failed job, 1 job held back by keepLastIfActive and "
        "1 scheduler."
    )
    assert counts.explain_difference(6) == ""
    assert "of which 2 are skipped" in counts.explain_difference(8)
    assert "does not include 2 more" in counts.explain_difference(4)
