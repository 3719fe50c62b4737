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
link = empty_server.link

pytestmark = pytest.mark.tier("embedded")


def test_queues_that_a_restore_paused_are_resumed_together(link):
    for name in ("mails", "flows", "held"):
        add(link, 2, queue=name)
    link.call(
        "HDEL", "bull:flows:meta", "version", "opts.maxLenEvents"
    )  # as FlowProducer leaves it
    link.call("XADD", "bull:flows:events", "*", "event", "added")
    link.call("SET", "bull:flows:id", 2)
    link.call("LPUSH", "bull:flows:paused", 1)
    change_rules.pause(link, Queue("bull", "held"), "the printer is broken")
    for snapshot, db in [*iter_queue_snapshots(link)]:
        link.call_all([command.words for command in prepare_queue(snapshot, db, pause=True)])

    assert link.call("HGET", "bull:flows:meta", "paused") == b"1"
    assert link.call("KEYS", "*meta-paused") == ()
    assert link.call("LRANGE", "bull:flows:paused", 0, -1) == (b"2", b"1")
    assert link.call("LRANGE", "bull:mails:wait", 0, -1) == (b"2",)
    report = json.loads(queues(link, "resume", "--restored", "--json").stdout)
    assert sorted(queue["name"] for queue in report["queues"]) == ["flows", "mails"]
    assert link.call("LRANGE", "bull:flows:wait", 0, -1) == (b"2", b"1")
    assert link.call("HGET", "bull:held:meta", "paused") == b"1"
    assert queues(link, "resume").returncode == 2
