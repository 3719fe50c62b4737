"""Changes to queues that a server refuses, in part or as a whole, leave every job in its place."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from sturdis.access.bullmq import pausing, scripts
from sturdis.access.redis.client import Link
from sturdis.errors import TargetError
from sturdis.model.address import Address
from sturdis.model.bullmq.keys import is_marker
from sturdis.model.bullmq.queues import Pause
from sturdis.model.replies import texts
from sturdis.queues.undo_file import Export
from tests.support.queue_changes import QUEUE, change, put_back, state
from tests.support.running import SERVERS, sturdis
from tests.support.servers import LOOPBACK, Server, start_server

pytestmark = pytest.mark.tier("embedded")

WRITES = (
    "del", "hdel", "hset", "incr", "linsert", "lpush", "lrem", "rename", "rpush", "sadd", "set",
    "xadd", "zadd", "zrem",
)  # fmt: skip
"""Commands of the scripts."""

TASKS: dict[str, tuple[str, str]] = {
    "retry": ("retry", "failed"),
    "promote": ("promote", "delayed"),
    "remove": ("remove", "failed"),
    "drop": ("remove", "waiting"),
    "clean": ("clean", "failed"),
    "pause": ("", ""),
    "restore": ("", ""),
}
"""What changes a queue: for changes of jobs with the call and the state."""


@pytest.fixture(params=SERVERS, scope="module")
def server(request, tmp_path_factory) -> Iterator[tuple[Server, int]]:
    """Give each server of the matrix, with the jobs of another release of BullMQ."""
    release = 3 + request.param_index
    with start_server(tmp_path_factory.mktemp("server") / "data", server=request.param) as server:
        yield server, release


def fill(link: Link) -> None:
    """Give a queue a job in each state: plain, with a priority, and the child of a flow."""
    link.call("FLUSHALL")
    link.call("HSET", QUEUE.key("meta"), "version", "bullmq:6.7.0", "opts.maxLenEvents", 100)
    link.call("XADD", QUEUE.key("events"), "*", "event", "added")
    link.call("HSET", "bull:orders:1", "timestamp", 1, "opts", "{}")
    for job, name in enumerate(("failed", "failed", "failed", "delayed", "delayed", "wait")):
        child = ("parentKey", "bull:orders:1") if job == 2 else ()
        fields = ("timestamp", 1, "opts", "{}", "priority", job % 2, *child)
        link.call("HSET", QUEUE.key(str(job)), *fields)
        key = QUEUE.key(name)
        link.call(*(("RPUSH", key, job) if name == "wait" else ("ZADD", key, job, job)))
    link.call("HSET", "bull:orders:1:failed", QUEUE.key("2"), "no route")


def work(link: Link, task: str, release: int, file: Path) -> None:
    action, searched = TASKS[task]
    if task == "pause":
        pausing.pause(link, QUEUE, release, Pause("me", "", "now"))
    elif task == "restore":
        put_back(link, file)
    else:
        change(link, action, searched, release, Export(None))


def places(link: Link) -> list[str]:
    """Give the jobs that are in a state, as often as they are."""
    return sorted(
        job
        for part in ("failed", "delayed", "prioritized", "wait", "paused")
        for job in texts(
            link.call("LRANGE" if part in ("wait", "paused") else "ZRANGE", QUEUE.key(part), 0, -1)
        )
        if not is_marker(job)
    )


def jobs(link: Link) -> list[str]:
    keys = (key.removeprefix(QUEUE.key("")) for key in texts(link.call("KEYS", QUEUE.key("*"))))
    return sorted(key for key in keys if key.isdigit())


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("task", TASKS)
def test_missing_permission_is_named_and_loses_no_job(server, task, tmp_path):
    """The advice is then typed as it is printed."""
    running, release = server
    refusals = {
        lacking: try_without(lacking, task, running, release, tmp_path / lacking)
        for lacking in WRITES
    }
    assert any(refusals.values())
    for lacking, refusal in refusals.items():
        assert refusal is None or f" +{lacking} " in refusal


def try_without(lacking: str, task: str, server: Server, release: int, file: Path) -> str | None:
    """Give the advice of the refusal; None: the command was not needed."""
    refusal = None
    with Link(Address(LOOPBACK, server.port)) as admin:
        admin.call("ACL", "SETUSER", "app", "reset", "on", ">x", "~bull:*", "&*", "+@all")
        fill(admin)
        if task == "restore":
            with Export(file) as export:
                change(admin, "remove", "failed", release, export)
        before = state(admin, QUEUE)
        admin.call("ACL", "SETUSER", "app", f"-{lacking}")
        with Link(Address(LOOPBACK, server.port, username="app", password="x")) as link:
            try:
                work(link, task, release, file)
            except TargetError as error:
                refusal = error.do
                assert places(admin) == jobs(admin)
                assert task != "clean" or state(admin, QUEUE) == before
                assert admin.call(*refusal[refusal.index("ACL") :].split()) == b"OK"
                work(link, task, release, file)
        assert places(admin) == jobs(admin)
        assert state(admin, QUEUE) != before
    return refusal


def test_restricted_user_is_informed_of_a_parent_in_another_queue(server, tmp_path):
    running, _release = server
    with Link(Address(LOOPBACK, running.port)) as admin:
        fill(admin)
        admin.call("ACL", "SETUSER", "app", "reset", "on", ">x", "~bull:mails:*", "+@all")
        with Link(Address(LOOPBACK, running.port, username="app", password="x")) as link:
            with pytest.raises(TargetError) as refused:
                work(link, "retry", 6, tmp_path)
            assert refused.value.do.endswith("ACL SETUSER app ~bull:orders:*")
            assert places(admin) == jobs(admin)
            admin.call(*refused.value.do.split()[-4:])
            work(link, "retry", 6, tmp_path)
        assert not admin.call("EXISTS", QUEUE.key("failed"))


@pytest.mark.slow
@pytest.mark.parametrize("part", ["marker", "prioritized", "events", "failed", "wait"])
def test_foreign_key_aborts_a_change_before_it_starts(server, part, tmp_path):
    running, _release = server
    with Link(Address(LOOPBACK, running.port)) as link:
        fill(link)
        with Export(tmp_path / "jobs") as export:
            change(link, "remove", "failed", 6, export)
        link.call("SET", QUEUE.key(part), "x")
        before = state(link, QUEUE)
        for task in ("promote", "restore"):
            if (task, part) != ("promote", "failed"):  # which it does not need
                with pytest.raises(TargetError) as refused:
                    work(link, task, 6, tmp_path / "jobs")
                assert "WRONGTYPE" in refused.value.why
                assert state(link, QUEUE) == before


def test_full_server_allows_pause_and_retry_but_not_restore(server, tmp_path):
    running, release = server
    with Link(Address(LOOPBACK, running.port)) as link:
        fill(link)
        with Export(tmp_path / "jobs") as export:
            change(link, "remove", "delayed", release, export)
        link.call("CONFIG", "SET", "maxmemory", 1)
        before = state(link, QUEUE)
        with pytest.raises(TargetError) as refused:
            work(link, "restore", release, tmp_path / "jobs")
        assert refused.value.do.startswith("increase maxmemory")
        assert state(link, QUEUE) == before
        for task in ("pause", "retry", "remove"):
            work(link, task, release, tmp_path)
        assert places(link) == jobs(link)
        assert not link.call("EXISTS", QUEUE.key("failed"))
        assert link.call("HEXISTS", QUEUE.key("meta"), "paused")
        link.call("CONFIG", "SET", "maxmemory", 0)


def test_replica_is_detected_and_not_changed(server, tmp_path):
    running, release = server
    with Link(Address(LOOPBACK, running.port)) as link:
        fill(link)
        before = state(link, QUEUE)
        link.call("REPLICAOF", LOOPBACK, 1)
        for task in ("retry", "promote", "remove", "drop", "clean", "pause"):
            with pytest.raises(TargetError) as refused:
                work(link, task, release, tmp_path)
            assert refused.value.do.startswith("connect to the master")
        link.call("REPLICAOF", "NO", "ONE")
        assert state(link, QUEUE) == before


@pytest.mark.slow
def test_non_job_entries_are_reported_and_skipped(server, tmp_path):
    running, _release = server
    with Link(Address(LOOPBACK, running.port)) as link:
        fill(link)
        link.call("RPUSH", QUEUE.key("list"), 1)
        link.call("HSET", QUEUE.key("cart"), "item", 1)
        others = ("meta", "list", "cart")
        for entry in others:
            link.call("ZADD", QUEUE.key("failed"), 0, entry)
        kept = [link.call("DUMP", QUEUE.key(entry)) for entry in others]
        target = ("--target", f"redis://{LOOPBACK}:{running.port}")
        clean = ("clean", "mails", "--keep-failed", "0s", "--yes", *target)
        done = sturdis("queues", *clean, "--json", cwd=tmp_path)
        answer = json.loads(done.stdout)
        assert (answer["jobs"], sorted(answer["others"])) == (3, sorted(map(QUEUE.key, others)))
        assert QUEUE.key("meta") in sturdis("queues", *clean, cwd=tmp_path).stderr
        sturdis("queues", "remove", "mails", "--state", "failed", "--yes", *target, cwd=tmp_path)
        assert [link.call("DUMP", QUEUE.key(entry)) for entry in others] == kept


def test_advised_permission_works_for_an_allkeys_user(server):
    running, _release = server
    with Link(Address(LOOPBACK, running.port)) as admin:
        admin.call("ACL", "SETUSER", "backup", "reset", "on", ">x", "~*", "+@read", "+ping")
        with Link(Address(LOOPBACK, running.port, username="backup", password="x")) as link:
            advice = scripts.refused(link, "restore", QUEUE, link.call("EVAL", "return 1", 0)).do
            assert admin.call(*advice[advice.index("ACL") :].split()) == b"OK"
            assert link.call("EVAL", "return 1", 0) == 1
