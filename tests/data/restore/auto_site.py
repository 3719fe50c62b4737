"""A server that restarts, and `archive run` as a process of its own."""

import json
import shutil
from contextlib import contextmanager

from tests.support import preloaded
from tests.support.archives import SETTINGS
from tests.support.backup_sites import BackupEnv
from tests.support.running import sturdis
from tests.support.servers import start_server, wait_until


class AutoRestoreEnv(BackupEnv):
    def __init__(self, folder, stack, mode):
        super().__init__(folder, stack)
        self.mode = mode
        self.logs = []

    @contextmanager
    def backup(self, *options):
        log = self.folder / f"backup-{len(self.logs)}.log"
        self.logs.append(log)
        args = ["archive", "run", self.url, self.address, "--json", "--no-snapshots"]
        with log.open("wb") as output:
            process = preloaded.Process([*args, *self.mode, *options], stdout=output)
        try:
            yield process
        finally:
            process.terminate()
            process.wait()

    def await_current(self):
        def is_current():
            result = sturdis("archive", "status", self.url, self.address, "--json")
            status = json.loads(result.stdout)
            return result.returncode == 0 and not status.get("unstored")

        wait_until(is_current, "the backup is current")

    def come_back(self, *settings, saved=None):
        self.server.kill()
        if saved:
            shutil.copy(saved, self.folder / "live/dump.rdb")
        started = start_server(self.folder / "live", *SETTINGS, *settings, port=self.server.port)
        self.server = self._stack.enter_context(started)
        (self.folder / "live/dump.rdb").unlink(missing_ok=True)

    def results(self):
        lines = (line for log in self.logs for line in log.read_text().split("\n")[:-1])
        events = (event for event in map(json.loads, lines) if "run_id" in event)
        return [event for event in events if event["state"] != "started"]

    def await_result(self, number=1):
        wait_until(lambda: len(self.results()) >= number, "the backup process has decided")
        return self.results()[number - 1]

    def waiting(self):
        return sorted(self.server.call("LRANGE", "bull:mails:wait", 0, -1))
