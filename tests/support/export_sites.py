"""A server that is backed up by exports, and a BullMQ application on it."""

import json
import subprocess
from contextlib import contextmanager

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.data.archive.exports import export_creation, storage
from sturdis.data.archive.stores.opening import open_store
from tests import tiers
from tests.support import SUPPORT
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK

HOUR_MS = 3_600_000
MANAGED = [
    word for command in ("PSYNC", "SYNC", "CONFIG") for word in ("--rename-command", command, "")
]


class ExportBackupEnv:
    """A server, and the store of its exports."""

    def __init__(self, server, store):
        self.server = server
        self.address = str(store)
        self.store = open_store(str(store))
        self.url = f"redis://{LOOPBACK}:{server.port}"

    def export(self, every_ms=HOUR_MS):
        return export_creation.create_export(at_address(self.url), self.store, every_ms)

    def archive(self, verb, *options, status=0):
        target = [self.url] if verb in ("status", "test") else []
        result = sturdis("archive", verb, *target, self.address, "--json", *options)
        assert result.returncode == status, result.stdout + result.stderr
        return json.loads(result.stdout)

    def try_restore(self, *options):
        return sturdis("restore", self.address, "--into", self.url, "--yes", *options)

    def restore(self, *options, queue="mails"):
        result = self.try_restore("--queue", queue, "--json", *options)
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    def times(self):
        return storage.list_objects(self.store).times


@contextmanager
def application(backup_env, package="bullmq"):
    """Yield a function that runs JavaScript in undo.mjs."""
    command = [tiers.program("node"), SUPPORT / "undo.mjs", str(backup_env.server.port), package]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, **pipes) as process:

        def run(code):
            print(code, file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        yield run


def build_finish_script(number, queue="mails", how="moveToCompleted('done', 'token', false)"):
    return (
        f"const w = new library.Worker('{queue}', null, {{ connection }});"
        f"for (let n = 0; n < {number}; n++) await (await w.getNextJob('token')).{how};"
        "await w.close();"
    )


def build_add_script(number, options="{ removeOnComplete: true }"):
    return f"for (let n = 0; n < {number}; n++) await add('mails', {options});"


def get_waiting_ids(server, base="bull:mails"):
    """Return the ids of the waiting jobs, the next one first."""
    lists = (server.call("LRANGE", f"{base}:{part}", 0, -1) for part in ("wait", "paused"))
    return [job.decode() for job_ids in lists for job in reversed(job_ids)]


def seed_jobs(server, name, jobs):
    """Write waiting jobs of an unknown release, for tests that need no worker."""
    base = f"bull:{name}"
    server.call("HSET", f"{base}:meta", "opts.maxLenEvents", 10_000)
    for _ in range(jobs):
        job = server.call("INCR", f"{base}:id")
        fields = ("name", "job", "data", "{}", "opts", "{}", "timestamp", clock.now_ms())
        server.call("HSET", f"{base}:{job}", *fields)
        server.call("LPUSH", f"{base}:wait", job)
        server.call("XADD", f"{base}:events", "*", "event", "added", "jobId", job)
