"""A restore sends several batches at once to a distant server, and still keeps the order."""

import pytest

from sturdis.access.bullmq.restore_file import read_summary
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import TargetError
from sturdis.model.address import Address
from sturdis.queues import restore
from sturdis.queues.export_run import export
from tests.support import empty_server
from tests.support.bad_links import LatencyProxy
from tests.support.queue_exports import (
    QUEUE,
    add,
    dump_exported_keys,
    get_waiting_ids,
    restore_file,
    save,
)
from tests.support.servers import LOOPBACK

started = empty_server.started
conn = empty_server.conn

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]

JOBS = [*range(1, 9)]


def restore_from_afar(conn, file, before_pipeline=lambda commands: commands, batch=2):
    """Restore through a slow proxy. `before_pipeline` returns the batches to send."""
    pipelines = []

    class ObservedLink(RedisConnection):
        def call_all(self, commands):
            if commands[1:] and commands[0][0] == "EVALSHA" and "check" not in commands[0]:
                pipelines.append(commands)
                commands = before_pipeline(commands)
            return super().call_all(commands)

    with (
        LatencyProxy(conn.address.port, delay_ms=13) as proxy,
        ObservedLink(Address(LOOPBACK, proxy.port)) as distant,
    ):
        result = restore.restore(distant, file, read_summary(file), lambda _back: None, batch=batch)
    assert pipelines
    return result


def test_restores_a_paused_queue_exactly(conn, tmp_path):
    add(conn, *range(1, 200), data=b"\xff")
    add(conn, "done", listed=False, finishedOn=5)
    conn.call("ZADD", "bull:mails:completed", 5, "done")
    conn.call("HSET", "bull:mails:meta", "paused", 1)
    conn.call("SET", "bull:mails:id", 199)
    expected = dump_exported_keys(conn)
    export(conn, tmp_path / "jobs")
    conn.call("FLUSHALL")
    result = restore_from_afar(conn, tmp_path / "jobs", batch=60)
    assert dump_exported_keys(conn) == expected
    assert result.by_state == {"waiting": 199, "completed": 1}
    assert result.paused == [QUEUE]


def test_restored_jobs_are_merged_with_newer_jobs(conn, tmp_path):
    add(conn, 100)
    assert restore_from_afar(conn, save(tmp_path / "jobs", JOBS)).back == len(JOBS)
    assert get_waiting_ids(conn) == [*JOBS, 100]


def test_later_batches_do_not_run_after_rejected_batch(conn, tmp_path):
    file = save(tmp_path / "jobs", JOBS)
    refusal = ("EVAL", "return redis.error_reply('OOM refused by the test')", 0)
    with pytest.raises(TargetError):
        restore_from_afar(conn, file, lambda commands: [commands[0], refusal, *commands[2:]])
    assert get_waiting_ids(conn) == [1, 2]
    restore_file(conn, file)
    assert get_waiting_ids(conn) == JOBS


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (("SCRIPT", "FLUSH"), JOBS),
        (("HSET", "bull:mails:2", "timestamp", 99), [1, *JOBS[2:]]),
    ],
    ids=["script not cached", "id taken meanwhile"],
)
def test_resends_batches_that_did_not_run(conn, tmp_path, change, expected):
    def change_server(commands):
        conn.call(*change)
        return commands

    result = restore_from_afar(conn, save(tmp_path / "jobs", JOBS), change_server)
    assert result.back == len(expected)
    assert get_waiting_ids(conn) == expected
