"""Loads of both languages on the same queues, and what they write of every job."""

import subprocess
from collections import Counter

import msgspec
import pytest

from sturdis.drill.events import (
    AddAcknowledged,
    AddAttempted,
    AddOutcomeUnknown,
    AddRejected,
    JobProcessed,
    PlannedJobFailure,
)
from sturdis.drill.ledger import JobOutcome, UnacknowledgedCounts
from sturdis.drill.load import final_scan
from sturdis.drill.load import log as load_log
from sturdis.drill.load import plan as loads
from sturdis.drill.load import process as load_process
from sturdis.drill.load.plan import JobKind
from sturdis.drill.load.process import LoadProcess
from sturdis.errors import DrillError
from sturdis.model.address import Address, Tls
from tests import slow_disk
from tests.support.loads import (
    NODE,
    PYTHON,
    QUEUES,
    account,
    count_events,
    drain,
    get_load_command,
    load,
    plan,
    wait_for_events,
)
from tests.support.processes import command_line
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, Server, start_server
from tests.support.socket_paths import socket_path
from tests.support.tls_servers import Authority, start_tls_server

pytestmark = pytest.mark.tier("embedded")

SLOW_FSYNC = 200
"""Milliseconds."""

languages = pytest.mark.parametrize("language", [PYTHON, NODE])
pairs = pytest.mark.parametrize(
    ("producer", "worker"),
    [
        pytest.param("python", "python", marks=pytest.mark.thorough),
        pytest.param("python", "node", marks=pytest.mark.tier("node")),
        pytest.param("node", "python", marks=pytest.mark.tier("node")),
        pytest.param("node", "node", marks=[pytest.mark.tier("node"), pytest.mark.thorough]),
    ],
)


@pytest.mark.slow
def test_imports_nothing_from_the_current_directory(tmp_path):
    for name in ("msgspec", "redis", "sturdis", "uuid"):
        (tmp_path / f"{name}.py").write_text("open('ran', 'w').close()")
    ended = subprocess.run(load_process.PYTHON_LOAD_COMMAND, cwd=tmp_path, input=b"", check=False)
    assert ended.returncode
    assert not (tmp_path / "ran").exists()


@pytest.fixture
def server(tmp_path):
    with start_server(tmp_path / "data") as server:
        yield server


@pytest.fixture
def address(server):
    return Address(LOOPBACK, server.port)


@pytest.mark.slow
@pairs
def test_each_language_processes_jobs_of_the_other(producer, worker, server, address, tmp_path):
    log = tmp_path / "log"
    with (
        load(server, log, producer, writer="adds", workers=0, rate=200.0) as adds,
        load(server, log, worker, writer="works", rate=0.0) as works,
    ):
        wait_for_events(log, JobProcessed, 100)
        adds.stop_adding()
        adds.wait_until_added(WAIT_TIMEOUT_SECONDS)
        drain(address)
        adds.end()
        works.end()
    intents = [event for event in load_log.read_events(log) if isinstance(event, AddAttempted)]
    assert {event.kind for event in intents} == {*(kind.value for kind in JobKind), "child"}
    accounting = account(address, log)
    assert accounting.outcome_counts == {JobOutcome.PROCESSED: len(intents)}
    assert accounting.unpromised == UnacknowledgedCounts(0, 0, 0, 0)
    assert accounting.duplicates == {}
    assert accounting.done_twice == 0
    assert accounting.parents_early == ()
    assert accounting.delayed_early == ()
    assert accounting.strangers == ()


@pytest.mark.slow
@languages
def test_seed_determines_the_added_jobs(language, server, tmp_path):
    log = tmp_path / "log"
    with load(server, log, language, rate=200.0, workers=0, seed=7) as adds:
        wait_for_events(log, AddAcknowledged, 100)
        adds.stop_adding()
        adds.wait_until_added(WAIT_TIMEOUT_SECONDS)
        adds.end()
    workload = plan(server, log, language, rate=200.0, workers=0, seed=7)
    intents = [event for event in load_log.read_events(log) if isinstance(event, AddAttempted)]
    firsts = [event for event in intents if not event.parent]
    children = Counter(event.parent for event in intents if event.parent)
    orders = [loads.generate_job(workload, number) for number in range(len(firsts))]
    assert Counter((job.kind, job.queue, job.delay) for job in firsts) == Counter(
        (job.kind.value, job.queue, job.delay) for job in orders
    )
    flows = {event.uuid for event in firsts if event.kind == JobKind.FLOW.value}
    assert children == dict.fromkeys(flows, loads.CHILDREN_PER_FLOW)


