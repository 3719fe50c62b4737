"""A managed server with a running export-mode backup and change log."""

import json
import subprocess
import threading
from contextlib import contextmanager
from queue import SimpleQueue

from sturdis.access.connect.server import at_address
from sturdis.data.archive.exports import inventory, storage
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.run import ContinuousExporter, ExportStoredNotice
from sturdis.data.archive.stores.opening import open_store
from tests import tiers
from tests.support import SUPPORT
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, wait_until


@contextmanager
def node_application(port, package="bullmq"):
    """Yield a function that runs JavaScript in undo.mjs."""
    command = [tiers.program("node"), SUPPORT / "undo.mjs", str(port), package]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as process:

        def run(code):
            print(code, file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        yield run


class JournalBackup:
    """A server's address, and the store of its exports."""

    def __init__(self, port, address, url=""):
        self.url = url or f"redis://{LOOPBACK}:{port}"
        self.address = str(address)
        self.store = open_store(self.address)
        self._notices = SimpleQueue()

    @contextmanager
    def running(self, store=None, **options):
        """Run the archiver during the block, which begins once its first export is stored."""
        stop = threading.Event()
        self._notices = SimpleQueue()
        exporter = ContinuousExporter(
            at_address(self.url), store or self.store, self._notices.put, **options
        )
        thread = threading.Thread(target=exporter.run, args=(stop,))
        thread.start()
        try:
            self.next(ExportStoredNotice)
            yield exporter
        finally:
            stop.set()
            thread.join()

    def next(self, kind):
        """Return the archiver's next notice of a kind."""
        while not isinstance(notice := self._notices.get(timeout=120), kind):
            pass
        return notice

    def blocks(self):
        stored = segments.read(self.store, segments.list_since(self.store, 0))
        return [block for segment in stored for block in segment.blocks]

    def changes(self):
        return [change for block in self.blocks() for change in block.changes]

    def await_change(self, job, state=None):
        """Wait until the journal has a change of a job."""

        def is_stored():
            return any(
                change.id == job and state in (None, change.state) for change in self.changes()
            )

        wait_until(is_stored, f"the journal has job {job}")

    def newest(self):
        return storage.read_record(self.store, storage.list_objects(self.store).times[-1])

    def status(self):
        return inventory.check_status(self.store, at_address(self.url))

    def losses(self):
        """Return kind and number of the jobs that are certainly lost."""
        return [(loss.kind, loss.jobs) for loss in self.status().held if loss.is_major]

    def restore(self, *options):
        result = sturdis("restore", self.address, "--into", self.url, "--yes", "--json", *options)
        assert result.returncode == 0, result.stdout + result.stderr
        return json.loads(result.stdout)
