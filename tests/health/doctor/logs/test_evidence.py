"""Tests for whether a logged error is resolved, its cause, and client-specific advice."""

from datetime import UTC, datetime

import pytest

from sturdis.health.doctor.logs import findings
from sturdis.health.doctor.logs.confirm import CurrentServerState
from sturdis.health.doctor.logs.scan import scan_logs
from sturdis.model.commands import DEFAULT_COMMANDS
from tests.support.answers import scan_log

pytestmark = pytest.mark.pure

NOW = 1772366400
DAY = 86_400
REFUSED = "Error: connect ECONNREFUSED 10.0.0.1:6379"
RESET = "Redis error: read ECONNRESET"
LOCK = "Error: Missing lock for job 1"
DONE = "job 7 completed"


def make_log_line(seconds: int, message: str, process: str = "worker") -> str:
    return f"{process} | {datetime.fromtimestamp(NOW - seconds, UTC).isoformat()} {message}\n"


def make_server(uptime: int = 9 * DAY, info=None, **state) -> CurrentServerState:
    return CurrentServerState(
        {"uptime_in_seconds": str(uptime), **(info or {})}, DEFAULT_COMMANDS, NOW, **state
    )


def get_findings(log: str, target: CurrentServerState | None = None):
    return findings.diagnose_logs("log", scan_log([log.encode()]), target, NOW).found


OLD = make_log_line(DAY, REFUSED)
WORKING = make_server(worker_ages=(100,))
OVER = {
    "job completed": (OLD + make_log_line(9, DONE), None),
    "no times": (f"{REFUSED}\n{DONE}", None),
    "reconnected": (
        make_log_line(9, REFUSED) + make_log_line(8, "Recovered Redis connection"),
        None,
    ),
    "new workers": (OLD, WORKING),
    "no zone": (OLD.replace("+00:00", ""), WORKING),
    "time of the next line": (f"worker | {REFUSED}\n" + make_log_line(DAY, "tick"), WORKING),
    "restart": (make_log_line(9, REFUSED), make_server(8, worker_ages=(7,))),
    "sporadic, long ago": (make_log_line(DAY, LOCK) + make_log_line(9, DONE), None),
}
NOT_OVER = {
    "only old": (OLD, None),
    "no workers": (OLD + make_log_line(9, "tick"), make_server(worker_ages=())),
    "older workers": (OLD, make_server(worker_ages=(2 * DAY,))),
    "some workers missing": (OLD, make_server(worker_ages=(9,), has_stopped_workers=True)),
    "no times": (REFUSED, WORKING),
    "zone could explain it": (make_log_line(7200, REFUSED).replace("+00:00", ""), WORKING),
    "other process works": (OLD + make_log_line(9, DONE, "mail"), None),
    "other process fails": (
        make_log_line(5, REFUSED, "api") + OLD + make_log_line(9, DONE),
        WORKING,
    ),
    "between jobs": (
        make_log_line(9, REFUSED)
        + make_log_line(8, DONE)
        + make_log_line(7, REFUSED)
        + make_log_line(6, DONE),
        WORKING,
    ),
    "daily": (
        make_log_line(2 * DAY, LOCK) + make_log_line(DAY, LOCK) + make_log_line(9, DONE),
        WORKING,
    ),
    "not connected": (OLD + make_log_line(9, "not connected to Redis"), None),
    "producer's call": (
        make_log_line(DAY, "Custom Id cannot be integers") + make_log_line(9, DONE),
        WORKING,
    ),
}


@pytest.mark.parametrize("case", OVER)
def test_error_is_resolved_if_log_shows_recovery(case):
    (finding,) = get_findings(*OVER[case])
    assert finding.is_over is True
    assert finding.is_active_problem is False


@pytest.mark.parametrize("case", NOT_OVER)
def test_error_stays_active_without_evidence_of_recovery(case):
    (finding,) = get_findings(*NOT_OVER[case])
    assert finding.is_active_problem


def test_resolved_error_ranks_last_and_is_not_used_as_cause():
    log = (
        OLD
        + make_log_line(99, DONE)
        + make_log_line(9, "11 listeners added to [Queue]")
        + make_log_line(5, LOCK)
    )
    assert [finding.id for finding in get_findings(log)] == [
        "logs.lock_lost",
        "logs.listeners",
        "logs.refused",
    ]
    assert not get_findings(log)[0].caused_by


