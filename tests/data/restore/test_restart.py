"""Changes survive a restart, although a server checks its file's transactions against `default`."""

import asyncio
import contextlib
import os
import re
import shlex
import shutil
from itertools import chain

import pytest

from sturdis.access.redis.client import RedisConnection, encode_command, execute_pipeline
from sturdis.data.archive.notices import InSync, ServerRestored
from sturdis.data.archive.stream import status
from sturdis.data.restore import swap
from sturdis.data.restore.fetching import strip_transactions
from sturdis.health.doctor.observe import server as observe_server
from sturdis.health.doctor.rules.redis import transactions
from sturdis.health.doctor.run import doctor
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import ID_COUNTER_MARGIN
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.replies import as_text, parse
from sturdis.model.target import TargetRequest
from tests import matrix
from tests.support import shells
from tests.support.examining import add
from tests.support.restoring_pod import PASSWORD, Pod, wait_for_notice
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, start_server, wait_until
from tests.support.shells import IMAGES
from tests.support.started import WITH_PASSWORDS, start_pod_server

LOOKALIKE = (
    b"\0\1\r\n"
    + encode_command(("EXEC",))
    + encode_command(("MULTI",))
    + encode_command(("SWAPDB", 0, 3))
)
"""Data that a search for commands would take for some."""

CHECKING = matrix.BY_NAME["redis-7.0"]
"""A release that checks the transactions of its file."""

APPLICATION = "on >application ~* &* +@all -swapdb -flushdb"

LIBRARY = "#!lua name=own\nredis.register_function('own', function() return 1 end)"

READS = {
    b"string": ("GET",),
    b"list": ("LRANGE", 0, -1),
    b"set": ("SMEMBERS",),
    b"hash": ("HGETALL",),
    b"zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    b"stream": ("XRANGE", "-", "+"),
}


def read_all_data(conn):
    """Return the functions, and each key of each database with its value and expiry."""
    data = {"functions": conn.call("FUNCTION", "LIST", "WITHCODE")}
    for db in range(16):
        for key in execute_pipeline(conn, [("SELECT", db), ("KEYS", "*")])[1]:
            kind = conn.call("TYPE", key)
            name, *args = READS[kind]
            value, expiry = execute_pipeline(conn, [(name, key, *args), ("PEXPIRETIME", key)])
            if kind == b"hash":
                value = dict(zip(value[::2], value[1::2], strict=True))
            data[db, key] = set(value) if kind == b"set" else value, expiry
    conn.call("SELECT", 0)
    return data


def connect_as_sturdis(port):
    address = Address(LOOPBACK, port, username="sturdis", password=PASSWORD)
    return RedisConnection(address, reply_seconds=WAIT_TIMEOUT_SECONDS)


def get_url(port):
    return f"redis://sturdis@{LOOPBACK}:{port}"


def run(*args, cwd=None, **environ):
    result = sturdis(
        *map(str, args), env=os.environ | {"REDISCLI_AUTH": PASSWORD} | environ, cwd=cwd
    )
    assert result.returncode == 0, f"{args}\n{result.stdout}{result.stderr}"
    return result.stdout


def await_stored_position(conn):
    """Wait until the archive has everything, and return that position."""
    info = parse(as_text(conn.call("INFO", "replication")))
    offset = int(info["master_repl_offset"])
    assert status.wait_until_stored(conn, offset, WAIT_TIMEOUT_SECONDS) >= offset
    return f"{info['master_replid'][:8]}:{offset}"


def add_jobs(conn, count, db=0):
    """Add jobs with BullMQ, as the user sturdis."""
    user = f"jobs{db}"
    conn.call("ACL", "SETUSER", user, "on", ">jobs", "~*", "&*", "+@all")
    asyncio.run(add(f"redis://{user}:jobs@{LOOPBACK}:{conn.address.port}/{db}", count))


def restore_as_in_0_1(conn, jobs):
    """Stage a queue in database 15 and swap it in, with the commands of that release."""
    add_jobs(conn, jobs, db=15)
    execute_pipeline(
        conn, [("SELECT", 15), ("SET", swap.LEGACY_MARKER_KEY, "token"), ("SET", "data", LOOKALIKE)]
    )
    conn.call("INCRBY", "bull:mails:id", ID_COUNTER_MARGIN)
    commands = [("DEL", swap.LEGACY_MARKER_KEY), ("SWAPDB", 0, 15), ("FLUSHDB", "ASYNC")]
    execute_pipeline(conn, [("MULTI",), *commands, ("EXEC",), ("SELECT", 0)])


def make_pod(server, shell_name, folder):
    shell = shells.shell(shell_name, server, folder / "image", client=True)
    return Pod(shell, folder, WITH_PASSWORDS)


