"""Suggested commands work when they are pasted where the first command ran."""

import os
import re
import shlex
import shutil
from contextlib import ExitStack

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from tests.support.backup_sites import StreamEnv
from tests.support.running import error_code, run_unprivileged, sturdis
from tests.support.servers import LOOPBACK, wait_until
from tests.support.tls_servers import Authority, start_tls_server

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]

PASSWORD = "correct-horse"


def add_finished_jobs(server):
    server.call("HSET", "bull:mails:meta", "version", "bullmq:5.56.0")
    for name, state in (("a", "failed"), ("b", "failed"), ("c", "completed")):
        fields = ("name", "job", "data", "{}", "opts", "{}", "timestamp", 1, "finishedOn", 2)
        server.call("HSET", f"bull:mails:{name}", *fields)
        server.call("ZADD", f"bull:mails:{state}", 2, name)
    server.call("ZADD", "bull:mails:failed", 2, "gone")


def find_suggestions(result):
    text = result.stdout + result.stderr
    assert PASSWORD not in text
    found = re.findall(r"(?m)^ +sturdis (.*?)(?:   .*)?$|`sturdis\s([^`]*)`", text)
    return [shlex.split(line or quoted) for line, quoted in found]


def follow(run, typed):
    """Run a command and everything that it suggests, and return the last result."""
    first = run(*shlex.split(typed))
    suggestions = find_suggestions(first)
    assert suggestions, first.stdout + first.stderr
    for words in suggestions:
        assert not {"STORE", "TARGET", "ADDRESS", "DIR"} & {*words}, words
        result = run(*words)
        assert result.returncode in (0, 1, 3), f"{words}\n{result.stderr}"
    return result


@pytest.fixture
def backup(tmp_path):
    with ExitStack() as stack:
        backup = StreamEnv(tmp_path, stack)
        with backup.backed_up():
            backup.plant("mails", 3)
            add_finished_jobs(backup.server)
        yield backup


@pytest.fixture
def secured(tmp_path):
    """Yield a connection to an empty server, and its URL with the options that it needs."""
    authority = Authority(tmp_path / "the ca")
    files = authority.certificate("server", LOOPBACK)
    (tmp_path / "password").write_text(PASSWORD)
    with (
        start_tls_server(tmp_path / "tls", authority, files) as server,
        RedisConnection(Address(LOOPBACK, server.plain_port)) as conn,
    ):
        conn.call("CONFIG", "SET", "requirepass", PASSWORD)
        conn.call("AUTH", PASSWORD)
        yield (
            conn,
            shlex.join([server.url, "--tls-ca", authority.ca, "--password-file", "password"]),
        )


@pytest.fixture
def run(tmp_path):
    return lambda *words: sturdis(*words, cwd=tmp_path)


@pytest.mark.tier("redis-server")
def test_suggestions_keep_tls_and_the_password_file(backup, secured, run):
    conn, server = secured
    follow(run, f"restore store --into {server} --to '2h ago'")
    follow(run, f"restore store --into {server} --to before:obliterate")
    follow(run, f"restore store --all-queues --queue mails --dry-run --into {server}")
    conn.call("SET", "bull:mails:id", 3)
    add_finished_jobs(conn)
    for typed in (
        "queues show mials", "queues show mails 99", "queues repair --abandoned", "queues repair",
        "queues pause mails", "queues retry mails a", "queues remove mails b", "queues clean",
        "doctor --append-only",
    ):  # fmt: skip
        follow(run, f"{typed} {server}")
    assert conn.call("LRANGE", "bull:mails:wait", 0, -1) == (b"a",)
    assert conn.call("EXISTS", "bull:mails:b", "bull:mails:c") == 0


@pytest.mark.tier("redis-server")
def test_suggested_restore_pauses_and_its_suggestion_resumes(backup, secured, run):
    conn, server = secured
    conn.call("QUIT")  # a full restore refuses a server with clients
    is_paused = ("cli", *shlex.split(server), "hexists", "bull:mails:meta", "paused")
    result = follow(run, f"restore store --pause --to latest --into {server}")
    assert int(run(*is_paused).stdout) == 1
    (resume,) = {(*words,) for words in find_suggestions(result) if "resume" in words}
    assert run(*resume).returncode == 0
    assert int(run(*is_paused).stdout) == 0


