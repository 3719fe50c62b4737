"""`archive status` passes exactly when a real restore gives every job, whatever has happened.

Each seed is one order of all events. STURDIS_STATUS_SEEDS=50 runs more of them.
"""

import os
import random
import re
from contextlib import ExitStack, closing

import pytest

from sturdis.access.local import clock
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.prune import remove_expired
from sturdis.data.archive.stream.status import status
from sturdis.data.restore import snapshot
from sturdis.data.restore.plan import AtTime, Latest
from sturdis.data.restore.restore_testing import run_restore_test
from sturdis.data.restore.run import RestoreRequest, temporary_restore
from sturdis.errors import ArchiveError
from sturdis.model.target import TargetRequest
from tests.support.archives import SETTINGS, archiving, end_with_clock_ahead
from tests.support.running import run_printed_command
from tests.support.servers import LOOPBACK, start_server, wait_until

pytestmark = pytest.mark.tier("embedded")

SEEDS = range(int(os.environ.get("STURDIS_STATUS_SEEDS", "2")))

ADD = """
    local base = 'bull:' .. ARGV[1] .. ':'
    local id = redis.call('INCR', base .. 'id')
    redis.call('HSET', base .. 'meta', 'opts.maxLenEvents', 10000)
    redis.call('HSET', base .. id, 'name', 'a', 'data', ARGV[2], 'opts', '{}', 'timestamp', ARGV[2])
    redis.call('XADD', base .. 'events', '*', 'event', 'added', 'jobId', id)
    if ARGV[3] then
      redis.call('HSET', base .. id, ARGV[4], '1', 'finishedOn', ARGV[2])
      redis.call('ZADD', base .. ARGV[3], ARGV[2], id)
    else
      redis.call('LPUSH', base .. 'wait', id)
    end"""
"""Writes a waiting or finished job as BullMQ does."""

JOBS = """
    local found = {}
    for _, list in ipairs({'wait', 'paused'}) do
      for _, id in ipairs(redis.call('LRANGE', 'bull:mails:' .. list, 0, -1)) do
        table.insert(found, redis.call('HGET', 'bull:mails:' .. id, 'data'))
      end
    end
    return found"""


