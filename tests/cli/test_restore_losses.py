"""`--loss` selects a listed loss, and the list, the plan and the result count the same jobs."""

import json
import re
from collections import Counter
from contextlib import ExitStack

import pytest

from sturdis.access.bullmq.restore.plan import Plan
from sturdis.access.bullmq.restore_file import Saved
from sturdis.cli.restore.counts import Counts
from sturdis.data.archive import restores
from sturdis.data.archive.restores import Stuck
from sturdis.data.restore.queues.outcomes import Outcome
from sturdis.model.bullmq.queues import Queue
from tests.support.backup_sites import Exports, Stream
from tests.support.running import error_code, sturdis

embedded = pytest.mark.tier("embedded")


@pytest.fixture(params=[Stream, Exports])
def site(request, tmp_path):
    with ExitStack() as stack:
        site = request.param(tmp_path, stack)
        for queue, jobs in (("orders", 30), ("mails", 5)):
            with site.backed_up():
                site.plant(queue, jobs)
            site.server.call("FLUSHALL")
        with site.backed_up():
            site.plant("newer", 2)
        yield site


def restore(site, *options):
    return sturdis("restore", site.address, "--into", site.url, *options)


def ids(site):
    return [loss["loss"] for loss in site.status()["open_losses"]]


@pytest.mark.slow
@embedded
def test_restores_one_loss_and_acknowledges_the_other(site):
    orders, mails = ids(site)
    with site.backed_up():
        done = restore(site, "--loss", orders, "--yes")
    assert done.returncode == 0, done.stderr
    assert re.search(r"^30 jobs will be restored\n(.*\n)*orders +30$", done.stderr, re.MULTILINE)
    assert done.stdout.startswith("Restored 30 jobs\n")
    assert (site.unfinished("orders"), site.unfinished("mails"), ids(site)) == (30, 0, [mails])

    assert error_code(restore(site, "--loss", orders, "--yes")) == "usage"
    assert sturdis("archive", "accept", site.address, "--loss", mails).stdout.startswith(
        "Acknowledged 1 loss\n"
    )
    nothing = restore(site, "--loss", "all", "--yes")
    assert (nothing.returncode, nothing.stdout.split("\n")[0]) == (0, "No losses to restore")
    assert site.unfinished("mails") == 0


@pytest.mark.slow
@embedded
def test_restores_all_losses_with_one_json_document(site):
    orders, mails = ids(site)
    with site.backed_up():
        assert "error[usage.not_agreed]" in restore(site, "--loss", "all").stderr
        done = restore(site, "--loss", "all", "--yes", "--json")
    result = json.loads(done.stdout)
    assert (done.returncode, result["unfinished_jobs"], result["stuck"]) == (0, 35, [])
    assert [(one["loss"], one["jobs"]) for one in result["losses"]] == [(mails, 5), (orders, 30)]
    assert (site.unfinished("orders"), site.unfinished("mails")) == (30, 5)


@pytest.mark.slow
@embedded
def test_reports_a_parent_that_can_never_run_until_it_is_acknowledged(site):
    site.server.call("HSET", "bull:orders:parent", "name", "job", "data", "{}", "timestamp", 1)
    site.server.call("ZADD", "bull:orders:waiting-children", 1, "parent")
    site.server.call("SADD", "bull:orders:parent:dependencies", "bull:orders:child")
    with site.backed_up():
        done = restore(site, "--loss", "all", "--yes")
    assert done.returncode == 0, done.stderr
    assert "1 parent job (orders parent) can never run" in done.stdout
    assert restores.stuck(site.store) == (Stuck("parent", Queue("bull", "orders"), "parent"),)
    assert [job["id"] for job in site.status()["stuck"]] == ["parent"]
    status = sturdis("archive", "status", site.url, site.address)
    assert (status.returncode, "can never run" in status.stdout) == (1, True)
    assert "Cleared the alert for 1 parent" in sturdis("archive", "accept", site.address).stdout
    assert site.status()["stuck"] == []


@pytest.mark.parametrize(
    "options",
    [
        ("--to", "latest"), ("--queue", "mails"), ("--all-queues",), ("--only",), ("--replace",),
        ("--into", "directory"),
    ],
)  # fmt: skip
def test_loss_excludes_other_selections(tmp_path, options):
    answer = sturdis("restore", str(tmp_path), "--loss", "all", *options, cwd=tmp_path)
    assert error_code(answer) == "usage"
    assert "--loss cannot be combined with" in answer.stderr


@pytest.mark.pure
def test_counts_unfinished_jobs_as_the_list_does():
    queue = Queue("bull", "mails")
    jobs = Counter({(queue, "waiting"): 5, (queue, "failed"): 3, (queue, "completed"): 7})
    outcome = Outcome(queue, jobs=Counter(interrupted=2), held_back=1)
    counts = Counts.of(Plan(Saved(), jobs), [outcome])
    assert (counts.main, counts.others) == (6, 9)
    assert counts.table(5).split() == ["QUEUE", "WAITING", "WAS", "ACTIVE", "mails", "4", "2"]
    assert counts.also(1, has_settings=False) == (
        "Also restored: 7 completed jobs, 1 failed job, 1 job held back by keepLastIfActive and "
        "1 scheduler."
    )
    assert counts.difference(6) == ""
    assert "of which 2 are skipped" in counts.difference(8)
    assert "does not include 2 more" in counts.difference(4)
