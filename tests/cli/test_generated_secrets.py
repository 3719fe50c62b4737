"""A generated password in a Redis URL or in a job's error appears in no output."""

import json
import os
import random
import re
import subprocess
from contextlib import ExitStack

import pytest

from sturdis.model.bullmq.signature import compute_signature
from sturdis.text.redaction import redact_stored_value, redact_urls
from tests.support.backup_sites import StreamEnv
from tests.support.running import extract_commands, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue, hook

LOGIN_FORMS = (
    "redis://:{}@db:6379/0", "rediss://app:{}@db", "smtps://shop@example.com:{}@smtp.example",
    "postgresql+psycopg2://app:{}@db:5432/shop?sslmode=require", "s3://key:{}@bucket/a",
    "https://proxy.example/?to=amqp://guest:{}@mq", "mongodb://app:{}@a:1,b:2/shop",
    "https://app:{}@api.example/v1", "redis://db:6379?password={}",
    "jdbc:mysql://db/shop?user=app&password={}&ssl=true",
)  # fmt: skip

TOKEN_FORMS = ("https://{}@git.example/a.git", "redis://{}@db")
"""Without a colon, only the characters of a URL's login can be told apart from a path."""

SENTENCES = ("{}", "No reply from {}", "Invalid URL: '{}'.", '{{"url":"{}","code":7}}', "a ({}) b")


def make_rng():
    return random.Random(1)  # noqa: S311  reproducible


def generate_password(rng, special="@:/?#&=+!$*,;'()[]%a1"):
    """Return a password that has leaked if the output has either of its two markers."""
    return "{}Zq7{}Xj7{}".format(
        *("".join(rng.choices(special, k=rng.randint(0, 2))) for _ in "abc")
    )


def generate_error(rng):
    form = rng.choice((*LOGIN_FORMS, *TOKEN_FORMS))
    password = (
        generate_password(rng, "@=+!$*-_%a1") if form in TOKEN_FORMS else generate_password(rng)
    )
    return rng.choice(SENTENCES).format(form.format(password))


def assert_no_leak(output, context):
    assert "zq7" not in output.lower(), context
    assert "xj7" not in output.lower(), context


@pytest.mark.parametrize(
    "login", ["redis://", "redis://:", "rediss://app:", "postgres://app:", "https://app:"]
)
@pytest.mark.parametrize("password", ["aB3/Zq7+Xj7", "42/Zq7&k=Xj7", "7#Zq7/Xj7"])
def test_masks_passwords_that_look_like_a_port_or_a_path(login, password):
    assert_no_leak(redact_urls(f"no reply from {login}{password}@db:6379"), password)


def test_masks_generated_passwords_in_errors():
    rng = make_rng()
    for error in (generate_error(rng) for _ in range(5_000)):
        assert_no_leak(redact_urls(error), error)
        escaped = error.replace("/", "\\/")
        assert_no_leak(redact_urls(escaped), escaped)
        stack = redact_stored_value(json.dumps([escaped]).encode())
        assert_no_leak(json.loads(stack)[0], escaped)


@pytest.mark.parametrize(
    ("error", "signature"),
    [
        ("GET https://api.example/users/ann@example.com failed", "GET https://api.example failed"),
        ("'https://api.example' rejects 'ann@example.com'", "'https://api.example' rejects '*'"),
        ("http://api:undefined/a failed for ann@example.com", "http://api failed for *"),
        ("no redis://cache:6379: ask ann@example.com", "no redis://cache ask *"),
        ('{"url":"mongodb://a:1,b:2/db","to":"a@b.c"}', '{"url":"mongodb://a","to":"*"}'),
        ("s3://bucket/ann@example.com is gone", "s3://bucket is gone"),
        ("docker://registry:5000/app@sha256:ab", "docker://registry"),
        ("at file:///app/node_modules/@scope/a.js", "at file://"),
    ],
)
def test_keeps_error_and_signature_without_a_secret(error, signature):
    assert redact_urls(error) == error
    assert compute_signature(error) == signature


def run_in_every_mode(args, **options):
    """Return the text, JSON and debug output of a command."""
    results = [sturdis(*args, *mode, **options) for mode in ((), ("--json", "--debug"))]
    return "".join(result.stdout + result.stderr for result in results)


FAIL_JOBS = """
    const worker = new library.Worker('mails', null, { connection });
    for (const message of ERRORS) {
      const children = [{ name: 'mail', queueName: 'mails' }];
      await flows.add({ name: 'report', queueName: 'reports', children });
      const job = await worker.getNextJob('token');
      await job.log(message);
      await job.moveToFailed(new Error(message), 'token', false);
    }
"""

