"""`protect --check` fails exactly when the service would, and leaves nothing behind."""

import json
import math
import os

import pytest

from sturdis.access.connect.server import at_address
from sturdis.access.local import ports
from sturdis.cli.protect.main import command
from sturdis.cli.shared.options import EnvironmentOption
from sturdis.data.archive.exports.export_creation import create_export
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.process.lease import Lease
from sturdis.data.archive.startup.preflight import predict_mode
from sturdis.data.archive.stores.opening import open_store
from sturdis.health.watch.state import StateFolder, WatchState
from sturdis.protect.options import ProtectOptions
from sturdis.protect.retention import choose_retention
from tests.support.archives import SETTINGS, archiving
from tests.support.faults import url_of
from tests.support.protecting import Instance
from tests.support.running import SERVERS, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue, hook

DAY = 86_400


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "redis", *SETTINGS) as started:
        started.call_all(build_waiting_queue("mails", 3))
        yield started


def check(server, folder, **variables):
    defaults = {
        "REDIS_URL": url_of(server),
        "STURDIS_BACKUP": str(folder / "backup"),
        "STURDIS_LISTEN": f"{LOOPBACK}:0",
    }
    result = sturdis("protect", "--check", "--json", env=os.environ | defaults | variables)
    report = json.loads(result.stdout)
    assert result.returncode == (0 if report["ready"] else 1)
    assert "s3cret" not in result.stdout + result.stderr
    return {row["part"]: row for row in report["checks"]}


def list_failures(rows):
    return {part for part, row in rows.items() if row["status"] == "fail"}


def test_working_setup_passes_and_changes_nothing(server, tmp_path):
    writes = server.info("persistence")["rdb_changes_since_last_save"]
    with hook() as receiver:
        rows = check(
            server,
            tmp_path,
            STURDIS_NOTIFY=receiver.url,
            STURDIS_HEARTBEAT=receiver.url,
            STURDIS_AUTO_RESTORE="true",
        )
    assert not list_failures(rows)
    assert "replication mode, kept for 30 days" in rows["Backup"]["detail"]
    assert len(receiver.bodies) == 1
    assert receiver.beats == 1
    assert open_store(str(tmp_path / "backup")).objects() == []
    assert server.info("persistence")["rdb_changes_since_last_save"] == writes


def test_reports_every_broken_part_at_once(server, tmp_path):
    (tmp_path / "backup").write_text("a file")
    closed = f"http://{LOOPBACK}:{ports.free_port()}/s3cret"
    with hook() as other_service:
        rows = check(
            server,
            tmp_path,
            REDIS_URL=f"redis://nobody:s3cret@{LOOPBACK}:{server.port}",
            STURDIS_NOTIFY=closed,
            STURDIS_HEARTBEAT=closed,
            STURDIS_LISTEN=other_service.endpoint,
        )
    assert list_failures(rows) == {"Redis", "Backup", "Alerts", "Heartbeat", "Dashboard"}
    assert rows["Restore test"]["status"] == "unknown"


@pytest.mark.slow
@pytest.mark.parametrize("binary", SERVERS)
def test_detects_backup_mode_without_forking_server(tmp_path, binary):
    with start_server(tmp_path / "redis", "--save", "3600 1", server=binary) as server:
        arguments = (
            at_address(url_of(server)),
            server.info("all"),
            open_store(str(tmp_path / "b")),
        )
        assert predict_mode(*arguments, exports=False, adopt=False) == "stream"
        server.call("ACL", "SETUSER", "default", "-psync")
        assert predict_mode(*arguments, exports=False, adopt=False) == "exports"
        assert server.info("stats")["sync_full"] == "0"


@pytest.mark.slow
def test_read_only_user_gets_export_mode_but_cannot_restore(server, tmp_path):
    server.call("ACL", "SETUSER", "default", "-psync", "-@write")
    rows = check(server, tmp_path, STURDIS_AUTO_RESTORE="true")
    assert list_failures(rows) == {"Auto-restore"}
    assert "3 jobs" in rows["Restore test"]["detail"]


