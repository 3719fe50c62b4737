"""A restore pauses as `queues pause` does, and `queues resume --restored` ends only its pauses."""

import json

import pytest

from sturdis.data.restore.jobs import prepare_queue
from sturdis.data.restore.run import iter_queue_snapshots
from sturdis.model.bullmq.queues import Queue
from sturdis.queues import change_rules
from tests.support import empty_server
from tests.support.queue_exports import add, queues

started = empty_server.started
conn = empty_server.conn

pytestmark = pytest.mark.tier("embedded")


def test_queues_that_a_restore_paused_are_resumed_together(conn):
    for name in ("mails", "flows", "held"):
        add(conn, 2, queue=name)
    conn.call(
        "HDEL", "bull:flows:meta", "version", "opts.maxLenEvents"
    )  # as FlowProducer leaves it
    conn.call("XADD", "bull:flows:events", "*", "event", "added")
    conn.call("SET", "bull:flows:id", 2)
    conn.call("LPUSH", "bull:flows:paused", 1)
    change_rules.pause(conn, Queue("bull", "held"), "the printer is broken")
    for snapshot, db in [*iter_queue_snapshots(conn)]:
        conn.call_all([command.words for command in prepare_queue(snapshot, db, pause=True)])

    assert conn.call("HGET", "bull:flows:meta", "paused") == b"1"
    assert conn.call("KEYS", "*meta-paused") == ()
    assert conn.call("LRANGE", "bull:flows:paused", 0, -1) == (b"2", b"1")
    assert conn.call("LRANGE", "bull:mails:wait", 0, -1) == (b"2",)
    report = json.loads(queues(conn, "resume", "--restored", "--json").stdout)
    assert sorted(queue["name"] for queue in report["queues"]) == ["flows", "mails"]
    assert conn.call("LRANGE", "bull:flows:wait", 0, -1) == (b"2", b"1")
    assert conn.call("HGET", "bull:held:meta", "paused") == b"1"
    assert queues(conn, "resume").returncode == 2
