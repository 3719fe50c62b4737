"""Sturdis works on Redis 6.0, which Azure Cache runs.

Where Sturdis avoids or replaces a newer command, the test also runs on a current server that has
the command renamed away, because the version number must not decide.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

import sturdis as package
from sturdis.access.bullmq import pausing
from sturdis.access.local import clock
from sturdis.access.metrics.queues import read_all_queue_stats
from sturdis.access.redis import fallbacks
from sturdis.access.redis.client import RedisConnection
from sturdis.access.redis.masters import Masters
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import PauseRecord, Queue
from sturdis.model.replies import as_text, decode_strings
from sturdis.queues import changes, memory, queue_reader
from sturdis.queues.undo_file import UndoFile
from tests import matrix, targets, tiers
from tests.support import SUPPORT, round_trip
from tests.support.queue_changes import dump_queue
from tests.support.queue_exports import QUEUE, WAIT, add, dump_exported_keys, queues
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

REDIS_60 = matrix.REDIS_60

pytestmark = [pytest.mark.tier(REDIS_60.tier), pytest.mark.tier("embedded")]

SOURCE = Path(package.__file__).parent

NEWER_OPTIONS = {"BYLEX", "BYSCORE", "EXAT", "GT", "LT", "MINID", "NOMKSTREAM", "PXAT", "REV"}
"""Options that were added to older commands after Redis 6.0."""

ONLY_ON_DEPLOYED_SERVERS = SOURCE / "model/render/scripts/every-queue.lua"
"""The exporter runs this script, and Sturdis deploys nothing older than Redis 7.0."""

REFUSED = {"copy": "server.too_old", "migrate": "migrate.not_suited"}
"""The error code of each command that docs/supported.md excludes on Redis 6.0."""


def connect(server, **login):
    return RedisConnection(Address(LOOPBACK, server.port, **login))


def queues_json(conn, *args):
    """Run `sturdis queues`, which must succeed, and return its JSON output."""
    result = queues(conn, *args, "--json")
    assert result.returncode == 0, result.stdout + result.stderr
    return json.loads(result.stdout)


@pytest.fixture(scope="module")
def redis_60(tmp_path_factory):
    folder = tmp_path_factory.mktemp("redis-6.0")
    settings = ("--appendonly", "yes", "--repl-diskless-sync-delay", "0")
    with start_server(folder, *settings, server=REDIS_60.server) as server:
        yield server


@pytest.fixture(scope="module")
def renamed(tmp_path_factory):
    settings = [word for name in round_trip.NEW_IN_6_2 for word in ("--rename-command", name, "")]
    with start_server(tmp_path_factory.mktemp("renamed"), *settings) as server:
        yield server


@pytest.fixture(params=["redis_60", "renamed"])
def conn(request):
    with connect(request.getfixturevalue(request.param)) as conn:
        conn.call("FLUSHALL")
        yield conn


def command_names(server):
    return {as_text(command[0]).upper() for command in server.call("COMMAND")}


def iter_script_tokens():
    """Yield each path with the quoted words of its Lua script, or the commands of inline Lua."""
    for path in SOURCE.rglob("*.lua"):
        if path != ONLY_ON_DEPLOYED_SERVERS:
            code = re.sub(r"--.*", "", path.read_text())
            tokens = re.findall(r"""["']([A-Z_]+)["']""", code)
            yield path, tokens + re.findall(r"""(?:call|write)\(["'](\w+)""", code)
    for path in SOURCE.rglob("*.py"):
        yield path, re.findall(r"""redis\.p?call\(\\?["'](\w+)""", path.read_text())


def test_no_script_uses_a_newer_command_or_option(redis_60, tmp_path):
    with start_server(tmp_path) as current:
        newer = (command_names(current) - command_names(redis_60)) | NEWER_OPTIONS
    used = {(path.name, word.upper()) for path, tokens in iter_script_tokens() for word in tokens}

    assert {"LMOVE", "ZMSCORE"} <= newer
    assert {("change.lua", "ZSCORE"), ("dragonfly.py", "EXISTS")} <= used
    assert {(file, word) for file, word in used if word in newer} == set()


@pytest.mark.slow
@pytest.mark.parametrize("verb", targets.parameters())
def test_main_use_case_of_each_command_works(redis_60, verb, tmp_path):
    address = Address(LOOPBACK, redis_60.port)
    homes = dict.fromkeys(targets.QUEUES, address)
    target_env = targets.TargetEnv([str(address)], homes, os.environ, tmp_path)
    target_env.fill()
    if verb not in REFUSED:
        targets.SUBCOMMAND_CHECKS[verb](target_env)
        return
    with pytest.raises(targets.RefusedError) as exc_info:
        targets.SUBCOMMAND_CHECKS[verb](target_env)
    assert exc_info.value.args[0] == REFUSED[verb], exc_info.value.args[1]


@pytest.fixture(scope="module", params=["bullmq", "bullmq-5"])
def changed_by_bullmq(request, tmp_path_factory):
    """Return a link to Redis 6.0 with pairs of equal queues. BullMQ has changed one of each."""
    with start_server(tmp_path_factory.mktemp("bullmq"), server=REDIS_60.server) as server:
        command = [tiers.program("node"), SUPPORT / "changes.mjs", str(server.port), request.param]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr
        with connect(server) as conn:
            yield conn


FAILED = ("failed-1", "failed-2", "failed-3")

CHANGES = {
    "clean-open": ("clean", "--keep", "0s", "--yes"),
    "clean-paused": ("clean", "--keep", "0s", "--no-export", "--yes"),
    "remove-open": ("remove", *FAILED, "--no-export", "--yes"),
    "cancel-open": ("remove", "--state", "delayed", "--no-export", "--yes"),
    "drop-open": ("remove", "waits", "--no-export", "--yes"),
    "retry-open": ("retry", *FAILED, "--yes"),
    "retry-paused": ("retry", *FAILED, "--yes"),
    "promote-open": ("promote", "--yes"),
    "promote-paused": ("promote", "--yes"),
    "pause-open": ("pause",),
    "resume-paused": ("resume",),
}
"""The arguments of `sturdis queues` that correspond to each change in changes.mjs."""


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES)
def test_queue_changes_match_bullmq_behavior(changed_by_bullmq, change):
    conn = changed_by_bullmq
    (task, *arguments) = CHANGES[change]
    ours = Queue("bull", f"{change}-ours")
    theirs = Queue("bull", f"{change}-theirs")
    assert dump_queue(conn, ours) != dump_queue(conn, theirs)

    queues_json(conn, task, ours.name, *arguments)

    assert dump_queue(conn, ours) == dump_queue(conn, theirs)