@pytest.mark.slow
@languages
def test_planned_retries_are_not_duplicates(language, server, address, tmp_path):
    log = tmp_path / "log"
    with load(server, log, language, mix=(JobKind.RETRIED,), rate=100.0) as adds:
        wait_for_events(log, JobProcessed, 20)
        adds.stop_adding()
        adds.wait_until_added(WAIT_TIMEOUT_SECONDS)
        drain(address)
        adds.end()
    accounting = account(address, log)
    workload = plan(server, log, language, mix=(JobKind.RETRIED,))
    orders = [loads.generate_job(workload, number) for number in range(accounting.asked)]
    assert count_events(log, PlannedJobFailure) == sum(job.failures for job in orders)
    assert accounting.outcome_counts == {JobOutcome.PROCESSED: accounting.asked}
    assert accounting.duplicates == {}


@pytest.mark.slow
@languages
def test_add_rejected_with_oom_stores_nothing(language, server, address, tmp_path):
    log = tmp_path / "log"
    server.call("CONFIG", "SET", "maxmemory", "1")
    with load(server, log, language, mix=(JobKind.PLAIN,), workers=0) as adds:
        wait_for_events(log, AddRejected, 20)
        adds.stop_adding()
        adds.wait_until_added(WAIT_TIMEOUT_SECONDS)
        adds.end()
    rejections = [event for event in load_log.read_events(log) if isinstance(event, AddRejected)]
    assert all(event.reason.startswith("OOM command not allowed") for event in rejections)
    accounting = account(address, log)
    assert accounting.unpromised == UnacknowledgedCounts(0, 0, accounting.asked, 0)


@pytest.mark.slow
@languages
def test_unanswered_adds_are_in_doubt(language, server, tmp_path):
    log = tmp_path / "log"
    with load(server, log, language, mix=(JobKind.PLAIN,), workers=0, settle=100) as adds:
        wait_for_events(log, AddAcknowledged, 5)
        server.kill()
        intents = count_events(log, AddAttempted)  # answers to some of these may still be read
        wait_for_events(log, AddAttempted, intents + 10)
        adds.stop_adding()
        adds.wait_until_added(WAIT_TIMEOUT_SECONDS)
        adds.end()
    doubts = [event for event in load_log.read_events(log) if isinstance(event, AddOutcomeUnknown)]
    assert len(doubts) == count_events(log, AddAttempted) - count_events(log, AddAcknowledged) >= 9
    assert {event.reason for event in doubts} == {"never settled"}


@pytest.mark.slow
@languages
def test_killed_load_has_logged_every_add_and_completion(language, server, address, tmp_path):
    log = tmp_path / "log"
    with load(server, log, language, rate=500.0, adds_at_once=200) as killed:
        wait_for_events(log, JobProcessed, 50)
        killed.kill()
    accounting = account(address, log)
    assert accounting.strangers == ()
    assert (
        accounting.outcome_counts[JobOutcome.UNLOGGED]
        == accounting.outcome_counts[JobOutcome.LOST]
        == 0
    )
    assert accounting.outcome_counts[JobOutcome.PROCESSED] >= 50


@pytest.mark.slow
@pytest.mark.tier("compiler")
@languages
def test_log_is_synced_before_each_add_and_completion(language, server, address, tmp_path):
    log = tmp_path / "log"
    slow = slow_disk.library(tmp_path, "fsync", SLOW_FSYNC)
    command = ("env", f"LD_PRELOAD={slow}", *get_load_command(language))
    workload = plan(server, log, language, mix=(JobKind.PLAIN,), rate=20.0)
    with LoadProcess(command, workload) as slowly:
        wait_for_events(log, JobProcessed, 10)
        slowly.stop_adding()
        slowly.wait_until_added(WAIT_TIMEOUT_SECONDS)
        drain(address)
        slowly.end()
    logged_events = load_log.read_events(log)
    begun = {event.uuid: event.at for event in logged_events if isinstance(event, AddAttempted)}
    finish_times = {
        event.uuid: event.at for event in logged_events if isinstance(event, JobProcessed)
    }
    for job in final_scan.scan_jobs(address, "bull", QUEUES).jobs:
        added, finished = times_in_redis(server, job.job_id, job.uuid)
        assert added - begun[job.uuid] >= SLOW_FSYNC
        assert finished - finish_times[job.uuid] >= SLOW_FSYNC


