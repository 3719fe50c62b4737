"""A sync may take any time while it makes progress, and fails once it stops."""

import random
import time

import pytest

from sturdis.data.migrate import run
from sturdis.data.migrate.clients import ManualClientSwitch
from sturdis.data.migrate.handover import Handover
from sturdis.data.migrate.plan import MigrationGoal
from sturdis.data.migrate.server import MigrationServer
from sturdis.data.migrate.sync_progress import SyncProgress
from sturdis.errors import MigrateError
from sturdis.model.address import Address
from tests.support.moves import NO_SYNC_DELAY, two_servers
from tests.support.servers import LOOPBACK, TcpProxy, start_server

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]

STALL_SECONDS = 3
SLOW_SECONDS = 4.5
KEYS = 9_000
VALUE_BYTES = 2_000
KEY_DELAY = str(int(SLOW_SECONDS * 1e6 / KEYS))
DISK_BASED = ("--repl-diskless-sync", "no")
THOROUGH = pytest.mark.thorough


class ThrottledLink(TcpProxy):
    def answers(self, sent: bytes) -> None:
        # This limits the link's bandwidth, so that the whole transfer takes SLOW_SECONDS.
        time.sleep(SLOW_SECONDS * len(sent) / (KEYS * VALUE_BYTES))


def move(old_port: int, new_port: int) -> None:
    with (
        MigrationServer(Address(LOOPBACK, old_port)) as old,
        MigrationServer(Address(LOOPBACK, new_port)) as new,
    ):
        clients = ManualClientSwitch(60, print)
        handover = Handover(old, new, clients, grace=0, stall_seconds=STALL_SECONDS)
        run.run_handover(MigrationGoal.MOVE, handover)


@pytest.mark.parametrize(
    "program",
    [None, pytest.param("redis-server", marks=[pytest.mark.tier("redis-server"), THOROUGH])],
)
@pytest.mark.parametrize(
    ("link_type", "source", "target"),
    [
        pytest.param(ThrottledLink, (), (), id="diskless"),
        pytest.param(ThrottledLink, DISK_BASED, (), id="disk-based", marks=THOROUGH),
        pytest.param(
            ThrottledLink, (), ("--repl-diskless-load", "swapdb"), id="swapdb", marks=THOROUGH
        ),
        pytest.param(
            TcpProxy,
            (*DISK_BASED, "--rdb-key-save-delay", KEY_DELAY),
            (),
            id="snapshot",
            marks=THOROUGH,
        ),
        pytest.param(TcpProxy, (), ("--key-load-delay", KEY_DELAY), id="loading", marks=THOROUGH),
        pytest.param(
            TcpProxy,
            (),
            ("--rdb-key-save-delay", KEY_DELAY, "--repl-diskless-load", "swapdb"),
            id="aof",
        ),
    ],
)
def test_slow_sync_finishes_and_survives_a_restart(link_type, source, target, program, tmp_path):
    values = random.Random(1)  # noqa: S311  incompressible test data
    durable = ("--appendonly", "yes")
    with (
        start_server(tmp_path / "old", *NO_SYNC_DELAY, *source, server=program) as old,
        start_server(tmp_path / "new", *durable, *target, server=program) as new,
        link_type(old.port) as conn,
    ):
        old.call_all(("SET", key, values.randbytes(VALUE_BYTES)) for key in range(KEYS))
        started_at = time.monotonic()
        move(conn.port, new.port)
        elapsed = time.monotonic() - started_at
    with start_server(tmp_path / "new", *durable, server=program) as new:
        assert new.call("EXISTS", *range(KEYS)) == KEYS
    assert elapsed > STALL_SECONDS


def test_gives_up_if_no_data_arrives(tmp_path):
    with two_servers(tmp_path) as (old, new):
        old.call("CONFIG", "SET", "repl-diskless-sync-delay", 600)
        with pytest.raises(MigrateError) as exc_info:
            move(old.port, new.port)
        assert "no progress for 3s" in exc_info.value.why
        assert old.call("SET", "later", 1) == b"OK"


@pytest.mark.parametrize("counter", SyncProgress.__struct_fields__)
def test_sync_progress_requires_increasing_byte_count(counter):
    progress = SyncProgress(**{counter: 1})
    assert progress.has_advanced_from(SyncProgress())
    assert not progress.has_advanced_from(progress)
    assert not SyncProgress().has_advanced_from(progress)
