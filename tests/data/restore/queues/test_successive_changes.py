"""A restore accounts for what happened to a queue between the loss and the restore."""

import json
import re
from contextlib import ExitStack

import pytest

from sturdis.access.local import clock
from tests.support.backup_sites import HOUR_MS, ExportsEnv, StreamEnv
from tests.support.running import sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def restore_since(env, time_ms, *flags):
    options = ("--all-queues", "--to", str(time_ms), "--yes", "--no-pause", *flags)
    result = sturdis("restore", env.address, "--into", env.url, *options)
    assert result.returncode == 0, result.stderr


def test_jobs_that_ran_after_a_restore_stay_gone_when_their_ids_are_reused(tmp_path, stack):
    env = ExportsEnv(tmp_path, stack)
    env.plant("q", 20)
    with env.backed_up():
        since_ms = clock.now_ms()
        env.server.call("FLUSHALL")
    restore_since(env, since_ms)
    with env.backed_up():
        for job in env.server.call("RPOP", "bull:q:wait", 20):
            env.server.call("DEL", b"bull:q:" + job)
            env.server.call("XADD", "bull:q:events", "*", "event", "completed", "jobId", job)
    env.server.call("FLUSHALL")
    env.plant("q", 5)
    restore_since(env, since_ms)
    assert env.unfinished("q") == 5


def test_missing_exports_the_data_of_a_job_added_and_removed_after_the_loss(tmp_path, stack):
    env = StreamEnv(tmp_path, stack)
    with env.backed_up():
        env.plant("q", 20)
        env.server.call("FLUSHALL")
        env.plant("q", 1)
        event = ("XADD", "bull:q:events", "*", "event", "removed", "jobId", 1)
        removal = [("LREM", "bull:q:wait", 1, 1), ("DEL", "bull:q:1"), event]
        env.server.call_all([("MULTI",), *removal, ("EXEC",)])
    path = tmp_path / "jobs"
    sturdis("archive", "missing", env.address, "--include-removed", "--export", str(path))
    lines = map(json.loads, path.read_text().splitlines())
    assert [line["fields"].get("data") for line in lines if "state" in line] == ["{}"] * 21


def test_child_is_not_given_to_a_renamed_job_from_a_later_loss(tmp_path, stack):
    env = StreamEnv(tmp_path, stack)
    with env.backed_up():
        for _loss in range(2):
            env.plant("q", 2)
            env.server.call("HSET", "bull:q:2", "parentKey", "bull:q:1")
            timestamp = env.server.call("HGET", "bull:q:1", "timestamp").decode()
            env.server.call("FLUSHALL")
        env.server.call("HSET", f"bull:q:1-{timestamp}", "timestamp", timestamp)
        env.server.call("LPUSH", "bull:q:wait", f"1-{timestamp}")
        restore_since(env, clock.now_ms() - HOUR_MS, "--only")
    assert env.server.call("HGET", "bull:q:2", "parentKey") == b"bull:q:1"


def test_flows_of_two_losses_keep_their_own_parents_despite_shared_ids(tmp_path, stack):
    env = StreamEnv(tmp_path, stack)
    with env.backed_up():
        for flow in ("old", "new"):
            env.plant("q", 2)
            env.server.call("HSET", "bull:q:1", "name", flow)
            env.server.call("HSET", "bull:q:2", "name", flow, "parentKey", "bull:q:1")
            env.server.call("FLUSHALL")
            env.catch_up()
        restore_since(env, clock.now_ms() - HOUR_MS)
    call = env.server.call
    children = [call("HMGET", key, "name", "parentKey") for key in call("KEYS", "bull:q:2*")]
    parent_names = {name: call("HGET", parent, "name") for name, parent in children}
    assert parent_names == {b"old": b"old", b"new": b"new"}


def test_restored_jobs_that_are_drained_before_the_next_export_are_lost_again(tmp_path, stack):
    env = ExportsEnv(tmp_path, stack)
    env.plant("q", 20)
    with env.backed_up():
        since_ms = clock.now_ms()
        env.server.call("FLUSHALL")
    restore_since(env, since_ms)
    env.server.call("DEL", "bull:q:wait", *env.server.call("KEYS", "bull:q:[0-9]*"))
    env.export()
    assert env.losses() == [({"q": 20}, False)]


def test_loss_is_restored_after_a_full_restore_of_it_was_undone(tmp_path, stack):
    env = StreamEnv(tmp_path, stack)

    def replace_data(point):
        env.catch_up()
        options = ("--into", env.url, "--to", point, "--replace", "--no-pause", "--yes")
        result = sturdis("restore", env.address, *options)
        return re.findall(r"[0-9a-f]{8}:\d+", result.stdout)[-1]

    with env.backed_up():
        env.plant("q", 20)
        env.server.call("DEL", "bull:q:wait", *env.server.call("KEYS", "bull:q:[0-9]*"))
        undo_point = replace_data("before:del")
        env.plant("q", 1)
        replace_data(undo_point)
        env.catch_up()
        restore_since(env, clock.now_ms() - HOUR_MS)
    assert env.unfinished("q") == 20
