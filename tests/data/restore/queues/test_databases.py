"""A restore brings back the lost jobs of the right database, and copies no live ones."""

import json
from contextlib import ExitStack

import pytest

from sturdis.access.connect.server import at_address
from sturdis.data.archive.exports import export_creation, inventory
from sturdis.errors import ArchiveError
from tests.support.backup_sites import HOUR_MS, ExportsEnv, StreamEnv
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
def backup_env(tmp_path, stack):
    return fill_databases(ExportsEnv(tmp_path, stack))


@pytest.fixture
def other(tmp_path_factory, stack):
    return ExportsEnv(tmp_path_factory.mktemp("other"), stack)


def fill_databases(backup_env, second="mails"):
    backup_env.plant("mails", 3, 0)
    backup_env.plant(second, 2, 1)
    return backup_env


def count_jobs(backup_env):
    return [
        backup_env.unfinished("mails", db) + backup_env.unfinished("bills", db) for db in range(3)
    ]


def flush(backup_env, db):
    backup_env.server.call_all([("SELECT", db), ("FLUSHDB",)])


def export(backup_env, url, **options):
    return export_creation.create_export(at_address(url), backup_env.store, HOUR_MS, **options)


def restore(backup_env, url, *options):
    return sturdis("restore", backup_env.address, "--all-queues", "--into", url, "--yes", *options)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [StreamEnv, ExportsEnv])
@pytest.mark.parametrize(
    ("second", "flushed", "database", "host"),
    [("mails", 0, "/0", LOOPBACK), ("bills", 1, "/1", OTHER_NAME), ("mails", 1, "", OTHER_NAME)],
)
def test_flush_is_undone_only_in_its_database(
    *, kind, second, flushed, database, host, tmp_path, stack
):
    backup_env = fill_databases(kind(tmp_path, stack), second)
    url = backup_env.url.replace(LOOPBACK, host)
    with backup_env.backed_up():
        flush(backup_env, flushed)
        before = count_jobs(backup_env)
        intact = f"{url}/{1 - flushed}"
        result = restore(backup_env, intact)
        assert error_code(result) == "archive.moment"
        assert count_jobs(backup_env) == before
        assert f"(database {flushed})" in result.stderr
        listed = json.loads(
            sturdis("restore", backup_env.address, "--into", intact, "--json").stdout
        )
        (loss,) = listed["losses"]
        assert [queue["db"] for queue in loss["queues"]] == [flushed]
        assert listed["problems"] == []
        planned = json.loads(restore(backup_env, url + database, "--dry-run", "--json").stdout)
        assert len(planned["queues"]) == 1
        assert count_jobs(backup_env) == before
        assert restore(backup_env, url + database).returncode == 0
        assert count_jobs(backup_env) == [3, 2, 0]


def test_recorded_loss_is_not_copied_into_another_database(backup_env):
    flush(backup_env, 0)
    with backup_env.backed_up():
        flush(backup_env, 1)
    assert "(database 1)" in restore(backup_env, f"{backup_env.url}/0").stderr
    assert count_jobs(backup_env) == [0, 0, 0]


@pytest.mark.slow
def test_backup_of_one_database_moves_only_lost_jobs(backup_env):
    export(backup_env, f"{backup_env.url}/1")
    partial = ("the exports cover only database 1 of this server",)
    for database, expected in {"": ((), partial), "/0": (partial, ()), "/1": ((), ())}.items():
        status = inventory.check_status(backup_env.store, at_address(backup_env.url + database))
        assert (status.problems, status.notes) == expected
    assert error_code(restore(backup_env, f"{backup_env.url}/2")) == "archive.moment"
    flush(backup_env, 1)
    restore(backup_env, f"{backup_env.url}/2")
    assert count_jobs(backup_env) == [3, 0, 2]


def test_databases_are_not_merged_on_another_server(backup_env, other):
    backup_env.export()
    assert error_code(restore(backup_env, f"{other.url}/2")) == "usage"
    assert count_jobs(other) == [0, 0, 0]
    assert "bull:mails (database 0)" in restore(backup_env, f"{other.url}/1").stderr
    assert count_jobs(other) == [0, 2, 0]


@pytest.mark.slow
@pytest.mark.parametrize(("exported", "expected"), [("", 3), ("/1", 2)])
def test_restores_onto_a_server_without_select(backup_env, other, exported, expected):
    export(backup_env, backup_env.url + exported)
    other.server.call("ACL", "SETUSER", "default", "-select")
    result = restore(backup_env, f"{other.url}/0")
    assert result.returncode == 0, result.stderr
    assert other.unfinished("mails") == expected, result.stderr


def test_exporter_accepts_another_host_name_but_no_other_scope(backup_env):
    backup_env.export()
    export(backup_env, backup_env.url.replace(LOOPBACK, OTHER_NAME))
    with pytest.raises(ArchiveError, match="another server or database"):
        export(backup_env, f"{backup_env.url}/1")
    assert export(backup_env, f"{backup_env.url}/1", adopt=True).losses == ()


def test_sentinel_name_identifies_a_restarted_source(backup_env, tmp_path):
    flush(backup_env, 0)
    with sentinel(tmp_path / "sentinel", main=backup_env.server.port) as watcher:
        url = f"redis://{LOOPBACK}:{watcher.port}"
        export(backup_env, url)
        backup_env.restart(backup_env.save())
        assert error_code(restore(backup_env, f"{url}/0")) == "archive.moment"
    assert count_jobs(backup_env) == [0, 2, 0]