@contextlib.contextmanager
def run_pod(pod):
    with (
        start_pod_server(pod.shell, pod.folder, pod.spec, environ=pod.environ, port=pod.port),
        connect_as_sturdis(pod.port) as on,
    ):
        yield on


@contextlib.contextmanager
def run_archiver(pod):
    with pod.archived() as notices:
        wait_for_notice(InSync, notices)
        yield


def run_queue_commands(pod, conn):
    """Yield the name of each command that changes data, after it has run; `link()` is connected."""
    target = ("--target", get_url(pod.port))
    file = pod.folder / "saved.jobs"

    def queues(task, *args):
        run("queues", task, *target, *args, cwd=pod.folder)
        return f"queues {task}"

    add_jobs(conn(), 9)
    conn().call("HSET", "bull:mails:meta", "version", "bullmq:6.0.0")
    for job, state in ((1, "failed"), (2, "completed"), (3, "delayed")):
        score = 2**53 if state == "delayed" else 1
        execute_pipeline(
            conn(),
            [("LREM", "bull:mails:wait", 0, job), ("ZADD", f"bull:mails:{state}", score, job)],
        )
    execute_pipeline(
        conn(), [("FUNCTION", "LOAD", LIBRARY), ("SELECT", 2), ("SET", "k", 1, "EX", 9999)]
    )
    yield "BullMQ"
    yield queues("pause", "mails")
    yield queues("resume", "mails")
    yield queues("retry", "mails", "--yes")
    yield queues("promote", "mails", "--yes")
    yield queues("clean", "mails", "--yes")
    queues("export", "-o", file)
    yield queues("remove", "mails", "4", "--yes")
    yield queues("restore", file, "--again", "--yes")
    conn().call("DEL", "bull:mails:5")
    yield queues("repair", "mails", "--yes")


def run_restore_commands(pod, server, conn):
    """Do the same for the commands that restore or move data."""
    into = (pod.store, "--into", get_url(pod.port), "--yes", "--server", server)
    with run_archiver(pod):
        point = await_stored_position(conn())
        conn().call("FLUSHDB")
        await_stored_position(conn())
        run("restore", *into, "--to", point, "--queue", "mails")
    yield "restore --queue"
    with run_archiver(pod):
        execute_pipeline(conn(), [("FUNCTION", "FLUSH"), ("SELECT", 5), ("SET", "newer", 1)])
        output = run("restore", *into, "--to", point, "--replace")
        await_stored_position(conn())
        accidents = run("archive", "log", pod.store, "--losses")
        assert re.findall(r"FLUSHDB of database (\d+)", accidents) == ["0"], "a restore is none"
    yield "restore --replace"
    with run_archiver(pod):
        run(
            "restore",
            *into,
            "--to",
            re.search(r"To undo this, run:\n.* --to (\S+)", output)[1],
            "--replace",
        )
    yield "its undo"
    execute_pipeline(
        conn(), [("MULTI",), ("FLUSHALL",), ("FUNCTION", "FLUSH"), ("SET", "k", 2), ("EXEC",)]
    )
    yield "a transaction of an administrator"
    conn().call("FLUSHALL")
    conn().close()
    run("restore", *into, "--to", point)
    yield "restore into an empty server"
    execute_pipeline(conn(), [("FLUSHALL",), ("FUNCTION", "FLUSH")])
    conn().close()
    with run_custom_server(pod.folder / "source", "off ~* &* +@all", server=server) as source:
        add_jobs(source, 3)
        source.close()
        run("migrate", "--from", get_url(source.address.port), "--to", get_url(pod.port), "--yes")
    yield "migrate"


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize(("server", "shell_name"), IMAGES)
def test_every_change_survives_a_restart_of_the_pod(server, shell_name, tmp_path):
    pod = make_pod(server, shell_name, tmp_path)
    steps = chain(
        run_queue_commands(pod, lambda: conn), run_restore_commands(pod, server, lambda: conn)
    )
    last = "the first start"
    expected = {"functions": ()}
    while last:
        with run_pod(pod) as conn:
            assert read_all_data(conn) == expected, last
            last = next(steps, "")
            with connect_as_sturdis(pod.port) as reader:
                before = expected
                expected = read_all_data(reader)
            assert not last or expected != before, f"{last} changed nothing"


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize(("server", "shell_name"), IMAGES)
def test_loads_aof_and_backup_with_a_restore_by_version_0_1(server, shell_name, tmp_path):
    pod = make_pod(server, shell_name, tmp_path)
    with pod.archived() as notices:
        with run_pod(pod) as conn:
            wait_for_notice(InSync, notices)
            execute_pipeline(
                conn, [("MULTI",), ("SET", "old", LOOKALIKE), ("SET", "flushdb", 1), ("EXEC",)]
            )
            restore_as_in_0_1(conn, 3)
            add_jobs(conn, 2)
            expected = read_all_data(conn)
            await_stored_position(conn)
            run("archive", "test", get_url(pod.port), pod.store, "--server", server)
        (increment,) = tmp_path.glob("data/appendonlydir/*.incr.aof")
        size = increment.stat().st_size
        shutil.move(tmp_path / "data", tmp_path / "lost")
        pod.restore()
        wait_for_notice(ServerRestored, notices)
    with run_pod(pod) as conn:
        conn.call("DECRBY", "bull:mails:id", ID_COUNTER_MARGIN)
        assert read_all_data(conn) == expected
    shutil.rmtree(tmp_path / "data")
    shutil.move(tmp_path / "lost", tmp_path / "data")
    for _start in range(2):
        with run_pod(pod) as conn:
            assert read_all_data(conn) == expected
        assert size - increment.stat().st_size == len(
            encode_command(("MULTI",)) + encode_command(("EXEC",))
        )


