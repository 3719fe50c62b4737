"""Incidents on real releases of BullMQ and Bull: the diagnosis, its advice, and the ledger."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from sturdis.doctor.diagnosis import Diagnoses, Diagnosis
from tests.integration.examining import SETTINGS, examined
from tests.integration.servers import start_server, wait_until

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]

SCRIPT = Path(__file__).with_name("incidents.mjs")

INCIDENTS = {
    "other-prefix": ("workers.none", "another prefix"),
    "other-database": ("workers.none", "another database"),
    "invoices": ("workers.none", "another queue name"),
    "key-prefix": ("workers.prefix", "keyPrefix"),
    "old-worker": ("workers.release", "BullMQ 1 to 3"),
    "never-run": ("workers.idle", "autorun"),
    "rate-limited": ("queue.backlog", "rate limit sets the pace"),
    "few-workers": ("queue.backlog", "workers are too few"),
    "capped-backlog": ("queue.backlog", "global concurrency of 1"),
    "capped": ("queue.concurrency", "1 of 1 workers have free slots"),
    "manual-limit": ("queue.limited", "rateLimit()"),
    "paused": ("queue.paused", "3 jobs are waiting"),
    "stranded": ("jobs.stranded", "3 jobs are in that list"),
    "starved": ("jobs.starved", "job 2 for"),
    "hanging": ("jobs.overlong", "1 of 1 active jobs"),
    "long-lock": ("jobs.locked", "lockDuration"),
    "unchecked": ("jobs.stalled", "skipStalledCheck"),
    "stalling": ("jobs.stalling", "3 failed with"),
    "no-handler": ("jobs.aborted", "Missing process handler"),
    "failing": ("jobs.failing", "no such mailbox"),
    "retrying": ("jobs.retrying", "no such mailbox"),
    "same-id": ("jobs.ignored", "finished job: sync"),
    "postponed": ("jobs.postponed", "milliseconds from now"),
    "fast-clock": ("clients.clock", "a producer wrote"),
    "expiring": ("jobs.expiring", "have a TTL"),
}
"""By queue: the only diagnosis that it may get, and words of its evidence or cause."""

TYPED_FIRST = {"manual-limit", "same-id", "long-lock", "expiring"}
"""Queues whose advice has the command before the change to the application."""


@dataclass
class Scene:
    process: subprocess.Popen[str]
    found: Diagnoses

    def tell(self, line: str) -> dict[str, dict[str, list[int]]]:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()
        return json.loads(self.process.stdout.readline())


def about(found: Diagnoses, queue: str) -> list[Diagnosis]:
    told = (one for one in found.found if re.search(rf"(?m)^bull:{queue}: ", one.seen))
    return [one for one in told if one.id != "bullmq.formats"]


def is_diagnosed(found: Diagnoses, queue: str) -> bool:
    name, words = INCIDENTS[queue]
    told = about(found, queue)
    return [one.id for one in told] == [name] and words in told[0].what + told[0].seen + told[0].why


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    with start_server(tmp_path_factory.mktemp("data"), *SETTINGS) as server:
        command = ["node", str(SCRIPT), str(server.port)]
        with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as process:
            try:
                assert process.stdout is not None
                assert process.stdout.readline() == "ready\n"
                for _attempt in range(4):  # on a busy machine the producers may pause
                    found = examined(server)
                    if all(is_diagnosed(found, queue) for queue in INCIDENTS):
                        break
                yield Scene(process, found)
            finally:
                process.kill()


def type_commands(advice: str, folder: Path) -> None:
    """Run each command of some advice in a shell, and agree to what it asks."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    for command in re.findall(r"sturdis .*?(?= {4}|$)", advice, re.MULTILINE):
        asks = re.match(r"sturdis queues (retry|remove|promote|repair) ", command)
        typed = f"{command} --yes" if asks else command
        done = subprocess.run(
            ["sh", "-c", typed], cwd=folder, env=os.environ | {"PATH": path},
            capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{typed}\n{done.stdout}{done.stderr}"


def await_each_job_once(scene: Scene, queue: str) -> None:
    def has_all() -> bool:
        entry = scene.tell("ledger")[queue]
        return len(set(entry["done"])) == entry["added"]

    wait_until(has_all, f"the jobs of {queue}")
    done = scene.tell("ledger")[queue]["done"]
    assert sorted(done) == list(range(len(done)))


def test_a_busy_queue_that_is_well_gets_no_diagnosis(scene):
    assert about(scene.found, "healthy") == []
    scene.tell("healthy")
    await_each_job_once(scene, "healthy")


@pytest.mark.parametrize("queue", INCIDENTS)
def test_after_the_advice_each_job_completes_once(scene, queue, tmp_path):
    assert is_diagnosed(scene.found, queue), (about(scene.found, queue), scene.found.notes)
    (told,) = about(scene.found, queue)
    if queue not in TYPED_FIRST:
        scene.tell(queue)
    type_commands(told.do, tmp_path)
    if queue in TYPED_FIRST:
        scene.tell(queue)
    await_each_job_once(scene, queue)
