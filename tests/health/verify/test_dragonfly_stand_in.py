"""Tests that the fake Dragonfly server matches recordings of the real one."""

import re
import shutil

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.model import address, replies
from sturdis.model.replies import ErrorReply, as_text, format_for_terminal
from tests.support import dragonfly
from tests.support.dragonfly import parse_sections, read_recording

pytestmark = pytest.mark.tier("embedded")

NOT_IMITATED = (
    "config get snapshot_cron",  # it has one
    "module list",
    "info errorstats",
    "eval return {_VERSION",
    "xtrim",  # these two depend on what the queue did before
    "incr",
)


def parse_transcript(transcript):
    """Give each command of a session of redis-cli as typed, its words, and what was printed."""
    for exchange in re.split(r"(?m)^> ", transcript)[1:]:
        lines = exchange.splitlines()
        length = 2 if lines[0].startswith(("eval #!", "eval --!")) else 1
        command_line = "\n".join(lines[:length])
        printed = "\n".join(lines[length:])
        script = re.fullmatch(r"eval (.*?) (\d(?: \S+)*)", command_line, re.DOTALL)
        args = ["eval", script[1], *script[2].split()] if script else command_line.split()
        if not command_line.startswith(NOT_IMITATED):
            yield command_line, args, printed


def normalize_reply(printed):
    """Give a reply without a script's digest, and without what redis-cli adds to SYNC."""
    printed = re.sub(r"SYNC with master failed: -(.*)\n.*", r"(error) \1", printed)
    return re.sub(r" \(call to \w+\)| script: (\w+, )?on @user_script.*", "", printed)


def test_commands_get_the_recorded_replies_also_with_full_memory(tmp_path):
    usual, full = (
        read_recording("replies").replace("/data", str(tmp_path)).split("-- memory is full\n")
    )
    with (
        dragonfly.fake_dragonfly(tmp_path, dragonfly.UNDECLARED) as url,
        RedisConnection(address.parse(url)) as conn,
    ):
        conn.call("ZADD", "bull:mails:failed", 1, 1)
        conn.call("HSET", "bull:mails:61", "data", "{}")
        conn.call("LPUSH", "bull:mails:wait", 60, 61)
        for transcript in (usual, full):
            entries = [*parse_transcript(transcript)]
            got = {
                command_line: normalize_reply(format_for_terminal(conn.call(*args)))
                for command_line, args, _it in entries
            }
            assert got == {
                command_line: normalize_reply(printed) for command_line, _args, printed in entries
            }
            conn.call("CONFIG", "SET", "maxmemory", 1)
        assert conn.call("INCR", "bull:mails:id") == 1
        assert conn.call("EVAL", "return type(redis.acl_check_cmd)", 0) == b"nil"


@pytest.mark.parametrize(
    ("mode", "file"), [(dragonfly.UNDECLARED, "info-render"), (dragonfly.EMULATED, "info-emulated")]
)
def test_info_and_client_list_have_the_recorded_fields(tmp_path, mode, file):
    with (
        dragonfly.fake_dragonfly(tmp_path, mode) as url,
        RedisConnection(address.parse(url)) as conn,
    ):
        everything, bare = (
            parse_sections(as_text(conn.call("INFO", *more))) for more in (["all"], [])
        )
        own = replies.parse_subfields(
            as_text(conn.call("CLIENT", "LIST")).splitlines()[-1], between=" "
        )
    real = parse_sections(read_recording(file))
    del real["Commandstats"], everything["Commandstats"]
    assert {title: [*fields] for title, fields in everything.items()} == {
        title: [*fields] for title, fields in real.items()
    }
    assert everything["Cluster"] == real["Cluster"]
    assert "Persistence" not in bare
    assert [*own] == [
        *replies.parse_subfields(read_recording("client-list").splitlines()[0], between=" ")
    ]
    assert own["name"] == own["id"]


def test_failed_snapshot_leaves_the_status_ok(tmp_path):
    with (
        dragonfly.fake_dragonfly(tmp_path / "data") as url,
        RedisConnection(address.parse(url)) as conn,
    ):
        shutil.rmtree(tmp_path / "data")
        assert isinstance(conn.call("SAVE"), ErrorReply)
        got = replies.parse(as_text(conn.call("INFO", "persistence")))
    real = replies.parse(read_recording("info-persistence-failed"))
    assert [*got] == [*real]
    for name in ("last_error", "rdb_last_bgsave_status"):
        assert got[name] == real[name]


@pytest.mark.parametrize(
    ("mode", "allowed"),
    [
        (dragonfly.PLAIN, ["{a}:1"]),
        (dragonfly.EMULATED, ["{a}:1", "{a}:2"]),
        (dragonfly.UNDECLARED, ["{a}:1", "{a}:2", "b"]),
    ],
)
def test_dragonfly_flags_control_script_key_access(tmp_path, mode, allowed):
    look = ("EVAL", "return redis.call('EXISTS', ARGV[1])", 1, "{a}:1")
    with (
        dragonfly.fake_dragonfly(tmp_path, mode) as url,
        RedisConnection(address.parse(url)) as conn,
    ):
        assert [key for key in ("{a}:1", "{a}:2", "b") if conn.call(*look, key) == 0] == allowed