@contextlib.contextmanager
def run_custom_server(folder, default, *settings, server=CHECKING.server, port=0):
    """Run a server of the user's own, whose user `default` has these rules."""
    users = ("--user", "default", *default.split(), "--user", "sturdis", "on")
    own = (*users, f">{PASSWORD}", "~*", "&*", "+@all", "--repl-diskless-sync-delay", "0")
    settings = (*own, "--appendonly", "yes", "--maxmemory", "200mb", *settings)
    with (
        start_server(folder, *settings, ready="", server=server, port=port) as instance,
        connect_as_sturdis(instance.port) as conn,
    ):
        wait_until(lambda: conn.call("PING") == b"PONG", "its data")
        yield conn
        instance.process.terminate()
        instance.process.wait()


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.parametrize("row", matrix.params(matrix.ROWS))
def test_restore_persists_on_master_replica_and_disk_without_default_user(row, tmp_path):
    def serving(name, *settings, port=0):
        return run_custom_server(tmp_path / name, "off", *settings, server=row.server, port=port)

    def has_copied():
        info = parse(as_text(replica.call("INFO")))
        return (info["master_link_status"], info["aof_enabled"]) == ("up", "1") and not any(
            info[f"aof_rewrite_{state}"] == "1" for state in ("in_progress", "scheduled")
        )

    pod = Pod(None, tmp_path, WITH_PASSWORDS)
    login = ("--masteruser", "sturdis", "--masterauth", PASSWORD)
    with (
        serving("master", port=pod.port) as master,
        run_archiver(pod),
        serving("replica", "--replicaof", LOOPBACK, str(pod.port), *login) as replica,
    ):
        wait_until(has_copied, "the replica has its file")
        add_jobs(master, 5)
        execute_pipeline(
            master, [("FUNCTION", "LOAD", LIBRARY), ("SELECT", 1), ("SET", "data", LOOKALIKE)]
        )
        point = ("--to", await_stored_position(master), "--no-pause")
        restore = ("restore", pod.store, "--server", row.server, *point)
        execute_pipeline(
            master, [("FLUSHALL",), ("FUNCTION", "FLUSH"), ("SELECT", 7), ("SET", "newer", 1)]
        )
        run(*restore, "--into", get_url(pod.port), "--replace", "--yes")
        run(*restore, "--into", tmp_path / "folder")
        expected = read_all_data(master)
        assert expected[1, b"data"] == (LOOKALIKE, -1)
        assert (7, b"newer") not in expected
        wait_until(lambda: read_all_data(replica) == expected, "the replica has it")
    for name in ("master", "replica", "folder"):
        with serving(name) as conn:
            assert read_all_data(conn) == expected, name


def test_strips_multi_and_exec_only_from_real_transactions():
    writes = [
        encode_command(("SET", "MULTI", LOOKALIKE * 999)),
        encode_command(("PING",)),
        encode_command(("DEL", "EXEC")),
    ]
    body = b"".join([encode_command(("MULTI",)), *writes[:2], encode_command(("exec",)), writes[2]])
    assert strip_transactions(body) == b"".join(writes)


def get_finding(conn, name):
    findings = doctor(TargetRequest(get_url(conn.address.port), PASSWORD)).found
    return next((finding for finding in findings if finding.id == name), None)


def type_advice(advice, folder, **environ):
    for command in re.findall(r"sturdis (.*?)(?= {4}|$)", advice, re.MULTILINE):
        agreed = ("--yes",) if command.startswith(("queues restore", "queues repair")) else ()
        run(*shlex.split(command), *agreed, cwd=folder, **environ)