@pytest.mark.slow
@pytest.mark.parametrize("changed_by_bullmq", ["bullmq"], indirect=True)
def test_verify_and_doctor_read_the_queues_of_bullmq(changed_by_bullmq):
    url = str(changed_by_bullmq.address)

    checks = json.loads(sturdis("verify", url, "--write", "--json").stdout)["checks"]
    diagnosis = json.loads(sturdis("doctor", url, "--json").stdout)

    verdicts = {check["id"]: check["verdict"] for check in checks}
    assert {verdicts[check] for check in ("bullmq.job", "bullmq.features", "clients")} == {"pass"}
    unknown = {check for check, verdict in verdicts.items() if verdict == "unknown"}
    assert unknown <= {"server.defects"}  # Sturdis has no table of this version's bugs
    assert diagnosis["unseen"] == []
    assert "drop-open-ours" in json.dumps(diagnosis["findings"])  # no worker takes its jobs


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize("backup", ["journal", "stream"])
def test_backup_restores_the_jobs_of_bullmq_after_a_flush(backup):
    programs = [round_trip.Program(seed) for seed in range(2)]

    failures, jobs = round_trip.run(round_trip.Trial(backup, server=REDIS_60.server), programs)

    assert not failures
    assert jobs > 5 * len(programs)


@pytest.mark.parametrize(("task", "part"), [("retry", "failed"), ("promote", "delayed")])
def test_job_that_has_left_the_state_is_not_changed(conn, task, part):
    add(conn, 1, 2, 3, listed=False)
    conn.call("ZADD", QUEUE.key(part), 10, 1, 30, 3)
    conn.call("ZADD", QUEUE.key("completed"), 20, 2)
    places = dict.fromkeys((b"1", b"2", b"3"), b"")

    (step,) = changes.change_jobs(
        conn, action=task, queue=QUEUE, state=part, places=places, export=UndoFile(None), release=6
    )

    assert step.changed == (b"1", b"3")
    assert step.absent == (b"2",)
    assert decode_strings(conn.call("LRANGE", WAIT, 0, -1)) == ("3", "1")
    assert decode_strings(conn.call("ZRANGE", QUEUE.key("completed"), 0, -1)) == ("2",)
    assert conn.call("EXISTS", QUEUE.key(part)) == 0


@pytest.mark.parametrize(("paused", "waiting"), [(1, 2), (1000, 1001), (2001, 2500), (3, 2)])
def test_resume_puts_paused_jobs_ahead_of_waiting_ones(conn, paused, waiting):
    conn.call("HSET", QUEUE.key("meta"), "version", "bullmq:5.81.0", "paused", 1)
    conn.call("LPUSH", QUEUE.key("paused"), *range(paused))
    conn.call("LPUSH", WAIT, *range(paused, paused + waiting))

    assert pausing.resume(conn, QUEUE, 5)

    next_job_first = reversed(conn.call("LRANGE", WAIT, 0, -1))
    assert [int(job) for job in next_job_first] == [*range(paused + waiting)]
    assert conn.call("EXISTS", QUEUE.key("paused")) == 0