def times_in_redis(server: Server, job_id: str, uuid: str) -> tuple[int, int]:
    """Give when the client made the job and when it was finished, of the queue that has it."""
    for queue in QUEUES:
        fields = ("data", "timestamp", "finishedOn")
        values = server.call("HMGET", f"bull:{queue}:{job_id}", *fields)
        assert isinstance(values, tuple)
        data, added, finished = values
        if isinstance(data, bytes) and uuid.encode() in data:
            assert isinstance(added, bytes)
            assert isinstance(finished, bytes)
            return int(added), int(finished)
    raise AssertionError(f"no job {job_id} with {uuid}")


@pytest.mark.slow
@languages
def test_load_exits_when_its_parent_dies(language, server, tmp_path):
    with load(server, tmp_path / "log", language) as adds:
        adds.end()  # closes its input, as the end of the other process does
    assert adds.status == 0


@pytest.mark.slow
@languages
@pytest.mark.tier("redis-server")
def test_load_reaches_a_server_over_tls(language, tmp_path):
    log = tmp_path / "log"
    authority = Authority(tmp_path / "ca")
    files = authority.certificate("server", LOOPBACK)
    with start_tls_server(tmp_path / "data", authority, files, clients="yes") as server:
        client_tls = Tls(authority.ca, *authority.certificate("client", "client"))
        with load(Address(LOOPBACK, server.port, tls=client_tls), log, language):
            wait_for_events(log, JobProcessed, 5)


@pytest.mark.slow
@languages
def test_load_reaches_a_server_at_a_socket(language, tmp_path):
    log = tmp_path / "log"
    with (
        socket_path("socket") as socket,
        start_server(tmp_path / "data", "--unixsocket", str(socket)),
        load(Address("", path=str(socket)), log, language),
    ):
        wait_for_events(log, JobProcessed, 5)


@pytest.mark.slow
@languages
def test_password_stays_out_of_logs_and_arguments(language, server, tmp_path):
    log = tmp_path / "log"
    word = "not-to-be-seen"
    server.call("CONFIG", "SET", "requirepass", word)
    address = Address(LOOPBACK, server.port, password=word)
    with load(address, log, language) as adds:
        wait_for_events(log, JobProcessed, 5)
        assert word not in command_line(adds.pid)
        adds.stop_adding()
        adds.wait_until_added(WAIT_TIMEOUT_SECONDS)
        adds.end()
    assert all(word not in path.read_text() for path in log.iterdir())


@pytest.mark.slow
@languages
def test_load_that_cannot_write_its_log_says_why(language, server, tmp_path):
    log = tmp_path / "log"
    log.mkdir()
    (log / f"{language}{load_log.EVENT_LOG_SUFFIX}").touch()
    with pytest.raises(DrillError) as failed, load(server, log, language):
        pass
    assert failed.value.code == "drill.load_failed"
    assert "exist" in failed.value.why.lower()


def test_missing_bullmq_gets_an_install_hint(tmp_path):
    with pytest.raises(DrillError) as failed:
        load_process.build_node_command(tmp_path)
    assert failed.value.code == "drill.load_failed"
    assert "npm install bullmq" in failed.value.do


@pytest.mark.slow
@pytest.mark.parametrize("language", [PYTHON, NODE])
def test_end_command_stops_the_load_like_eof(language, server, tmp_path):
    workload = msgspec.json.encode(plan(server, tmp_path, language)) + b"\n"
    with subprocess.Popen(
        get_load_command(language), stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdin
        assert process.stdout
        process.stdin.write(workload + b"stop adding\n" + loads.END_COMMAND)
        process.stdin.flush()
        assert process.stdout.read() == b"ready\nadded\n"
        assert process.wait() == 0
