"""Backups on a hosting platform: redeploys, heartbeats, costs and intended drains."""

import json
import re
import subprocess
import threading
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from queue import SimpleQueue

import pytest
from msgspec.structs import astuple

from sturdis.access.connect.server import at_address
from sturdis.data.archive.exports import cost as exports_cost
from sturdis.data.archive.exports import run as exporting
from sturdis.data.archive.exports.journal.recorder import DEFAULT_INTERVALS, METERED_INTERVALS
from sturdis.data.archive.exports.records import ExportQueueState, ExportRecord, QueueCounters
from sturdis.data.archive.exports.run import ContinuousExporter
from sturdis.data.archive.notices import HeartbeatFailed, InSync, WaitingForLease
from sturdis.data.archive.process import heartbeat
from sturdis.data.archive.process.settings import THRIFTY_FLUSH_SECONDS
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stream import cost, run
from sturdis.errors import ArchiveError
from tests import tiers
from tests.support.archives import archiving
from tests.support.backup_sites import StreamEnv
from tests.support.running import STURDIS
from tests.support.servers import LOOPBACK, WAIT_TIMEOUT_SECONDS, wait_until

embedded = pytest.mark.tier("embedded")


@pytest.fixture
def backup_env(tmp_path):
    with ExitStack() as stack:
        yield StreamEnv(tmp_path, stack)


