"""Finding known errors in a log: line formats, attribution to Redis, and masking."""

import json
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.health.doctor.logs import findings, text
from tests.support.answers import scan_log
from tests.support.running import extract_commands

pytestmark = pytest.mark.pure

READONLY = "ReplyError: READONLY You can't write against a read only replica."
RESET = "Error: read ECONNRESET\n    at TCP.onStreamRead (node:internal/stream_base_commons:217:20)"
AGGREGATE = """AggregateError [ECONNREFUSED]:
    at internalConnectMultiple (node:net:1139:18) {
  code: 'ECONNREFUSED',
  [errors]: [
    Error: connect ECONNREFUSED ::1:6379"""


def diagnose_log(log: str | bytes):
    return findings.diagnose_logs("log", scan_log([log.encode() if isinstance(log, str) else log]))


def get_finding_ids(log: str | bytes) -> list[str]:
    return [finding.id.removeprefix("logs.") for finding in diagnose_log(log).found]


@pytest.mark.parametrize(
    "log",
    [
        f"worker-1  | \x1b[31m{READONLY}\x1b[39m\r\n",
        f"[pod/worker-5d9/app] 2026-03-01T12:00:00.123456789Z stderr F {READONLY}\n",
        json.dumps(
            {"log": json.dumps({"err": {"message": READONLY, "stack": f"{READONLY}\n at"}})}
        ),
        json.dumps({"msg": "failed\n\x1b[1mYou can't\x1b[0m write against a read only replica."}),
        READONLY.replace("'", "\\u0027"),
        READONLY.replace("'", "&#39;"),
        "> `" + READONLY.replace("'", "\u2019") + "`",
        f"\ufffd[31m{READONLY.removeprefix('ReplyError: READONLY ')}\ufffd[39m",
        READONLY.encode("utf-16"),
        b"\xff\x00" + READONLY.encode(),
        pytest.param("x" * 200_000 + " " + READONLY, id="long line"),
    ],
)
def test_counts_an_error_once_in_any_format(log):
    (finding,) = diagnose_log(log).found
    assert finding.id == "logs.readonly"
    assert "once" in finding.seen


@pytest.mark.parametrize(
    ("log", "expected"),
    [
        ("Error: connect ECONNREFUSED ::1:6379", ["loopback"]),
        ("Error: connect ECONNREFUSED 172.18.0.2:6379.", ["refused"]),
        ('{"errno":-111,"code":"ECONNREFUSED","address":"127.0.0.1","port":6379}', ["loopback"]),
        (AGGREGATE, ["loopback"]),
        ("Error: getaddrinfo EAI_AGAIN immich_redis", ["unknown_host"]),
        ("Error: getaddrinfo ENOTFOUND red-abcdefghij0123456789", ["unknown_host"]),
        ("Error: getaddrinfo ENOTFOUND redis.railway.internal", ["ipv6"]),
        ("Error: getaddrinfo ENOTFOUND redis://cache:6379", ["url_as_host"]),
        ("Error: getaddrinfo ENOTFOUND redis:6379", ["url_as_host"]),
        ("Error -2 connecting to redis:6379. Name or service not known.", ["unknown_host"]),
        ("[ioredis] Unhandled error event: Error: connect ETIMEDOUT", ["unreachable"]),
        ("Can't handle RDB format version 12\nError reading the RDB base file", ["data_newer"]),
        ("Unable to connect to Redis", ["no_reason"]),
        ("Unable to connect to Redis: connect ECONNREFUSED 10.0.0.1:6379", ["refused"]),
        ("ReplyError: ERR Unknown subcommand 'SETINFO'. Try CLIENT HELP.", ["client_info"]),
        ("> Connection is closed.", ["closed"]),
        ("1:S * REPLICAOF 203.0.113.9:8886 enabled (user request from 'id=7')", []),
        (f"REPLICAOF a:1 enabled (user request\n{READONLY}", ["made_replica", "readonly"]),
        ("Failed opening the RDB file crontab (in server root dir /etc) for saving", ["hijacked"]),
        ("ReplyError: MOVED 3999 10.0.0.1:6381", ["moved"]),
        ("Too many Cluster redirections. Last error: ReplyError: MOVED 1 a:1", ["cluster_nodes"]),
        ("ReplyError: ERR unknown command `client`, with args", ["client_blocked"]),
        ("ReplyError: ERR unknown command 'bzpopmin'", ["command_missing"]),
        ("ReplyError: ERR max requests limit exceeded. Limit: 500000", ["quota"]),
        ("EXECABORT Transaction discarded because of: " + READONLY, ["readonly"]),
        (f"MaxRetriesPerRequestError: Reached the max retries\n{RESET}", ["reset", "gave_up"]),
        ("Eviction policy is volatile-lru\nMissing lock for job 1", ["lock_lost", "eviction"]),
    ],
)
def test_ranks_causes_before_symptoms(log, expected):
    assert get_finding_ids(log) == expected


@pytest.mark.parametrize(
    "log",
    [
        "Error: connect ECONNREFUSED 127.0.0.1:5432\n  code: 'ECONNREFUSED',\n  port: 5432",
        "redis-worker-1 | Error: connect ETIMEDOUT 10.0.0.3:3306",
        "Error: connect ECONNREFUSED 127.0.0.1:3000",
        "Error: getaddrinfo ENOTFOUND api.stripe.com\n at Worker (/node_modules/bullmq/w.js:1:1)",
        "Error: getaddrinfo ENOTFOUND hooks.example.org\n  code: 'ENOTFOUND',",
        "Error: getaddrinfo EAI_AGAIN database",
        f"{RESET}\n    at Client._handle (/app/node_modules/pg/lib/client.js:1:1)",
        "AxiosError: self-signed certificate in certificate chain",
        "error: cannot execute INSERT in a read-only transaction",
        "FATAL: sorry, too many clients already\nError: Too many connections",
        "HTTP error 401: Authentication required",
        "FATAL ERROR: JavaScript heap out of memory",
        "Generating a self-signed certificate\nRedis connection is closed\nredis errors: 0",
        "options: { maxRetriesPerRequest: null, commandTimeout: 0, retryOn: ['ECONNRESET'] }",
        "1:C 01 Mar 2026 12:00:00.000 # WARNING Memory overcommit must be enabled!",
        pytest.param("GET / 200\n" * 500 + RESET, id="one reset among much else"),
    ],
)
def test_does_not_blame_redis_for_other_lines(log):
    result = diagnose_log(log)
    assert not result.found
    assert {gap.ids for gap in result.unseen} <= {("logs.other",)}


