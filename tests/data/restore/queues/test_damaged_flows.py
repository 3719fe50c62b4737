"""After a restore, a parent runs with the results of all its children, or is reported as stuck."""

import json
import re
from contextlib import ExitStack

import pytest

from tests.support.backup_sites import ExportsEnv, JournalEnv, StreamEnv, build_finish_script
from tests.support.damaged_flows import (
    CHILDREN,
    WAITING_PARENTS,
    add_flow,
    assert_parent_is_ready,
    finish_children,
    requeue_orphans,
)
from tests.support.evictions import evict_keys

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded"), pytest.mark.tier("node")]


@pytest.fixture
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", ExportsEnv)(tmp_path, stack)


@pytest.mark.parametrize("completed", [0, 1])
@pytest.mark.parametrize("evicted", [WAITING_PARENTS, "bull:parts:c", "bull:reports:report"])
@pytest.mark.each_value
def test_parent_whose_children_were_never_saved_is_reported_as_stuck(
    backup_env, evicted, completed
):
    add_flow(backup_env, completed)
    backup_env.server.call("DEL", CHILDREN)
    with backup_env.backed_up():
        evict_keys(backup_env.server, evicted)
    backup_env.restore_losses(exit_code=3)
    finish_children(backup_env)
    assert backup_env.unfinished("reports") == 0
    (problem,) = backup_env.status()["problems"]
    assert "1 parent job (reports report) can never run" in problem


def test_parent_gets_its_children_from_an_earlier_part_of_the_eviction(backup_env):
    add_flow(backup_env, completed=1)
    for key in (CHILDREN, WAITING_PARENTS):
        with backup_env.backed_up():
            evict_keys(backup_env.server, key)
    backup_env.restore_losses()
    finish_children(backup_env)
    assert backup_env.status()["problems"] == []
    assert_parent_is_ready(backup_env)


@pytest.mark.parametrize(
    ("backup_env", "evicted", "options"),
    [
        (StreamEnv, WAITING_PARENTS, {}),
        (JournalEnv, WAITING_PARENTS, {}),
        (ExportsEnv, CHILDREN, {"priority": 3}),
        (ExportsEnv, CHILDREN, {"delay": 3_600_000}),
    ],
    indirect=["backup_env"],
)
def test_releases_a_parent_whose_children_completed_after_the_eviction(
    backup_env, evicted, options
):
    add_flow(backup_env, **options)
    with backup_env.backed_up():
        evict_keys(backup_env.server, evicted, "bull:parts:other")
        finish_children(backup_env)
    backup_env.restore_losses()
    assert_parent_is_ready(backup_env)


def test_parent_does_not_hang_silently_if_its_children_are_only_a_possible_loss(backup_env):
    add_flow(backup_env)
    with backup_env.backed_up():
        evict_keys(backup_env.server, CHILDREN, "bull:parts:c")
        backup_env.server.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        finish_children(backup_env)
        backup_env.server.call("DEL", "bull:parts:c")  # as a worker's `removeOnComplete` does
    assert backup_env.losses() == [({"reports": 1}, False), ({"parts": 3}, True)]
    backup_env.server.call("XTRIM", "bull:parts:events", "MAXLEN", 1)
    backup_env.restore_losses(exit_code=3)
    (problem,) = backup_env.status()["problems"]
    assert "1 parent job (reports report) can never run" in problem


def test_repair_releases_an_orphaned_parent_that_has_all_results(backup_env):
    add_flow(backup_env)
    backup_env.server.call("DEL", WAITING_PARENTS)
    finish_children(backup_env)
    assert requeue_orphans(backup_env).returncode == 0
    assert_parent_is_ready(backup_env)


@pytest.mark.parametrize("backup_env", [StreamEnv, ExportsEnv], indirect=True)
def test_restore_links_the_children_of_a_parent_that_a_repair_has_held(backup_env):
    add_flow(backup_env)
    with backup_env.backed_up():
        evict_keys(backup_env.server, CHILDREN, WAITING_PARENTS, "bull:parts:other")
        requeue_orphans(backup_env)
    backup_env.restore_losses()
    finish_children(backup_env)
    assert_parent_is_ready(backup_env)


