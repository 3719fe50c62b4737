"""Tests for the plan that `doctor --append-only` makes before changing anything."""

from dataclasses import replace

import pytest

from sturdis.errors import DataError
from sturdis.health.doctor.fixes.append_only import EnableAofFacts, ExistingAof, plan_enable_aof
from sturdis.model.commands import Commands
from sturdis.model.facts import ColocatedServer, NotVisible, OldSnapshot

pytestmark = pytest.mark.pure

COMMANDS = Commands(address="redis://h:6379")
PLACE = "/data/appendonlydir"
SEEN = EnableAofFacts(
    "redis://h:6379",
    is_on=False,
    location=PLACE,
    data=1000,
    old=None,
    snapshot=None,
    keys=5,
    free=2000,
)


def get_error_code(seen):
    with pytest.raises(DataError) as exc_info:
        plan_enable_aof(seen, COMMANDS)
    return exc_info.value.code


def test_enabled_aof_needs_no_change():
    assert plan_enable_aof(replace(SEEN, is_on=True, free=0), COMMANDS) is None


def test_disk_must_fit_the_copy_and_two_rewrites():
    assert plan_enable_aof(SEEN, COMMANDS)
    assert get_error_code(replace(SEEN, free=1999)) == "data.no_room"
    assert get_error_code(replace(SEEN, old=ExistingAof(PLACE, 1))) == "data.no_room"


@pytest.mark.parametrize("files", [None, ("/data/dump.rdb",)])
def test_directory_that_another_server_writes_to_is_not_modified(files):
    others = (ColocatedServer(1, "", ()), ColocatedServer(2, "", files))
    assert get_error_code(replace(SEEN, neighbours=others)) == "data.locked"
    assert plan_enable_aof(replace(SEEN, neighbours=others[:1]), COMMANDS)


def test_plan_lists_backups_and_unknowns():
    snapshot = OldSnapshot("/data/dump.rdb", "/data/dump.rdb.copy", 5)
    facts = replace(SEEN, old=ExistingAof(PLACE, 0), snapshot=snapshot)
    plan_text = str(plan_enable_aof(facts, COMMANDS))
    assert "1. Make a copy of /data/appendonlydir (0 B)" in plan_text
    assert "2. Keep a copy of /data/dump.rdb as /data/dump.rdb.copy" in plan_text
    assert "3. Save a snapshot with BGSAVE" in plan_text
    assert "BGSAVE" not in str(plan_enable_aof(replace(facts, keys=4), COMMANDS))
    hidden = str(plan_enable_aof(replace(SEEN, neighbours=NotVisible("of root")), COMMANDS))
    assert "of root" in hidden
