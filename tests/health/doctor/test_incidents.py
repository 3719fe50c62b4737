"""Incidents on real releases of BullMQ and Bull: the diagnosis, its advice, and the ledger."""

import json
import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

import pytest

from sturdis.access.local import clock
from sturdis.access.metrics import queues
from sturdis.access.redis.client import RedisConnection
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.observe import key_check
from sturdis.health.doctor.observe.routine import DoctorSession
from sturdis.health.doctor.run import doctor
from sturdis.model.address import Address
from sturdis.model.bullmq.queues import Queue
from sturdis.model.render import pod_scripts, redis_conf
from sturdis.model.replies import decode_strings
from tests import tiers
from tests.support import SUPPORT
from tests.support.bad_links import LatencyProxy
from tests.support.examining import (
    SETTINGS,
    advised_commands,
    diagnose_target,
    run_advised_commands,
)
from tests.support.faults import url_of
from tests.support.incidents import CHOICES, COMMAND_FIRST_QUEUES, INCIDENTS, wait_for_incidents
from tests.support.servers import LOOPBACK, Server, start_server, wait_until
from tests.support.watching import make_idle_queue

pytestmark = [pytest.mark.tier(part) for part in ("node", "older-bullmq", "embedded")]

SCRIPT = SUPPORT / "incidents.mjs"

IDLE_QUEUES = [f"idle-{number}" for number in range(20)]


@dataclass
class Scene:
    process: subprocess.Popen[str]
    found: Diagnoses
    metrics: dict[str, list[str]]
    """The queues with stuck parents and dead schedulers, by exporter and kind."""
    distant: Diagnoses
    """The result of doctor at 40 ms."""
    watched: list[Diagnoses]
    """The results of a full check of `watch` on loopback and at 40 ms."""

    def tell(self, line: str) -> dict[str, dict[str, list[int]]]:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(f"{line}\n")
        self.process.stdin.flush()
        return json.loads(self.process.stdout.readline())


def get_queue_findings(found: Diagnoses, queue: str) -> list[Diagnosis]:
    subject = rf"(?m)^(\d+ [a-z ]+ (shop:)?)?bull:{queue}[: ]"
    findings = (finding for finding in found.found if re.search(subject, finding.seen))
    return [finding for finding in findings if finding.id != "bullmq.formats"]


def is_diagnosed(found: Diagnoses, queue: str) -> bool:
    name, expected = INCIDENTS[queue]
    findings = get_queue_findings(found, queue)
    return [finding.id for finding in findings] == [name] and expected in findings[
        0
    ].what + findings[0].seen + findings[0].why


def read_stuck_queue_metrics(server: Server) -> dict[str, list[str]]:
    """Ask our exporter, and run the script of redis_exporter as its user."""
    address = Address(LOOPBACK, server.port)
    server.call("ACL", "SETUSER", "exporter", "on", ">secret", *redis_conf.EXPORTER_USER.rules)
    with RedisConnection(replace(address, username="exporter", password="secret")) as conn:
        keys = decode_strings(conn.call("EVAL", pod_scripts.load_all_queues_script(), 0))[::2]
        keys_by_kind = {
            kind: [key for key in keys if key.startswith(kind)] for kind in ("stuck", "dead")
        }
    with RedisConnection(address) as conn:
        names = [Queue("bull", name) for name in (*INCIDENTS, "healthy")]
        now_ms = clock.now_ms()
        ours = list(
            queues.add_stuck_counts(
                conn, list(queues.read_queue_stats(conn, names, now_ms)), now_ms
            )
        )
    return keys_by_kind | {
        "parents": [snapshot.queue.name for snapshot in ours if snapshot.stuck_parents],
        "schedulers": [snapshot.queue.name for snapshot in ours if snapshot.dead_schedulers],
    }


def check_as_watch(url: str) -> Diagnoses:
    session = DoctorSession(error_texts=True)
    # The time limit of `watch` would make the findings depend on the machine's load.
    session.key_check_seconds = key_check.SMALL_SERVER_CHECK_BUDGET.seconds
    with session.collect_samples():
        return doctor(url, routine=session)


