"""A flush only counts as over if the backup recorded it."""

from contextlib import ExitStack

import msgspec
import pytest

from sturdis.access.local import clock
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.status import deployed
from sturdis.health.doctor import ended_incidents
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.model.precautions import RESTORE_FIRST_PRECAUTION
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from tests.support.backup_sites import ExportsEnv, StreamEnv

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]

FLUSHED = Diagnosis.create(
    id="keys.flushed",
    severity=Severity.SERIOUS,
    title="flushed",
    summary="flushed",
    steps=make_step("restart").with_precautions(RESTORE_FIRST_PRECAUTION),
)


@pytest.fixture
def site(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", StreamEnv)(tmp_path, stack)


def list_findings(site, *omitted_fields):
    """Judge one counted flush by the status as a backup pod reports it."""
    values = {name: value for name, value in site.status().items() if name not in omitted_fields}
    advice = BackupCommandBuilder(site.address, site.url)
    status = deployed.parse_status(msgspec.json.encode(values), advice)
    diagnoses = Diagnoses(site.url, [FLUSHED], ())
    assert ended_incidents.may_have_ended(diagnoses, status)
    info = {"uptime_in_seconds": "600", "cmdstat_flushall": "calls=1"}
    return ended_incidents.mark_ended(diagnoses, status, [info], clock.now_ms()).found


def assert_states_limit(findings):
    (finding,) = findings
    assert "cannot account for every flush" in finding.seen
    assert "restore" not in finding.do


def test_closed_loss_does_not_cover_an_unobserved_flush(site):
    with site.backed_up():
        site.plant("mails", 3)
        site.server.call("FLUSHALL")
        site.catch_up()
        site.accept()
        assert not list_findings(site)
    site.server.call("CONFIG", "RESETSTAT")
    site.plant("mails", 5)
    site.server.call("FLUSHALL")
    site.server.call("CONFIG", "SET", "repl-backlog-size", "16kb")
    for _write in range(3):
        site.server.call("SET", "cache", "x" * (1 << 16))
    with site.backed_up():
        assert_states_limit(list_findings(site))


def test_ends_a_flush_without_lost_jobs_unless_it_deleted_failed_jobs(site):
    with site.backed_up():
        site.server.call("FLUSHALL")
        assert not list_findings(site)
        assert_states_limit(list_findings(site, "flushes", "closed_losses"))
        site.plant("mails", 1)
        site.server.call("HSET", "bull:mails:1", "finishedOn", 1, "failedReason", "error")
        site.server.call_all([("RPOP", "bull:mails:wait"), ("ZADD", "bull:mails:failed", 1, 1)])
        site.server.call_all([("CONFIG", "RESETSTAT"), ("FLUSHALL",)])
        (finding,) = list_findings(site)
        assert "had failed" in finding.seen


@pytest.mark.parametrize("site", [ExportsEnv], indirect=True)
def test_exports_do_not_cover_a_flush_of_unread_jobs(site):
    with site.backed_up():
        site.plant("mails", 3)
        site.server.call("FLUSHALL")
    assert_states_limit(list_findings(site))