@pytest.mark.tier("redis-server")
def test_suggestions_confirm_a_migration(backup, secured, run):
    conn, server = secured
    backup.server.call("CONFIG", "SET", "requirepass", PASSWORD)
    result = follow(run, f"migrate --copy --from {backup.url} --to {server}")
    (confirm,) = (words for words in find_suggestions(result) if "--confirm" in words)
    assert follow(run, shlex.join(confirm)).returncode == 0
    assert conn.call("LLEN", "bull:mails:wait") == 3


@pytest.mark.tier("redis-server")
def test_verify_keeps_the_login_for_a_replica_and_a_deleted_directory(
    backup, secured, run, tmp_path
):
    conn, server = secured
    conn.call("CONFIG", "SET", "save", "3600 1")
    shutil.rmtree(tmp_path / "tls")
    conn.call("BGSAVE")
    wait_until(lambda: b"rdb_last_bgsave_status:err" in conn.call("INFO"), "a failed snapshot")
    suggestions = find_suggestions(run("verify", *shlex.split(server)))
    conn.call("REPLICAOF", LOOPBACK, backup.server.port)
    suggestions += find_suggestions(run("verify", *shlex.split(server)))
    connecting = [words for words in suggestions if any("://" in word for word in words)]
    assert {"migrate", "verify"} <= {words[0] for words in connecting}
    assert not [words for words in connecting if "--password-file" not in words]


def test_restore_hints_add_to_the_typed_options(backup, run):
    backup.server.call("HSET", "bull:mails:custom", "name", "job", "data", "{}", "timestamp", 1)
    backup.server.call("LPUSH", "bull:mails:wait", "custom")
    assert run("queues", "export", backup.url, "--output", "saved").returncode == 0
    backup.server.call("HSET", "bull:mails:custom", "timestamp", 5, "data", "[]")
    result = run("queues", "restore", backup.url, "saved", "--again", "--dry-run")
    (hint,) = (words for words in find_suggestions(result) if "--new-ids" in words)
    assert "--again" in hint


def test_suggestions_work_in_a_read_only_directory(backup, tmp_path):
    (tmp_path / "work").mkdir(0o555)
    (tmp_path / "tmp").mkdir()
    env = os.environ | {
        "REDIS_URL": backup.url,
        "STURDIS_BACKUP": backup.address,
        "TMPDIR": str(tmp_path / "tmp"),
    }

    def run(*words):
        return run_unprivileged(*words, cwd=tmp_path / "work", env=env)

    # Without CONFIG, a fix needs a restart, so the advice starts with a precaution.
    backup.server.call("ACL", "SETUSER", "default", "-config")
    suggestions = find_suggestions(run("verify"))
    backup.server.call("ACL", "SETUSER", "default", "+@all")
    assert ["archive", "status"] in suggestions
    assert not [words for words in suggestions if "--output" in words]
    follow(run, "restore --queue mails --to before:obliterate")
    for task, options in (("repair", ()), ("remove", ("mails", "a")), ("clean", ())):
        keys = backup.server.call("DBSIZE")
        refused = run("queues", task, backup.url, *options, "--yes")
        assert error_code(refused) == "output.file"
        assert backup.server.call("DBSIZE") == keys
        saving, _without_file = find_suggestions(refused)
        folder = tmp_path if task == "repair" else tmp_path / "tmp"
        result = run(*(str(folder / task) if word == "FILE" else word for word in saving))
        assert result.returncode == 0, result.stderr
        assert (folder / task).stat().st_size
        assert ("temporary directory" in " ".join(result.stderr.split())) == (task != "repair")
    with backup.backed_up():
        backup.server.call("FLUSHALL")
        backup.catch_up()
        follow(run, "restore --loss all")
    assert backup.unfinished("mails") == 3
