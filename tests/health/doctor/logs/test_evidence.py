"""Tests for whether a logged error is resolved, its cause, and client-specific advice."""

from datetime import UTC, datetime

import pytest

from sturdis.health.doctor.logs import findings
from sturdis.health.doctor.logs.confirm import ServerNow
from sturdis.health.doctor.logs.scan import scan, scan_all
from sturdis.model.commands import PLAIN

pytestmark = pytest.mark.pure

NOW, DAY = 1772366400, 86_400
REFUSED = "Error: connect ECONNREFUSED 10.0.0.1:6379"
RESET = "Redis error: read ECONNRESET"
LOCK = "Error: Missing lock for job 1"
DONE = "job 7 completed"


def ago(seconds: int, message: str, process: str = "worker") -> str:
    return f"{process} | {datetime.fromtimestamp(NOW - seconds, UTC).isoformat()} {message}\n"


def server(uptime: int = 9 * DAY, info=None, **state) -> ServerNow:
    return ServerNow({"uptime_in_seconds": str(uptime), **(info or {})}, PLAIN, NOW, **state)


def found(log: str, target: ServerNow | None = None):
    return findings.judge("log", scan([log.encode()]), target, NOW).found


OLD, WORKING = ago(DAY, REFUSED), server(worker_ages=(100,))
OVER = {
    "job completed": (OLD + ago(9, DONE), None),
    "no times": (f"{REFUSED}\n{DONE}", None),
    "reconnected": (ago(9, REFUSED) + ago(8, "Recovered Redis connection"), None),
    "new workers": (OLD, WORKING),
    "no zone": (OLD.replace("+00:00", ""), WORKING),
    "time of the next line": (f"worker | {REFUSED}\n" + ago(DAY, "tick"), WORKING),
    "restart": (ago(9, REFUSED), server(8, worker_ages=(7,))),
    "sporadic, long ago": (ago(DAY, LOCK) + ago(9, DONE), None),
}
NOT_OVER = {
    "only old": (OLD, None),
    "no workers": (OLD + ago(9, "tick"), server(worker_ages=())),
    "older workers": (OLD, server(worker_ages=(2 * DAY,))),
    "some workers missing": (OLD, server(worker_ages=(9,), has_stopped_workers=True)),
    "no times": (REFUSED, WORKING),
    "zone could explain it": (ago(7200, REFUSED).replace("+00:00", ""), WORKING),
    "other process works": (OLD + ago(9, DONE, "mail"), None),
    "other process fails": (ago(5, REFUSED, "api") + OLD + ago(9, DONE), WORKING),
    "between jobs": (ago(9, REFUSED) + ago(8, DONE) + ago(7, REFUSED) + ago(6, DONE), WORKING),
    "daily": (ago(2 * DAY, LOCK) + ago(DAY, LOCK) + ago(9, DONE), WORKING),
    "not connected": (OLD + ago(9, "not connected to Redis"), None),
    "producer's call": (ago(DAY, "Custom Id cannot be integers") + ago(9, DONE), WORKING),
}


@pytest.mark.parametrize("case", OVER)
def test_error_is_over_with_evidence(case):
    (finding,) = found(*OVER[case])
    assert (finding.is_over, finding.is_active_problem) == (True, False)


@pytest.mark.parametrize("case", NOT_OVER)
def test_error_stays_current_without_evidence(case):
    (finding,) = found(*NOT_OVER[case])
    assert finding.is_active_problem


def test_past_error_ranks_last_and_explains_nothing():
    log = OLD + ago(99, DONE) + ago(9, "11 listeners added to [Queue]") + ago(5, LOCK)
    assert [finding.id for finding in found(log)] == [
        "logs.lock_lost",
        "logs.listeners",
        "logs.refused",
    ]
    assert not found(log)[0].caused_by


@pytest.mark.parametrize(("name", "is_over"), [("api-out.log", True), ("mail-out.log", False)])
def test_only_files_of_the_same_process_end_an_error(name, is_over):
    logs = [(name, [ago(9, DONE).encode()]), ("api-error.log", [OLD.encode()])]
    assert findings.judge("logs", scan_all(logs)).found[0].is_over == is_over


@pytest.mark.parametrize(
    ("error", "target", "listed", "left_out"),
    [
        (REFUSED, server(), "port is wrong", "down"),
        (REFUSED, server(3), "restarted", "port"),
        (RESET, server(), "NAT", "TLS"),
        (RESET, server(settings={"timeout": "60"}), "config set timeout 0", "NAT"),
        (RESET, server(has_tls=True, worker_ages=()), "rediss://", "idle"),
        (LOCK, server(info={"evicted_keys": "0"}), "event loop", "evict"),
        (LOCK, server(info={"evicted_keys": "9"}), "noeviction", "event loop"),
        ("ERR unknown command 'eval'", server(info={"redis_version": "7.2.0"}), "renamed", "old"),
        ("Expecting data, but didn't receive any in 30000ms", None, "did not respond", "30s"),
    ],
)
def test_evidence_selects_cause_and_advice(error, target, listed, left_out):
    (finding,) = found(ago(5, error), target)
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
def test_code_changes_name_the_clients_options(package, option):
    (finding,) = found(f"{RESET}\n    at x (/app/node_modules/{package}/a.js:1:1)")
    assert option in finding.do


def test_n8n_gets_variables_and_no_code():
    (finding,) = found("Problem with execution 8: job stalled more than maxStalledCount. Aborting.")
    assert "QUEUE_WORKER_LOCK_DURATION" in finding.do
    assert "maxStalledCount" not in finding.do


def test_listeners_of_awaited_bull_jobs_are_harmless():
    assert not found(ago(9, "11 global:failed listeners added to [Queue]"))
