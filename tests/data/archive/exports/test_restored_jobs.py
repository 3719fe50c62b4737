"""Restored jobs have no events, but export mode notices if they are lost again."""

from contextlib import ExitStack

import pytest

from sturdis.data.archive import layout
from tests.support.backup_sites import JournalEnv
from tests.support.servers import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]


@pytest.mark.parametrize("is_acknowledged", [False, True])
def test_records_a_second_flush_at_once(tmp_path, is_acknowledged):
    with ExitStack() as stack:
        env = JournalEnv(tmp_path, stack)
        env.plant("mails", 5)
        with env.backed_up():
            backup = env.journaled
            env.server.call("FLUSHALL")
            wait_until(lambda: backup.newest().losses, "the flush is recorded")
            (first,) = backup.newest().losses
            if is_acknowledged:
                env.accept()
                backup.restore("--all-queues", "--to", layout.format_time_ms(first.export_ms))
            else:
                backup.restore("--loss", "all")
            wait_until(lambda: backup.newest().queues, "the restored jobs are exported")
            env.server.call("FLUSHALL")
            wait_until(lambda: not backup.newest().queues, "the second flush is recorded")
            assert backup.newest().losses[-1].export_ms > first.export_ms
            assert backup.losses() == [("flush", 5)]
