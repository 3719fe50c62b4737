"""Delivery to loopback stand-ins that hang, trickle, ask for a pause or reject messages."""

import json
import ssl
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from sturdis.access.deadline import start_call
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.notify.calls import get_pending, parse_retry_after
from sturdis.health.watch.notify.delivery import MAX_WEBHOOK_BYTES, AlertDestination, Webhook
from sturdis.health.watch.notify.dispatch import DeploymentLabels, Dispatcher
from sturdis.health.watch.notify.message import AlertMessage
from sturdis.health.watch.rounds import CheckRound
from sturdis.health.watch.state import StateFolder
from sturdis.model.bullmq.queues import Queue
from sturdis.model.report import Severity
from tests.support.servers import LOOPBACK, wait_until
from tests.support.tls_servers import Authority
from tests.support.watching import hook

pytestmark = [pytest.mark.pure, pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")]


class StandInReceiver(ThreadingHTTPServer):
    """Applies `fault` to each new request, or else responds with `get_status(body)`."""

    def __init__(self):
        super().__init__((LOOPBACK, 0), StandInHandler)
        self.address = f"{LOOPBACK}:{self.server_port}"
        self.fault = None
        self.get_status = lambda _body: 200
        self.retry_after = ""
        self.released = threading.Event()
        self.requests = []
        self.accepted = []

    @property
    def queues(self):
        return [notice["queue"] for body in self.accepted for notice in json.loads(body)["notices"]]

    def create_destination(self, scheme="http"):
        if scheme != "discord":
            return AlertDestination(f"{scheme}://{self.address}/?verify=no", "URL")
        destination = AlertDestination(f"discord://{'1' * 18}/{'t' * 64}", "URL")
        destination._service[0].notify_url = f"http://{self.address}"  # noqa: SLF001  not in URLs
        return destination


class StandInHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        server = self.server
        fault = server.fault
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        server.requests.append(body)
        with suppress(OSError):
            while fault and not server.released.wait(0.02):
                if fault == "trickle":
                    self.wfile.write(b"H")
            if (status := server.get_status(body)) == 200:
                server.accepted.append(body)
            self.send_response_only(status)
            self.send_header("Retry-After", server.retry_after)
            self.end_headers()

    def do_GET(self):
        self.do_POST()


@pytest.fixture
def stand_in():
    with StandInReceiver() as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.released.set()
        server.shutdown()


class Checks:
    """Runs a dispatcher as the watcher does."""

    def __init__(self, folder, destinations):
        self.warnings = []
        self.dispatcher = Dispatcher(
            destinations,
            None,
            DeploymentLabels(),
            folder=folder,
            state=folder.load("server"),
            warn=self.warnings.append,
        )

    def run(self, *notices, stop=None):
        self.dispatcher.enqueue(notices, CheckRound(1, 1, Diagnoses("", [], [])))
        return self.dispatcher.deliver(stop)


@pytest.fixture
def start_checks(tmp_path):
    with StateFolder(tmp_path) as folder, ExitStack() as stack:

        def start(*destinations):
            checks = Checks(folder, destinations)
            stack.callback(checks.dispatcher.close)
            return checks

        yield start


def make_alert(queue, summary="no workers", kind="problem"):
    finding = Diagnosis.create(
        id="workers.none", severity=Severity.CRITICAL, title="stuck", summary=summary
    )
    return Notice(kind, 1, finding.with_queue(Queue("bull", queue)))


@pytest.mark.parametrize("scheme", ["http", "discord"])
def test_hanging_call_blocks_nothing_and_its_late_success_counts(stand_in, start_checks, scheme):
    stand_in.fault = "hang"
    destination = stand_in.create_destination(scheme)
    destination.limiter.deadline_seconds = 0.05
    with hook() as healthy:
        checks = start_checks(destination, AlertDestination(healthy.url, "other URL"))
        for queue in ("mails", "hooks", "bills"):
            assert not checks.run(make_alert(queue))
        assert len(healthy.notices) == 3
        assert "no response within" in checks.warnings[-1]
        wait_until(lambda: stand_in.requests, "the request has arrived")
        assert len(stand_in.requests) == 1
        stand_in.released.set()
        wait_until(checks.run, "all alerts are delivered")
    assert ["mails" in body for body in stand_in.accepted] == [True, False]


@pytest.mark.filterwarnings("ignore::urllib3.exceptions.InsecureRequestWarning")
@pytest.mark.parametrize("fault", ["hang", "trickle"])
@pytest.mark.parametrize("scheme", ["http", "discord", "jsons"])
def test_endless_call_is_closed_and_its_retry_is_not_awaited(stand_in, scheme, fault, tmp_path):
    if scheme == "jsons":
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(*Authority(tmp_path / "ca").certificate("hook", LOOPBACK))
        stand_in.socket = tls.wrap_socket(stand_in.socket, server_side=True)
    stand_in.fault = fault
    destination = stand_in.create_destination(scheme)
    destination.limiter.deadline_seconds = 0.01
    destination.limiter.max_connection_seconds = 0.3
    message = AlertMessage("server", [make_alert("mails")])
    failure = destination.send(message)
    assert get_pending(failure).result(20) == "no response within 0.3s"

    stand_in.fault = "hang"
    destination.limiter.deadline_seconds = 3600
    destination.limiter.max_connection_seconds = 30
    retry = get_pending(destination.send(message))
    assert not retry.done()
    stand_in.released.set()
    assert retry.result(20) == ""
    assert destination.send(message) == ""


@pytest.mark.parametrize("scheme", ["http", "discord", "json"])
def test_long_retry_after_skips_the_destination(stand_in, start_checks, scheme):
    stand_in.get_status = lambda _body: 429
    stand_in.retry_after = "3600"
    checks = start_checks(stand_in.create_destination(scheme))
    assert not checks.run(make_alert("mails"))
    assert not checks.run(make_alert("hooks"))
    assert len(stand_in.requests) == 1
    assert "HTTP status 429, paused for" in checks.warnings[-1]


def test_delivery_resumes_after_the_pause(stand_in, start_checks):
    stand_in.get_status = lambda _body: 200 if stand_in.requests[1:] else 429
    stand_in.retry_after = "0.2"
    checks = start_checks(stand_in.create_destination())
    assert not checks.run(make_alert("mails"))
    wait_until(checks.run, "the pause is over")
    assert stand_in.queues == ["mails"]


@pytest.mark.parametrize(
    ("value", "seconds"),
    [("Thu, 01 Jan 1970 00:02:00 GMT", 120), ("1e99", 3600), ("nan", 0), ("-1", 0), ("soon", 0)],
)
def test_parses_retry_after(value, seconds):
    assert parse_retry_after(value, now=0) == seconds


@pytest.mark.parametrize("fault", ["hang", "trickle"])
def test_heartbeat_recovers_from_an_endless_ping(stand_in, fault):
    stand_in.fault = fault
    heartbeat = Webhook(f"http://{stand_in.address}/", "URL")
    heartbeat.limiter.deadline_seconds = 0.01
    heartbeat.limiter.max_connection_seconds = 0.5
    assert "no response within" in heartbeat.send_heartbeat()
    wait_until(lambda: stand_in.requests, "the ping has arrived")
    stand_in.fault = None
    wait_until(lambda: not heartbeat.send_heartbeat(), "a ping succeeds")


def test_heartbeat_honors_retry_after(stand_in):
    stand_in.get_status = lambda _body: 429
    stand_in.retry_after = "3600"
    heartbeat = Webhook(f"http://{stand_in.address}/", "URL")
    assert {heartbeat.send_heartbeat() for _ping in range(3)} == {"HTTP status 429"}
    assert len(stand_in.requests) == 1


def test_stop_does_not_wait_for_the_deadline(stand_in, start_checks):
    stand_in.fault = "hang"
    stop = threading.Event()
    stop.set()
    destination = stand_in.create_destination()
    checks = start_checks(destination)
    result = start_call(lambda: checks.run(make_alert("mails"), stop=stop))
    assert result.result(destination.limiter.deadline_seconds - 1) is False
    stand_in.released.set()


def test_call_in_flight_does_not_delay_the_exit(stand_in):
    stand_in.fault = "trickle"
    script = """
import sys
from sturdis.health.watch.settings import WatchSettings
from sturdis.health.watch.trial_message import send_test
settings = WatchSettings(notify=sys.argv[1:])
for destination in settings.shared_destinations:
    destination.limiter.deadline_seconds = 0.5
    destination.limiter.max_connection_seconds = 3600
assert all(send_test(settings, "server").values())
"""
    urls = [f"{scheme}://{stand_in.address}/" for scheme in ("http", "json")]
    subprocess.run([sys.executable, "-c", script, *urls], check=True, timeout=50)


@pytest.mark.parametrize("max_bytes", [10_000, 10**9])
def test_large_message_is_split_in_order(stand_in, start_checks, max_bytes):
    stand_in.get_status = lambda body: 413 if len(body) > max_bytes else 200
    queues = [f"queue-{n}" for n in range(70)]
    checks = start_checks(stand_in.create_destination())
    assert checks.run(*(make_alert(queue, "word " * 200) for queue in queues))
    assert stand_in.queues == queues
    assert max(map(len, stand_in.requests)) <= MAX_WEBHOOK_BYTES


@pytest.mark.parametrize(
    ("summary", "queue"), [("word " * 20_000, "mails"), ("poison", None)], ids=["size", "content"]
)
def test_rejected_notice_is_shortened(stand_in, start_checks, summary, queue):
    stand_in.get_status = lambda body: 400 if "poison" in body else 200
    alert = make_alert("mails", summary)
    assert start_checks(stand_in.create_destination()).run(alert, make_alert("hooks"))
    assert stand_in.queues == [queue, "hooks"]
    (shortened,) = json.loads(stand_in.accepted[0])["notices"]
    assert shortened.keys() == alert.to_dict().keys()
    assert shortened["key"] == alert.to_dict()["key"]


def test_undeliverable_notice_is_discarded_once_another_is_accepted(stand_in, start_checks):
    stand_in.get_status = lambda body: 422 if '"digest"' in body else 200
    checks = start_checks(stand_in.create_destination())
    assert not checks.run(make_alert("mails", kind="digest"))
    assert checks.run(make_alert("hooks"))
    assert stand_in.queues == ["hooks"]
    assert "discarded 1 notification" in checks.warnings[-1]


@pytest.mark.parametrize(("status", "max_requests"), [(400, 1), (413, 10)])
def test_receiver_that_rejects_everything_loses_no_alert(
    stand_in, start_checks, status, max_requests
):
    stand_in.get_status = lambda _body: status
    queues = [f"queue-{n}" for n in range(200)]
    checks = start_checks(stand_in.create_destination())
    assert not checks.run(*map(make_alert, queues))
    stand_in.requests.clear()
    assert not checks.run()
    assert 1 <= len(stand_in.requests) <= max_requests
    stand_in.get_status = lambda _body: 200
    assert checks.run()
    assert stand_in.queues == queues


@pytest.mark.parametrize("was_rejecting", [False, True])
def test_receiver_that_starts_to_reject_everything_loses_no_alert(
    stand_in, start_checks, was_rejecting
):
    def accept_one_small_message(body):
        if stand_in.accepted:
            return 403
        return 413 if len(json.loads(body)["notices"]) > 1 else 200

    queues = ["mails", "hooks", "bills"]
    alerts = [*map(make_alert, queues)]
    checks = start_checks(stand_in.create_destination())
    if was_rejecting:
        stand_in.get_status = lambda _body: 403
        checks.run(*alerts)
        alerts = []
    stand_in.get_status = accept_one_small_message
    assert not checks.run(*alerts)
    assert "HTTP status 403" in checks.warnings[-1]
    stand_in.get_status = lambda _body: 200
    assert checks.run()
    assert stand_in.queues == queues
