"""A backup does not silently leave a dump.rdb on a server without persistence."""

import json
import os

import pytest

from sturdis.data.archive import layout
from sturdis.data.archive.notices import InSync, StaleSnapshot
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.stale_snapshot import StaleSnapshotRisk, assess_risk, read_risk
from sturdis.model.address import Address
from tests import matrix
from tests.support.archives import archiving
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue
from tests.targets import STORED, TargetEnv

REDIS_62 = matrix.BY_NAME["redis-6.2"]
REDIS_70 = matrix.BY_NAME["redis-7.0"]

ON_DISK = {"save": "", "repl-diskless-sync": "no", "rdb-del-sync-files": "no"}


def start_redis_62(home, *settings):
    no_delay = ("--repl-diskless-sync-delay", "0")
    return start_server(home / "data", *no_delay, *settings, server=REDIS_62.server)


def read_events_until_stored(notices):
    events = []
    for notice in notices:
        events.append(notice["event"])
        if notice["event"] in STORED:
            break
    return events


@pytest.mark.pure
@pytest.mark.parametrize(
    ("version", "aof_enabled", "config", "risk"),
    [
        ("6.2.14", "0", ON_DISK, StaleSnapshotRisk(is_certain=True)),
        (
            "7.4.0",
            "0",
            ON_DISK | {"dbfilename": "a.rdb"},
            StaleSnapshotRisk(is_certain=True, filename="a.rdb"),
        ),
        ("6.2.14", "1", ON_DISK, None),
        ("6.2.14", "0", ON_DISK | {"save": "60 1"}, None),
        ("6.2.14", "0", ON_DISK | {"repl-diskless-sync": "yes"}, None),
        ("6.2.14", "0", ON_DISK | {"rdb-del-sync-files": "yes"}, None),
        ("6.2.14", "0", {}, StaleSnapshotRisk(is_certain=False)),
        ("6.2.14", "1", {}, None),
        ("7.0.0", "0", {}, None),
    ],
)
def test_settings_take_precedence_over_version(version, aof_enabled, config, risk):
    assert assess_risk({"redis_version": version, "aof_enabled": aof_enabled}, config) == risk


@pytest.mark.slow
@pytest.mark.tier(REDIS_62.tier)
@pytest.mark.parametrize("setting", ["--repl-diskless-sync", "--rdb-del-sync-files"])
def test_safe_settings_leave_no_stale_snapshot(setting, home):
    with (
        start_redis_62(home, setting, "yes") as server,
        archiving(server.port, open_store(str(home / "store"))) as archiver,
    ):
        assert read_risk(Address(LOOPBACK, server.port)) is None
        archiver.next(InSync)
        wait_until(lambda: not (home / "data/dump.rdb").exists(), "there is no dump.rdb")


@pytest.mark.slow
@pytest.mark.tier(REDIS_62.tier)
@pytest.mark.parametrize(
    ("settings", "verb"), [((), "leaves"), (("--rename-command", "CONFIG", ""), "may leave")]
)
def test_new_backup_uses_export_mode_without_attaching(settings, verb, home):
    with start_redis_62(home, *settings) as server:
        server.call_all(build_waiting_queue("mails", 3))
        target_env = TargetEnv([f"redis://{LOOPBACK}:{server.port}"], {}, os.environ, home)
        with target_env.started("archive run", "store", "--no-snapshots") as notices:
            assert f"{verb} a stale dump.rdb" in next(notices)["why"]
            assert "archive-exported" in read_events_until_stored(notices)
        assert server.info("stats")["sync_full"] == "0"
    assert not (home / "data/dump.rdb").exists()
    assert not (home / "store" / layout.MARKER_FILENAME).exists()


@pytest.mark.slow
@pytest.mark.tier(REDIS_62.tier)
def test_existing_backup_continues_and_warns_once(home):
    with start_redis_62(home) as server:
        with archiving(server.port, open_store(str(home / "store"))) as archiver:
            assert "move dump.rdb" in archiver.next(StaleSnapshot).do
            archiver.next(InSync)
        assert (home / "data/dump.rdb").exists()

        url = f"redis://{LOOPBACK}:{server.port}"
        target_env = TargetEnv([url], {}, os.environ, home)
        with target_env.started("archive run", "store", "--no-snapshots") as notices:
            events = read_events_until_stored(notices)
            server.call("CLIENT", "KILL", "TYPE", "replica")
            events += read_events_until_stored(notices)
            status = sturdis("archive", "status", url, "store", "--json")
    assert events.count("archive-following") == 2
    assert events.count("archive-stale-snapshot") == 1
    assert status.returncode == 0
    assert "move dump.rdb" in json.loads(status.stdout)["notes"][0]


@pytest.mark.slow
@pytest.mark.tier(REDIS_70.tier)
def test_warns_a_named_user_and_keeps_the_note_after_the_setting_is_fixed(home):
    with start_server(
        home / "data", "--repl-diskless-sync", "no", server=REDIS_70.server
    ) as server:
        server.call("ACL", "SETUSER", "backup", "on", ">secret", "~*", "+@all")
        url = f"redis://backup:secret@{LOOPBACK}:{server.port}"
        target_env = TargetEnv([url], {}, os.environ, home)
        with target_env.started("archive run", "store", "--no-snapshots") as notices:
            assert "archive-stale-snapshot" in read_events_until_stored(notices)
            for setting, verb in (("no", "leaves"), ("yes", "may have left")):
                server.call("CONFIG", "SET", "repl-diskless-sync", setting)
                status = sturdis("archive", "status", url, "store", "--json")
                assert f"{verb} a stale dump.rdb" in json.loads(status.stdout)["notes"][0]