READING_COMMANDS = (
    "doctor -v", "verify", "queues list", "queues show mails", "queues check", "queues memory",
    "queues find --state failed", "queues find mails --state failed", "queues repair --dry-run",
    "queues retry mails --dry-run", "queues remove mails --state failed --dry-run",
    "queues clean mails --keep 1s --dry-run", "doctor --html page.html",
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.tier("node")
def test_no_command_shows_a_password_from_a_job_error(tmp_path):
    rng = make_rng()
    errors = [f"No reply from {form.format('Zq7@Xj7')}" for form in (*LOGIN_FORMS, *TOKEN_FORMS)]
    errors += (generate_error(rng) for _ in range(10))
    with ExitStack() as stack, hook() as webhook:
        env = StreamEnv(tmp_path, stack)
        with env.backed_up():
            env.app(" ".join(FAIL_JOBS.split()).replace("ERRORS", json.dumps(errors)))
        ids = [job.decode() for job in env.server.call("ZRANGE", "bull:mails:failed", 0, -1)]
        assert len(ids) == len(errors)
        lines = [
            *READING_COMMANDS,
            *(f"queues show mails {job}" for job in ids[::5]),
            f"watch --once --error-texts --state state --notify {webhook.url}",
            f"archive log {env.address} --queue mails",
        ]
        environ = os.environ | {"STURDIS_TARGET": env.url}
        outputs = {
            line: run_in_every_mode(line.split(), env=environ, cwd=tmp_path) for line in lines
        }
    outputs["notifications"] = "".join(map(str, webhook.bodies))
    outputs["page"] = (tmp_path / "page.html").read_text()
    assert not [line for line, output in outputs.items() if "error[usage" in output]
    assert "***@" in outputs["queues find mails --state failed"]
    assert "flows.stuck" in outputs["notifications"]
    assert not [line for line, output in outputs.items() if re.search("(?i)zq7|xj7", output)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "form",
    [
        "redis://:{password}@{endpoint}/0",
        "redis://{password}@{endpoint}",
        "redis://{endpoint}?password={password}",
        "redis://shop@example.com:{password}@{endpoint}",
        "redis://app:{password}@{endpoint}/x",
    ],
)
def test_no_command_shows_the_password_of_a_redis_url(tmp_path, form):
    password = generate_password(random.Random(form), "@=!$*,;()a")  # noqa: S311  reproducible
    with (
        start_server(tmp_path, "--requirepass", password, ready="-NOAUTH") as server,
        hook() as webhook,
    ):
        url = form.format(password=password, endpoint=f"{LOOPBACK}:{server.port}")
        lines = (
            "doctor {}", "verify {}", "connect {}", "cli {} ping", "queues list {}", "status {}",
            "queues pause {} mails", "archive status {} backup", "restore backup --into {}",
            "migrate --from {} --to {} --dry-run", "{}",
            f"watch {{}} --once --state state --notify {webhook.url}",
        )  # fmt: skip
        for line in lines:
            args = [url if word == "{}" else word for word in line.split()]
            assert_no_leak(run_in_every_mode(args, cwd=tmp_path), line)
        assert_no_leak("".join(map(str, webhook.bodies)), "notifications")


@pytest.mark.slow
@pytest.mark.tier("node")
def test_alert_about_a_stuck_flow_has_a_command_instead_of_job_ids(tmp_path):
    flow = """
        const children = [{ name: 'mail', queueName: 'mails', opts: { jobId: 'ann@example.com' } }];
        const opts = { jobId: 'bob@example.com' };
        await flows.add({ name: 'report', queueName: 'reports', opts, children });
        const job = await new library.Worker('mails', null, { connection }).getNextJob('token');
        await job.moveToFailed(new Error('no route'), 'token', false);
    """
    with ExitStack() as stack, hook() as webhook:
        env = StreamEnv(tmp_path, stack)
        env.app(" ".join(flow.split()))
        watch = ("watch", env.url, "--once", "--state", "state", "--notify", webhook.url)
        wait_until(lambda: sturdis(*watch, cwd=tmp_path) and webhook.bodies, "an alert is sent")
        assert "@example.com" not in "".join(map(str, webhook.bodies))
        text = "\n".join(json.loads(body)["text"] for body in webhook.bodies)
        assert "queues retry" not in text
        (command,) = (line for line in extract_commands(text) if "queues check" in line)
        assert "ann@example.com" in sturdis(*command.split()[1:]).stdout


def test_git_ignores_the_default_undo_file(tmp_path):
    project = tmp_path / "project"
    subprocess.run(["git", "init", "-q", project], check=True)
    with start_server(tmp_path / "redis") as server:
        server.call_all(build_waiting_queue("mails", 3))
        remove = (
            "queues",
            "remove",
            f"redis://{LOOPBACK}:{server.port}",
            "mails",
            "--state",
            "waiting",
        )
        assert sturdis(*remove, "--dry-run", cwd=project).returncode == 0
        assert [path.name for path in project.iterdir()] == [".git"]
        result = sturdis(*remove, "--yes", cwd=project)
        (undo_file,) = project.glob("sturdis-undo/queues-remove-*.jsonl")
        assert str(undo_file) in result.stdout
    status = ["git", "status", "--porcelain", "--untracked-files=all"]
    assert subprocess.check_output(status, cwd=project) == b""
