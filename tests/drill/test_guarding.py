"""A drill fails at once if the startup AOF check removes more than the torn tail."""

import pytest

from sturdis.drill.local import rig
from sturdis.errors import DrillError
from tests.support.append_only import EXEC, MULTI, command

WHOLE = command(b"SET", b"a", b"1") + MULTI + command(b"SET", b"b", b"1") + EXEC
TORN = MULTI + command(b"SET", b"c", b"1")


@pytest.fixture
def increment(tmp_path):
    path = tmp_path / "appendonly.aof.1.incr.aof"
    path.write_bytes(WHOLE + TORN)
    return path


@pytest.mark.parametrize("left", [WHOLE, WHOLE + TORN[:5], WHOLE + TORN + WHOLE])
def test_startup_check_may_remove_torn_data(increment, left):
    before = rig.read_intact_aof_data(increment.parent)
    increment.write_bytes(left)
    rig.require_aof_preserved(before)


def test_startup_check_may_remove_a_useless_file(increment):
    before = rig.read_intact_aof_data(increment.parent)
    increment.unlink()
    rig.require_aof_preserved(before)


@pytest.mark.parametrize("left", [WHOLE[:-1], WHOLE[: -len(EXEC)], b"", b"+" + WHOLE[1:]])
def test_startup_check_may_not_remove_intact_data(increment, left):
    before = rig.read_intact_aof_data(increment.parent)
    increment.write_bytes(left)
    with pytest.raises(DrillError) as exc_info:
        rig.require_aof_preserved(before)
    assert exc_info.value.code == "drill.cut_too_far"
    assert f"intact up to byte {len(WHOLE)}, but its size is now {len(left)}" in exc_info.value.why
