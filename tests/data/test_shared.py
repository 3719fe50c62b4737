"""Tests of the code that `migrate`, `repair` and `restore` share."""

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.data.shared.job_states import infer_state_from_hash
from sturdis.data.shared.key_copy import copy_all
from sturdis.model.address import Address
from tests.support.moves import migrate, two_servers
from tests.support.servers import LOOPBACK


def test_orphan_with_a_fractional_delay_is_delayed():
    fields = (
        b"1000",
        b"5000.25",
        None,
        None,
        None,
        None,
        b'{"delay":5000.25,"timestamp":1000}',
        None,
        None,
    )
    state = infer_state_from_hash(fields, waits=False, has_priorities=False)
    assert state == (b"delayed", b"%d" % (6000.25 * 4096))


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_dry_run_does_not_leave_a_library_with_a_quoted_name(tmp_path):
    code = """#!lua name="mails"\nredis.register_function('f', function() return 1 end)"""
    with two_servers(tmp_path) as (old, new):
        assert old.call("FUNCTION", "LOAD", code) == b"mails"
        result = migrate(old, new, "--copy", "--dry-run")
        assert result.returncode == 0
        assert new.call("FUNCTION", "LIST") == ()


@pytest.mark.tier("embedded")
def test_copy_can_be_cancelled_before_it_overwrites_a_key(tmp_path):
    def cancel(count):
        raise FileExistsError(count)

    with (
        two_servers(tmp_path) as (old, new),
        RedisConnection(Address(LOOPBACK, old.port)) as source,
        RedisConnection(Address(LOOPBACK, new.port)) as target,
    ):
        old.call("SET", "job", "old")
        new.call("SET", "job", "new")
        with pytest.raises(FileExistsError, match="1"):
            copy_all(source, target, print, without=b"", passing=set(), on_existing=cancel)
        assert new.call("GET", "job") == b"new"