class Site:
    """A server, its archivers, and the ledger of the jobs that it was given."""

    def __init__(self, folder, seed):
        self.folder = folder
        self.random = random.Random(seed)  # noqa: S311
        self.store, self.other_store = (open_store(str(folder / name)) for name in ("a", "b"))
        self._server = ExitStack()
        self._archiver = ExitStack()
        self._other = ExitStack()
        self.server = self._server.enter_context(start_server(folder / "live", *SETTINGS))
        self.target = TargetRequest(f"redis://{LOOPBACK}:{self.server.port}")
        self.ledger = set()
        self.last_ms = 0
        self.every = 0.05

    def close(self):
        with self._server, self._archiver, self._other:
            pass

    def add(self, queue="mails", *finished):
        self.last_ms = max(self.last_ms + 1, clock.now_ms())
        self.server.call("EVAL", ADD, 0, queue, self.last_ms, *finished)
        self.ledger |= set() if finished else {b"%d" % self.last_ms}

    def start_archiver(self):
        self._archiver.close()
        started = archiving(self.server, self.store, known=True, every=self.every)
        self.archiver = self._archiver.enter_context(started)
        self.archiver.next(InSync)

    def add_and_store(self, *job):
        self.add(*job)
        end = int(self.server.info("replication")["master_repl_offset"])
        wait_until(lambda: self.archiver.stored >= end - 14, "the job is stored")  # 14: a PING

    def restart_server(self):
        self._archiver.close()
        self._other.close()
        self.server.kill()
        started = start_server(self.folder / "live", *SETTINGS, port=self.server.port)
        self.server = self._server.enter_context(started)
        (self.folder / "live/dump.rdb").unlink(missing_ok=True)
        self.server.call("DEBUG", "CHANGE-REPL-ID")  # as after a start from the append-only file
        self.start_archiver()

    def needed_object(self):
        """Return the path of an object that a restore of the latest point reads."""
        chain = segments.load_chains(self.store)[-1]
        place = chain.snapshots[-1]
        later = [
            chain.segment_name(segment)
            for segment in chain.segments
            if segment.next_number > place.number
        ]
        names = [chain.snapshot_name(place), chain.record_name(place), *later]
        return self.folder / "a" / self.random.choice(names)

    def restores_ledger(self):
        point = self.random.choice([Latest(), AtTime(clock.now_ms())])
        try:
            with temporary_restore(RestoreRequest(str(self.store), point), print) as (_, scratch):
                return set(scratch.conn.call("EVAL", JOBS, 0)) == self.ledger
        except ArchiveError:
            return False

    def problems(self):
        return status(str(self.store), self.target).problems

    def follow_advice(self):
        (command,) = re.findall(r"sturdis restore .*", "\n".join(self.problems()))
        run_printed_command(f"{command} --yes")

    # Healthy events

    def many_writes(self):
        for _ in range(self.random.randint(1, 8)):
            self.add_and_store()

    def slower_archiver(self):
        self.every = 1.0
        self.start_archiver()
        self.every = 0.05

    def faster_archiver_of_another_store(self):
        other = archiving(self.server, self.other_store, known=True, every=0.01)
        self._other.enter_context(other).next(InSync)

    def second_archiver(self):
        with archiving(self.server, self.store) as second:
            second.thread.join()
        assert second.error.code == "archive.other_writer"
        assert self.archiver.error is None

    def snapshot_and_prune(self):
        snapshot.create_snapshot(str(self.store), None)
        remove_expired(self.store, clock.now_ms(), print)

    def proof(self):
        self.add()
        assert run_restore_test(self.target, str(self.store), None).differences == ()

    def restart_with_data(self):
        self.server.call("SAVE")
        self.restart_server()

    def temporary_queue_ends_in_a_gap(self):
        self.add("temporary", "completed", "returnvalue")
        self.add_and_store("temporary", "failed", "failedReason")
        self._archiver.close()
        self.server.call("DEL", *self.server.call("KEYS", "bull:temporary:*"))
        self.restart_with_data()

    def clock_was_ahead(self):
        self._archiver.close()
        end_with_clock_ahead(self.store)
        self.start_archiver()

    # Faults; each returns its remedy

    def archiver_stops(self):
        self._archiver.close()
        self.add()
        return self.start_archiver

    def object_is_corrupted(self):
        self.start_archiver()  # so that no merge is under way, which would make a sound copy
        self.add_and_store()
        path = self.needed_object()
        path.write_bytes(path.read_bytes()[:-5])
        return self.start_archiver

    def last_segment_vanishes(self):
        self.start_archiver()
        self.add_and_store()
        chain = segments.load_chains(self.store)[-1]
        self.store.remove(chain.segment_name(chain.segments[-1]))
        return self.start_archiver

    def restart_without_data(self):
        self.restart_server()
        return self.follow_advice

    def flush(self):
        self.server.call("FLUSHALL")
        self.add_and_store()
        return self.follow_advice


HEALTHY = (
    Site.many_writes,
    Site.slower_archiver,
    Site.faster_archiver_of_another_store,
    Site.second_archiver,
    Site.snapshot_and_prune,
    Site.proof,
    Site.restart_with_data,
    Site.temporary_queue_ends_in_a_gap,
    Site.clock_was_ahead,
)

FAULTS = (
    Site.archiver_stops,
    Site.object_is_corrupted,
    Site.last_segment_vanishes,
    Site.restart_without_data,
    Site.flush,
)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.every_other
def test_status_passes_exactly_when_a_restore_gives_every_job(seed, tmp_path):
    with closing(Site(tmp_path, seed)) as backup_env:
        backup_env.start_archiver()
        backup_env.add_and_store()
        story = []
        for event in backup_env.random.sample(HEALTHY + FAULTS, len(HEALTHY + FAULTS)):
            story.append(event.__name__)
            if remedy := event(backup_env):
                assert not backup_env.restores_ledger(), (
                    story
                )  # first: it is what finds a corruption
                assert backup_env.problems(), story
                remedy()
            backup_env.add()
            assert backup_env.problems() == (), story  # first: it is what waits for the last job
            assert backup_env.restores_ledger(), story
