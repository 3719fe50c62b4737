"""Drills with one seed: short, and the same each time.

CI runs one of each family. THOROUGH=1 runs every drill on a Redis and on a Valkey, and
`make drill-record ARGS=--others` runs every drill on every server.
"""

import contextlib
import json
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml
from bench.durability import batches

from sturdis.drill import scenario_files
from tests import matrix, tiers
from tests.matrix import Row
from tests.support.running import sturdis
from tests.support.servers import wait_until

SEEDS = range(60, 65)
ROUNDS = 1

MOST_ADDS = 25.0
"""A second: half of the usual load, whose clients take most of the time that a drill computes."""

ELSEWHERE = ("torn-multi", "kill-9")
"""Run by test_torn_multi.py and test_kill9.py, on every server."""

NO_OTHER_SERVER = (
    ("server-downgrade", "redis-7.0"),
    ("server-upgrade", "redis-8.0"),
    ("server-upgrade", "valkey-9.1"),
)
"""No server of the matrix is older, or reads what these write."""

ENDS_WITHIN = 300
"""Seconds for one drill, which takes 5 where nothing else runs."""

EXIT_STATUS = {"pass": 0, "fail": 1, "unknown": 3}

DRILLS = [
    scenario.name for scenario in batches.list_local_scenarios() if scenario.name not in ELSEWHERE
]

IN_CI = ("bit-flip", "disk-full", "failover", "partition", "power-cut", "spotahome-297")


def select_rows(drill: str) -> Sequence[Row]:
    """Return the servers that a drill runs on: every other one that it can run on."""
    able = [row for row in matrix.ROWS if (drill, str(row)) not in NO_OTHER_SERVER]
    return able[DRILLS.index(drill) % 2 :: 2]


def run(drill: str, row: Row, home: Path) -> Mapping[str, Any]:
    """Run a drill on a server, and again with the next seed while its verdict is unknown.

    On a busy machine an fsync is over before the kill comes, or a client reads a reply so late that
    nobody can tell which server gave it.
    """
    for seed in SEEDS:
        result = run_once(drill, row, home / str(seed), seed)
        if result["verdict"] != "unknown":
            break
    return result


def run_once(drill: str, row: Row, state: Path, seed: int) -> Mapping[str, Any]:
    """Run a drill by the command line; two drills of one user would wait for each other."""
    options = ["--server", row.server, "--seed", str(seed), "--rounds", str(ROUNDS), "--json"]
    if has_node_load(drill, row) and not tiers.lacks("node"):
        options += ["--modules", str(tiers.ROOT / "examples/bullmq")]
    environ = os.environ | {"XDG_STATE_HOME": str(state)}
    # Where it stands, a drill finds no Node BullMQ that it was not told of.
    state.mkdir(parents=True)
    ended = sturdis(
        "drill",
        "run",
        write_lighter_drill(drill, state),
        *options,
        env=environ,
        cwd=state,
        timeout=ENDS_WITHIN,
    )
    try:
        (result,) = json.loads(ended.stdout)["runs"]
    except (KeyError, ValueError):
        pytest.fail(f"{ended.returncode}\n{ended.stdout}\n{ended.stderr}")
    assert ended.returncode == EXIT_STATUS[result["verdict"]], ended.stderr
    return dict(result)


def write_lighter_drill(drill: str, folder: Path) -> str:
    """Write the drill's file with fewer adds a second; return its path."""
    written = yaml.safe_load((scenario_files.SCENARIOS_DIR / f"{drill}.yaml").read_text())
    load = written.setdefault("load", {})
    if load is not None:  # the fault makes its own
        load["rate"] = min(load.get("rate", MOST_ADDS), MOST_ADDS)
        # Python's worker asks for as many jobs whenever it has one: enough for this rate.
        load.setdefault("jobs_at_once", 2)
    file = folder / f"{drill}.yaml"
    file.write_text(yaml.safe_dump(written))
    return str(file)


def has_node_load(drill: str, row: Row) -> bool:
    """Return whether Node's BullMQ makes load beside Python's: on one server of each drill."""
    return (DRILLS.index(drill) // 2 + matrix.ROWS.index(row) // 2) % 2 == 0


def has_process_in(folder: Path) -> bool:
    """Return whether a process works in a folder or below, as every server does in its own."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "cwd").readlink().is_relative_to(folder):
                return True
    return False


def test_ci_drills_are_distributed_across_servers():
    cases = Counter(row for drill in DRILLS for row in select_rows(drill))
    assert {*cases} == {*matrix.ROWS}
    assert min(cases.values()) >= 10
    assert all(map(select_rows, DRILLS))
    assert {*IN_CI} <= {*DRILLS}


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.timeout(len(SEEDS) * ENDS_WITHIN + 60)
@pytest.mark.parametrize(
    ("drill", "row"),
    [
        pytest.param(
            drill,
            row,
            id=f"{drill}-{row}",
            marks=[pytest.mark.tier(row.tier), pytest.mark.xdist_group(f"{drill} {row}")]
            + ([] if drill in IN_CI else [pytest.mark.thorough]),
        )
        for drill in DRILLS
        for row in select_rows(drill)
    ],
)
def test_each_fault_stays_within_its_allowed_loss(drill, row, tmp_path, report_metrics):
    result = run(drill, row, tmp_path)
    if not tiers.lacks("proc"):
        wait_until(lambda: not has_process_in(tmp_path), "all that the drill started has ended")
    why = [f"{reason['verdict']}: {reason['what']}" for reason in result["reasons"]]
    report_metrics([f"seed {result['seed']}: {reason}" for reason in why[:2]])
    if result["verdict"] == "unknown" and not tiers.REQUIRED:
        pytest.skip(why[0])
    assert result["verdict"] == "pass", "\n".join(why)
