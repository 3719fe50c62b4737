"""Test environments with a server, an application and a backup in either mode."""

import json
import re
import shutil
import subprocess
import time
from contextlib import contextmanager

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.data.archive.exports import export_creation, inventory, storage
from sturdis.data.archive.notices import InSync
from sturdis.data.archive.process import downtime
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.loss import loss_detection
from sturdis.data.archive.stream.prune import remove_expired
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue
from tests import tiers
from tests.support import SUPPORT
from tests.support.archives import SETTINGS, archiving, wait_until_stored
from tests.support.journals import JournalBackup
from tests.support.running import run_printed_command, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

HOUR_MS = 3_600_000


class BackupEnv:
    """A server that can be restarted, its application, and its backup."""

    expect = ()
    """The per-queue rules to pass to the next backup process."""

    def __init__(self, folder, stack):
        self.folder = folder
        self._stack = stack
        self.address = str(folder / "store")
        self.store = open_store(self.address)
        self.server = stack.enter_context(start_server(folder / "live", *SETTINGS))
        self.url = f"redis://{LOOPBACK}:{self.server.port}"

    def save(self):
        """Save an RDB snapshot and return its path."""
        # SAVE is refused until the server has reaped the child that sent a replica its snapshot.
        wait_until(lambda: self.server.call("SAVE") == b"OK", "a snapshot")
        return shutil.move(self.folder / "live/dump.rdb", self.folder / f"{clock.now_ms()}.rdb")

    def restart(self, saved=None, *settings):
        """Restart the server, either empty or from the `saved` snapshot."""
        self.server.kill()
        if saved:
            shutil.copy(saved, self.folder / "live/dump.rdb")
        started = start_server(self.folder / "live", *SETTINGS, *settings, port=self.server.port)
        self.server = self._stack.enter_context(started)
        (self.folder / "live/dump.rdb").unlink(missing_ok=True)
        self.server.call("DEBUG", "CHANGE-REPL-ID")  # as after a start from the append-only file

    def app(self, code, package="bullmq"):
        """Run JavaScript in undo.mjs."""
        script = SUPPORT / "undo.mjs"
        command = [tiers.program("node"), script, str(self.server.port), package]
        subprocess.run(command, input=code, text=True, check=True, stdout=subprocess.DEVNULL)

    def plant(self, name, jobs, db=0, prefix="bull"):
        """Write waiting jobs as BullMQ does, for tests that need no worker."""
        base = f"{prefix}:{name}"
        now = clock.now_ms()
        script = """
            redis.call('HSET', ARGV[1] .. ':meta', 'opts.maxLenEvents', 10000)
            for _ = 1, ARGV[2] do
              local id = redis.call('INCR', ARGV[1] .. ':id')
              redis.call('HSET', ARGV[1] .. ':' .. id, 'name', 'job', 'data', '{}', 'opts', '{}',
                'timestamp', ARGV[3])
              redis.call('LPUSH', ARGV[1] .. ':wait', id)
              redis.call('XADD', ARGV[1] .. ':events', '*', 'event', 'added', 'jobId', id)
            end"""
        self.server.call_all([("SELECT", db), ("EVAL", script, 0, base, jobs, now)])
        wait_until(lambda: clock.now_ms() > now, "the next jobs get another timestamp")

    def unfinished(self, name, db=0):
        parts = (("LLEN", "wait"), ("LLEN", "paused"), ("ZCARD", "delayed"))
        counts = [(count, f"bull:{name}:{part}") for count, part in parts]
        return sum(self.server.call_all([("SELECT", db), *counts])[1:])

    def status(self):
        result = sturdis("archive", "status", self.url, self.address, "--json")
        report = json.loads(result.stdout)
        assert result.returncode == bool(report["problems"])
        return report

    def restore(self, *options, exit_code=0):
        result = sturdis("restore", self.address, "--into", self.url, *options, "--yes", "--json")
        assert result.returncode == exit_code, result.stdout + result.stderr
        report = json.loads(result.stdout)
        return report["losses"][0] if "--loss" in options else report

    def restore_losses(self, exit_code=0):
        args = ("--into", self.url, "--loss", "all", "--no-pause", "--yes")
        result = sturdis("restore", self.address, *args)
        assert result.returncode == exit_code, result.stderr

    def follow_advice(self, text):
        run_printed_command(re.search(r"sturdis restore .*", text)[0] + " --yes")

    def accept(self, *options):
        result = sturdis("archive", "accept", self.address, *options)
        assert result.returncode == 0, result.stderr


