"""A production site: a stock Redis 40 ms away, a live application, a bucket and a receiver.

Each step disturbs the site, waits until it has recovered, and checks the messages and the jobs.
"""

import json
import random
import subprocess
from collections import Counter

from tests import tiers
from tests.support import SUPPORT
from tests.support.bad_links import LatencyProxy
from tests.support.buckets import BUCKET, s3_server
from tests.support.protecting import Instance
from tests.support.running import extract_commands
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import hook

STOCK_SETTINGS = ("--save", "3600 1 300 100 60 10000")
PASSWORD = "of-production"

SAME_INCIDENT = {"jobs.lost": "server.flushed"}
"""A check that a flush interrupts may see the missing jobs before it sees their cause."""

DEPLOYMENTS = ("redeploy", "overlap", "kill_container")
INCIDENTS = ("crash_redis", "restart_host", "lose_bucket", "flush")


def generate_steps(seed, incidents):
    """Return (incident, deployment) pairs. If it can, the deployment happens during the alert."""
    generator = random.Random(seed)  # noqa: S311
    deployments = generator.sample(DEPLOYMENTS, len(DEPLOYMENTS)) * 2
    return list(zip(generator.sample(INCIDENTS, incidents), deployments, strict=False))


class Site:
    def __init__(self, folder, stack, variables, instance_type=Instance):
        self._folder = folder
        self._stack = stack
        self._instance_type = instance_type
        self._start_redis(port=0)
        self.bucket = stack.enter_context(s3_server(folder / "s3"))
        self.receiver = stack.enter_context(hook())
        network = stack.enter_context(LatencyProxy(self.redis.port, 40))
        self.variables = self.bucket.environ(
            REDIS_URL=f"redis://sturdis:{PASSWORD}@{LOOPBACK}:{network.port}",
            STURDIS_BACKUP=f"s3://{BUCKET}/production",
            STURDIS_NOTIFY=self.receiver.url,
            STURDIS_HEARTBEAT=self.receiver.url,
            STURDIS_AUTO_RESTORE="true",
            STURDIS_MAX_UNOBSERVED="5m",
            **variables,
        )
        self._start_application()
        self._unprotected = set()
        """Jobs that were added in the moment before a crash or flush."""
        self._checked_notices = 0

    def _start_redis(self, port):
        user = ("--user", "sturdis", "on", f">{PASSWORD}", "~*", "&*", "+@all")
        server = start_server(self._folder / "redis", *STOCK_SETTINGS, *user, port=port)
        self.redis = self._stack.enter_context(server)

    def _start_application(self):
        command = [tiers.program("node"), SUPPORT / "shop.mjs", str(self.redis.port)]
        with (self._folder / "shop.log").open("wb") as log:
            application = self._stack.enter_context(subprocess.Popen(command, stdout=log))
        self._stack.callback(application.kill)
        wait_until(lambda: len(self._read_tokens("added")) > 40, "the application runs")

    def _read_tokens(self, event):
        lines = (self._folder / "shop.log").read_text().split("\n")[:-1]
        return {line.split()[1] for line in lines if line.startswith(event)}

    def _deploy(self):
        self.instance = self._stack.enter_context(self._instance_type(self._folder, self.variables))
        self.instance.wait_for(lambda: self.instance.get("/healthz")[0] == 200, "it is healthy")

    def run(self, steps):
        self._deploy()
        self._wait_for_backup()
        # The scheduled restore test would take another minute.
        assert self.instance.run_inside("sturdis archive test").returncode == 0
        self._wait_for_notice("ready", "protect.ready")
        self._settle("the first start", [("ready", "protect.ready")], allows_warnings=True)
        for incident, deployment in steps:
            getattr(self, incident)(getattr(self, deployment))
        self.instance.stop()
        assert PASSWORD not in "".join(self.receiver.bodies) + self.instance.log

    def redeploy(self):
        self.instance.stop()
        self._deploy()

    def overlap(self):
        previous = self.instance
        self._deploy()
        self.instance.wait_for_log("on standby")
        previous.wait_for_checks(1)
        assert "Watching " not in self.instance.log
        previous.stop()

    def kill_container(self):
        # A message is repeated if the kill falls between sending it and storing the state.
        def is_quiet():
            messages = len(self.receiver.bodies)
            self.instance.wait_for_checks(1)
            is_sending = any(self.instance.read_state()["outbox"].values())
            return not is_sending and len(self.receiver.bodies) == messages

        self.instance.wait_for(is_quiet, "a check has nothing to send")
        self.instance.kill()
        self._deploy()

    def crash_redis(self, deploy):
        self._destroy_data(self.redis.kill)
        self._wait_for_notice("problem", "server.unreachable")
        deploy()
        self.instance.wait_for_checks(2)
        self._start_redis(self.redis.port)
        outage = [("problem", "server.unreachable"), ("resolved", "server.unreachable")]
        self._settle_restart("a crash of Redis", outage)

    def restart_host(self, deploy):
        self._destroy_data(self.redis.kill, self.instance.kill)
        self._deploy()
        self._start_redis(self.redis.port)
        self._wait_for_notice("event", "jobs.restored")
        deploy()
        self._settle_restart("a restart of the host", [])

    def lose_bucket(self, deploy):
        self.bucket.stop()
        self._wait_for_notice("problem", "unseen.archive")
        beats = self.receiver.beats
        self.instance.wait_for_checks(1)
        assert self.receiver.beats == beats
        self.bucket.start()
        self.instance.wait_for(lambda: self.receiver.beats > beats, "the heartbeat resumes")
        deploy()
        self._settle(
            "a bucket outage", [("problem", "unseen.archive"), ("resolved", "unseen.archive")]
        )

    def flush(self, deploy):
        self._destroy_data(lambda: self.redis.call("FLUSHALL"))
        self._wait_for_notice("event", "server.flushed")
        alert = json.loads(self.receiver.bodies[-1])["text"]
        deploy()
        self.instance.wait_for(self._has_open_loss, "the watcher tracks the loss")
        result = self.instance.run_inside(f"{extract_commands(alert)[0]} --yes")
        assert result.returncode == 0, alert + result.stdout + result.stderr
        self._settle("a flush", [("event", "server.flushed"), ("resolved", "archive")])

    def _has_open_loss(self):
        entries = self.instance.read_state().get("findings", {}).values()
        return any(entry["told"] and entry["finding"].get("losses") for entry in entries)

    def _destroy_data(self, *actions):
        stored = self._read_tokens("added")
        self._wait_for_backup()
        for action in actions:
            action()
        self._unprotected |= self._read_tokens("added") - stored
        # The reply to the last job may still be on its way.
        newest = max(int(token.rpartition("-")[2]) for token in self._read_tokens("added"))
        self._unprotected |= {f"reminders-{newest}", f"mails-{newest + 1}"} - stored

    def _wait_for_backup(self):
        self.instance.wait_for(
            lambda: self.instance.run_inside("sturdis archive status").returncode == 0,
            "the backup is current",
        )

    def _list_new_notices(self):
        return [
            (notice["kind"], SAME_INCIDENT.get(notice["id"], notice["id"]))
            for notice in self.receiver.notices[self._checked_notices :]
        ]

    def _wait_for_notice(self, *notice):
        self.instance.wait_for(lambda: notice in self._list_new_notices(), f"{notice} was sent")

    def _settle_restart(self, incident, others):
        self._settle(incident, [("event", "server.restarted"), ("event", "jobs.restored"), *others])

    def _settle(self, incident, expected, *, allows_warnings=False):
        for notice in expected:
            self._wait_for_notice(*notice)
        beats = self.receiver.beats
        self.instance.wait_for(lambda: self.receiver.beats >= beats + 2, "both parts work")
        sent = Counter(self._list_new_notices())
        self._checked_notices += sent.total()
        if allows_warnings:
            sent -= Counter({notice for notice in sent if notice[0] == "risk"})
        texts = "\n\n".join(json.loads(body)["text"] for body in self.receiver.bodies)
        assert sent == Counter(expected), f"after {incident}:\n{texts}"
        self._account_for_jobs(incident)

    def _account_for_jobs(self, incident):
        added = self._read_tokens("added")
        keys = self.redis.call("KEYS", "bull:*:[0-9]*")
        payloads = self.redis.call_all([("HGET", key, "data") for key in keys])
        stored = Counter(json.loads(data)["token"] for data in payloads if isinstance(data, bytes))
        missing = added - {*stored} - self._read_tokens("done") - self._unprotected
        assert not missing, f"after {incident}"
        assert not [
            token
            for token, copies in stored.items()
            if copies > 1 and token.startswith("reminders") and token not in self._unprotected
        ]
