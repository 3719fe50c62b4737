"""What `sturdis queues` stores has a format version; a newer one is refused before any change."""

import json

import pytest

from sturdis.model.bullmq.queues import PAUSE_FIELD, describe_pause
from sturdis.queues import log
from tests.support.running import error_code, sturdis
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")

NEWER = '{"format": 3, "shape": "unknown"}'
META = "bull:mails:meta"
WAIT = "bull:mails:wait"
HISTORY = "bull:mails:sturdis:removed"


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    with start_server(tmp_path_factory.mktemp("server") / "data") as server:
        yield server


@pytest.fixture
def server(started):
    """Give a server with two waiting jobs."""
    started.call("FLUSHALL")
    started.call("HSET", META, "version", "bullmq:5.58.0", "opts.maxLenEvents", 10000)
    started.call("SET", "bull:mails:id", 2)
    for job in (1, 2):
        started.call("HSET", f"bull:mails:{job}", "name", "x", "opts", "{}", "timestamp", job)
        started.call("LPUSH", WAIT, job)
    return started


def run_queues(server, *args):
    return sturdis("queues", *args, "--target", f"redis://{LOOPBACK}:{server.port}")


def remove(server, path):
    options = ("--state", "waiting", "--name", "x", "--yes", "--export", str(path))
    return run_queues(server, "remove", "mails", *options)


@pytest.fixture
def export(server, tmp_path):
    """Give the export of both jobs, which are removed."""
    removed = remove(server, tmp_path / "jobs.jsonl")
    assert removed.returncode == 0, removed.stderr
    return tmp_path / "jobs.jsonl"


@pytest.mark.slow
@pytest.mark.parametrize("has_version", [True, False])
def test_jobs_are_restored_with_version_1_and_without(has_version, server, export):
    lines = [*map(json.loads, export.read_text().splitlines())]
    assert [line.pop("format") for line in lines] == [1, 1]
    assert server.call("HGET", HISTORY, "format") == b"1"
    if not has_version:
        export.write_text("".join(json.dumps(line) + "\n" for line in lines))
        server.call("HDEL", HISTORY, "format")
    assert run_queues(server, "restore", str(export), "--yes").returncode == 0
    assert server.call("LRANGE", WAIT, 0, -1) == (b"2", b"1")


def test_nothing_is_restored_from_an_export_with_a_newer_line(server, export):
    export.write_text(f"{export.read_text()}{NEWER}\n")
    result = run_queues(server, "restore", str(export), "--yes", "--skip-damaged")
    assert error_code(result) == "format.newer"
    assert server.call("EXISTS", WAIT) == 0


def test_nothing_is_restored_next_to_a_newer_record_of_removed_jobs(server, export):
    server.call("HSET", HISTORY, "format", 2)
    assert "error[format.newer]" in run_queues(server, "restore", str(export), "--yes").stderr
    assert server.call("EXISTS", WAIT) == 0
    assert server.call("HGET", HISTORY, "format") == b"2"


def test_nothing_is_removed_next_to_a_newer_record_of_removed_jobs(server, tmp_path):
    server.call("HSET", HISTORY, "format", 2)
    assert "error[format.newer]" in remove(server, tmp_path / "jobs.jsonl").stderr
    assert server.call("LLEN", WAIT) == 2
    assert server.call("HGETALL", HISTORY) == (b"format", b"2")


def test_pause_note_has_a_version_and_is_read_without_one(server):
    assert run_queues(server, "pause", "mails", "--reason", "deploy").returncode == 0
    stored = server.call("HGET", META, PAUSE_FIELD)
    note = json.loads(stored)
    assert note.pop("format") == 1
    assert describe_pause(stored).endswith(": deploy")
    assert describe_pause(json.dumps(note).encode()) == describe_pause(stored)


@pytest.mark.parametrize(("verb", "paused"), [("pause", ()), ("resume", ("paused", 1))])
def test_newer_pause_note_is_neither_replaced_nor_deleted(verb, paused, server):
    server.call("HSET", META, PAUSE_FIELD, NEWER, *paused)
    before = server.call("HGETALL", META)
    assert error_code(run_queues(server, verb, "mails")) == "format.newer"
    assert server.call("HGETALL", META) == before


def test_newer_pause_note_is_shown_as_newer():
    assert "newer version of Sturdis" in describe_pause(NEWER.encode())


def test_change_log_is_compatible_across_versions():
    earlier = ['{"task": "clean"}', NEWER]
    log.get_log_path().parent.mkdir(parents=True, exist_ok=True)
    log.get_log_path().write_text("\n".join(earlier) + "\n")
    log.write("pause", "redis://cache")
    *kept, added = log.get_log_path().read_text().splitlines()
    assert kept == earlier
    assert json.loads(added)["format"] == 1