@contextmanager
def serve_webhook():
    """Yield the URL of a web server, and the queue of the paths and bodies that it gets."""
    requests = SimpleQueue()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            requests.put((self.path, self.rfile.read(int(self.headers["Content-Length"] or 0))))
            self.send_response(204)
            self.end_headers()

        do_POST = do_GET  # noqa: N815

        def log_message(self, *_words):
            pass

    with ThreadingHTTPServer((LOOPBACK, 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"http://{LOOPBACK}:{server.server_port}", requests
        finally:
            server.shutdown()


@contextmanager
def start_sturdis(*args, **options):
    """Run Sturdis, and yield a function that returns its next JSON event with a field."""
    command = [*STURDIS, *args, "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options) as child:
        try:
            yield lambda field: next(
                event for event in map(json.loads, child.stdout) if field in event
            )
        finally:
            child.terminate()


@embedded
@pytest.mark.slow
def test_second_backup_process_takes_over_when_the_first_ends(backup_env):
    notices = SimpleQueue()
    stop = threading.Event()
    arguments = (backup_env.url, backup_env.address, notices.put, stop)
    second = threading.Thread(
        target=run.run, args=arguments, kwargs={"patience": WAIT_TIMEOUT_SECONDS}
    )
    backup_env.plant("mails", 1)
    try:
        with archiving(backup_env.server, backup_env.store) as first:
            first.next(InSync)
            second.start()
            assert isinstance(notices.get(timeout=WAIT_TIMEOUT_SECONDS), WaitingForLease)
        backup_env.plant("mails", 1)
        assert not notices.get(timeout=WAIT_TIMEOUT_SECONDS).anew
        assert backup_env.status()["problems"] == []
    finally:
        stop.set()
        second.join()


@embedded
@pytest.mark.slow
def test_second_backup_process_exits_after_timeout(backup_env):
    with archiving(backup_env.server, backup_env.store) as first:
        first.next(InSync)
        with pytest.raises(ArchiveError) as exc_info:
            run.run(
                backup_env.url,
                backup_env.address,
                lambda _notice: None,
                threading.Event(),
                patience=3,
            )
    assert exc_info.value.code == "archive.other_writer"
    assert first.error is None


@pytest.mark.slow
def test_heartbeat_waits_for_a_current_backup_and_reports_its_failure():
    answers = iter([False, False, True])
    notices = SimpleQueue()
    unanswered = []

    def beat():
        unanswered.append(next(answers, None))
        return "HTTP status 404"

    with heartbeat.send_heartbeats(beat, lambda: next(answers, False), notices.put):
        assert notices.get(timeout=WAIT_TIMEOUT_SECONDS) == HeartbeatFailed("HTTP status 404")
    assert unanswered == [None]


@embedded
@pytest.mark.slow
@pytest.mark.parametrize("kind", [(), ("--exports",)])
def test_thrifty_mode_estimates_fewer_uploads(backup_env, kind):
    backup_env.plant("mails", 1)
    uploads = []
    for mode in ("--no-thrifty", "--thrifty"):
        with start_sturdis(
            "archive", "run", backup_env.url, backup_env.address + mode, *kind, mode
        ) as next_event:
            daily = next_event("uploads_a_day")
        assert 0 < daily["commands_a_day"]["idle"] < daily["commands_a_day"]["busy"]
        uploads.append(daily["uploads_a_day"]["busy"])
    assert uploads[0] > 10 * uploads[1]


@embedded
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_unexpected_error_in_the_journal_ends_the_backup_process(backup_env):
    class StoreWithABug(FolderStore):
        is_broken = False

        def create(self, name, content):
            if self.is_broken:
                raise KeyError(name)
            super().create(name, content)

    def break_the_journal(_notice):
        store.is_broken = True
        backup_env.plant("mails", 1)

    backup_env.plant("mails", 1)
    store = StoreWithABug(backup_env.address)
    with pytest.raises(RuntimeError, match="the change log recorder crashed"):
        ContinuousExporter(at_address(backup_env.url), store, break_the_journal).run(
            threading.Event()
        )


@embedded
@pytest.mark.tier("node")
@pytest.mark.slow
@pytest.mark.parametrize("kind", [(), ("--exports",)])
@pytest.mark.every_other
def test_documented_rule_reports_each_loss_but_no_intended_drain(backup_env, kind, tmp_path):
    manual = (tiers.ROOT / "docs/backup.md").read_text()
    (spec,) = re.findall(r"(?s)```yaml\n(.*?)```", manual)
    (tmp_path / "sturdis.yaml").write_text(spec)
    for queue, jobs in (("previews", 30), ("trial", 2), ("invoices", 3)):
        backup_env.plant(queue, jobs)
    with serve_webhook() as (url, requests), ExitStack() as stack:
        environment = {
            "STURDIS_NOTIFY": f"{url}/notify",
            "STURDIS_ARCHIVE_HEARTBEAT": f"{url}/backup",
            "STURDIS_SPEC": str(tmp_path / "sturdis.yaml"),
            "HOME": str(tmp_path),
        }

        def start(*args):
            stack.enter_context(start_sturdis(*args, env=environment))

        def wait_for_loss_alert(queue):
            while True:
                path, body = requests.get(timeout=WAIT_TIMEOUT_SECONDS)
                notices = json.loads(body)["notices"] if path == "/notify" else ()
                losses = [notice for notice in notices if notice["id"] in ("archive", "jobs.lost")]
                assert not [loss for loss in losses if "previews" in loss["seen"]]
                if any(queue in loss["seen"] for loss in losses):
                    return

        start("archive", "run", backup_env.url, backup_env.address, "--keep", "30d", *kind)
        assert requests.get(timeout=WAIT_TIMEOUT_SECONDS)[0] == "/backup"
        state = f"--state={tmp_path}/state"
        start("watch", backup_env.url, "--archive", backup_env.address, state, "--every", "1s")
        wait_until((tmp_path / "state/state.json").exists, "watch has made a round")
        for queue in ("previews", "trial", "invoices"):
            backup_env.app(f"await queue('{queue}').obliterate();")
            if queue != "previews":
                wait_for_loss_alert(queue)


@pytest.mark.pure
def test_documented_costs_match_estimates():
    started = QueueCounters(last_event="1-0")
    queues = tuple(
        ExportQueueState(
            prefix="bull",
            queue=f"q{n}",
            db=0,
            master="",
            counts={},
            progress=started,
            before=started,
        )
        for n in range(5)
    )

    def estimate_exports(every, full_every, pace):
        return exports_cost.estimate(
            ExportRecord(
                time_ms=0,
                took_ms=0,
                every_ms=round(1000 * every),
                sources=(),
                masters=1,
                size=0,
                sha256="",
                queues=queues,
                commands=400,
                full_every_ms=round(1000 * full_every),
                journal_ms=pace.window_ms,
            )
        )

    estimates = {
        "replication": cost.estimate_replication_load(1),
        "replication, with `--thrifty`": cost.estimate_replication_load(THRIFTY_FLUSH_SECONDS),
        "export": estimate_exports(
            exporting.JOURNALED_INTERVAL_SECONDS, exporting.FULL_EXPORT_SECONDS, DEFAULT_INTERVALS
        ),
        "export, with `--thrifty`": estimate_exports(
            exporting.METERED_INTERVAL_SECONDS,
            exporting.METERED_FULL_EXPORT_SECONDS,
            METERED_INTERVALS,
        ),
    }
    rows = []
    for name, estimate in estimates.items():
        prices = [load.monthly_dollars for load in (estimate.idle, estimate.steady, estimate.busy)]
        prices += [30 * 2 * commands / 1e6 for commands in astuple(estimate.commands)]
        rows.append(f"| {name} | " + " | ".join(f"${price:.2f}" for price in prices) + " |")
    assert "\n".join(rows) in (tiers.ROOT / "docs/backup-reference.md").read_text(), "\n".join(rows)