def test_hides_pause_reason_after_resume(conn):
    add(conn, 1)
    conn.call("XADD", QUEUE.key("events"), "*", "event", "resumed")  # before the pause
    pausing.pause(conn, QUEUE, 6, PauseRecord("me", "the printer is broken", "2026-01-01 10:00"))
    assert "the printer is broken" in json.dumps(queues_json(conn, "list"))

    for event in ("resumed", "paused"):  # as the application's own calls write them
        conn.call("XADD", QUEUE.key("events"), "*", "event", event)

    assert "the printer is broken" not in json.dumps(queues_json(conn, "list"))


def test_list_counts_recently_finished_jobs(conn):
    add(conn, 1, 2, 3, listed=False)
    now_ms = clock.now_ms()
    conn.call("ZADD", QUEUE.key("failed"), now_ms, 1, now_ms, 2)
    conn.call("ZADD", QUEUE.key("completed"), now_ms, 3)

    with Masters(conn) as masters:
        figures = queue_reader.read_queues(masters, queue_reader.find_queue_names(masters)).figures[
            QUEUE
        ]

    assert figures.failed == 2
    assert figures.completed == 1


def test_queue_that_the_user_may_not_read_is_reported(redis_60):
    redis_60.call("FLUSHALL")
    redis_60.call("ACL", "SETUSER", "mailer", "reset", "on", "nopass", "+@all", "~bull:mails:*")
    with connect(redis_60) as conn:
        add(conn, 1, queue="orders")
    orders = Queue("bull", "orders")

    with connect(redis_60, username="mailer") as conn:
        assert [*read_all_queue_stats(conn, [orders], clock.now_ms())] == [orders]


def test_memory_samples_a_large_sorted_set(conn):
    jobs = range(1, 3 * memory.SAMPLE_SIZE)
    add(conn, *jobs, listed=False, data="x" * 1000)
    conn.call("ZADD", QUEUE.key("completed"), *(word for job in jobs for word in (job, job)))

    shares = queues_json(conn, "memory")["shares"]

    (completed,) = (share for share in shares if share["kind"] == "completed")
    assert completed["count"] == len(jobs)
    assert 1000 * len(jobs) < completed["bytes"] < 2000 * len(jobs)


@pytest.mark.parametrize("fields", [3, 10 * fallbacks.MAX_HKEYS_FIELDS])
def test_key_size_is_estimated_without_memory_usage(conn, fields):
    conn.call_all([("HSET", "hash", f"field-{number}", "x" * 1000) for number in range(fields)])

    size, missing = fallbacks.estimate_key_sizes(conn, ["hash", "missing"])

    assert 1000 * fields < size < 1100 * fields
    assert missing == 0


def add_leaked_keys(conn, job, child):
    """Add the log and the children's results of a job that was removed."""
    conn.call("XADD", QUEUE.key("events"), "*", "event", "removed", "jobId", job)
    conn.call("RPUSH", QUEUE.key(f"{job}:logs"), "a line")
    conn.call("HSET", QUEUE.key(f"{job}:processed"), child, "{}")


def test_repair_keeps_a_hash_of_another_application(conn):
    add(conn, 1)
    add_leaked_keys(conn, "ours", "bull:orders:7")
    add_leaked_keys(conn, "theirs", "total")

    queues(conn, "repair", "--no-export", "--yes")

    assert decode_strings(conn.call("KEYS", "*:processed")) == (QUEUE.key("theirs:processed"),)


def test_repair_that_lacks_a_permission_deletes_nothing(redis_60):
    """Redis 6 cannot check permissions, so the script tries each command on a spare key."""
    redis_60.call("FLUSHALL")
    redis_60.call("ACL", "SETUSER", "limited", "reset", "on", "nopass", "~*", "+@all", "-zrem")
    with connect(redis_60) as conn:
        conn.call("HSET", QUEUE.key("meta"), "version", "bullmq:6.3.0")
        conn.call("ZADD", QUEUE.key("delayed"), 1, "gone")
        add_leaked_keys(conn, "gone", "bull:orders:7")
        before = dump_exported_keys(conn)

        url = f"redis://limited:any@{LOOPBACK}:{redis_60.port}"
        result = sturdis("queues", "repair", "--target", url, "--no-export", "--yes")

        assert "+zrem" in result.stderr, result.stdout + result.stderr
        assert dump_exported_keys(conn) == before


def test_state_key_of_another_type_does_not_make_jobs_look_duplicated(conn):
    add(conn, 1, 2)
    conn.call("SET", QUEUE.key("delayed"), "a string")

    problems = json.loads(queues(conn, "check", "--json").stdout)["problems"]

    kinds = {problem["kind"] for problem in problems}
    assert "key.type" in kinds
    assert "job.twice" not in kinds
