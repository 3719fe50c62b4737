"""Tests that `sturdis queues` changes keys exactly as each BullMQ version does."""

import re
import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from sturdis.access.bullmq import lists, pausing, reader, version_detection
from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address, parse
from sturdis.model.bullmq.queues import PauseRecord, Queue
from sturdis.model.replies import as_int, decode_strings
from sturdis.queues import changes, clean, find, restore
from sturdis.queues.changes import Action
from sturdis.queues.find import JobSearch
from sturdis.queues.undo_file import UndoFile
from tests import tiers
from tests.support import SUPPORT
from tests.support.queue_changes import change_selected_jobs, dump_queue, put_back
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node")]


PACKAGES = {
    "bullmq": 6,
    **{f"bullmq-{release}": release for release in (5, 4, 3)},
    "bull": version_detection.LEGACY_BULL_VERSION,
}


@pytest.fixture(params=PACKAGES, scope="module")
def changed(request, tmp_path_factory):
    """Give a server on which a release of BullMQ has changed one queue of each pair."""
    with start_server(tmp_path_factory.mktemp("server") / "data") as server:
        script = SUPPORT / "changes.mjs"
        command = [tiers.program("node"), str(script), str(server.port), request.param]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr
        with RedisConnection(Address(LOOPBACK, server.port)) as conn:
            yield conn, PACKAGES[request.param]


def apply_change(
    conn: RedisConnection,
    action: Action,
    queue: Queue,
    state: str,
    ids: Sequence[bytes],
    *,
    release: int = 0,
) -> int:
    """Change jobs without saving them, and give how many were changed."""
    places = dict.fromkeys(ids, b"")
    steps = changes.change_jobs(
        conn, action, queue, state=state, places=places, export=UndoFile(None), release=release
    )
    return sum(len(step.changed) for step in steps)


FAILED = ["failed-1", "failed-2", "failed-3"]
LATE = ["late-1", "late-2"]
CHANGED: dict[str, tuple[Action, str, list[str]]] = {
    "clean": ("clean", "completed", ["done-1", "done-2"]),
    "remove": ("remove", "failed", FAILED),
    "cancel": ("remove", "delayed", LATE),
    "drop": ("remove", "waiting", ["waits"]),
    "retry": ("retry", "failed", FAILED),
    "promote": ("promote", "delayed", LATE),
}
"""By the names in changes.mjs: what to do, in which state, to which jobs."""


def make_queue_pair(task: str, found: str) -> tuple[Queue, Queue]:
    return Queue("bull", f"{task}-{found}-ours"), Queue("bull", f"{task}-{found}-theirs")


CASES = [(change, initial_state) for change in CHANGED for initial_state in ("open", "paused")]