@pytest.fixture(scope="module")
def scene(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Scene]:
    with start_server(tmp_path_factory.mktemp("data"), *SETTINGS) as server:
        with RedisConnection(Address(LOOPBACK, server.port)) as conn:
            for name in IDLE_QUEUES:
                make_idle_queue(conn, name, 30)
        command = [tiers.program("node"), str(SCRIPT), str(server.port)]
        with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as process:
            try:
                assert process.stdout is not None
                assert process.stdout.readline() == "ready\n"
                wait_for_incidents(server)
                with (
                    LatencyProxy(server.port, 40) as proxy,
                    ThreadPoolExecutor() as pool,
                ):
                    urls = (url_of(server), f"redis://{LOOPBACK}:{proxy.port}")
                    # The incidents keep developing, so all four look at the same time.
                    watched = pool.map(check_as_watch, urls)
                    local, distant = pool.map(diagnose_target, urls)
                yield Scene(process, local, read_stuck_queue_metrics(server), distant, [*watched])
            finally:
                process.kill()


def await_each_job_once(scene: Scene, queue: str) -> None:
    def has_all() -> bool:
        entry = scene.tell("ledger")[queue]
        return len(set(entry["done"])) == entry["added"]

    wait_until(has_all, f"the jobs of {queue}")
    done = scene.tell("ledger")[queue]["done"]
    assert sorted(done) == list(range(len(done)))


@pytest.mark.slow
def test_doctor_finds_every_incident_over_a_network(scene):
    assert {
        queue: get_queue_findings(scene.distant, queue)
        for queue in INCIDENTS
        if not is_diagnosed(scene.distant, queue)
    } == {}
    assert not {finding.queue for finding in scene.distant.found} & {"healthy", *IDLE_QUEUES}
    assert {row.checked for row in scene.distant.states if row.queue.name in IDLE_QUEUES} == {
        "full"
    }


@pytest.mark.slow
def test_watch_finds_the_same_incidents_over_a_network(scene):
    local, distant = (
        {(finding.queue, finding.id) for finding in result.found if finding.queue}
        for result in scene.watched
    )
    assert distant == local
    assert {("flow", "flows.stuck"), ("scheduler", "schedulers.dead")} <= distant


@pytest.mark.slow
def test_healthy_busy_queue_has_no_findings(scene):
    assert get_queue_findings(scene.found, "healthy") == []
    scene.tell("healthy")
    await_each_job_once(scene, "healthy")


@pytest.mark.slow
def test_ignores_stale_deduplication_key_that_bullmq_replaces(scene):
    assert get_queue_findings(scene.found, "heals-itself") == []
    scene.tell("heals-itself")
    await_each_job_once(scene, "heals-itself")


@pytest.mark.slow
def test_only_the_misspelled_option_is_pointed_out(scene):
    assert [note for note in scene.found.notes if "unknown option" in note] == [
        (
            "bull:only-producer: job 1 has an unknown option, backOff, which is ignored. You may "
            "have meant backoff"
        )
    ]


@pytest.mark.slow
def test_failures_that_are_not_retried_are_notes(scene):
    notes = " ".join(note for note in scene.found.notes if note.startswith("bull:swallowing"))
    assert "job 3 failed and was not retried" in notes
    assert "1 of the last 2 completed jobs returned a value that looks like an error (2)" in notes
    assert get_queue_findings(scene.found, "swallowing") == []


@pytest.mark.slow
def test_both_exporters_find_the_stuck_parent_and_the_dead_scheduler(scene):
    assert scene.metrics == {
        "stuck": ["stuck bull:flow"],
        "parents": ["flow"],
        "dead": ["dead bull:scheduler"],
        "schedulers": ["scheduler"],
    }


@pytest.mark.slow
@pytest.mark.parametrize("queue", INCIDENTS)
def test_after_the_advice_each_job_completes_once(scene, queue, tmp_path):
    assert is_diagnosed(scene.found, queue), (
        get_queue_findings(scene.found, queue),
        scene.found.notes,
    )
    (finding,) = get_queue_findings(scene.found, queue)
    if queue not in COMMAND_FIRST_QUEUES:
        scene.tell(queue)
    run_advised_commands(
        advised_commands(finding.do)[0] if finding.id in CHOICES else finding.do, tmp_path
    )
    if queue in COMMAND_FIRST_QUEUES:
        scene.tell(queue)
    await_each_job_once(scene, queue)