@pytest.mark.parametrize("completed", [0, 1])
@pytest.mark.parametrize("other_keys", [(), ("bull:reports:events", "bull:parts:wait")])
def test_repair_does_not_run_an_orphaned_parent_before_its_children(
    backup_env, completed, other_keys
):
    add_flow(backup_env, completed)
    backup_env.server.call("DEL", CHILDREN, WAITING_PARENTS, *other_keys)
    repair = requeue_orphans(backup_env)
    assert backup_env.server.call("ZRANGE", WAITING_PARENTS, 0, -1) == (b"report",)
    assert repair.returncode == 1
    assert "no children are pending" in repair.stdout


@pytest.mark.parametrize("keys", [[WAITING_PARENTS], [CHILDREN, WAITING_PARENTS]])
def test_repair_holds_a_parent_whose_removed_children_may_have_left_no_result(backup_env, keys):
    add_flow(backup_env, completed=1)
    evict_keys(backup_env.server, *keys)
    finish_children(backup_env)
    repair = requeue_orphans(backup_env)
    is_held = CHILDREN in keys
    assert backup_env.server.call("ZCARD", WAITING_PARENTS) == is_held
    assert ("no children are pending" in repair.stdout) == is_held


@pytest.mark.parametrize("is_restricted", [False, True])
def test_repair_of_one_queue_holds_a_parent_whose_children_are_in_another(
    backup_env, is_restricted
):
    add_flow(backup_env, completed=1)
    backup_env.server.call("DEL", CHILDREN, WAITING_PARENTS, "bull:parts:wait")
    if is_restricted:
        backup_env.server.call("ACL", "SETUSER", "default", "resetkeys", "~bull:reports:*")
    repair = requeue_orphans(backup_env, "reports")
    assert backup_env.server.call("ZRANGE", WAITING_PARENTS, 0, -1) == (b"report",)
    assert "no children are pending" in repair.stdout


def test_children_of_an_earlier_parent_with_the_same_id_do_not_hold_a_parent(backup_env):
    children = [{"name": "job", "queueName": "parts"}] * 3
    options = {"jobId": "report", "removeOnComplete": True}
    flow = {"name": "job", "queueName": "reports", "opts": options, "children": children}
    add = f"await flows.add({json.dumps(flow)});"
    backup_env.app(add + build_finish_script("parts", 3) + build_finish_script("reports", 1))
    backup_env.app(add)
    backup_env.server.call("DEL", WAITING_PARENTS)
    finish_children(backup_env)
    assert requeue_orphans(backup_env).returncode == 0
    assert_parent_is_ready(backup_env)


def test_repair_looks_for_children_only_once(backup_env):
    call = backup_env.server.call
    backup_env.plant("healthy", 1000)
    for name in "abcde":
        backup_env.plant(name, 1)
        call("DEL", f"bull:{name}:wait", f"bull:{name}:events")
    assert requeue_orphans(backup_env).returncode == 0
    reads = re.search(rb"cmdstat_hget:calls=(\d+)", call("INFO", "commandstats"))[1]
    assert int(reads) < 2000


def test_parent_that_a_repair_has_held_still_waits_after_another_eviction(backup_env):
    add_flow(backup_env)
    with backup_env.backed_up():
        evict_keys(backup_env.server, CHILDREN, WAITING_PARENTS)
    requeue_orphans(backup_env)
    assert backup_env.server.call("PERSIST", "bull:reports:sturdis:removed")
    evict_keys(backup_env.server, WAITING_PARENTS)
    backup_env.export()
    backup_env.restore_losses()
    finish_children(backup_env)
    assert_parent_is_ready(backup_env)


@pytest.mark.parametrize("backup_env", [JournalEnv], indirect=True)
def test_releases_a_parent_whose_last_child_failed_without_an_outcome(backup_env):
    child = {"name": "job", "queueName": "parts", "opts": {"removeDependencyOnFailure": True}}
    flow = {"name": "job", "queueName": "reports", "children": [child]}
    backup_env.app(f"await flows.add({json.dumps(flow)});")
    with backup_env.backed_up():
        evict_keys(backup_env.server, WAITING_PARENTS)
        backup_env.app(
            "const worker = new library.Worker('parts', null, { connection });"
            "await (await worker.getNextJob('token')).moveToFailed(Error(), 'token', false);"
        )
    backup_env.restore_losses()
    assert backup_env.unfinished("reports") == 1