@pytest.mark.slow
@pytest.mark.parametrize(("change", "found"), [*CASES, ("pause", "open"), ("resume", "paused")])
@pytest.mark.each_value
def test_queue_changes_match_bullmq_behavior(changed, change, found):
    conn, release = changed
    ours, theirs = make_queue_pair(change, found)
    if change == "pause":
        assert pausing.pause(conn, ours, release, PauseRecord("me", "why", "now"))
    elif change == "resume":
        assert pausing.resume(conn, ours, release)
    else:
        action, part, ids = CHANGED[change]
        if part == "waiting" and found == "paused" and release < 6:
            part = "paused"
        job_ids = [job.encode() for job in ids]
        assert apply_change(
            conn, action, queue=ours, state=part, ids=job_ids, release=release
        ) == len(ids)
        assert (
            apply_change(conn, action, queue=ours, state=part, ids=job_ids, release=release) == 0
        ), "once"
    if (release, change, found) == (
        version_detection.LEGACY_BULL_VERSION,
        "retry",
        "paused",
    ):  # it loses them when resumed
        assert pausing.resume(conn, ours, release)
        assert {*FAILED, "waits"} < set(
            decode_strings(conn.call("LRANGE", ours.key("wait"), 0, -1))
        )
    else:
        assert dump_queue(conn, ours) == dump_queue(conn, theirs)


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True], ids=["removed", "lost"])
@pytest.mark.parametrize("found", ["open", "paused"])
def test_removed_jobs_are_restored_unchanged(changed, found, is_lost, tmp_path):
    """Also on a server that has lost the queue, and whose application has not opened it again."""
    conn, release = changed
    _ours, queue = (
        make_queue_pair("pause", "paused")
        if found == "paused"
        else make_queue_pair("resume", "open")
    )
    before = dump_queue(conn, queue)
    file = tmp_path / "jobs.jsonl"
    search = JobSearch(["completed", "failed", "delayed", "waiting", "prioritized"])
    with UndoFile(file) as export:
        selected = find.build_selection(find.find_jobs(conn, queue, search, lambda _total: None))
        *_, removed = change_selected_jobs(
            conn, queue, action="remove", selected=selected, export=export, release=release
        )
    assert extract_job_state(dump_queue(conn, queue)) == {"failed": [], "waiting": []}
    if is_lost:
        for key in decode_strings(conn.call("KEYS", queue.key("*"))):
            conn.call("DEL", key)
    assert put_back(conn, file) == removed
    assert put_back(conn, file) == 0, "once"
    assert extract_job_state(dump_queue(conn, queue)) == extract_job_state(before)
    scores = decode_strings(conn.call("ZRANGE", queue.key("prioritized"), 0, -1, "WITHSCORES"))[
        1::2
    ]
    given = max((int(score) % 2**32 for score in scores), default=0)
    assert as_int(conn.call("GET", queue.key("pc"))) >= given, "later jobs come after them"


def extract_job_state(found: dict[str, Any]) -> dict[str, Any]:
    """Give the jobs of a queue in their places, but for a flow that has not ended."""
    own = ("events", "id", "marker", "meta", "meta-paused", "pc", "sturdis:removed")
    flow = ("child", "parent", "parent:dependencies", "waiting-children")
    jobs = {part: value for part, value in found.items() if part not in own + flow}
    waiting = jobs.pop("wait", []) + jobs.pop("paused", [])
    return jobs | {
        "failed": [job for job in jobs.get("failed", ()) if job != "child"],
        "waiting": [job for job in waiting if job != "marker"],
    }


@pytest.mark.slow
def test_queue_is_not_paused_or_resumed_twice(changed):
    conn, release = changed
    paused, _theirs = make_queue_pair("pause", "paused")
    before = dump_queue(conn, paused)
    assert not pausing.pause(conn, paused, release, PauseRecord("me", "why", "now"))
    assert dump_queue(conn, paused) == before
    resumed, _theirs = make_queue_pair("resume", "open")
    before = dump_queue(conn, resumed)
    assert not pausing.resume(conn, resumed, release)
    assert dump_queue(conn, resumed) == before


@pytest.mark.slow
def test_keeps_child_of_a_waiting_parent(changed):
    conn, release = changed
    if release == version_detection.LEGACY_BULL_VERSION:
        pytest.skip("Bull 3 has no flows")
    queue = Queue("bull", "clean-open-ours")
    assert apply_change(conn, action="remove", queue=queue, state="failed", ids=[b"child"]) == 0
    assert as_int(conn.call("EXISTS", queue.key("child"))) == 1


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data") as server:
        yield server


@pytest.fixture
def conn(server):
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        yield conn


def fail(conn: RedisConnection, queue: Queue, *ids: str) -> None:
    """Give a queue some jobs that have failed."""
    conn.call("SET", queue.key("id"), 100)
    for job in ids:
        conn.call("HSET", queue.key(job), "name", "x", "opts", "{}", "timestamp", 1)
        conn.call("ZADD", queue.key("failed"), 2, job)


