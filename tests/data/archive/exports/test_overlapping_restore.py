"""A restore that writes while an export reads is not evidence of another loss."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from sturdis.access.bullmq import history
from sturdis.data.archive.exports import storage
from tests.support.backup_sites import ExportsEnv

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]


def start_before_last_batch(env, record):
    """Store an export as if it had begun before the last batch. A stand-in for that race."""
    words = env.server.call("HGETALL", "bull:mails:sturdis:removed")
    batches = history.parse_batches(dict(zip(words[::2], words[1::2], strict=True)))
    (state,) = record.queues
    before = replace(state.before, marks=1, restored_ms=max(b.time_ms for b in batches) - 1)
    record = replace(record, queues=(replace(state, before=before),))
    storage.write_record(env.store, record)
    return record


def test_batch_that_an_export_has_read_is_not_a_second_loss(tmp_path):
    with ExitStack() as stack:
        env = ExportsEnv(tmp_path, stack)
        env.plant("mails", 100)
        record = env.export()
        env.server.call("FLUSHALL")
        env.plant("mails", 1)
        record = env.export(record)
        env.restore_losses()
        record = start_before_last_batch(env, env.export(record))

        assert [loss.kind for loss in env.export(record).losses] == ["flush"]
        assert len(storage.list_objects(env.store).deletion_times) == 1
