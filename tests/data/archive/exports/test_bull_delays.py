"""The change log finds Bull's delayed jobs, for which Bull publishes only the due time."""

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

ADD = "await queue('mails').add({{}}, {{ delay: {} }});".format


@pytest.mark.parametrize("delay", [3_600_000, 3_600_000.5])
def test_restores_a_delayed_job_that_was_added_after_the_export(tmp_path, delay):
    with ExitStack() as stack:
        env = JournalEnv(tmp_path, stack)
        # Bull adds the counter's low 12 bits to the score, here as 0.73 ms.
        env.server.call("SET", "bull:mails:id", 3000)
        env.app(ADD(7_200_000), "bull")
        with env.backed_up():
            backup = env.journaled
            env.app("await add('later')")
            backup.await_change("1")  # a poll has found the new queue
            env.app(ADD(delay) + "await queue('mails').add({});", "bull")
            backup.await_change("3003")
            env.server.call("FLUSHALL")
            wait_until(backup.losses, "the flush is noticed")
        backup.restore("--loss", "all")
        assert env.server.call("ZRANGE", "bull:mails:delayed", 0, -1) == (b"3002", b"3001")