def list_waiting(conn: RedisConnection, queue: Queue) -> list[str]:
    """Return the waiting jobs, the next one last."""
    return [*decode_strings(conn.call("LRANGE", queue.key("wait"), 0, -1))]


def test_keeps_queue_keys_named_like_job_keys(conn):
    """The job `b` of the queue `a`, and the queue `b` with the prefix `bull:a`."""
    queue = Queue("bull", "a")
    other = Queue("bull:a", "b")
    fail(conn, queue, "b")
    fail(conn, other, "1", "processed", "logs")
    before = dump_queue(conn, other)
    conn.call("ZADD", queue.key("b:unsuccessful"), 3, "bull:children:7")
    assert apply_change(conn, action="remove", queue=queue, state="failed", ids=[b"b"]) == 1
    assert dump_queue(conn, other) == before


def test_failed_children_are_restored_with_their_parent(conn, tmp_path):
    queue = Queue("bull", "parents")
    fail(conn, queue, "1")
    conn.call("ZADD", queue.key("1:unsuccessful"), 3, "bull:children:7", 4, "bull:children:8")
    before = dump_queue(conn, queue)
    with UndoFile(tmp_path / "jobs") as export:
        for jobs in reader.read_raw_jobs(conn, queue, {b"1": b"2"}):
            export.save(queue, "failed", jobs, release=6)
        export.sync()
    assert apply_change(conn, action="remove", queue=queue, state="failed", ids=[b"1"]) == 1
    assert put_back(conn, tmp_path / "jobs") == 1
    after = dump_queue(conn, queue)
    assert [name for name in after.pop("sturdis:removed") if name.startswith("batch ")]
    assert after == before
    assert conn.call("ZSCORE", queue.key("1:unsuccessful"), "bull:children:8") == b"4"


def test_new_jobs_never_reuse_restored_ids(conn, tmp_path):
    queue = Queue("bull", "anew")
    fail(conn, queue, "7", "b-9")
    with UndoFile(tmp_path / "jobs") as export:
        for jobs in reader.read_raw_jobs(conn, queue, {b"7": b"2", b"b-9": b"2"}):
            export.save(queue, "failed", jobs, release=6)
        export.sync()
    conn.call("FLUSHALL")
    assert put_back(conn, tmp_path / "jobs") == 2
    assert conn.call("INCR", queue.key("id")) == 8


@pytest.mark.parametrize("depends", ["priority", "parentKey", "paused"])
def test_jobs_stay_visible_to_older_bullmq(server, conn, depends):
    """Before 3.16, 4.18 and 5.21 BullMQ did not write which release it is."""
    queue = Queue("bull", "mails")
    fail(conn, queue, "1", "2")
    conn.call("HSET", queue.key("meta"), "opts.maxLenEvents", 10_000)
    if depends == "paused":
        conn.call("HSET", queue.key("meta"), "paused", 1)
    else:
        conn.call("HSET", queue.key("2"), depends, 3)
    retry = ("queues", "retry", "mails", "--yes", "--target", f"redis://{LOOPBACK}:{server.port}")
    result = sturdis(*retry)
    assert "version with --bullmq-version" in result.stderr
    assert conn.call("ZCARD", queue.key("failed")) == 2
    assert sturdis(*retry, "--bullmq-version", "5").returncode == 0
    assert conn.call("ZCARD", queue.key("failed")) == 0


@pytest.mark.slow
def test_restoring_a_prioritized_job_on_older_bullmq_needs_the_release(server, conn, tmp_path):
    queue = Queue("bull", "mails")
    file = tmp_path / "jobs"
    conn.call("HSET", queue.key("meta"), "opts.maxLenEvents", 10_000)
    conn.call("HSET", queue.key("1"), "opts", "{}", "timestamp", 1, "priority", 7, "name", "x")
    conn.call("RPUSH", queue.key("wait"), 1)
    options = ("--yes", "--target", f"redis://{LOOPBACK}:{server.port}")
    sturdis("queues", "remove", "mails", "--state", "waiting", "--export", str(file), *options)
    result = sturdis("queues", "restore", str(file), *options)
    assert "version with --bullmq-version" in result.stderr
    assert conn.call("LLEN", queue.key("wait")) == 0
    assert (
        sturdis("queues", "restore", str(file), "--bullmq-version", "3", *options).returncode == 0
    )
    assert conn.call("ZSCORE", queue.key("priority"), "1") == b"7"


