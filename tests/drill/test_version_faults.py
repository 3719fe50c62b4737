"""Tests for server upgrades and rejected downgrades on existing data."""

import tempfile
from pathlib import Path

import pytest

from sturdis.access.local import binaries
from sturdis.access.local.clock import wait_for
from sturdis.drill.fault_options import ServerDowngrade, ServerUpgrade
from sturdis.drill.faults import trials
from sturdis.drill.faults.trials import AofTrial, GeneratedAof
from sturdis.drill.local.rig import RigConfig
from sturdis.errors import DrillError
from tests import matrix
from tests.drill.rigs import faulty, figure, start_rig

REDIS_7, REDIS_8, VALKEY_8, VALKEY_9 = (str(row.server) for row in matrix.ROWS)

pytestmark = [pytest.mark.tier(row.tier) for row in matrix.ROWS]


@pytest.mark.parametrize(
    ("old", "new"),
    [(REDIS_7, REDIS_8), (REDIS_7, VALKEY_8), (REDIS_7, VALKEY_9), (VALKEY_8, VALKEY_9)],
    ids=["7.0-8.0", "7.0-v8.1", "7.0-v9.1", "v8.1-v9.1"],
)
def test_upgrade_keeps_all_data(old, new, tmp_path):
    with faulty(tmp_path, ServerUpgrade(to=new), old) as fault:
        before = fault.rig.server
        fault.rig.call("SET", "a", "b")
        fault.inject(1)
        assert fault.rig.call("GET", "a") == b"b"
        assert fault.rig.server.path == new != before.path
        fault.undo(1, 20)
        assert fault.rig.call("GET", "a") == b"b"
        figures = fault.figures()
    assert figures["moved"] == 1
    assert figures["not_loaded"] == 0
    assert figures["unmet"] == 0


def test_counts_upgrade_that_fails_to_load(tmp_path):
    with faulty(tmp_path, ServerUpgrade(to=VALKEY_9), VALKEY_8) as fault:
        fault.rig.call("SET", "a", "b")
        fault.rig.configure(no_such_setting="1")
        fault.inject(1)
        fault.rig.configure()
        fault.undo(1, 20)
        assert fault.rig.call("GET", "a") == b"b"
        figures = fault.figures()
    assert figures["moved"] == 0
    assert figures["not_loaded"] == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("new", "old"),
    [(REDIS_8, REDIS_7), (VALKEY_8, REDIS_7), (VALKEY_9, VALKEY_8), (REDIS_8, VALKEY_9)],
    ids=["8.0-7.0", "v8.1-7.0", "v9.1-v8.1", "8.0-v9.1"],
)
def test_server_that_cannot_read_the_data_does_not_touch_it(new, old, tmp_path):
    with faulty(tmp_path, ServerDowngrade(to=old), new) as fault:
        fault.rig.call("SET", "a", "b")
        fault.inject(1)
        fault.undo(1, 20)
        assert fault.rig.call("GET", "a") == b"b"
        figures = fault.figures()
    counts = [figures[name] for name in ("turned_away", "untold", "changed_files", "unmet")]
    assert counts == [2, 0, 0, 0]


@pytest.mark.slow
def test_counts_file_changes_without_startup_check(tmp_path):
    with faulty(tmp_path, ServerDowngrade(to=VALKEY_8), VALKEY_9, guarded=False) as fault:
        fault.rig.call("SET", "a", "b")
        fault.inject(1)
        figures = fault.figures()
        fault.undo(1, 20)
    assert figures["turned_away"] == 1
    assert figures["untold"] == 1
    assert figures["unmet"] == 0
    assert figure(fault, "changed_files") > 0


@pytest.mark.parametrize(
    ("options", "server"),
    [(ServerUpgrade(to=VALKEY_9), REDIS_8), (ServerDowngrade(to=REDIS_8), REDIS_7)],
    ids=["up", "down"],
)
def test_reports_missing_server_version(options, server, tmp_path):
    with pytest.raises(DrillError) as exc_info, faulty(tmp_path, options, server):
        pass
    assert exc_info.value.code == "drill.lacking"
    assert "servers checked: " in exc_info.value.why


@pytest.mark.slow
@pytest.mark.parametrize("preamble", ["yes", "no"])
@pytest.mark.parametrize(
    ("new", "old"),
    [(REDIS_8, REDIS_7), (VALKEY_9, VALKEY_8), (REDIS_8, VALKEY_9)],
    ids=["8.0-7.0", "v9.1-v8.1", "8.0-v9.1"],
)
def test_downgrade_works_with_no_rdb_base(new, old, preamble, tmp_path):
    settings = {"aof-use-rdb-preamble": preamble}
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as home,
        start_rig(tmp_path, RigConfig(server=new, settings=settings)) as rig,
    ):
        trials.generate_aof(rig, tmp_path / "load")
        first = rig.find_last_incremental_aof()
        rig.call("BGREWRITEAOF")
        assert wait_for(lambda: rig.find_last_incremental_aof() != first, 20)
        assert wait_for(lambda: rig.info()["aof_rewrite_in_progress"] == "0", 20)
        keys = rig.call("DBSIZE")
        rig.stop()
        last = rig.find_last_incremental_aof()
        left = GeneratedAof(binaries.inspect(old), last.parent, last.name, last.read_bytes())
        with AofTrial(left, left.increment, Path(home), guarded=False) as trial:
            if preamble == "no":
                with trial.run_server() as life:
                    loaded = life.call("DBSIZE")
                    assert isinstance(loaded, int)
                    assert isinstance(keys, int)
                    assert 0 < loaded <= keys  # locks expire
            else:
                with pytest.raises(DrillError), trial.run_server():
                    pass
