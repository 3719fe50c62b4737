"""kill -9 of the server under load, again and again: what was acknowledged is there."""

import shutil
from pathlib import Path

import pytest
from msgspec import structs

from sturdis.drill import ledger, scenario_files
from sturdis.drill.events import AddAcknowledged, JobProcessed, ServerKilled
from sturdis.drill.ledger import DuplicateCause, JobOutcome
from sturdis.drill.load import log
from sturdis.drill.load.plan import JobKind
from sturdis.drill.report import DrillOptions
from sturdis.drill.scenario import Scenario
from sturdis.drill.verdict import DrillOutcome
from sturdis.errors import DrillError
from sturdis.model.report import Verdict
from tests import slow_disk, tiers
from tests.support.drill_runs import format_outcome, run_drill
from tests.support.running import SERVERS, run_local_server, write_executable
from tests.support.servers import LOOPBACK, start_server

LEAST_LOAD = 1.2
"""Seconds that an `up` serves before it is killed again: it forgets earlier ends after 1 s."""

RATE = 25.0
"""Adds a second; what is loaded at each start grows with it, and the wait before the next kill."""

ROUNDS = tuple(
    pytest.param(*row.values, rounds, id=f"{row.id}-{rounds}-rounds", marks=row.marks)
    for row, rounds in zip(SERVERS, (4, 2, 2, 4), strict=True)
)
"""More on the oldest and the newest server; the drill record has a thousand of each."""


def find_node_modules() -> str | None:
    """Where the Node BullMQ is; None where it is missing: Python then makes all of the load."""
    return None if tiers.lacks("node") else str(tiers.ROOT / "examples/bullmq")


def make_kill_scenario(**load) -> Scenario:
    shipped = scenario_files.load_scenario("kill-9")
    assert shipped.load
    changed = {"rate": RATE, "lock_duration": 2000, "stalled_interval": 1000, **load}
    return structs.replace(
        shipped,
        load=structs.replace(shipped.load, **changed),
        under_load=(LEAST_LOAD, 1.8),
    )


def run_kill_drill(url: str, rounds: int, folder: Path | None = None, **load) -> DrillOutcome:
    """Kill the server of an `up` so often under load."""
    choices = DrillOptions(target=url, modules=find_node_modules())
    return run_drill(make_kill_scenario(**load), choices, seed=9, rounds=rounds, folder=folder)


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize(("server", "rounds"), ROUNDS)
@pytest.mark.in_turns
def test_kills_under_load_lose_no_acknowledged_job(server, rounds, tmp_path, report_metrics):
    with run_local_server("--server", server, "--drills", "--data", str(tmp_path / "data")) as up:
        outcome = run_kill_drill(up.url, rounds, tmp_path / "log")
    report_metrics(format_outcome(outcome))
    account = outcome.account
    assert outcome.verdict is Verdict.PASS, format_outcome(outcome)
    assert account
    assert len({fault.pid for fault in account.faults}) == rounds
    seen = [fault for fault in account.faults if fault.fsync_pending is not None]
    assert len(seen) > rounds / 2  # a machine with much else to do may answer too late
    assert account.outcome_counts[JobOutcome.PROCESSED] > rounds * LEAST_LOAD * RATE / 2


SLOW_FSYNC = 700
"""Milliseconds. Of six kills some meet an fsync, and a busy machine has 300 ms until the window of
2 s is over."""


@pytest.mark.slow
@pytest.mark.tier("redis-server")
@pytest.mark.tier("compiler")
def test_kill_on_slow_disk_loses_at_most_the_window(tmp_path, report_metrics):
    redis = shutil.which("redis-server")
    assert redis is not None
    slow = slow_disk.library(tmp_path, "fdatasync", SLOW_FSYNC)
    server = write_executable(tmp_path / "slow-server", f'LD_PRELOAD="{slow}" exec "{redis}" "$@"')
    with run_local_server("--server", server, "--drills", "--data", str(tmp_path / "data")) as up:
        # A job that is retried can be lost after its start. If a stalled worker logs that start
        # late, the ledger can only guess the kill, and so the age of the loss.
        mix = tuple(kind for kind in JobKind if kind is not JobKind.RETRIED)
        outcome = run_kill_drill(up.url, 6, tmp_path / "log", rate=50.0, mix=mix)
    report_metrics(format_outcome(outcome))
    # An fsync may begin between the last look at them and the kill, and a busy machine may stop the
    # server for a while; both are unknown.
    assert outcome.verdict is not Verdict.FAIL, format_outcome(outcome)
    assert outcome.account
    lost = ledger.find_lost_jobs(outcome.account)
    assert any(loss.kill and loss.kill.fsync_pending for loss in lost)
    assert max(loss.buffered_ms for loss in lost) <= outcome.timing.loss_window_ms == 2000
    assert outcome.account.duplicates[DuplicateCause.REPLAY] > 0


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_kill_without_aof_loses_jobs_and_the_ledger_lists_them(tmp_path, report_metrics):
    data = str(tmp_path / "data")
    with run_local_server("--server", "embedded", "--drills", "--data", data) as up:
        up.cli("config", "set", "appendonly", "no")
        outcome = run_kill_drill(up.url, 1, tmp_path / "log")
    report_metrics(format_outcome(outcome))
    assert outcome.account
    lost = outcome.account.filter_by_outcome(JobOutcome.LOST)
    assert outcome.verdict is Verdict.FAIL
    # a client on a busy machine may read its reply when the next server serves: a reason of its own
    reported_counts = [int(reason.split()[0]) for reason in outcome.reasons if " lost " in reason]
    assert sum(reported_counts) == len(lost)
    logged_events = log.read_events(tmp_path / "log")
    (kill,) = (event.at for event in logged_events if isinstance(event, ServerKilled))
    promised = {
        event.uuid
        for event in logged_events
        if isinstance(event, AddAcknowledged) and event.at < kill
    }
    done_ids = {event.uuid for event in logged_events if isinstance(event, JobProcessed)}
    names = {loss.uuid for loss in lost}
    assert set() < promised - done_ids <= names
    assert not names & done_ids


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_second_drill_counts_only_its_own_jobs(tmp_path):
    data = str(tmp_path / "data")
    with run_local_server("--server", "embedded", "--drills", "--data", data) as up:
        outcomes = [run_kill_drill(up.url, 1) for _time in range(2)]
    assert [outcome.verdict for outcome in outcomes] == [Verdict.PASS, Verdict.PASS]


@pytest.mark.tier("embedded")
def test_does_not_kill_local_server_without_drills_enabled(tmp_path):
    with run_local_server("--server", "embedded", "--data", str(tmp_path / "data")) as up:
        with pytest.raises(DrillError) as exc_info:
            run_kill_drill(up.url, 1)
        assert up.cli("ping").strip() == "PONG"
    assert exc_info.value.code == "drill.not_marked"


@pytest.mark.tier("embedded")
def test_does_not_kill_server_that_sturdis_did_not_start(tmp_path):
    with start_server(tmp_path / "data") as server:
        with pytest.raises(DrillError) as exc_info:
            run_kill_drill(f"redis://{LOOPBACK}:{server.port}", 1)
        assert server.call("PING") == b"PONG"
    assert exc_info.value.code == "drill.not_ours"
