"""A restore keeps a job's fields as they were, and refuses an edit that workers cannot read."""

import json

import pytest

from tests.support import empty_server
from tests.support.queue_repairs import add, queues
from tests.support.running import error_code

pytestmark = pytest.mark.tier("embedded")

started = empty_server.started
conn = empty_server.conn


def export_and_flush(conn, file):
    assert queues(conn, "export", "--output", file).returncode == 0
    conn.call("FLUSHALL")


def edit_job(file, job, **fields):
    """Change a job's fields, and return its line number."""
    lines = [*map(json.loads, file.read_text().splitlines())]
    (index,) = (index for index, line in enumerate(lines) if line.get("id") == job)
    lines[index]["fields"] |= fields
    file.write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    return index + 1


@pytest.mark.parametrize("field", ["data", "opts", "progress"])
def test_refuses_an_edit_that_is_not_json_before_writing_anything(conn, tmp_path, field):
    for job in (1, 2):
        add(conn, job)
    export_and_flush(conn, file := tmp_path / "jobs.jsonl")
    number = edit_job(file, "2", **{field: '{"to":"ann",}'})
    result = queues(conn, "restore", file, "--yes")
    assert error_code(result) == "usage"
    assert f"line {number}: the job's `{field}` is not valid JSON" in result.stderr
    assert conn.call("DBSIZE") == 0
    queues(conn, "restore", file, "--yes", "--skip-damaged")
    assert conn.call("LRANGE", "bull:q:wait", 0, -1) == (b"1",)


def test_restores_valid_edits_and_jobs_that_were_already_unreadable(conn, tmp_path):
    add(conn, 1, data="{broken")
    add(conn, 2, data='{"score":NaN}', returnvalue="")
    export_and_flush(conn, file := tmp_path / "jobs.jsonl")
    edited = '{"score":NaN,"text":"\\ud800"}'
    edit_job(file, "2", data=edited)
    assert queues(conn, "restore", file, "--yes").returncode == 0
    assert conn.call("HGET", "bull:q:1", "data") == b"{broken"
    assert conn.call("HGET", "bull:q:2", "data") == edited.encode()


@pytest.mark.parametrize("has_logs", [False, True])  # plain jobs are sent in another encoding
def test_keeps_the_fraction_of_a_bull_priority(conn, tmp_path, has_logs):
    for job, priority in enumerate(("0.5", "1.25", "2"), start=1):
        add(conn, job, priority=priority)
        conn.call("ZADD", "bull:q:priority", priority, job)
        if has_logs:
            conn.call("RPUSH", f"bull:q:{job}:logs", "line")
    conn.call("DEL", "bull:q:meta")
    before = conn.call("ZRANGE", "bull:q:priority", 0, -1, "WITHSCORES")
    export_and_flush(conn, file := tmp_path / "jobs.jsonl")
    assert queues(conn, "restore", file, "--yes").returncode == 0
    assert conn.call("ZRANGE", "bull:q:priority", 0, -1, "WITHSCORES") == before