@pytest.mark.parametrize(("name", "is_over"), [("api-out.log", True), ("mail-out.log", False)])
def test_only_logs_of_same_process_resolve_an_error(name, is_over):
    logs = [(name, [make_log_line(9, DONE).encode()]), ("api-error.log", [OLD.encode()])]
    assert findings.diagnose_logs("logs", scan_logs(logs)).found[0].is_over == is_over


@pytest.mark.parametrize(
    ("error", "target", "listed", "left_out"),
    [
        (REFUSED, make_server(), "port is wrong", "down"),
        (REFUSED, make_server(3), "restarted", "port"),
        (RESET, make_server(), "NAT", "TLS"),
        (RESET, make_server(settings={"timeout": "60"}), "config set timeout 0", "NAT"),
        (RESET, make_server(has_tls=True, worker_ages=()), "rediss://", "idle"),
        (LOCK, make_server(info={"evicted_keys": "0"}), "event loop", "evict"),
        (LOCK, make_server(info={"evicted_keys": "9"}), "noeviction", "event loop"),
        (
            "ERR unknown command 'eval'",
            make_server(info={"redis_version": "7.2.0"}),
            "renamed",
            "old",
        ),
        ("Expecting data, but didn't receive any in 30000ms", None, "did not respond", "30s"),
    ],
)
def test_evidence_selects_cause_and_advice(error, target, listed, left_out):
    (finding,) = get_findings(make_log_line(5, error), target)
    assert listed in finding.why + finding.do
    assert left_out not in finding.why + finding.do


@pytest.mark.parametrize(
    ("package", "option"),
    [
        ("ioredis", "keepAlive"),
        ("@redis/client", "pingInterval"),
        ("@valkey/valkey-glide", "useTLS"),
        ("bull", "redis: { tls"),
    ],
)
def test_advice_uses_option_names_of_client_library(package, option):
    (finding,) = get_findings(f"{RESET}\n    at x (/app/node_modules/{package}/a.js:1:1)")
    assert option in finding.do


def test_n8n_advice_uses_environment_variables_instead_of_code():
    (finding,) = get_findings(
        "Problem with execution 8: job stalled more than maxStalledCount. Aborting."
    )
    assert "QUEUE_WORKER_LOCK_DURATION" in finding.do
    assert "maxStalledCount" not in finding.do


def test_listeners_of_awaited_bull_jobs_are_harmless():
    assert not get_findings(make_log_line(9, "11 global:failed listeners added to [Queue]"))


@pytest.mark.parametrize(("uptime", "is_possible"), [(60, True), (2 * DAY, False)])
def test_eviction_is_ruled_out_only_for_errors_since_the_last_restart(uptime, is_possible):
    server = make_server(uptime, {"evicted_keys": "0", "maxmemory_policy": "noeviction"})

    (finding,) = get_findings(make_log_line(DAY, "Missing key for job 1. moveToFinished"), server)

    assert any("evicted" in cause.text for cause in finding.explanation.causes) == is_possible


@pytest.mark.parametrize("earlier_errors", [1, 400])
@pytest.mark.parametrize("has_recovered", [True, False])
def test_error_is_over_only_if_every_process_recovered(earlier_errors, has_recovered):
    def make_process_log(name: str, errors: int, *, recovers: bool) -> str:
        process = f"shop-mail-worker-{name}"
        completion = make_log_line(9, DONE, process) if recovers else ""
        return errors * make_log_line(20, REFUSED, process) + completion

    (finding,) = get_findings(
        make_process_log("a", earlier_errors, recovers=True)
        + make_process_log("b", 5, recovers=has_recovered)
        + make_process_log("c", 5, recovers=True)
    )
    assert finding.is_over == has_recovered


def test_error_that_returns_in_one_process_stays_current():
    (finding,) = get_findings(
        400 * make_log_line(30, REFUSED, "first")
        + make_log_line(20, DONE, "first")
        + make_log_line(10, REFUSED, "first")
        + 2 * make_log_line(30, REFUSED, "second")
        + make_log_line(20, DONE, "second")
    )
    assert not finding.is_over
