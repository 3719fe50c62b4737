"""Tests for application and BullMQ errors that are not in the message table."""

import pytest

from sturdis.cli.doctor.report import format_report
from sturdis.health.doctor.logs import findings
from tests.support.answers import scan_log

pytestmark = pytest.mark.pure

BULLMQ = "/app/node_modules/bullmq/dist/cjs/classes"
WORKER = f"Worker.processJob ({BULLMQ}/worker.js:1:1)"
RESET = "Error: read ECONNRESET\n    at node:internal/a:1:1 {\n  code: 'ECONNRESET'\n}"

HEALTHY = """\
GET /api/errors/17 200 3 ms
GET /error 200
{"level":30,"msg":"batch done","failed":0,"error":null}
{"level":"info","message":"Error reporting enabled"}
{"waiting":0,"failed":3}
counts: completed: 40, failed: 2
queue mail completed: 40 failed: 2 delayed: 0
10 passed, 0 failed
job 7 done, error: null
LOG_LEVEL=ERROR NODE_ENV=production
Log level: ERROR (default)
Error tracking initialized
Found 0 errors. Watching for file changes.
[Nest] 7  - 03/01/2026, 2:02:01 PM     LOG [InstanceLoader] ErrorModule dependencies initialized
2026-03-01T12:00:00Z INFO removed 3 failed jobs
2026-03-01T12:00:00Z DEBUG failed to find a cached page, rendering
(node:7) [DEP0040] DeprecationWarning: The `punycode` module is deprecated.
migrate-1 exited with code 0
started worker for queue CRITICAL with concurrency 5
  onError: [Function: onError],
DelayedError: bullmq:movedToDelayed
ジョブが完了しました
"""


def diagnose_log(log: str):
    return findings.diagnose_logs("log", scan_log([log.encode()]))


def test_healthy_log_has_no_findings():
    assert [line for line in HEALTHY.splitlines() if diagnose_log(line).exit_status] == []


@pytest.mark.parametrize(
    ("line", "signature"),
    [
        ("w-1  | 2026-03-01T12:00:00Z TypeError: a is undefined", "TypeError: a is undefined"),
        ("2026-03-01 12:00:00 \x1b[31merror\x1b[39m: no user 17", "no user *"),
        ("[Nest] 7  - 03/01/2026, 2:02:01 PM   ERROR [Mail] no sender", "[Mail] no sender"),
        ('{"level":50,"msg":"upload","err":{"message":"too big"}}', "upload: too big"),
        ('{"level":"error","message":"too big"}', "too big"),
        ("ERROR:root:no sender", "root:no sender"),
        ("0|mail  | Job 12 failed: no sender", "Job * failed: no sender"),
        ("job 12 failed no sender", "job * failed no sender"),
        ("Failed to load the model", "Failed to load the model"),
        ("FATAL ERROR: JavaScript heap out of memory", "ERROR: JavaScript heap out of memory"),
        ("w-1 exited with code 137", "* exited with code 137"),
        (
            "PrismaError: \nInvalid call\n\nNo such row\n    at a (/a.js:1:1)",
            "PrismaError: No such row",
        ),
    ],
)
def test_reports_application_errors_by_signature(line, signature):
    result = diagnose_log(f"{HEALTHY}{line}\n")
    assert [error.signature for error in result.other_errors] == [signature]
    assert result.exit_status == 3
    assert "no problems" not in format_report(result, verbose=False).lower()


def test_most_frequent_errors_come_first():
    statuses = [400, 401, 403, 404, 500, 502, 429, 429]
    result = diagnose_log(
        "".join(f"Error: status {code} for user {n}\n" for n, code in enumerate(statuses))
    )
    _heading, first, *_others, last = result.unseen[0].reason.splitlines()
    assert first == '"Error: status 429 for user *": 2 times, first in line 7, last in line 8'
    assert last == "and 2 more"


@pytest.mark.parametrize(
    "secret",
    [
        "postgres://app:hunter@db/app", "https://example.org/hook/hunter?a=hunter",
        "password=hunter",
        "DB_PASSWORD: 'a hunter'", "Authorization: Bearer hunter", "API key provided: hunter",
        "sk_live_hunterhunter", '{"card":"hunter"}', "hunter@example.org", "--password hunter",
        "AUTH default hunter", "HELLO 3 AUTH app hunter", "--pass hunter",
        "CONFIG SET masterauth hunter", "ACL SETUSER app on >hunter", "curl -u admin:hunter",
        "SECRET_KEY_BASE=hunter",
    ],
)  # fmt: skip
def test_masks_secrets(secret):
    result = diagnose_log(f"Error: rejected {secret}\nError: odd {secret}\n    at {WORKER}")
    assert len(result.found) == 1
    assert len(result.other_errors) == 1
    assert "hunter" not in repr(result)


@pytest.mark.parametrize(
    ("frame", "is_bullmq"),
    [
        (f"Queue.add ({BULLMQ}/queue.js:1:1)", True),
        (r"C:\app\node_modules\bull\lib\queue.js:1:1", True),
        ("x (/a/node_modules/.pnpm/bullmq@5.1.0/node_modules/bullmq/dist/job.js:1:1)", True),
        ("Worker.processFn (/app/bullmq/mail.js:1:1)", False),
        ("x (/app/node_modules/@nestjs/bullmq/dist/explorer.js:1:1)", False),
        (f"open (node:internal/fs/promises:1:1)\n    at async {WORKER}", False),
        (f"new UnrecoverableError ({BULLMQ}/errors/a.js:1:1)\n    at /app/a.js:1:1", False),
    ],
)
def test_attributes_error_to_innermost_stack_frame(frame, is_bullmq):
    result = diagnose_log(f"Error: odd\n    at {frame}\n    at {WORKER}")
    assert [finding.id for finding in result.found] == (["logs.thrown"] if is_bullmq else [])
    assert len(result.other_errors) == (not is_bullmq)


def test_attributes_python_error_to_last_frame():
    library = '  File "/lib/site-packages/bullmq/worker.py", line 1, in run\n    go()\n'
    own = '  File "/app/mail.py", line 1, in send\n    go()\n'
    assert diagnose_log(f"{own}{library}KeyError: 'a'").exit_status == 1
    assert diagnose_log(f"{library}{own}KeyError: 'a'").exit_status == 3


@pytest.mark.parametrize(
    ("log", "is_ours"),
    [
        (f"Connecting to the SMTP relay\n{RESET}", False),
        (f"{RESET}\nPostgres query failed", False),
        (f"Connected to Postgres\n{RESET}", True),
        ("api-1 | Postgres query failed\nworker-1 | Error: read ECONNRESET", True),
    ],
)
def test_adjacent_lines_assign_an_error_to_another_service(log, is_ours):
    assert diagnose_log(log).exit_status == (1 if is_ours else 3)


@pytest.mark.parametrize(
    "template",
    ["2026-03-01T12:00:00Z WARN %s", "w-1  | warn: %s", '{"level":40,"msg":"%s"}', "[Warning] %s"],
)
def test_shows_a_warning_only_if_it_repeats(template):
    lines = [template % f"pool is busy for user {n} password=hunter" for n in range(5)]
    assert "pool" not in repr(diagnose_log("\n".join(lines[:4])))
    result = diagnose_log(5 * HEALTHY + "\n".join(lines))
    screen = format_report(result, verbose=False)
    assert '"pool is busy for user *' in screen
    assert "punycode" not in screen
    assert "hunter" not in repr(result)
    assert result.exit_status == 0
