"""The backup summary on the dashboard's first screen."""

import shutil
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from sturdis.data.archive import layout
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.process import lease
from sturdis.data.archive.status.overview import BackupOverview
from sturdis.data.archive.stream.inventory import ArchivedChain
from sturdis.health.doctor.diagnosis import Diagnoses
from sturdis.health.doctor.notes import Note
from sturdis.health.watch.observe import backup
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.health.watch.view import WatchView
from sturdis.model.target import TargetRequest
from sturdis.text.iso_times import format_utc
from tests.data.restore.auto_site import AutoRestoreEnv
from tests.health.watch.dashboard import NOW, render_page, texts
from tests.support.running import sturdis
from tests.support.servers import wait_until

PASSED = layout.RestoreTestResult(
    time_ms=int(NOW - 30) * 1000, position="c:1", keys=7, jobs=5, queues=1, differences=()
)
FAILED = replace(PASSED, differences=("a job is missing",))


def read_summary(view):
    return texts(render_page(view), ".//section[@id='protection']//dd")


@pytest.mark.parametrize(
    ("overview", "expected"),
    [
        (None, ["unknown"] * 3),
        (BackupOverview(), ["unknown", "none yet", "unknown"]),
        (
            BackupOverview(lag_bytes=0, restore_test=PASSED, auto_restore=True),
            ["up to date", "passed 30s ago", "on"],
        ),
        (
            BackupOverview(write_age_ms=9000, restore_test=FAILED, auto_restore=False),
            ["saved 9s ago", "failed 30s ago", "off"],
        ),
        (
            BackupOverview(
                restore_test=PASSED, auto_restore=True, fault_codes=("no_archiver", "unproven")
            ),
            ["backup stopped", "not running passed 30s ago", "on but stopped"],
        ),
    ],
)
def test_shows_each_backup_state(overview, expected):
    archive = backup.summarize_deployed_backup(Diagnoses("shop", [], [], backup=overview), NOW)
    assert read_summary(WatchView("shop", 60, NOW, archive=archive)) == expected


@pytest.mark.parametrize(
    ("overview", "expected"),
    [
        (BackupOverview(lag_bytes=0), "{0} onward (last listed 4m ago)"),
        (BackupOverview(lag_bytes=0, fault_codes=("no_archiver",)), "{0} to {0}"),
        (None, "{0} to {0}"),
    ],
)
def test_newest_range_has_no_end_while_the_backup_is_running(overview, expected):
    start = NOW - 240
    chain = ArchivedChain("c", start * 1000, start * 1000, ("a", "a"), "h", "s", 1, 0, 1)
    archive = backup.ArchiveView("/backup", start, [chain], overview=overview)
    root = render_page(WatchView("shop", 60, NOW, archive=archive))
    assert texts(root, ".//section[@id='backup']//td")[1] == expected.format(format_utc(start))


def test_says_that_there_is_no_backup_only_after_a_check():
    assert read_summary(WatchView("shop", 60)) == ["unknown"] * 3
    diagnoses = Diagnoses("shop", [], []).with_findings(
        notes=[Note.create("no_backup", summary="no")]
    )
    view = WatchView("shop", 60, NOW, archive=backup.summarize_deployed_backup(diagnoses, NOW))
    assert "No backup is configured" in texts(render_page(view), ".//*[@id='protection']")[0]


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize("mode", [(), ("--exports",)], ids=["replication", "exports"])
def test_backup_status_reflects_latest_check(tmp_path, mode):
    with ExitStack() as stack:
        env = AutoRestoreEnv(tmp_path, stack, mode)
        env.plant("mails", 3)
        advice = BackupCommandBuilder(env.address)
        settings = WatchSettings(state=tmp_path / "watch", archive=env.address)
        watcher = stack.enter_context(Watcher(TargetRequest(env.url), None, settings))
        with env.backup("--auto-restore"):
            env.await_current()
            wait_until(lambda: backup.may_restore_automatically(advice, ()), "it is recorded")
            lag, *others = read_summary(watcher.run_check())
            assert lag not in ("unknown", "backup stopped")
            assert others == ["none yet", "on"]
            cached_at = watcher.run_check().archive.at
            assert sturdis("archive", "test", env.url, env.address).returncode == 0
            archive = watcher.run_check().archive
            assert archive.at == cached_at
            assert archive.proof.jobs == 3
        with env.backup():
            wait_until(lambda: lease.read(env.store).auto_restore is False, "it has taken over")
            assert not backup.may_restore_automatically(advice, ())
            env.server.kill()
            assert read_summary(watcher.run_check())[2] == "off"
        env.store.remove(layout.LEASE_FILENAME)
        assert backup.may_restore_automatically(advice, ())  # falls back to the timeline
        shutil.rmtree(env.address)
        assert read_summary(watcher.run_check()) == ["unknown"] * 3
