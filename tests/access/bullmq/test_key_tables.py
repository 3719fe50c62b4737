"""Every key in `model/bullmq/keys.py` is handled by the Lua scripts, exports and metrics."""

import pytest

from sturdis.access.metrics import queues as queue_metrics
from sturdis.access.redis.client import RedisConnection
from sturdis.model.address import Address
from sturdis.model.bullmq.keys import PART_TYPES, STATES
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

JOB = "bull:mails:1"

WRITES = {
    "list": ("RPUSH", "first line"),
    "set": ("SADD", "bull:parts:1"),
    "hash": ("HSET", "bull:parts:2", "null"),
    "zset": ("ZADD", 5, "bull:parts:3"),
}


def test_metrics_scripts_cover_every_job_state():
    assert sorted(queue_metrics.STATES) == sorted(state.name for state in STATES)


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_every_key_of_a_job_is_removed_and_restored(tmp_path):
    export = tmp_path / "removed.jsonl"
    keys = [f"{JOB}:{name}" for name in PART_TYPES]
    with (
        start_server(tmp_path / "data") as server,
        RedisConnection(Address(LOOPBACK, server.port)) as conn,
    ):
        options = ("--target", f"redis://{LOOPBACK}:{server.port}", "--yes")
        conn.call("HSET", "bull:mails:meta", "version", "bullmq:6.7.0", "opts.maxLenEvents", 100)
        conn.call("HSET", JOB, "timestamp", 1, "opts", "{}", "finishedOn", 5, "failedReason", "x")
        conn.call("ZADD", "bull:mails:failed", 5, 1)
        for key, key_type in zip(keys, PART_TYPES.values(), strict=True):
            command, *values = WRITES[key_type]
            conn.call(command, key, *values)
        assert conn.call("EXISTS", *keys) == len(keys)
        contents = {key: conn.call("DUMP", key) for key in keys}

        result = sturdis(
            "queues", "remove", "mails", "--state=failed", "--export", export, *options
        )
        assert conn.call("EXISTS", JOB, *keys) == 0, result

        result = sturdis("queues", "restore", export, *options)
        assert {key: conn.call("DUMP", key) for key in keys} == contents, result