def test_marks_errors_without_a_service_as_uncertain():
    (finding,) = diagnose_log(RESET).found
    assert finding.why.startswith(findings.UNATTRIBUTED_NOTE)
    beside_a_database = diagnose_log(f"{RESET}\nError: connect ECONNREFUSED 10.0.0.1:5432")
    assert not beside_a_database.found
    assert "read ECONNRESET" in beside_a_database.unseen[0].reason


def test_attributes_errors_at_the_target_port_to_redis():
    log = b"Error: connect ECONNREFUSED 10.0.0.1:4000"
    assert not scan_log([log]).certain
    assert list(scan_log([log], ("cache", 4000)).certain) == ["refused"]


@pytest.mark.parametrize(
    ("form", "shown", "since"),
    [
        ("2026-03-01T13:00:0{}.5+01:00 ERR", "2026-03-01 12:00:01 UTC", 1772366401),
        ('{{"time":177236640{}123,"msg":"', "2026-03-01 12:00:01 UTC", 1772366401),
        ("[Nest] 7 - 03/01/2026, 2:02:0{} PM ERROR", "03/01/2026, 2:02:01 PM", None),
        ("1:M 01 Mar 2026 12:00:0{}.123 #", "01 Mar 2026 12:00:01", None),
        ("2026-03-01 12:00:0{},123", "2026-03-01 12:00:01", None),
    ],
)
def test_finding_has_its_count_and_times(form, shown, since):
    (finding,) = diagnose_log("".join(f"{form.format(n)} {READONLY}\n" for n in (1, 2, 3))).found
    assert (
        f"3 times, first at {shown} (line 1), last at {shown.replace(':01', ':03')}" in finding.seen
    )
    assert finding.since == since


@pytest.mark.parametrize(
    "log",
    [
        "Error: getaddrinfo ENOTFOUND redis://default:hunter@redis:6379",
        "[ioredis] Unhandled error event: Error: getaddrinfo ENOTFOUND hunter",
        "Error -2 connecting to hunter:6379.",
        "ReplyError: ERR unknown command 'hunter', with args beginning with: 'hunter'",
        "Error: Missing lock for job hunter. moveToFinished",
        "Error: Job hunter is not in the active state",
        "ReplyError: ERR strange password hunter",
        "ReplyError: ERR strange 'hunter'",
        "ReplyError: ERR strange redis://:hunter@host",
        'ReplyError: ERR strange {"card":"hunter"}',
        "redis.exceptions.ResponseError: Command # 1 (SET a hunter) of pipeline caused error",
    ],
)
def test_passwords_and_job_data_are_not_shown(log):
    result = diagnose_log(log)
    assert result.exit_status
    assert "hunter" not in repr(result)


def test_unknown_redis_errors_are_undetermined():
    result = diagnose_log("ReplyError: ERR the moon is full\n" * 2 + "TypeError: x is undefined")
    unknown, _of_application = result.unseen
    assert '"err the moon is full": 2 times' in unknown.reason
    assert result.exit_status == 3
    assert (
        diagnose_log("TypeError: a\n  at b (/app/node_modules/bull/lib/job.js:1:1)").exit_status
        == 1
    )
    assert diagnose_log("").exit_status == 3


@pytest.mark.slow
@settings(max_examples=40, derandomize=True, deadline=None)
@given(
    st.integers(text.BLOCK_SIZE - 150, text.BLOCK_SIZE + 10),
    st.sampled_from("\n "),
    st.integers(999, 99999),
)
def test_finds_errors_across_block_boundaries(offset, gap, size):
    error = "Error: read ECONNRESET\n    at Socket (/node_modules/ioredis/built/Redis.js:1:1)\n"
    log = ("x" * offset + gap + error + "y\n" * 9000).encode()
    result = scan_log(log[start : start + size] for start in range(0, len(log), size))
    tally = result.certain["reset"]
    assert tally.count == 1
    assert tally.first.number == 1 + (gap == "\n")
    assert result.lines == log.count(b"\n")


@pytest.mark.slow
def test_memory_is_bounded_for_long_lines():
    scan_log([READONLY.encode()])
    tracemalloc.start()
    try:
        scan_log(b"x" * text.BLOCK_SIZE for _ in range(200))
        _now, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 20 * text.BLOCK_SIZE


@pytest.mark.parametrize("end", ['"', '")'])
def test_ignores_lua_source_printed_by_node(end):
    source = f"""        '        "job stalled more than allowable limit{end}\\n' +"""
    assert get_finding_ids(f"{READONLY}\n{source}") == ["readonly"]
    assert get_finding_ids("  stack: 'Error: job stalled more than allowable limit\\n' +") == [
        "stalled"
    ]


def test_dns_advice_mentions_server_restarts():
    (finding,) = diagnose_log("Redis error: getaddrinfo ENOTFOUND cache").found
    assert "OOMKilled" in finding.do
    assert "sturdis doctor" in extract_commands(finding.do)
