"""`--debug` shows requests and decisions, and never a secret or anything about a job."""

import os
import re
import signal
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis import __version__
from sturdis.access.redis.reconnecting import ReconnectingConnection
from sturdis.model.address import Address
from sturdis.text.logs import Logger
from tests.support import buckets, preloaded
from tests.support.debug import LINE, captured_log, debug_log
from tests.support.journals import node_application
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, start_server, wait_until
from tests.support.watching import build_waiting_queue, hook

pytestmark = pytest.mark.tier("embedded")

MARKER = "TOPSECRET"

DURATION = r"\([\d.]+ms\)"


@pytest.fixture
def server(tmp_path):
    user = ("--user", "app", "on", f">{MARKER}", "~*", "&*", "+@all")
    settings = ("--masterauth", MARKER, "--repl-diskless-sync-delay", "0", *user)
    with start_server(tmp_path / "data", *settings) as started:
        yield started


@pytest.fixture
def url(server):
    return f"redis://app:{MARKER}@{LOOPBACK}:{server.port}"


def safe_log(stderr):
    assert "Logging error" not in stderr
    log = debug_log(stderr)
    assert log.startswith(f"sturdis {__version__}")
    assert MARKER not in log.upper()
    assert buckets.SECRET not in log
    return log


def capture_debug_log(*args, **environ):
    return safe_log(sturdis("--debug", *args, env=os.environ | environ).stderr)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "variable"),
    [
        ("--debug queues pause", ""),
        ("queues --debug pause", ""),
        ("queues pause --debug", "0"),
        ("queues pause", "1"),
        ("--debug queues pause --debug", "true"),
    ],
)
def test_debug_option_changes_only_the_log(url, line, variable):
    arguments = (url, "missing", "--json")
    plain = sturdis("queues", "pause", *arguments, env=os.environ | {"STURDIS_DEBUG": "0"})
    result = sturdis(*line.split(), *arguments, env=os.environ | {"STURDIS_DEBUG": variable})
    assert result.returncode == plain.returncode
    assert result.stdout == plain.stdout
    assert LINE.sub("", result.stderr) == plain.stderr
    assert safe_log(result.stderr).count("queues pause, options:") == 1


def test_doctor_logs_its_inputs_its_requests_and_its_decisions(server, url, home):
    for queue in ("mails", "reports"):
        server.call_all(build_waiting_queue(queue, 5))
    (home / ".env").write_text(f"REDIS_URL={url}\n")
    (home / "sturdis.yaml").write_text("ignore: ['workers.none:reports']\n")
    log = capture_debug_log("doctor")
    assert f"address: redis://{LOOPBACK}:{server.port}, from REDIS_URL in .env" in log
    assert "config: sturdis.yaml, from the current directory" in log
    assert "valkey_version" in log
    assert re.search(rf"CLIENT LIST {DURATION}", log)
    assert "bull:mails: jobs={'waiting': 5} workers=0" in log
    assert "workers.none on bull:mails: reported" in log
    assert "workers.none on bull:reports: not reported" in log


def test_every_command_that_the_server_counts_is_logged(server, url):
    server.call_all([*build_waiting_queue("mails", 50), ("CONFIG", "RESETSTAT")])
    log = capture_debug_log("queues", "export", url, "-o", "jobs.jsonl")
    batches = re.findall(rf"(?m)^redis://\S+ (.*) {DURATION}$", log)
    commands = [part for batch in batches for part in batch.split(", ")]
    count = sum(int(part.split()[0]) if " x " in part else 1 for part in commands)
    own_commands = len(("CONFIG RESETSTAT", "PING", "HELLO"))
    assert count == int(server.info("stats")["total_commands_processed"]) - own_commands


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [
        (MARKER,),
        ("auth", "app", f"{MARKER}2"),
        ("config", MARKER),
        ("config", "get", "masterauth"),
        ("set", MARKER, MARKER),
        ("eval", f"return redis.error_reply('{MARKER} x')", "0"),
    ],
)
def test_typed_commands_and_their_replies_are_not_logged(url, words):
    assert re.search(rf"AUTH {DURATION}", capture_debug_log("cli", url, *words))


@pytest.mark.parametrize("login", [f"{MARKER}@", f":{MARKER}@", f"app:{MARKER} x/@y@", "app@"])
def test_failed_login_is_logged_without_the_password(server, login):
    server.call("CONFIG", "SET", "requirepass", "other")
    log = capture_debug_log(
        "queues", f"redis://{login}{LOOPBACK}:{server.port}", REDISCLI_AUTH=f"{MARKER}2"
    )
    assert " raised at sturdis." in log


