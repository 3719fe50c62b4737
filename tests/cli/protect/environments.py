"""Environments that have the same variables, and each their own Redis.

A socket path through the working directory stands in for a private host name.
"""

import contextlib
import json
import subprocess
import tempfile
from pathlib import Path

from sturdis.data.archive.ownership.records import DeploymentRecords
from sturdis.data.archive.status import observing
from sturdis.errors import ArchiveError
from tests import tiers
from tests.support import SUPPORT
from tests.support.protecting import Instance
from tests.support.servers import start_server

SHARED_URL = "unix:///proc/self/cwd/../redis.sock"

REFUSAL = "this deployment is not backed up"

DOCKER_GRACE_SECONDS = 10


class Environment:
    def __init__(self, name, stack, variables, settings):
        self.name = name
        # pytest's directories are too long for a socket's path.
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp")))
        self._stack = stack
        self._settings = settings
        self._added = 0
        self.variables = {"REDIS_URL": SHARED_URL, "STURDIS_AUTO_RESTORE": "true", **variables}
        self.instance = None
        command = [tiers.program("node"), SUPPORT / "tokens.mjs"]
        self._application = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(self._application.kill)
        self.start_redis()

    def start_redis(self):
        socket = ("--unixsocket", str(self._folder / "redis.sock"))
        server = start_server(self._folder / "redis", *self._settings, *socket)
        self.redis = self._stack.enter_context(server)

    def crash_redis(self):
        self.redis.kill()
        self.start_redis()

    def restart_redis(self):
        """Stop Redis as Docker does, and start it again."""
        self.redis.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.redis.process.wait(DOCKER_GRACE_SECONDS)
        self.crash_redis()

    def deploy(self, **variables):
        self.instance = self._stack.enter_context(
            Instance(self._folder, self.variables | variables)
        )
        self.instance.wait_for(lambda: self.instance.get("/healthz")[0] == 200, "it is healthy")
        return self.instance

    @property
    def volume(self):
        """The variables of a deployment whose state directory survives."""
        return {"XDG_STATE_HOME": str(self._folder / "volume")}

    def keep_data(self):
        """Restart Redis with an append-only file."""
        self._settings = (*self._settings, "--appendonly", "yes", "--appendfsync", "always")
        self.crash_redis()

    def is_paused(self):
        return self.redis.call("HEXISTS", "bull:mails:meta", "paused") == 1

    def add_jobs(self, count):
        tokens = [f"{self.name}-{self._added + number}" for number in range(count)]
        self._added += count
        self._run_application("add", *tokens)
        return tokens

    def resume_queue(self):
        self._run_application("resume")

    def run_jobs(self):
        return self._run_application("run").split()

    def _run_application(self, *arguments):
        print(self.redis.port, *arguments, file=self._application.stdin, flush=True)
        reply = self._application.stdout.readline()
        assert reply, "the application has crashed"
        return reply

    def list_jobs(self):
        keys = self.redis.call("KEYS", "bull:mails:[0-9]*")
        payloads = self.redis.call_all([("HGET", key, "data") for key in keys])
        return sorted(json.loads(data)["token"] for data in payloads if isinstance(data, bytes))

    def is_backed_up(self, store):
        """Return whether the owner's record and the newest restore point are of this server."""
        info = self.redis.info("default")
        server_ids = {info["run_id"], info["master_replid"]}
        if info["sync_partial_ok"] != "0":  # the old ID stays in the backup until the next write
            server_ids.add(info["master_replid2"])
        with contextlib.suppress(ArchiveError):  # the backup changed during the read
            owner = DeploymentRecords(store).read_owner()
            source = observing.read_source(store)
            return (
                owner
                and owner.processes
                and info["run_id"] in owner.deployment.run_ids
                and source
                and server_ids.intersection(source.run_ids + source.replication_ids)
            )
        return False

    def is_known_copy(self, store):
        run_id = self.redis.info("server")["run_id"]
        copies = DeploymentRecords(store).read_copies().values()
        return any(run_id in copy.deployment.run_ids for copy in copies)

    def wait_for_backup(self, store):
        def is_running():
            log = self.instance.log
            return ("is stored" in log or "resuming from" in log) and self.is_backed_up(store)

        self.instance.wait_for(is_running, f"{self.name} is backed up")