def test_many_jobs_are_retried_in_their_order(conn):
    """A large sorted set is read in the order of its hashes."""
    queue = Queue("bull", "many")
    names = [str(number) for number in range(600)]
    fail(conn, queue, *names)
    for name in names:
        conn.call("ZADD", queue.key("failed"), 1000 - int(name), name)
    selection = find.build_selection(
        find.find_jobs(conn, queue, JobSearch(["failed"]), lambda _total: None)
    )
    *_, retried = change_selected_jobs(
        conn, queue, action="retry", selected=selection, export=UndoFile(None), release=6
    )
    assert retried == len(names)
    assert list_waiting(conn, queue) == names


@pytest.mark.parametrize("waiting", [1, 5])
def test_jobs_that_waited_before_a_pause_are_next_after_it(conn, waiting):
    """BullMQ 5 has paused the queue, and BullMQ 6 has added to it since."""
    queue = Queue("bull", "mails")
    conn.call("HSET", queue.key("meta"), "paused", 1, "version", "bullmq:6.3.0")
    added = [f"new-{number}" for number in range(waiting)]
    conn.call("LPUSH", queue.key("paused"), "1", "2", "3")
    conn.call("LPUSH", queue.key("wait"), *added)
    assert pausing.resume(conn, queue, 6)
    assert list_waiting(conn, queue)[::-1] == ["1", "2", "3", *added]
    assert conn.call("EXISTS", queue.key("paused")) == 0


def test_keeps_bull_job_with_marker_like_id(conn):
    queue = Queue("bull", "shard")
    conn.call("HSET", queue.key("later"), "name", "x", "opts", "{}", "timestamp", 1)
    conn.call("ZADD", queue.key("delayed"), 4_000_000_000_000 * 0x1000, "later")
    conn.call("LPUSH", queue.key("wait"), "0:orders:41")
    assert (
        apply_change(
            conn,
            action="promote",
            queue=queue,
            state="delayed",
            ids=[b"later"],
            release=version_detection.LEGACY_BULL_VERSION,
        )
        == 1
    )
    assert list_waiting(conn, queue) == ["later", "0:orders:41"]


def test_cleans_only_the_addressed_database(tmp_path):
    with start_server(tmp_path / "data") as server:
        for db in (0, 1, 2):
            with RedisConnection(Address(LOOPBACK, server.port, db=db)) as conn:
                fail(conn, Queue("bull", "mails"), "1")
        retention = clean.Retention(0, failed=0)
        for path, cleaned in (("", {None, 1, 2}), ("/0", {None}), ("/1", {None})):
            with RedisConnection(parse(f"redis://{LOOPBACK}:{server.port}{path}")) as conn:
                assert {
                    part.queue.db for part in clean.plan_cleanup(conn, (), retention).parts
                } == cleaned


def test_next_job_of_a_scheduler_waits_for_its_time(conn):
    queue = Queue("bull", "nightly")
    job = "repeat:report:4000000000000"
    for name in (job, "once"):
        conn.call("HSET", queue.key(name), "name", "x", "opts", "{}", "timestamp", 1)
        conn.call("ZADD", queue.key("delayed"), 2, name)
    conn.call("HSET", queue.key(job), "rjk", "report")
    conn.call("ZADD", queue.key("repeat"), 4000000000000, "report")
    job_ids = [job.encode(), b"once"]
    assert (
        apply_change(conn, action="promote", queue=queue, state="delayed", ids=job_ids, release=6)
        == 1
    )
    assert conn.call("ZRANGE", queue.key("delayed"), 0, -1) == (job.encode(),)


