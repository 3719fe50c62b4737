"""Tests of the code that `migrate`, `repair` and `restore` share."""

import pytest

from sturdis.data.shared.job_states import infer_state_from_hash
from tests.support.moves import migrate, two_servers


def test_an_orphan_with_a_fractional_delay_is_delayed():
    fields = (b"1000", b"5000.25", None, None, None, None)
    state = infer_state_from_hash(fields, waits=False, has_priorities=False)
    assert state == (b"delayed", b"%d" % (6000 << 12))


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_a_dry_run_does_not_leave_a_library_with_a_quoted_name(tmp_path):
    code = """#!lua name="mails"\nredis.register_function('f', function() return 1 end)"""
    with two_servers(tmp_path) as (old, new):
        assert old.call("FUNCTION", "LOAD", code) == b"mails"
        result = migrate(old, new, "--copy", "--dry-run")
        assert (result.returncode, new.call("FUNCTION", "LIST")) == (0, ())
