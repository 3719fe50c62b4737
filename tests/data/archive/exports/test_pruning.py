"""Every retained export stays readable, whichever processes overlap or are killed."""

# ruff: noqa: S311  seeded test data

import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial

import pytest

from sturdis.data.archive.exports import inventory, records, storage
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.records import RecordedLoss
from sturdis.data.archive.stores.store import missing_object_error
from sturdis.errors import suppress_codes
from sturdis.model.bullmq.queues import Queue
from tests.support.delta_exports import START_MS, ExportWriter, GeneratedQueue, read_export

pytestmark = pytest.mark.pure

LOSS = RecordedLoss(START_MS + 10, (Queue("bull", "mails"),), 1, is_major=True, noticed_ms=1)
LOSS_NAMES = {records.object_name(LOSS.export_ms, end) for end in (".gone.json", ".gone.jsonl.zst")}


class Killed(BaseException):
    pass


class SteppingStore:
    """One process's view of shared objects. It calls `step` before each request."""

    def __init__(self, contents, step=lambda: None):
        self._contents = contents
        self._thread = threading.current_thread()
        self._on_step = step

    def _step(self):
        if threading.current_thread() is self._thread:
            self._on_step()

    def create(self, name, content):
        self.upload(name, [content])

    def upload(self, name, chunks):
        self._step()
        self._contents[name] = b"".join(chunks)

    def read(self, name):
        self._step()
        if (content := self._contents.get(name)) is None:
            raise missing_object_error("memory", name)
        yield content

    def objects(self, below=""):
        listing = []
        while True:  # in pages, as a bucket does
            self._step()
            after = listing[-1][0] if listing else ""
            names = sorted(
                name for name in self._contents if name > after and name.startswith(below)
            )
            listing += [(name, len(self._contents[name])) for name in names[:8]]
            if len(names) <= 8:
                return listing

    def remove(self, name):
        self._step()
        self._contents.pop(name, None)


class Backup:
    """A backup with an open loss, and what it must be able to restore."""

    def __init__(self, seed, folder):
        self.rng = random.Random(seed)
        self._folder = folder
        self._queue = GeneratedQueue(self.rng)
        self._contents = dict.fromkeys(LOSS_NAMES, b"lost")
        self._clock = itertools.count(START_MS, 10)
        self._exports = {}
        self._since_ms = 0
        self._store = SteppingStore(self._contents)
        storage.write_marker(self._store)

    def write(self, count, step=lambda: None):
        store = SteppingStore(self._contents, step)
        with closing(ExportWriter(store, self._folder / str(threading.get_ident()))) as writer:
            for _ in range(count):
                self._queue.advance(self.rng.choice((0, 1, 1, 20)))
                time_ms = next(self._clock)
                content = self._queue.export()
                store.create(segments.build_name(time_ms + 1, "writer"), b"changes")
                writer.write(time_ms, content, losses=(LOSS,))
                self._exports[time_ms] = content

    def prune(self, count, step=lambda: None):
        for _ in range(count):
            since_ms = max(self._exports) + self.rng.choice((-25, -10, 0, 15))
            self._since_ms = max(self._since_ms, since_ms)
            with suppress_codes("archive.damaged"):  # another process removed what it checks
                inventory.prune(SteppingStore(self._contents, step), since_ms)

    def check(self):
        first_ms = max((at for at in self._exports if at <= self._since_ms), default=0)
        for time_ms in (at for at in self._exports if at >= first_ms):
            assert read_export(self._store, time_ms) == self._exports[time_ms]
            assert segments.build_name(time_ms + 1, "writer") in self._contents
        assert self._contents.keys() >= LOSS_NAMES

    def check_cleanup(self):
        """Check that a new process removes everything that the earlier ones left behind."""
        self.write(2)
        newest = storage.read_record(self._store, max(self._exports))
        inventory.prune(self._store, newest.time_ms)
        assert {name for name in self._contents if "/" in name} == {
            *LOSS_NAMES,
            *newest.data_names,
            records.object_name(newest.time_ms, records.RECORD_SUFFIX),
            segments.build_name(newest.time_ms + 1, "writer"),
        }


def run_interleaved(backup, processes):
    """Run one process at a time, and switch between them at random requests."""
    turns = [threading.Semaphore(0) for _ in processes]
    running = [*range(len(processes))]

    def step(number):
        if backup.rng.random() < 0.25:
            backup.check()
            turns[backup.rng.choice(running)].release()
            turns[number].acquire()
        if backup.rng.random() < 0.005:
            raise Killed

    def run(number):
        turns[number].acquire()
        try:
            with suppress(Killed):
                processes[number](partial(step, number))
        finally:
            running.remove(number)
            if running:
                turns[running[0]].release()

    turns[0].release()
    with ThreadPoolExecutor(len(processes)) as pool:
        [*pool.map(run, range(len(processes)))]


@pytest.mark.parametrize("seed", range(2))
def test_retained_exports_survive_a_kill_at_every_request(tmp_path, seed):
    def count_down(remaining):
        if next(remaining) == 0:
            raise Killed

    for limit in itertools.count():
        backup = Backup(seed, tmp_path)
        remaining = itertools.count(limit, -1)
        backup.write(1)
        with suppress(Killed):
            backup.write(6, partial(count_down, remaining))
            backup.prune(1, partial(count_down, remaining))
        backup.check()
        backup.check_cleanup()
        if next(remaining) >= 0:
            break
    assert limit > 40


@pytest.mark.parametrize("seed", range(40))
def test_retained_exports_survive_overlapping_writers_and_pruners(tmp_path, seed):
    backup = Backup(seed, tmp_path)
    backup.write(3)
    writers = [partial(backup.write, count) for count in (8, seed % 5)]
    run_interleaved(backup, [*writers, partial(backup.prune, 4), partial(backup.prune, 4)])
    backup.check()
    backup.check_cleanup()


@pytest.mark.parametrize("steps", range(1, 6))
def test_new_delta_never_depends_on_export_being_pruned(tmp_path, steps):
    contents = {}
    store = SteppingStore(contents)
    storage.write_marker(store)
    content = GeneratedQueue(random.Random(1)).export()
    requests = itertools.count(1)
    planned = []

    def replace_and_plan():
        if next(requests) == steps:
            with closing(ExportWriter(store, tmp_path / "other")) as other:
                other.write(START_MS + 10, content)
            planned.extend(inventory.prune(store, START_MS + 10, dry_run=True)[0].objects)

    with closing(ExportWriter(store, tmp_path / "export")) as writer:
        writer.write(START_MS, content)
        writer.store = SteppingStore(contents, replace_and_plan)
        writer.write(START_MS + 20, content)
    for name in planned:
        store.remove(name)
    assert read_export(store, START_MS + 20) == content