REPEAT = """
const [port, folder, name] = process.argv.slice(1);
const library = require('node:module').createRequire(folder + '/')(name);
const Queue = name === 'bull' ? library : library.Queue;
const queue = new Queue('nightly', { connection: { port }, redis: { port } });
queue.add('job', {}, { repeat: { every: 3600000 } }).then(() => queue.close());
"""


@pytest.mark.slow
@pytest.mark.tier("older-bullmq")
@pytest.mark.parametrize("package", ["bullmq-4", "bullmq-3", "bull"])
def test_next_job_of_an_older_repeatable_stays(conn, package):
    packages = Path(__file__).parents[1] / "bullmq"
    port = conn.call("CONFIG", "GET", "port")[1].decode()
    subprocess.run([tiers.program("node"), "-e", REPEAT, port, str(packages), package], check=True)
    queue = Queue("bull", "nightly")
    (job,) = conn.call("ZRANGE", queue.key("delayed"), 0, -1)
    assert (
        apply_change(
            conn,
            action="remove",
            queue=queue,
            state="delayed",
            ids=[job],
            release=PACKAGES[package],
        )
        == 0
    )
    assert conn.call("ZRANGE", queue.key("delayed"), 0, -1) == (job,)


def export_and_remove_jobs(conn: RedisConnection, file: Path) -> list[bytes]:
    """Give the lines of a file with three jobs, which were then lost."""
    queue = Queue("bull", "mails")
    fail(conn, queue, "1", "2", "3")
    with UndoFile(file) as export:
        selected = find.build_selection(
            find.find_jobs(conn, queue, JobSearch(["failed"]), lambda _total: None)
        )
        list(
            change_selected_jobs(
                conn, queue, action="remove", selected=selected, export=export, release=6
            )
        )
    return file.read_bytes().splitlines(keepends=True)


def test_truncated_file_restores_its_complete_jobs(server, tmp_path):
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        lines = export_and_remove_jobs(conn, tmp_path / "jobs")
        (tmp_path / "jobs").write_bytes(b"".join(lines)[:-9])
        target = f"redis://{LOOPBACK}:{server.port}"
        result = sturdis("queues", "restore", "jobs", "--yes", "--target", target, cwd=tmp_path)
        assert "The file is truncated" in result.stderr
        assert result.returncode == 1
        assert "Restored 2 jobs" in result.stdout
        assert as_int(conn.call("ZCARD", "bull:mails:failed")) == 2


def test_damaged_line_is_reported_and_skipped_only_on_request(server, tmp_path):
    with RedisConnection(Address(LOOPBACK, server.port)) as conn:
        first, second, third = export_and_remove_jobs(conn, tmp_path / "jobs")
        (tmp_path / "jobs").write_bytes(first + second[9:] + third)
        target = f"redis://{LOOPBACK}:{server.port}"
        result = sturdis("queues", "restore", "jobs", "--yes", "--target", target, cwd=tmp_path)
        assert "cannot read line 2 of jobs" in result.stderr
        assert not conn.call("EXISTS", "bull:mails:failed")
        advice = re.search(r"sturdis (queues restore .*)", result.stderr)
        assert advice
        assert "Restored 2 jobs" in sturdis(*shlex.split(advice[1]), "--yes", cwd=tmp_path).stdout


def test_saved_but_unremoved_job_is_never_restored(conn, tmp_path):
    """A worker took it before it could be removed, and it is done by now."""
    queue = Queue("bull", "mails")
    fail(conn, queue, "1", "2", "3")
    selected = find.build_selection(
        find.find_jobs(conn, queue, JobSearch(["failed"]), lambda _total: None)
    )
    conn.call("ZREM", queue.key("failed"), "2")
    with UndoFile(tmp_path / "jobs") as export:
        assert [
            *change_selected_jobs(
                conn, queue, action="remove", selected=selected, export=export, release=6
            )
        ] == [2]
    conn.call("DEL", queue.key("2"))
    assert put_back(conn, tmp_path / "jobs") == 2
    assert conn.call("ZRANGE", queue.key("failed"), 0, -1) == (b"1", b"3")


