"""Crash loops and repeated unknown errors in logs."""

import random
from datetime import UTC, datetime

import pytest

from sturdis.health.doctor.logs import findings
from sturdis.health.doctor.logs.confirm import CurrentServerState
from sturdis.model.commands import DEFAULT_COMMANDS
from tests.support.answers import render_output, scan_log

pytestmark = pytest.mark.pure

START = "* oO0OoO0OoO0Oo Redis is starting oO0OoO0OoO0Oo"
SHUTDOWN = "* User requested shutdown..."
NOW = 1_790_000_000


def make_server_line(seconds, message, prefix=""):
    return f"{prefix}1:M {datetime.fromtimestamp(seconds, UTC):%d %b %Y %H:%M:%S}.000 {message}\n"


def diagnose_log(lines, server=None):
    return findings.diagnose_logs("log", scan_log(["".join(lines).encode()]), server)


def get_finding_ids(lines, server=None):
    return [finding.id for finding in diagnose_log(lines, server).found]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_only_three_close_starts_without_a_shutdown_are_a_loop(seed):
    rng = random.Random(seed)  # noqa: S311
    lines = [make_server_line(NOW, START)]
    time = NOW
    last_crash = NOW
    series = 0
    for _restart in range(rng.randrange(8)):
        time += rng.choice([5, 60, 900, 86_400])
        if rng.random() < 0.25:
            lines.append(make_server_line(time, SHUTDOWN))
        else:
            series = series + 1 if time - last_crash <= 3600 else 1
            last_crash = time
        lines.append(make_server_line(time, START))
    assert get_finding_ids(lines) == (["logs.server_restarts"] if series >= 3 else [])


def test_starts_of_different_servers_are_not_a_crash_loop():
    assert (
        get_finding_ids(make_server_line(NOW, START, f"redis-{number}  | ") for number in range(6))
        == []
    )


@pytest.mark.parametrize(("uptime", "is_over"), [(20, False), (7200, True)])
def test_crash_loop_is_resolved_once_server_stays_up(uptime, is_over):
    local_time = NOW - uptime + 19_800
    lines = [make_server_line(local_time - 30 * age, START) for age in range(5, -1, -1)]
    result = diagnose_log(
        lines, CurrentServerState({"uptime_in_seconds": str(uptime)}, DEFAULT_COMMANDS, NOW)
    )
    assert [finding.is_over for finding in result.found] == [is_over]
    assert [moment.at for moment in result.timeline] == [NOW - uptime - 120, NOW - uptime]


@pytest.mark.parametrize(
    ("line", "is_crash"),
    [
        ("Node.js v22.1.0", True),
        ("worker-1  | Node.js v22.1.0", True),
        ("worker-1 exited with code 137", True),
        ("worker-1 exited with code 0", False),
        ("redis-1 exited with code 1", False),
        ("ffmpeg exited with code 1", False),
        ("running on Node.js v22.1.0", False),
    ],
)
def test_detects_process_crash_loop(line, is_crash):
    assert get_finding_ids([f"{line}\n"] * 3) == (["logs.process_restarts"] if is_crash else [])
    assert get_finding_ids([f"{line}\n"] * 2) == []


@pytest.mark.parametrize("times", [1, 5])
def test_unknown_error_of_the_server_is_quoted_if_it_repeats(times):
    message = "Error condition on socket for SYNC: No route to host"
    result = diagnose_log([make_server_line(NOW, f"# {message}")] * times)
    assert (message in render_output(result)) == (times > 1)


@pytest.mark.parametrize(
    ("worker_age", "last_completion", "is_over"),
    [(29, 1, True), (29, None, False), (29, 40, False), (500, 1, False)],
)
def test_failover_is_over_once_all_workers_run_on_the_master(worker_age, last_completion, is_over):
    time = datetime.fromtimestamp(NOW - 30, UTC).isoformat()
    line = f"{time} ReplyError: READONLY You can't write against a read only replica.\n"
    server = CurrentServerState(
        {"role": "master"},
        DEFAULT_COMMANDS,
        NOW,
        worker_ages=(worker_age,),
        last_completion=last_completion,
    )
    assert [finding.is_over for finding in diagnose_log([line], server).found] == [is_over]
