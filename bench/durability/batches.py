"""Run one batch of drill rounds and summarize the result."""

import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import cache
from pathlib import Path

import msgspec
from tests.support.drill_runs import run_drill

from bench.durability import plan
from bench.durability.plan import BatchRequest
from bench.durability.results import ROOT, Batch, Host
from sturdis.access.local import binaries
from sturdis.drill import ledger, scenario_files, verdict
from sturdis.drill.configurations import DEFAULT_CONFIGURATION
from sturdis.drill.ledger import LostJob
from sturdis.drill.report import DrillOptions
from sturdis.drill.scenario import Capability, Scenario
from sturdis.drill.verdict import DrillOutcome
from sturdis.model.report import Verdict

MAX_REASONS = 3
"""The maximum number of failure reasons recorded per batch."""


def get_server_name(wanted: BatchRequest) -> str:
    """Return the name of a batch's server, such as `redis 7.0.15`."""
    return str(binaries.inspect(wanted.row.server))


def key(wanted: BatchRequest) -> tuple[object, ...]:
    """Return the key that identifies a recorded batch."""
    guarded = wanted.configuration == DEFAULT_CONFIGURATION
    where = wanted.drill, get_server_name(wanted), wanted.configuration, guarded
    return *where, wanted.seed, wanted.rounds


def run(wanted: BatchRequest) -> Batch:
    """Run and summarize a batch, keeping its directory for debugging unless it passes.

    Raises:
        SturdisError: The drill could not be run at all.
    """
    folder = Path(tempfile.mkdtemp(prefix=f"sturdis-record-{wanted.drill}-{wanted.seed}-"))
    scenario = load_scenario(wanted)
    choices = DrillOptions(
        server=wanted.row.server,
        configuration=wanted.configuration,
        modules=str(ROOT / "examples/bullmq"),
    )
    began = time.monotonic()
    outcome = run_drill(scenario, choices, seed=wanted.seed, rounds=wanted.rounds, folder=folder)
    batch = summarize_run(wanted, scenario, outcome, time.monotonic() - began)
    if batch.verdict is Verdict.PASS:
        shutil.rmtree(folder)
    elif batch.configuration == DEFAULT_CONFIGURATION:
        sys.stdout.write(f"kept: {folder}\n")
    return batch


def load_scenario(wanted: BatchRequest) -> Scenario:
    """Return the scenario for a batch, with shorter rounds if requested."""
    scenario = scenario_files.load_scenario(wanted.drill)
    if not wanted.hurried or scenario.load is None:
        return scenario
    # A round that affects no jobs fails a short drill, but is only excluded from the count here.
    figures = {name: limit for name, limit in scenario.expect.figures.items() if name != "unmet"}
    return msgspec.structs.replace(
        scenario,
        under_load=plan.LOAD_SECONDS_RANGE,
        expect=msgspec.structs.replace(scenario.expect, figures=figures),
        load=msgspec.structs.replace(scenario.load, rate=plan.RATES[wanted.drill]),
    )


def should_record(wanted: BatchRequest, batch: Batch) -> bool:
    """Return whether a batch should be recorded.

    A batch whose workload never became ready is retried on the next run.
    """
    return not wanted.hurried or batch.verdict is not Verdict.UNKNOWN or batch.acknowledged > 0


def list_local_scenarios() -> list[Scenario]:
    """Return the drills that can run without a cluster."""
    in_cluster = {Capability.DELETE_POD, Capability.NODE}
    return [
        scenario
        for scenario in scenario_files.load_builtin_scenarios()
        if not in_cluster & {*scenario.needs}
    ]


def format_summary(batch: Batch) -> str:
    """Return a one-line summary of a finished batch."""
    what = f"{batch.drill} on {batch.server}, {batch.configuration}, seed {batch.seed}"
    cost = f"{batch.acknowledged} acknowledged, {batch.lost} LOST, {batch.excused} excused"
    why = "".join(f"; {reason}" for reason in batch.reasons)
    took = f"{batch.rounds} rounds in {batch.seconds:.0f}s"
    return f"{batch.verdict.value:<8}{what}: {cost}; {took}{why}"


def summarize_run(
    wanted: BatchRequest, scenario: Scenario, ended: DrillOutcome, seconds: float
) -> Batch:
    """Build a batch record from the outcome of a drill."""
    account = ended.account
    timing = ended.timing
    lost: list[LostJob] = []
    excused: list[LostJob] = []
    for loss in ledger.find_lost_jobs(account) if account else ():
        judged, _why = verdict.evaluate_loss(loss, timing)
        is_excused = judged is Verdict.PASS and verdict.is_loss_allowed(loss, scenario.expect.lost)
        (excused if is_excused else lost).append(loss)
    all_losses = [*lost, *excused]
    return Batch(
        drill=wanted.drill,
        server=get_server_name(wanted),
        seed=wanted.seed,
        rounds=wanted.rounds,
        verdict=ended.verdict,
        acknowledged=len(account.entries) if account else 0,
        lost=len(lost),
        rounds_lost=len(find_loss_rounds(lost)),
        excused=len(excused),
        rounds_excused=len(find_loss_rounds(excused)),
        configuration=wanted.configuration,
        guarded=wanted.configuration == DEFAULT_CONFIGURATION,
        oldest=max((job.age for job in all_losses), default=None),
        duplicates={cause.value: n for cause, n in account.duplicates.items()} if account else {},
        figures={name: ended.figures[name] for name in sorted(ended.figures)},
        reasons=ended.reasons[:MAX_REASONS] if ended.verdict is not Verdict.PASS else (),
        seconds=round(seconds, 1),
        commit=get_current_commit(),
        day=f"{datetime.now(UTC):%Y-%m-%d}",
        host=get_host_info(),
    )


def find_loss_rounds(losses: Sequence[LostJob]) -> set[int]:
    """Return the rounds that lost jobs, using 0 for losses without an associated fault."""
    faults = (job.destroyed or job.kill for job in losses)
    return {fault.round if fault else 0 for fault in faults}


def get_host_info() -> Host:
    """Describe this machine, and how busy it is."""
    load = round(os.getloadavg()[0], 1)
    return Host(os.cpu_count() or 1, platform.machine(), platform.release(), load)


@cache
def get_current_commit() -> str:
    """Return the current commit, with a `+` suffix if the working tree is dirty."""
    git = ["git", "-C", str(ROOT), "describe", "--always", "--dirty=+", "--abbrev=10"]
    try:
        result = subprocess.run(git, check=True, capture_output=True, text=True)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return result.stdout.strip()