def count_waiting(conn):
    return execute_pipeline(conn, [("SELECT", 0), ("LLEN", "bull:mails:wait")])[1]


@pytest.mark.slow
@pytest.mark.tier(CHECKING.tier)
@pytest.mark.parametrize("has_address", [True, False], ids=["address", "deployment"])
def test_doctor_finds_a_reverted_restore_and_advice_recovers_jobs(has_address, tmp_path):
    with run_custom_server(tmp_path, APPLICATION) as conn:
        restore_as_in_0_1(conn, 30)
    with run_custom_server(tmp_path, APPLICATION) as conn:
        assert count_waiting(conn) == 0
        add_jobs(conn, 4)  # with the ids of four restored ones
        target = get_url(conn.address.port)
        if has_address:
            finding = get_finding(conn, "restore.undone")
        else:
            (finding,) = transactions.diagnose(
                observe_server.sample_server(conn.address), DEFAULT_COMMANDS
            )
        assert finding.what == "a restart has undone a restore"
        assert "30 restored jobs" in finding.seen
        type_advice(finding.do, tmp_path, STURDIS_TARGET=target)
        assert count_waiting(conn) == 34
        wait_until(lambda: b"aof_rewrite_in_progress:0" in conn.call("INFO"), "the rewrite")
    with run_custom_server(tmp_path, APPLICATION) as conn:
        assert count_waiting(conn) == 34
        if has_address:  # without ACL LOG, the keys that are left in database 15 still show it
            assert "may have" in get_finding(conn, "restore.undone").what


@pytest.mark.slow
@pytest.mark.tier(CHECKING.tier)
@pytest.mark.parametrize("shell_name", shells.SHELLS)
def test_pod_keeps_writes_made_after_skipped_restore(shell_name, tmp_path):
    def as_in_0_1():
        return run_custom_server(tmp_path / "data", APPLICATION, "--aof-timestamp-enabled", "yes")

    with as_in_0_1() as conn:
        restore_as_in_0_1(conn, 30)
        conn.call("SET", "before", "the restart")
    with as_in_0_1() as conn:
        add_jobs(conn, 4)  # loaded after the swap, they would overwrite four restored jobs
        expected = read_all_data(conn)
    with run_pod(make_pod(CHECKING.server, shell_name, tmp_path)) as conn:
        assert read_all_data(conn) == expected


@pytest.mark.slow
@pytest.mark.tier(CHECKING.tier)
def test_doctor_warns_of_disabled_default_user_and_advice_recovers_jobs(tmp_path):
    with run_custom_server(tmp_path, "off") as conn:
        add_jobs(conn, 30)
        assert "do not restart" in get_finding(conn, "aof.skipped").what
        port = conn.address.port
    with run_custom_server(tmp_path, "off", port=port) as conn:
        assert count_waiting(conn) == 0
        add_jobs(conn, 4)
        before, _restart, after = get_finding(conn, "aof.skipped").do.partition(
            "Restart the server"
        )
        type_advice(before, tmp_path)
    with run_custom_server(tmp_path, "off ~* &* +@all", port=port) as conn:
        type_advice(after, tmp_path)
        ids = conn.call("LRANGE", "bull:mails:wait", 0, -1)
        assert sorted(map(int, ids)) == [*range(1, 31)], "4 new jobs have the ids of old ones"
        assert get_finding(conn, "aof.skipped") is None


@pytest.mark.slow
@pytest.mark.tier(CHECKING.tier)
def test_doctor_does_not_advise_a_rewrite_that_would_discard_skipped_jobs(tmp_path):
    with run_custom_server(tmp_path, "off") as conn:
        add_jobs(conn, 30, db=15)
        execute_pipeline(
            conn, [("SELECT", 15), ("INCRBY", "bull:mails:id", ID_COUNTER_MARGIN), ("SELECT", 0)]
        )
        conn.call("BGREWRITEAOF")  # so that the staged jobs survive the restart
        wait_until(lambda: b"aof_rewrite_in_progress:0" in conn.call("INFO"), "the rewrite")
        execute_pipeline(conn, [("MULTI",), ("SWAPDB", 0, 15), ("SET", "a", 1), ("EXEC",)])
        add_jobs(conn, 4)
    with run_custom_server(tmp_path, "off") as conn:
        assert "turn off automatic rewrites" in get_finding(conn, "aof.skipped").do
        advice = get_finding(conn, "restore.undone").do
        assert "bgrewriteaof" not in advice
        assert "aof.skipped" in advice
