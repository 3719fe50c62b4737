"""Tests for detecting writes that are never fsynced."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.health.doctor.facts import DiskSample, ServerActivity
from sturdis.health.doctor.rules.redis import disk_writes
from sturdis.model.commands import DEFAULT_COMMANDS
from tests.support import healthy_facts as healthy
from tests.support.examining import advised_commands

pytestmark = pytest.mark.pure


def make_disk_sample(
    at: int, turns: int | None, size: int, *, is_syncing: bool = False
) -> DiskSample:
    return DiskSample(at / 10, turns, size, is_syncing)


def make_disk_samples(*, grew: int, fsync: int | None = None, count: int = 21) -> list[DiskSample]:
    """Glances a tenth of a second apart: the file grew before one of them, and was fsynced."""
    return [
        make_disk_sample(tick, 7 + (fsync is not None and tick >= fsync), 100 + (tick >= grew))
        for tick in range(count)
    ]


def get_finding_ids(seen: list[DiskSample], fsync: str = "everysec", **info: str) -> list[str]:
    live = ServerActivity(2.0, dict(healthy.INFO), healthy.INFO | info, disk_samples=seen)
    return [
        finding.id
        for finding in disk_writes.diagnose_unsynced_writes(live, fsync, DEFAULT_COMMANDS)
    ]


def test_reports_unsynced_write_with_a_fix():
    assert get_finding_ids(make_disk_samples(grew=3)) == ["disk.unsynced"]
    live = ServerActivity(2.0, {}, {}, disk_samples=make_disk_samples(grew=3))
    (finding,) = disk_writes.diagnose_unsynced_writes(live, "everysec", DEFAULT_COMMANDS)
    assert "in the next 1.7s" in finding.seen
    always, _write, everysec = advised_commands(finding.do)
    assert always == "sturdis cli config set appendfsync always"
    assert everysec == "sturdis cli config set appendfsync everysec"


@given(st.integers(1, 20), st.integers(1, 20))
def test_later_fsync_clears_the_finding(grew, later):
    assert get_finding_ids(make_disk_samples(grew=grew, fsync=min(20, grew + later))) == []
    assert get_finding_ids(make_disk_samples(grew=grew, fsync=grew)) == [], (
        "between two disk_samples"
    )


@pytest.mark.parametrize(
    ("seen", "fsync", "info"),
    [
        ([], "everysec", {}),
        (make_disk_samples(grew=0), "everysec", {}),
        (make_disk_samples(grew=6), "everysec", {}),
        (make_disk_samples(grew=3), "always", {}),
        (make_disk_samples(grew=3), "no", {}),
        (make_disk_samples(grew=3), "", {}),
        (make_disk_samples(grew=3), "everysec", {"aof_rewrite_in_progress": "1"}),
        (
            [make_disk_sample(tick, 7, tick, is_syncing=tick == 20) for tick in range(21)],
            "everysec",
            {},
        ),
        ([make_disk_sample(tick, None, tick) for tick in range(21)], "everysec", {}),
    ],
)
def test_no_finding_if_fsync_is_not_due_running_or_unknown(seen, fsync, info):
    assert get_finding_ids(seen, fsync, **info) == []
