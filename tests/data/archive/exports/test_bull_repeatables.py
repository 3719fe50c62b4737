"""Export mode tells a repeatable job that Bull has removed from one that was lost."""

from contextlib import ExitStack

import pytest

from tests.support.backup_sites import JournalEnv
from tests.support.servers import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.tier("embedded"),
    pytest.mark.tier("node"),
    pytest.mark.tier("older-bullmq"),
]

ADD = "await queue('mails').add('tick', {{}}, {{ repeat: {{ cron: '0 {} 29 2 *' }} }});".format
REMOVE = "await queue('mails').removeRepeatable('tick', { cron: '0 1 29 2 *' });"


def test_restores_only_the_new_schedule(tmp_path):
    with ExitStack() as stack:
        env = JournalEnv(tmp_path, stack)
        env.app(ADD(1), "bull")
        with env.backed_up():
            backup = env.journaled
            env.app("await add('later')")
            backup.await_change("1")  # a poll has found the new queue
            env.app(REMOVE + ADD(2), "bull")
            wait_until(
                lambda: any(block.unscheduled for block in backup.blocks()), "the removal is stored"
            )
            env.server.call("FLUSHALL")
            wait_until(backup.losses, "the flush is noticed")
        backup.restore("--loss", "all")
        env.restart(env.save())
        assert env.server.call("ZRANGE", "bull:mails:repeat", 0, -1) == (b"tick::::0 2 29 2 *",)
        assert env.server.call("ZCARD", "bull:mails:delayed") == 1
