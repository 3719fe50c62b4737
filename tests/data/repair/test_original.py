"""A server that crashed on its snapshot or single file starts as before after the repair."""

import json
import re
import shutil

import pytest

from tests.support.running import run_printed_command, sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

JOBS = 300


def add_jobs(server):
    server.call("HSET", "bull:mails:meta", "version", "bullmq:5.56.5")
    server.call("SET", "bull:mails:id", JOBS)
    for job in range(1, JOBS + 1):
        fields = ("name", "mail", "data", f'{{"n":{job}}}', "opts", "{}", "timestamp", 1)
        enter = ("LPUSH", "bull:mails:wait") if job % 2 else ("ZADD", "bull:mails:delayed", 2**52)
        server.call_all([("HSET", f"bull:mails:{job}", *fields), (*enter, job)])


def repair_as_advised(data):
    (finding,) = json.loads(sturdis("doctor", "--data", str(data), "--json").stdout)["findings"]
    run_printed_command(finding["do"].partition(" && sturdis repair")[0])
    return json.loads(sturdis("repair", str(data), "--yes", "--json").stdout)


def find_job_among_jobs(snapshot):
    """Return the offset of a job far from the start and from the lists. Key order is random."""
    keys = [*re.finditer(rb"bull:mails:(\d?)", snapshot)]
    middle = range(JOBS // 2, JOBS - 5)
    index = next(at for at in middle if all(key[1] for key in keys[at - 5 : at + 5]))
    return keys[index].start()


def read_jobs(server):
    ids = server.call("LRANGE", "bull:mails:wait", 0, -1)
    ids += server.call("ZRANGE", "bull:mails:delayed", 0, -1)
    assert all(server.call("EXISTS", b"bull:mails:" + job) for job in ids)
    return len(ids)


@pytest.mark.slow
def test_snapshot_repair_keeps_the_format_and_is_undoable(tmp_path):
    data = tmp_path / "data"
    dump = tmp_path / "data/dump.rdb"
    with start_server(data, "--rdbcompression", "no") as server:
        add_jobs(server)
        server.call("SAVE")
    content = dump.read_bytes()
    offset = find_job_among_jobs(content)
    damaged = content[: offset - 2] + b"\xf1" * 40 + content[offset + 38 :]
    dump.write_bytes(damaged)

    result = repair_as_advised(data)
    assert result["appended"], "a list names a job that is lost"
    assert result["repairs_original"] is True
    assert dump.read_bytes()[:9] == content[:9]
    with start_server(data) as server:
        assert (
            JOBS - 5 < read_jobs(server) == sum(result["jobs"]["repaired"]["bull:mails"].values())
        )

    assert sturdis("repair", "--undo", str(data), "--yes").returncode == 0
    assert dump.read_bytes() == damaged
    assert "dump.rdb is damaged" in sturdis("doctor", "--data", str(data)).stdout


@pytest.mark.slow
def test_single_file_of_redis_6_is_repaired_too(tmp_path):
    data = tmp_path / "data"
    single = tmp_path / "data/appendonly.aof"
    with start_server(tmp_path / "new", "--appendonly", "yes", "--appendfsync", "always") as server:
        add_jobs(server)
    (commands,) = (path.read_bytes() for path in tmp_path.glob("new/appendonlydir/*.incr.aof"))
    offset = commands.index(b"bull:mails:151")
    data.mkdir()
    single.write_bytes(commands[:offset] + bytes(60) + commands[offset + 60 :])

    assert repair_as_advised(data)["repairs_original"]
    shutil.rmtree(data / "appendonlydir")  # Redis 6 does not know it
    with start_server(data, "--appendonly", "yes") as server:
        assert JOBS - 5 < read_jobs(server) < JOBS
