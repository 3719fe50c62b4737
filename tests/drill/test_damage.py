"""Identifying the jobs that are referenced in destroyed bytes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.drill.faults import rig_fault
from sturdis.model.aof.resp import EXEC, MULTI
from sturdis.model.aof.scan import scan

pytestmark = pytest.mark.pure

UUID = "01234567-89ab-4def-8123-456789abcdef"
OTHER = "11234567-89ab-4def-8123-456789abcdef"


def test_finds_jobs_in_data_of_both_languages():
    content = f'$9\r\n{{"uuid":"{UUID}","failures":0}}\r\n{{"uuid": "{OTHER}"}}'.encode()
    assert rig_fault.extract_job_uuids(content + content) == (UUID, OTHER)


def test_lock_token_is_not_counted_as_job():
    assert rig_fault.extract_job_uuids(f"bull:q:1:lock {UUID}:3".encode()) == ()


def test_destroyed_event_has_size_and_jobs():
    gone = rig_fault.make_data_loss_event(2, f'{{"uuid":"{UUID}"}}'.encode())
    assert gone.round == 2
    assert gone.size == 47
    assert gone.uuids == (UUID,)
    assert not gone.everything


INCR = b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n"
UNITS = (INCR, MULTI + INCR + EXEC)


@given(st.lists(st.sampled_from(UNITS), max_size=5), st.data())
def test_last_complete_command_matches_startup_truncation_point(units, data):
    content = b"".join(units)
    left = content[: data.draw(st.integers(0, len(content)))]
    assert rig_fault.find_last_complete_offset(left) == scan([left]).safe_end


def test_finds_last_complete_unit_after_unrepaired_damage():
    torn = MULTI + INCR  # and no EXEC: later writes follow
    content = torn + MULTI + INCR + EXEC + INCR
    assert rig_fault.find_last_complete_offset(content + INCR[:9]) == len(content)
