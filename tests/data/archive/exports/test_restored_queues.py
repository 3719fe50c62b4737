"""A flush of a restored queue is detected, even though the queue has no events."""

import pytest

from sturdis.data.archive.layout import format_time_ms
from tests.support.journals import JournalBackup, node_application
from tests.support.servers import start_server

pytestmark = [pytest.mark.slow, pytest.mark.tier("node"), pytest.mark.tier("embedded")]


@pytest.fixture
def restored(tmp_path):
    """Yield a server with restored jobs, its stopped backup, and the time of the first flush."""
    with start_server(tmp_path / "data") as server:
        backup = JournalBackup(server.port, tmp_path / "backup")
        with node_application(server.port) as application:
            application("for (let n = 0; n < 16; n++) await add('mails');")
        server.call_all(
            [
                ("RPOP", "bull:mails:wait"),
                ("ZADD", "bull:mails:failed", 1, 1),
                ("HSET", "bull:mails:1", "finishedOn", 1, "failedReason", "declined"),
            ]
        )
        with backup.running():
            server.call("FLUSHALL")
            assert backup.losses() == [("flush", 15)]
        with backup.running():
            (loss,) = backup.status().held
            backup.restore("--all-queues", "--no-pause")
        with backup.running():
            assert backup.losses() == []
        assert server.call("XLEN", "bull:mails:events") == 1  # the restore's own
        yield server, backup, format_time_ms(loss.export_ms)


def test_repeating_an_old_restore_does_not_hide_a_second_flush(restored):
    server, backup, first_flush = restored
    server.call("FLUSHALL")
    backup.restore("--all-queues", "--to", first_flush, "--only", "--no-pause")
    assert server.call("EXISTS", "bull:mails:id", "bull:mails:wait") == 1

    assert backup.losses() == [("flush", 15)]
    backup.restore("--all-queues")
    assert server.call("LLEN", "bull:mails:wait") == 15
    assert server.call("ZCARD", "bull:mails:failed") == 1


def test_flush_of_another_database_does_not_turn_a_drain_into_a_flush(restored):
    server, backup, _first_flush = restored
    server.call_all([("SELECT", 1), ("FLUSHDB",)])
    assert backup.losses() == []
    with node_application(server.port) as application:
        application("await queue('mails').drain();")
    assert backup.losses() == [("drain", 15)]