class StreamEnv(BackupEnv):
    """A replication-mode backup. Each `with` block restarts the backup process."""

    @contextmanager
    def backed_up(self):
        options = {"known": True, "watch": 0.05, "expect": self.expect}
        with archiving(self.server, self.store, **options) as self.archiver:
            self.archiver.next(InSync)
            self.catch_up()  # after a partial resync, the missed writes are still on their way
            yield
            self.catch_up()

    def catch_up(self):
        wait_until_stored(self.server)

    def losses(self):
        losses = loss_detection.list_open_losses(
            self.store,
            segments.load_chains(self.store),
            loss_detection.load_updated_review(self.store),
        )
        return [({q.queue: q.jobs for q in loss.queues}, bool(loss.unknown)) for loss in losses]

    def prune(self):
        """Prune all but the latest point; return the number of older ones that are left."""
        self.server.call("DEBUG", "CHANGE-REPL-ID")
        with self.backed_up():
            pass
        remove_expired(self.store, clock.now_ms() + HOUR_MS, print)
        return len(segments.load_chains(self.store)) - 1


class ExportsEnv(BackupEnv):
    """An export-mode backup. Each `with` block uses a new exporter."""

    @contextmanager
    def backed_up(self):
        first = self.export()
        yield
        self.export(first)

    def export(self, previous=None):
        return export_creation.create_export(
            at_address(self.url), self.store, HOUR_MS, previous=previous
        )

    def held(self):
        return inventory.check_status(self.store).held

    def losses(self):
        losses = self.held()
        counts = (zip(loss.queues, loss.counts, strict=True) for loss in losses)
        pairs = zip(counts, losses, strict=True)
        return [
            ({q.name: jobs for q, jobs in queue_counts}, not loss.is_major)
            for queue_counts, loss in pairs
        ]

    def prune(self):
        self.export()
        inventory.prune(self.store, clock.now_ms() + HOUR_MS)
        listing = storage.list_objects(self.store)
        return len({*listing.times, *listing.deletion_times}) - 1


class JournalEnv(ExportsEnv):
    """An export-mode backup with a change log, restarted for each `with` block."""

    @contextmanager
    def backed_up(self):
        self.journaled = JournalBackup(self.server.port, self.address)
        with self.journaled.running(expect=self.expect):
            yield
            self.catch_up()

    def catch_up(self):
        def is_stored():
            cursors = {
                queue.name: queue.before.last_event for queue in self.journaled.newest().queues
            }
            for block in self.journaled.blocks():
                cursors[block.name] = max(
                    cursors.get(block.name, ""), block.cursor, key=event_sort_key
                )
            for key in self.server.call("KEYS", "bull:*:events"):
                newest = self.server.call("XREVRANGE", key, "+", "-", "COUNT", 1)
                last = newest[0][0].decode() if newest else ""
                if event_sort_key(
                    cursors.get(Queue("bull", key.decode().split(":")[1]), "")
                ) < event_sort_key(last):
                    return False
            return True

        wait_until(is_stored, "the journal has all events")

    def held(self):
        return self.journaled.status().held

    def prune(self):
        with self.backed_up():
            pass
        return super().prune()


def outlast_restart():
    until = time.monotonic() + downtime.MAX_UNSEEN_SECONDS + 1
    wait_until(lambda: time.monotonic() > until, "the outage is too long for a quick restart")


def build_add_script(name, number, options="{ removeOnComplete: true }"):
    return f"for (let n = 0; n < {number}; n++) await add('{name}', {options});"


def build_finish_script(name, number):
    """Return code that completes waiting jobs, in Bull or BullMQ."""
    return (
        f"{{ const q = queue('{name}');"
        "const w = isBull ? q : new library.Worker(q.name, null, { connection });"
        f"await q.resume(); for (let n = 0; n < {number}; n++)"
        "await (await w.getNextJob('token')).moveToCompleted('done', isBull || 'token', isBull); }"
    )