def add_waiting_jobs(conn: RedisConnection, queue: Queue, count: int) -> dict[bytes, bytes]:
    """Give a queue some jobs that wait; return them with their places."""
    for job in range(1, count + 1):
        conn.call("HSET", queue.key(str(job)), "name", "x", "opts", "{}", "timestamp", job)
        conn.call("LPUSH", queue.key("wait"), job)
    ((places),) = lists.iter_job_positions(conn, queue, "waiting", count)
    return dict(places)


def test_interrupted_restore_adds_a_waiting_job_once(conn, tmp_path):
    """Those that are back may be done before it is repeated."""
    queue = Queue("bull", "mails")
    file = tmp_path / "jobs"
    with UndoFile(file) as export:
        places = add_waiting_jobs(conn, queue, 3)
        list(
            changes.change_jobs(
                conn,
                action="remove",
                queue=queue,
                state="waiting",
                places=places,
                export=export,
                release=6,
            )
        )

    def stop(back: int) -> None:
        if back == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        restore.restore(conn, file, read_summary(file), stop, batch=2)
    conn.call("DEL", queue.key("wait"), *(queue.key(str(job)) for job in range(1, 4)))
    once = restore.restore(conn, file, read_summary(file), lambda _back: None)
    assert once.back == 1
    assert once.before == 2
    repeated_result = restore.restore(
        conn, file, read_summary(file), lambda _back: None, again=True
    )
    assert repeated_result.back == 2
    assert repeated_result.in_use == 1
    conn.call("FLUSHALL")
    assert put_back(conn, file) == 3, "on a server that has lost them"


def test_job_only_saved_by_a_killed_remove_is_not_restored(conn, tmp_path):
    """A worker has done it by then."""
    queue = Queue("bull", "mails")
    file = tmp_path / "jobs"
    with UndoFile(file) as export:
        places = add_waiting_jobs(conn, queue, 150)
        steps = changes.change_jobs(
            conn,
            action="remove",
            queue=queue,
            state="waiting",
            places=places,
            export=export,
            release=6,
        )
        removed = len(next(steps).changed)
        file.with_name("killed").write_bytes(file.read_bytes())
        steps.close()
    left = conn.call("LRANGE", queue.key("wait"), 0, -1)
    assert isinstance(left, tuple)
    assert len(left) == 150 - removed > 0
    conn.call("DEL", queue.key("wait"), *(queue.key(job) for job in decode_strings(left)))
    assert put_back(conn, file.with_name("killed")) == removed


def test_restored_parent_gets_result_of_a_finished_child(conn, tmp_path):
    queue = Queue("bull", "parents")
    file = tmp_path / "jobs"
    fail(conn, queue, "1")
    for child in ("7", "8"):
        conn.call("SADD", queue.key("1:dependencies"), f"bull:children:{child}")
        conn.call("HSET", f"bull:children:{child}", "timestamp", 1, "parentKey", queue.key("1"))
    with UndoFile(file) as export:
        list(
            changes.change_jobs(
                conn,
                action="remove",
                queue=queue,
                state="failed",
                places={b"1": b"2"},
                export=export,
            )
        )
    conn.call("HSET", "bull:children:8", "finishedOn", 3, "returnvalue", '"done"')
    assert put_back(conn, file) == 1
    assert conn.call("SMEMBERS", queue.key("1:dependencies")) == (b"bull:children:7",)
    assert conn.call("HGETALL", queue.key("1:processed")) == (b"bull:children:8", b'"done"')
