"""Losing the export that recorded a loss neither revives that loss nor hides the next one."""

from contextlib import ExitStack

import pytest

from sturdis.access.connect.server import at_address
from sturdis.data.archive.exports import records
from sturdis.data.archive.status.kinds import open_backup
from sturdis.errors import UNDETERMINED
from tests.support.backup_sites import ExportsEnv

pytestmark = [
    pytest.mark.slow,
    pytest.mark.tier("embedded"),
    pytest.mark.parametrize("suffix", [records.DATA_SUFFIX, records.RECORD_SUFFIX]),
]


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        site = ExportsEnv(tmp_path, stack)
        site.plant("mails", 20)
        site.server.call("HSET", "bull:mails:meta", "version", "bullmq:5.56.0")
        site.plant("orders", 7, db=1)
        site.export()
        site.server.call("FLUSHDB")
        yield site


def acknowledge_and_damage(site, suffix, queues=()):
    newest = site.export()
    open_backup(site.address).accept(queues)
    site.store.remove(records.object_name(newest.time_ms, suffix))
    return newest.losses[0]


def list_live_losses(site):
    return open_backup(site.address).status(at_address(site.url)).losses


def test_does_not_revive_an_acknowledged_loss(site, suffix):
    site.plant("mails", 2)
    acknowledge_and_damage(site, suffix)
    assert not list_live_losses(site)
    site.export()
    assert not site.losses()


@pytest.mark.parametrize("queues", [(), ("mails",)])
def test_reports_only_the_next_loss_under_a_new_id(site, suffix, queues):
    first = acknowledge_and_damage(site, suffix, queues)
    site.server.call("FLUSHALL")
    (live,) = list_live_losses(site)
    assert live.jobs == 7
    if suffix == records.DATA_SUFFIX:
        assert "archive accept" not in live.advice
    site.export()
    assert site.held()[0].export_ms != first.export_ms
    (recorded,) = list_live_losses(site)
    assert recorded.id == live.id
    assert "archive accept" in recorded.advice
    assert site.losses() == [({"orders": 7}, False)]


def test_reports_jobs_that_were_restored_and_lost_again(site, suffix):
    site.follow_advice(list_live_losses(site)[0].advice)
    acknowledge_and_damage(site, suffix)
    site.server.call("FLUSHDB")
    (loss,) = list_live_losses(site)
    report = site.restore("--loss", loss.short_id, exit_code=UNDETERMINED)
    assert len(report["restored_before"]) == 20
    site.restore("--loss", loss.short_id, "--again")
    assert site.unfinished("mails") == 20