@pytest.mark.slow
@pytest.mark.parametrize("content", ["stream", "exports", "photos"])
def test_rejects_backup_location_of_another_server(server, tmp_path, content):
    store = open_store(str(tmp_path / "backup"))
    with start_server(tmp_path / "other", *SETTINGS) as other:
        if content == "stream":
            with archiving(other, store) as archiver:
                archiver.next(InSync)
        elif content == "exports":
            create_export(at_address(url_of(other)), store, 60_000)
        else:
            store.create("photo.jpg", b"...")
        objects = store.objects()
        assert list_failures(check(server, tmp_path)) == {"Backup"}
        if content != "photos":
            environ = os.environ | {"REDIS_URL": url_of(server), "STURDIS_BACKUP": str(store)}
            refused = sturdis("restore", "--all-queues", "--yes", env=environ)
            assert refused.returncode == 2
            assert f"--into {url_of(server)}" in refused.stderr
        assert bool(list_failures(check(other, tmp_path))) == (content == "photos")
    assert store.objects() == objects


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("STURDIS_KEEP", "30"),
        ("STURDIS_KEEP", "0s"),
        ("STURDIS_AUTO_RESTORE", "maybe"),
        ("STURDIS_MAX_UNOBSERVED", "5m"),
        ("STURDIS_EVERY", "2d"),
        ("STURDIS_IGNORE", "'open"),
        ("STURDIS_BACKUP", ""),
        ("PORT", "http"),
        ("STURDIS_BACKUP", "'./backup"),
        ("STURDIS_KEEP", "3m"),
    ],
)
def test_reports_invalid_variable_before_starting(tmp_path, name, value):
    variables = {
        "REDIS_URL": f"redis://{LOOPBACK}:{ports.free_port()}",
        "STURDIS_BACKUP": str(tmp_path / "backup"),
        name: value,
    }
    result = sturdis("protect", env=os.environ | variables)
    assert result.returncode == 2
    assert name in result.stderr
    assert not (tmp_path / "backup").exists()


def test_rejects_the_state_directory_of_another_server(server, tmp_path):
    with StateFolder(tmp_path / "state") as folder:
        folder.save(WatchState("redis://other:6379"))
        rows = check(server, tmp_path, STURDIS_STATE=str(folder.path))
    assert list_failures(rows) == {"Alert state"}
    assert "local directory" in rows["Storage"]["detail"]


def test_every_option_has_a_variable():
    names = {option.name for option in command.params if isinstance(option, EnvironmentOption)}
    assert names == set(ProtectOptions.__dataclass_fields__)


@pytest.mark.parametrize(
    ("schedule", "retention"),
    [
        (None, math.inf),
        ((None, None), math.inf),
        ((DAY, None), math.inf),
        ((DAY, 180), math.inf),
        ((DAY, 90 * DAY), 90 * DAY),
    ],
)
def test_default_retention_applies_only_to_a_new_backup(server, tmp_path, schedule, retention):
    store = open_store(str(tmp_path / "backup"))
    assert choose_retention(store, None) == 30 * DAY
    create_export(at_address(url_of(server)), store, 60_000)
    if schedule:
        lease = Lease(store)
        lease.claim()
        lease.publish_schedule("", 1, *schedule)
    assert choose_retention(store, None) == retention
    assert choose_retention(store, DAY) == DAY


@pytest.mark.slow
@pytest.mark.parametrize("exports", ["false", "true"])
def test_predicts_a_lower_cost_with_thrifty(server, tmp_path, exports):
    def predict(thrifty):
        rows = check(server, tmp_path, STURDIS_EXPORTS=exports, STURDIS_THRIFTY=thrifty)
        return float(rows["Cost"]["detail"].split("$")[1].split()[0])

    assert 0 < predict("true") < predict("false") / 2


@pytest.mark.slow
def test_fails_if_another_servers_instance_has_the_port(server, tmp_path):
    variables = {"REDIS_URL": url_of(server)}
    with hook() as team, Instance(tmp_path, variables | {"STURDIS_NOTIFY": team.url}) as running:
        wait_until(lambda: running.get("/healthz")[0] == 200, "it listens")
        listen = running.variables["STURDIS_LISTEN"]
        same = check(server, tmp_path, STURDIS_LISTEN=listen)
        # One in 256 addresses has the same hash.
        for attempt in range(3):
            with start_server(tmp_path / f"other-{attempt}", *SETTINGS) as other_server:
                other = check(other_server, tmp_path, STURDIS_LISTEN=listen)
            if list_failures(other):
                break
    assert not list_failures(same)
    assert list_failures(other) == {"Dashboard"}


def test_suggests_forever_instead_of_never():
    result = sturdis("protect", "--check", env=os.environ | {"STURDIS_KEEP": "never"})
    assert "use forever" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("launcher", "suggested"),
    [
        (
            "docker compose -p shop exec backup sturdis",
            "docker compose -p shop run --rm --entrypoint sturdis backup",
        ),
        pytest.param(
            "kubectl exec deploy/sturdis -- sturdis",
            "kubectl exec deploy/sturdis -- sturdis",
            marks=pytest.mark.thorough,
        ),
    ],
)
def test_suggests_commands_that_need_no_running_compose_service(
    server, tmp_path, launcher, suggested
):
    server.call("FLUSHALL")
    rows = check(server, tmp_path, STURDIS_COMMAND=launcher)
    assert f"  {suggested} verify" in rows["Settings"]["fix"]
