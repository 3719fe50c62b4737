"""A restore brings back the lost jobs of the right database, and copies no live ones."""

import json
from contextlib import ExitStack

import pytest

from sturdis.access.reach.server import at_address
from sturdis.data.archive.exports import inventory, taking
from sturdis.errors import ArchiveError
from tests.support.backup_sites import HOUR_MS, Exports, Stream
from tests.support.running import error_code, sturdis
from tests.support.sentinels import sentinel
from tests.support.servers import LOOPBACK

pytestmark = pytest.mark.tier("embedded")

OTHER_NAME = "127.1"
"""Of the loopback address. A minimal system cannot resolve `localhost`."""


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def site(tmp_path, stack):
    return filled(Exports(tmp_path, stack))


@pytest.fixture
def other(tmp_path_factory, stack):
    return Exports(tmp_path_factory.mktemp("other"), stack)


def filled(site, second="mails"):
    site.plant("mails", 3, 0)
    site.plant(second, 2, 1)
    return site


def jobs(site):
    return [site.unfinished("mails", db) + site.unfinished("bills", db) for db in range(3)]


def flush(site, db):
    site.server.call_all([("SELECT", db), ("FLUSHDB",)])


def export(site, url, **options):
    return taking.take(at_address(url), site.store, HOUR_MS, **options)


def restore(site, url, *options):
    return sturdis("restore", site.address, "--all-queues", "--into", url, "--yes", *options)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Stream, Exports])
@pytest.mark.parametrize(
    ("second", "flushed", "database", "host"),
    [("mails", 0, "/0", LOOPBACK), ("bills", 1, "/1", OTHER_NAME), ("mails", 1, "", OTHER_NAME)],
)
def test_flush_is_undone_only_in_its_database(
    *, kind, second, flushed, database, host, tmp_path, stack
):
    site = filled(kind(tmp_path, stack), second)
    url = site.url.replace(LOOPBACK, host)
    with site.backed_up():
        flush(site, flushed)
        before, intact = jobs(site), f"{url}/{1 - flushed}"
        refused = restore(site, intact)
        assert (error_code(refused), jobs(site)) == ("archive.moment", before)
        assert f"(database {flushed})" in refused.stderr
        listed = json.loads(sturdis("restore", site.address, "--into", intact, "--json").stdout)
        (loss,) = listed["losses"]
        assert ([queue["db"] for queue in loss["queues"]], listed["problems"]) == ([flushed], [])
        planned = json.loads(restore(site, url + database, "--dry-run", "--json").stdout)
        assert (len(planned["queues"]), jobs(site)) == (1, before)
        assert (restore(site, url + database).returncode, jobs(site)) == (0, [3, 2, 0])


def test_recorded_loss_is_not_copied_into_another_database(site):
    flush(site, 0)
    with site.backed_up():
        flush(site, 1)
    assert "(database 1)" in restore(site, f"{site.url}/0").stderr
    assert jobs(site) == [0, 0, 0]


@pytest.mark.slow
def test_backup_of_one_database_moves_only_lost_jobs(site):
    export(site, f"{site.url}/1")
    partial = ("the exports cover only database 1 of this server",)
    for database, expected in {"": ((), partial), "/0": (partial, ()), "/1": ((), ())}.items():
        status = inventory.status(site.store, at_address(site.url + database))
        assert (status.problems, status.notes) == expected
    assert error_code(restore(site, f"{site.url}/2")) == "archive.moment"
    flush(site, 1)
    restore(site, f"{site.url}/2")
    assert jobs(site) == [3, 0, 2]


def test_databases_are_not_merged_on_another_server(site, other):
    site.export()
    assert (error_code(restore(site, f"{other.url}/2")), jobs(other)) == ("usage", [0, 0, 0])
    assert "bull:mails (database 0)" in restore(site, f"{other.url}/1").stderr
    assert jobs(other) == [0, 2, 0]


@pytest.mark.slow
@pytest.mark.parametrize(("exported", "expected"), [("", 3), ("/1", 2)])
def test_restores_onto_a_server_without_select(site, other, exported, expected):
    export(site, site.url + exported)
    other.server.call("ACL", "SETUSER", "default", "-select")
    answer = restore(site, f"{other.url}/0")
    assert (answer.returncode, other.unfinished("mails")) == (0, expected), answer.stderr


def test_exporter_accepts_another_host_name_but_no_other_scope(site):
    site.export()
    export(site, site.url.replace(LOOPBACK, OTHER_NAME))
    with pytest.raises(ArchiveError, match="another server or database"):
        export(site, f"{site.url}/1")
    assert export(site, f"{site.url}/1", adopt=True).losses == ()


def test_sentinel_name_identifies_a_restarted_source(site, tmp_path):
    flush(site, 0)
    with sentinel(tmp_path / "sentinel", main=site.server.port) as watcher:
        url = f"redis://{LOOPBACK}:{watcher.port}"
        export(site, url)
        site.restart(site.save())
        assert error_code(restore(site, f"{url}/0")) == "archive.moment"
    assert jobs(site) == [0, 2, 0]
