"""Bull lets a job have an id that is a marker or a key in BullMQ."""

import json
import subprocess
from contextlib import closing

import pytest

from sturdis.access.bullmq import lists
from sturdis.access.bullmq import queues as server_queues
from sturdis.access.connect.server import at_address
from sturdis.access.metrics.source import MetricsSource
from sturdis.data.archive.exports import export_creation
from sturdis.data.archive.stores.opening import open_store
from sturdis.model.bullmq.queues import Queue
from sturdis.queues.check import run as check
from sturdis.queues.export_run import export
from tests import tiers
from tests.support import SUPPORT, empty_server
from tests.support.queue_exports import queues
from tests.support.queue_repairs import QUICK, undo
from tests.support.running import sturdis
from tests.support.scrapes import scrape_source
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("older-bullmq")]

started = empty_server.started
conn = empty_server.conn

PAGES = Queue("bull", "pages")
LIKE_MARKERS = [b"0:0", b"0:7", b"1:0", b"0:1700000000000"]


def add(conn, ids):
    """Add waiting jobs with Bull; the first is the next to run."""
    steps = [("waiting", job.decode()) for job in ids]
    subprocess.run(
        [tiers.program("node"), SUPPORT / "naming.mjs", str(conn.address.port), "bull"],
        input=json.dumps([{"queue": PAGES.name, "steps": steps}]) + "\n",
        capture_output=True,
        text=True,
        check=True,
    )


def list_waiting(conn):
    return [*reversed(conn.call("LRANGE", PAGES.key("wait"), 0, -1))]


@pytest.mark.slow
def test_jobs_named_like_markers_are_counted_and_listed(conn):
    add(conn, LIKE_MARKERS)
    (snapshot,) = server_queues.snapshot_queues(conn, [PAGES])
    assert snapshot.waiting == 4
    assert snapshot.next_jobs == ("0:0",)
    assert {
        job for page in lists.iter_job_positions(conn, PAGES, "waiting", 100) for job in page
    } == {*LIKE_MARKERS}
    with closing(MetricsSource(conn.address)) as source:
        wait_until(lambda: "bullmq_queue_paused" in scrape_source(source).kinds, "a queue")
        assert scrape_source(source).states(prefix="bull", queue="pages")["waiting"] == 4


@pytest.mark.slow
def test_jobs_named_like_markers_are_restored_in_order(conn, tmp_path):
    add(conn, LIKE_MARKERS)
    export(conn, tmp_path / "export")
    conn.call("FLUSHALL")
    undo(conn, tmp_path / "export")
    assert list_waiting(conn) == LIKE_MARKERS


@pytest.mark.slow
def test_removing_a_job_named_like_a_marker_is_undone(conn, tmp_path):
    add(conn, LIKE_MARKERS)
    removal = ("--state", "waiting", "--yes", "--export", tmp_path / "removed")
    assert queues(conn, "remove", "pages", *removal).returncode == 0
    assert list_waiting(conn) == []
    undo(conn, tmp_path / "removed")
    assert list_waiting(conn) == LIKE_MARKERS


@pytest.mark.slow
def test_backup_with_jobs_named_like_markers_passes_restore_test(conn, tmp_path):
    add(conn, LIKE_MARKERS)
    store = open_store(str(tmp_path / "store"))
    export_creation.create_export(at_address(str(conn.address)), store, 3_600_000)
    result = sturdis("archive", "test", str(conn.address), str(tmp_path / "store"), "--json")
    assert result.returncode == 0
    assert json.loads(result.stdout)["jobs"] == 4


@pytest.mark.slow
def test_check_reports_a_job_named_like_a_marker_that_lost_its_hash(conn):
    add(conn, LIKE_MARKERS)
    conn.call("DEL", PAGES.key("0:0"), PAGES.key("0:0:logs"))
    (problem,) = check.check(conn, QUICK).problems
    assert "job.missing" in problem.ids
    assert problem.examples == ("0:0",)


@pytest.mark.slow
def test_export_reports_the_jobs_that_are_named_like_keys_of_bullmq(conn, tmp_path):
    add(conn, [b"first", b"events", b"marker", b"last"])
    result = queues(conn, "export", "-o", tmp_path / "export")
    assert "skipped 2 jobs" in result.stderr
    conn.call("FLUSHALL")
    undo(conn, tmp_path / "export")
    assert list_waiting(conn) == [b"first", b"last"]
