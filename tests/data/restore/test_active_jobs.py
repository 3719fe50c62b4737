"""After an automatic restore, each active job completes, and none starts while it still runs."""

import signal
import subprocess
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from sturdis.access.local import clock
from sturdis.data.archive.status.kinds import open_backup
from tests import tiers
from tests.data.restore.auto_site import AutoRestoreEnv
from tests.support.servers import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.tier("embedded"),
    pytest.mark.tier("node"),
    pytest.mark.tier("older-bullmq"),
]

PACKAGES = ("bull", "bull-4", "bullmq-3", "bullmq-4", "bullmq-5.40", "bullmq-5", "bullmq")

LOCK_MS = 4_000


class Workers:
    def __init__(self, env, stack):
        self._log = env.folder / "workers.log"
        script = Path(__file__).with_name("active_jobs.mjs")
        command = [tiers.program("node"), script, str(env.server.port), *PACKAGES]
        with self._log.open("w") as output:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, text=True)
        self._process = stack.enter_context(process)
        stack.callback(process.kill)

    def send(self, *lines):
        print(*lines, sep="\n", file=self._process.stdin, flush=True)

    def count(self, template):
        lines = Counter(self._log.read_text().splitlines())
        return {name: lines[template.format(name)] for name in PACKAGES}

    def await_all(self, template):
        wait_until(lambda: all(self.count(template).values()), template)


def await_stored(env):
    now_ms = clock.now_ms()
    env.plant("other", 1)
    wait_until(lambda: (env.status()["stored_until_ms"] or 0) > now_ms, "the locks are stored")
    env.await_current()


def read_locks(env):
    return {key: env.server.call("GET", key) for key in env.server.call("KEYS", "*:lock")}


def await_completed(env, job):
    scores = [("ZSCORE", f"bull:{name}:completed", job) for name in PACKAGES]
    wait_until(lambda: all(env.server.call_all(scores)), f"job {job} has completed")


@pytest.mark.parametrize("mode", [(), ("--exports",)], ids=["replication", "exports"])
@pytest.mark.every_other
def test_workers_finish_their_jobs_after_two_crashes(mode, tmp_path):
    with ExitStack() as stack:
        env = AutoRestoreEnv(tmp_path, stack, mode)
        workers = Workers(env, stack)
        workers.send("add early")
        workers.await_all("started {} early")
        backup = stack.enter_context(env.backup("--auto-restore", "--max-unobserved", "5m"))
        env.await_current()
        workers.send("add late", "add ended")
        workers.await_all("started {} ended")
        workers.send("hold")
        wait_until(lambda: env.server.call("EXISTS", "bull:bullmq:dn:sync"), "a job is held")
        await_stored(env)
        locks = read_locks(env)

        env.server.kill()
        backup.send_signal(signal.SIGSTOP)
        stack.callback(backup.send_signal, signal.SIGCONT)
        expiry_ms = clock.now_ms() + LOCK_MS
        env.come_back()
        workers.send("ended")
        workers.await_all("refused {}")
        wait_until(lambda: clock.now_ms() > expiry_ms, "the saved locks have expired")
        backup.send_signal(signal.SIGCONT)
        assert env.await_result()["were_active"] == 3 * len(PACKAGES)
        assert read_locks(env) == locks

        wait_until(lambda: not open_backup(env.address).status().losses, "no loss is open")
        await_stored(env)
        env.come_back()
        assert env.await_result(2)["were_active"] == 3 * len(PACKAGES)
        assert read_locks(env) == locks

        workers.send("early", "late")
        await_completed(env, 1)
        await_completed(env, 2)
        wait_until(lambda: workers.count("started {} held")["bullmq"], "the held job runs")
        assert workers.count("started {} ended") == dict.fromkeys(PACKAGES, 1)
        env.server.call_all([("PEXPIRE", f"bull:{name}:3:lock", 1, "XX") for name in PACKAGES])
        await_completed(env, 3)
        for kind, starts in {"early": 1, "late": 1, "ended": 2}.items():
            assert workers.count("started {} " + kind) == dict.fromkeys(PACKAGES, starts)
        env.await_current()