@pytest.mark.slow
def test_watch_logs_why_an_alert_is_held_back_and_then_sent(server, url):
    server.call_all(build_waiting_queue("mails", 5))
    with hook() as receiver:
        secret_url = f"{receiver.url}/{MARKER}"
        args = ("watch", url, "--once", "--state", "state", "--notify", secret_url)
        log = "\n".join(capture_debug_log(*args, "--heartbeat", secret_url) for _round in range(2))
    assert "workers.none" in "".join(receiver.bodies)
    decisions = r"(?s)workers.none on bull:mails: not sent.*workers.none on bull:mails: to be sent"
    assert re.search(decisions, log)


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("older-bullmq")
@pytest.mark.tier("s3")
@pytest.mark.parametrize(
    ("mode", "reason"),
    [
        ((), r"drain at offset \d+, missing jobs {'bull:mails': 20}: open"),
        (("--exports",), r"(?s)lost=20 .* kind=drain.*bull:mails: drain after \d+: open"),
    ],
    ids=["replication", "exports"],
)
def test_debug_log_explains_loss_and_restore(server, url, mode, reason, tmp_path):
    store = f"s3://{buckets.BUCKET}/debug"
    output = tmp_path / "backup.log"
    with (
        buckets.s3_server(tmp_path / "s3"),
        node_application(server.port) as application,
        output.open("w") as file,
    ):
        for number in range(20):
            job = f"'{MARKER}', {{ text: '{MARKER}' }}, {{ jobId: '{MARKER}{number}' }}"
            application(f"await queue('mails').add({job});")
        args = ("archive", "run", url, store, *mode, "--debug")
        backup = preloaded.Process(args, stdout=file, stderr=file)
        try:
            wait_until(lambda: sturdis("archive", "status", url, store).returncode == 0, "a backup")
            application("await queue('mails').drain();")
            wait_until(
                lambda: re.search(reason, capture_debug_log("archive", "status", url, store)),
                "the loss",
            )
            log = capture_debug_log("restore", store, "--into", url, "--queue", "mails", "--yes")
        finally:
            backup.send_signal(signal.SIGTERM)
            backup.wait(WAIT_TIMEOUT_SECONDS)
    assert server.call("LLEN", "bull:mails:wait") == 20
    assert "bull:mails: state=waiting verdict=back jobs=20" in log
    assert re.search(rf"(?m)^read \S+: ok {DURATION}", log)
    assert re.search(rf"(?m)^upload \S+: ok {DURATION}", safe_log(output.read_text()))


@pytest.mark.slow
def test_ignore_rules_and_a_loss_are_logged_by_watch_and_verify(server, url):
    server.call_all(build_waiting_queue("mails", 20))
    args = ("watch", url, "--once", "--state", "state", "--ignore", "workers.none")
    assert (
        "workers.none on bull:mails: not sent, because an ignore rule matches"
        in capture_debug_log(*args)
    )
    server.call("DEL", *server.call("KEYS", "bull:mails:*"))
    assert "jobs.lost on bull:mails: to be sent, lost_jobs=20" in capture_debug_log(*args)
    log = capture_debug_log("verify", url, "--ignore", "persistence.appendonly")
    assert "persistence.appendonly on the server: not counted, because an ignore rule" in log


def test_retry_is_logged(server):
    conn = ReconnectingConnection(Address(LOOPBACK, server.port))
    with captured_log() as lines:
        conn.call_all([("DBSIZE",)])
        server.call("CLIENT", "KILL", "TYPE", "normal")
        assert conn.call_all([("DBSIZE",)]) == [0]
        conn.close()
    assert "retrying on a new connection after target.lost" in lines


def python(program, *arguments, **environ):
    command = [sys.executable, "-c", program, *arguments]
    environ = os.environ | environ
    return subprocess.run(command, capture_output=True, text=True, check=True, env=environ)


@pytest.mark.slow
def test_library_does_not_configure_logging(url):
    program = (
        "import logging, sys; from sturdis.api import call; call(['ping'], sys.argv[1]);"
        "logger = logging.getLogger('sturdis');"
        "print(logger.level, logger.handlers, logging.root.handlers)"
    )
    result = python(program, url, STURDIS_DEBUG="1")
    assert result.stdout == "0 [] []\n"
    assert result.stderr == ""


@pytest.mark.slow
@pytest.mark.parametrize("words", [("--help",), ("doctor", "--help"), ("spec", "show")])
def test_without_the_option_logging_is_not_imported(words):
    program = (
        "import sys; from sturdis.cli import main; main.run(sys.argv[1:]);"
        "print('logging' in sys.modules)"
    )
    assert python(program, *words).stdout.endswith("False\n")


@given(st.text())
def test_debug_log_escapes_newlines_and_control_characters(name):
    with captured_log() as lines:
        Logger("sturdis.test").debug("queue %s failed with %s", name, ValueError(MARKER))
    (line,) = lines
    assert line.isprintable()
    assert line.endswith(" failed with ValueError")
