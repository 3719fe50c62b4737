"""Snapshots of the most common alerts. After an intended change, set `UPDATE_SCREENS=1`."""

import os
import re
from contextlib import ExitStack
from pathlib import Path

import pytest

from sturdis.health.watch.notices import add_details_command
from sturdis.health.watch.notify.message import AlertMessage
from sturdis.model.commands import DEFAULT_COMMANDS
from tests.data.restore.auto_site import AutoRestoreEnv
from tests.health.watch.story import Story
from tests.health.watch.watchers import make_watcher
from tests.support.servers import wait_until
from tests.support.watching import build_waiting_queue

SNAPSHOTS = Path(__file__).parent / "screens"

EXAMPLE_VALUES = {
    r"127\.0\.0\.1:\d+": "redis:6379",
    r"/\w\S+/store\b": "/backup",
    r"\S+ MiB of 64 MiB used \(\d+%": "64.9 MiB of 64 MiB used (101%",
    r"added 6\dm ago": "added 60m ago",
    r"--loss \w+": "--loss 3401174a",
    r"between \S+ UTC and": "at",
    r"\d\d:\d\d UTC": "15:27 UTC",
}
"""Replacements for the values that differ between runs on a real server."""


def require_snapshot(name, notices, replacements):
    text = AlertMessage("", notices, "shop").to_dict()["text"] + "\n"
    for pattern, example in replacements.items():
        text = re.sub(pattern, example, text)
    snapshot = SNAPSHOTS / f"{name}.txt"
    if os.environ.get("UPDATE_SCREENS"):
        snapshot.write_text(text)
    assert text == snapshot.read_text()


def fail_jobs(story):
    story.steadily(5, jobs=20, end_of=lambda: "failed", error="connect ECONNREFUSED")


def recover_from_failures(story):
    fail_jobs(story)
    story.notices.clear()
    story.steadily(20, jobs=20)


def fall_behind(story):
    for _minute in range(60):
        for _job in range(60):
            story.add()
        for _job in range(20):
            story.work()
        story.round()


@pytest.mark.pure
@pytest.mark.parametrize(
    ("name", "incident"),
    [("jobs-failing", fail_jobs), ("backlog", fall_behind), ("resolved", recover_from_failures)],
)
def test_alert_from_the_history_of_a_queue(name, incident):
    story = Story()
    story.steadily(60, jobs=20)
    incident(story)
    require_snapshot(name, [add_details_command(story.notices[0], DEFAULT_COMMANDS)], {})


def collect_notices(watcher, checks=2):
    return [notice for _check in range(checks) for notice in watcher.run_check().notices]


@pytest.mark.slow
@pytest.mark.tier("embedded")
class TestOnStockServer:
    @pytest.fixture
    def site(self, tmp_path):
        with ExitStack() as stack:
            site = AutoRestoreEnv(tmp_path, stack, ())
            site.server.call("CONFIG", "SET", "save", "3600 1 300 100 60 10000")
            for queue, jobs in {"emails": 120, "reports": 7, "webhooks": 25}.items():
                site.server.call_all(build_waiting_queue(queue, jobs))
            yield site

    def test_no_workers_and_configuration_warnings(self, site):
        with make_watcher(site.server, site.folder) as watcher:
            notices = collect_notices(watcher)
        for name, kind in {"no-workers": "problem", "configuration": "risk"}.items():
            selected = [notice for notice in notices if notice.kind == kind]
            require_snapshot(name, selected, EXAMPLE_VALUES)

    def test_unreachable_server_alert(self, site):
        with make_watcher(site.server, site.folder, ["workers.none"]) as watcher:
            collect_notices(watcher)
            site.server.kill()
            require_snapshot("unreachable", collect_notices(watcher), EXAMPLE_VALUES)

    def test_full_memory_alert(self, site):
        site.server.call("CONFIG", "SET", "maxmemory", "64mb")
        with make_watcher(site.server, site.folder, ["workers.none"]) as watcher:
            collect_notices(watcher)
            site.server.call("SETRANGE", "cache", 63 * 2**20, "x")
            require_snapshot("memory-full", collect_notices(watcher), EXAMPLE_VALUES)

    @pytest.fixture
    def backup_process(self, site):
        with site.backup("--auto-restore", "--max-unobserved", "5m") as process:
            site.await_current()
            yield process

    @pytest.fixture
    def watcher(self, site, backup_process):
        assert backup_process.poll() is None
        ignored = ["workers.none"]
        with make_watcher(site.server, site.folder, ignored, archive=site.address) as watcher:
            collect_notices(watcher, 3)
            yield watcher

    def test_restart_with_automatic_restore(self, site, watcher):
        site.come_back("--save", "3600 1 300 100 60 10000")
        site.await_result()
        site.await_current()
        require_snapshot("restart-restored", collect_notices(watcher), EXAMPLE_VALUES)

    def test_flush_alert(self, site, watcher):
        site.server.call("FLUSHALL")
        wait_until(lambda: site.status()["problems"], "the backup has recorded the loss")
        require_snapshot("flush", collect_notices(watcher), EXAMPLE_VALUES)

    def test_stopped_backup_alert(self, backup_process, watcher):
        backup_process.terminate()
        backup_process.wait()
        require_snapshot("backup-stopped", collect_notices(watcher), EXAMPLE_VALUES)
