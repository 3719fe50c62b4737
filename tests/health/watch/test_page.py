"""The page, its server and its metrics."""

import http.client
import os
import threading
import time
from base64 import b64encode
from contextlib import ExitStack, closing
from queue import SimpleQueue
from random import Random
from urllib.parse import urlencode, urlsplit

import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from sturdis.access.connect.server import at_address
from sturdis.access.local import clock
from sturdis.access.metrics import server as of_server
from sturdis.access.metrics.samples import QUEUE_METRICS
from sturdis.data.archive.exports.run import ContinuousExporter, ExportStoredNotice, JobsLostNotice
from sturdis.data.archive.layout import RestoreTestResult
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.inventory import ArchivedChain
from sturdis.errors import SturdisError, UsageError
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.activity import JobStats, QueueActivity, SchedulerStats
from sturdis.health.watch.history import DAY, HOUR, HistoryDatabase, MemoryReading
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.notify.dispatch import DeploymentLabels
from sturdis.health.watch.observe.backup import ArchiveView
from sturdis.health.watch.page import content, findings
from sturdis.health.watch.page.content import QUEUES_PER_PAGE, PageParams
from sturdis.health.watch.page.server import DashboardServer
from sturdis.health.watch.page.style import SCRIPT
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.health.watch.state import default_state_dir
from sturdis.health.watch.view import WatchView
from sturdis.model.report import Severity
from sturdis.model.target import TargetRequest
from sturdis.text.iso_times import format_utc
from tests.health.watch import example
from tests.health.watch.dashboard import (
    IDLE,
    NOW,
    QUEUE_ROWS,
    parse_page,
    problem,
    queue_table,
    texts,
)
from tests.support import archives, browser
from tests.support.examining import HOST_FINDING_IDS, SETTINGS
from tests.support.faults import url_of
from tests.support.running import run_printed_command, sturdis
from tests.support.servers import LOOPBACK, start_server
from tests.support.watching import build_waiting_queue

HOSTILE = "<img src=x onerror=\"alert('&')\">\u202e\x07"
PRIVATE = "jane@example.com"

STUCK_AND_DEAD = [
    ("DEL", "bull:reports:wait"),
    ("ZADD", "bull:reports:waiting-children", 1, 1, 2, 2),
    ("SADD", "bull:reports:1:dependencies", "bull:mails:404"),
    ("ZADD", "bull:reports:repeat", 1_700_000_000_000, "nightly"),
    ("HSET", "bull:reports:repeat:nightly", "name", "report", "pattern", "0 0 * * *", "ic", 5),
]
"""A parent whose child is gone, one without children, and a scheduler without its next job."""


def get(
    page: DashboardServer, path: str = "/", **headers: str
) -> tuple[int, str, http.client.HTTPMessage]:
    with closing(http.client.HTTPConnection(LOOPBACK, urlsplit(page.url).port)) as connection:
        connection.request("GET", path, headers=headers)
        reply = connection.getresponse()
        return reply.status, reply.read().decode(), reply.headers


def scrape_metrics(watcher: Watcher) -> dict[tuple[str, ...], float]:
    """Return the values of /metrics, by the name and the sorted labels; each must come once."""
    with DashboardServer(watcher, LOOPBACK, 0) as page:
        families = text_string_to_metric_families(get(page, "/metrics")[1])
    samples = [sample for family in families for sample in family.samples]
    values = {
        (sample.name, *sorted(filter(None, sample.labels.values()))): sample.value
        for sample in samples
    }
    assert len(values) == len(samples)
    return values


def make_watcher(server, folder, *ignore: str, **options) -> Watcher:
    settings = WatchSettings(state=folder / "state", ignore=(*HOST_FINDING_IDS, *ignore), **options)
    return Watcher(TargetRequest(url_of(server)), None, settings)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """Two queues without workers, one of which has failed jobs that hold personal data."""
    with start_server(tmp_path_factory.mktemp("data"), *SETTINGS) as started:
        started.call_all([*build_waiting_queue("mails", 3), *build_waiting_queue(HOSTILE, 2)])
        now = clock.now_ms()
        for job in range(100, 140):
            fields = ("data", f'"{PRIVATE}"', "failedReason", f"no {PRIVATE}", "finishedOn", now)
            started.call("HSET", f"bull:mails:{job}", "opts", "{}", "timestamp", now, *fields)
            started.call("ZADD", "bull:mails:failed", now, job)
        yield started


@pytest.fixture(scope="module")
def watcher(server, tmp_path_factory):
    with make_watcher(server, tmp_path_factory.mktemp("watch")) as started:
        started.run_check()
        started.run_check()
        yield started


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_dashboard_escapes_names_and_hides_job_data(watcher):
    with DashboardServer(watcher, LOOPBACK, 0) as page:
        _status, overview, headers = get(page)
        links = [
            element.get("href") for element in parse_page(overview).iterfind(f"{QUEUE_ROWS}/th/a")
        ]
        others = [get(page, f"/{link}")[1] for link in links]
        query_page = get(page, "/?" + urlencode(dict.fromkeys(PageParams._fields, HOSTILE)))[1]
    assert "default-src 'none'" in headers["Content-Security-Policy"]
    assert len(links) == 2
    assert all(
        len(parse_page(queue_page).findall(".//polyline[@class='value']")) == 6
        for queue_page in others
    )
    for markup in (overview, *others, query_page):
        assert not {element.tag for element in parse_page(markup).iter()} & {"img", "link"}
        assert len(parse_page(markup).findall(".//script")) == 1
        assert f"<script>{SCRIPT}</script>" in markup
        assert PRIVATE not in markup
        assert "\u202e" not in markup
    assert "<img src=x" in "".join(texts(parse_page(overview), f"{QUEUE_ROWS}/th"))


@pytest.mark.tier("embedded")
def test_metrics_list_each_queue_and_finding_once(watcher):
    values = scrape_metrics(watcher)
    names = {name for name, *_labels in values}
    assert names >= {metric.name for metric in QUEUE_METRICS}
    assert not [name for name in names if name.startswith("sturdis_archive")]
    assert values["redis_up",] == 1
    assert values["redis_aof_enabled",] == 1
    assert values["bullmq_job_count", "bull", "mails", "waiting"] == 3
    assert values["bullmq_job_count", HOSTILE, "bull", "waiting"] == 2
    assert values["bullmq_oldest_waiting_job_age_seconds", "bull", "mails"] >= HOUR
    assert values["bullmq_recent_jobs", "bull", "completed", "mails"] == 0
    assert values["bullmq_queues_searched",] == 1
    assert values["bullmq_workers", "bull", "mails"] == 0
    assert values["sturdis_finding", "bull", "critical", "mails", "workers.none"] == 1


@pytest.mark.tier("embedded")
def test_stuck_parent_and_dead_scheduler_metrics_need_an_observation(tmp_path):
    def gauges(watcher):
        watcher.run_check()
        names = ("bullmq_stuck_parents", "bullmq_dead_schedulers", "redis_up")
        metrics = scrape_metrics(watcher).items()
        return {(key[0], key[-1]): value for key, value in metrics if key[0] in names}

    with ExitStack() as stack:
        with start_server(tmp_path / "data", *SETTINGS) as server:
            server.call_all(
                [
                    *build_waiting_queue("mails", 1),
                    *build_waiting_queue("reports", 2),
                    *STUCK_AND_DEAD,
                ]
            )
            watcher = stack.enter_context(make_watcher(server, tmp_path, "flows.stuck"))
            assert gauges(watcher) == {
                ("redis_up", "redis_up"): 1,
                ("bullmq_stuck_parents", "mails"): 0,
                ("bullmq_stuck_parents", "reports"): 2,
                ("bullmq_dead_schedulers", "mails"): 0,
                ("bullmq_dead_schedulers", "reports"): 1,
            }
            server.call("ACL", "SETUSER", "default", "-zscan")
            assert gauges(watcher) == {
                ("redis_up", "redis_up"): 1,
                ("bullmq_stuck_parents", "mails"): 0,  # it has no parents
                ("bullmq_dead_schedulers", "mails"): 0,  # and no schedulers
            }
        assert gauges(watcher) == {("redis_up", "redis_up"): 0}


@pytest.mark.pure
def test_counter_that_a_server_does_not_report_is_absent():
    info = {"cmdstat_get": "calls=3,usec=6,usec_per_call=2.00", "db0": "keys=1,expires=0"}
    metrics = {
        sample.metric.name: sample.value for sample in of_server.collect_samples(info, databases=1)
    }
    assert metrics["redis_commands_total"] == 3
    assert not metrics.keys() & {"redis_commands_failed_calls_total", "redis_memory_used_bytes"}


@pytest.mark.tier("embedded")
def test_without_a_password_only_this_machine_is_served(watcher):
    with pytest.raises(UsageError, match="needs a password"):
        DashboardServer(watcher, "0.0.0.0", 0)
    with DashboardServer(watcher, LOOPBACK, 0) as page:
        hosts = ("localhost:1", "[::1]:2", "example.com", "127.0.0.1.example.com:80")
        assert [get(page, Host=host)[0] for host in hosts] == [200, 200, 421, 421]
        assert get(page, "/state.json")[0] == 404
        with pytest.raises(SturdisError) as exc_info:
            DashboardServer(watcher, LOOPBACK, urlsplit(page.url).port)
    assert exc_info.value.code == "port.taken"


@pytest.mark.tier("embedded")
@pytest.mark.parametrize("path", ["/", "/metrics"])
def test_password_protects_every_route_and_host_name(watcher, path):
    logins = [b64encode(login.encode()).decode() for login in ("me:s3:crét", "me:s3", "s3:crét")]
    with DashboardServer(watcher, LOOPBACK, 0, "s3:crét") as page:
        replies = [
            get(page, path, Host="example.com", Authorization=f"Basic {login}")[0]
            for login in (*logins, "é", "")
        ]
    assert replies == [200, 401, 401, 401, 401]


@pytest.mark.tier("embedded")
def test_health_check_needs_no_password_and_gets_no_data(watcher):
    with DashboardServer(watcher, LOOPBACK, 0, "s3cret") as page:
        assert get(page, "/healthz?queue=bull:mails", Host="example.com")[:2] == (200, "OK\n")
        view = watcher.view
        watcher.view = replace(view, at=view.at - HOUR)
        stale = get(page, "/healthz")[:2]
        watcher.view = view
    assert stale == (503, "Service Unavailable\n")


@pytest.mark.pure
def test_dashboard_counts_jobs_by_state_and_lists_the_unusual():
    view = WatchView(
        "t",
        60,
        NOW,
        findings=[problem("a")],
        queues={"bull:a": IDLE, "bull:b": IDLE._replace(waiting=1)},
        counts={"bull:b": {"waiting": 1, "active": 2, "delayed": 500, "waiting-children": 7}},
        activity={"bull:b": QueueActivity(retrying=460)},
        unusual=[replace(problem("b"), what="jobs no longer arrive")],
    )
    root = parse_page(content.render_dashboard(view, None, NOW, PageParams()))
    row = queue_table(root)["bull:b"]
    columns = ("Status", "Waiting", "Active", "Delayed", "Waiting for children", "Failed")
    assert [row[name] for name in columns] == [
        "ok",
        "1",
        "2",
        "500 460 rescheduled",
        "7",
        "unknown",
    ]
    unusual = root.find(".//section[@id='unusual']")
    assert texts(unusual, ".//h2") == ["Unusual since the last digest"]
    assert texts(unusual, ".//span[@class='title']") == ["bull:b: jobs no longer arrive"]


@pytest.mark.tier("embedded")
def test_doctor_writes_the_dashboard_as_one_file(server, tmp_path):
    result = sturdis("doctor", url_of(server), "--html", str(tmp_path / "ticket.html"))
    assert result.returncode == 1, result.stderr
    assert "workers.none" in result.stdout
    written = (tmp_path / "ticket.html").read_text()
    root = parse_page(written)
    assert queue_table(root)["bull:mails"]["Waiting"] == "3"
    assert queue_table(root)["bull:mails"]["Waiting for children"] == "0"
    assert root.find(".//script") is None
    assert "workers.none" in "".join(texts(root, ".//details"))
    assert not [element for element in root.iter() if element.get("href") or element.get("src")]
    assert PRIVATE not in written


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_file_includes_charts_of_a_running_watcher(server, tmp_path):
    file = tmp_path / "ticket.html"
    with Watcher(TargetRequest(url_of(server)), None, WatchSettings()) as running:
        assert running.folder.path == default_state_dir(url_of(server))
        now = time.time()
        for ago in range(6 * HOUR, 0, -300):
            figures = IDLE._replace(waiting=77 if ago > 3 * HOUR else 3)
            running.history.record(now - ago, {"bull:mails": figures}, MemoryReading(5, 10))
        sturdis("doctor", url_of(server), "--html", str(file))
    root = parse_page(file.read_text())
    chart = root.find(".//svg[@aria-label='bull:mails: waiting']")
    (line,) = chart.iter("polyline")
    assert len({point.split(",")[1] for point in line.get("points").split()}) == 2
    assert "3 waiting\nmax 77" in texts(root, ".//figcaption")
    assert "the last day" in texts(root, ".//small")
    assert (
        root.find(".//svg[@aria-label='Memory and its limit']//polyline[@class='limit']")
        is not None
    )
    assert not [element for element in root.iter() if element.get("href") or element.get("src")]


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.tier("browser")
def test_browser_renders_picture_without_csp_violations(tmp_path):
    """`make picture` keeps what it draws."""
    picture = os.environ.get("WATCH_PICTURE") or tmp_path / "watch.png"
    with (
        start_server(tmp_path / "data", *SETTINGS) as server,
        make_watcher(server, tmp_path) as watcher,
    ):
        server.call_all(build_waiting_queue("invoices", example.WAITING, example.STOPPED))
        watcher.run_check()
        example.fill(watcher, url_of(server))
        with DashboardServer(watcher, LOOPBACK, 0) as page:
            size = ("--window-size=1180,1051", "--force-device-scale-factor=1.5")
            drawn = browser.take_screenshot(page.url, picture, tmp_path, *size)
    assert "example data" in drawn
    assert drawn.count('<th scope="row">') == len(example.QUEUES)
    assert "Content Security Policy" not in drawn


@pytest.mark.pure
def test_chart_shows_gaps_and_aligns_markers(tmp_path):
    history = HistoryDatabase(tmp_path / "history.db", 300)
    for hours in (18, 6):  # the watcher ran twice for three hours
        for timestamp in range(int(NOW) - hours * HOUR, int(NOW) - (hours - 3) * HOUR, 300):
            history.record(timestamp, {"bull:a": IDLE}, MemoryReading(5, 10))
    history.record(NOW, {}, None, [Notice("event", NOW - DAY / 2, problem())])
    view = WatchView("target", 300, NOW, findings=[problem("a")])
    root = parse_page(content.render_dashboard(view, history, NOW, PageParams()))
    chart = root.find(".//svg[@aria-label='bull:a: waiting']")
    lines = [element.get("points") for element in chart.iter("polyline")]
    assert lines == ["250,89 375,89", "750,89 875,89"]
    bands = [
        (element.get("class"), element.get("x"), element.get("width"))
        for element in chart.iter("rect")
    ]
    assert bands == [
        ("gap", "0", "250"),
        ("gap", "375", "375"),
        ("gap", "875", "125"),
        ("critical", "958", "42"),
        ("critical event", "500", "1"),
    ]
    assert texts(chart, "text") == ["0", "1"]
    assert texts(root.find(".//div[@class='plot']"), "svg[2]/text") == [
        "12:00",
        "18:00",
        "00:00",
        "06:00",
    ]
    assert "unknown waiting" in texts(root, ".//figcaption")


@pytest.mark.slow
@pytest.mark.pure
def test_pages_list_each_queue_once_while_the_counts_change():
    names = [f"bull:q{number}" for number in range(1000)]
    random = Random(1)  # noqa: S311  test data

    def listed(choice):
        queues = {name: IDLE._replace(waiting=random.randrange(9)) for name in names}
        queues["bull:q7"] = IDLE._replace(waiting=9)
        view = WatchView("target", 60, NOW, findings=[problem("q999")], queues=queues)
        return texts(
            parse_page(content.render_dashboard(view, None, NOW, choice)), f"{QUEUE_ROWS}/th"
        )

    pages = [listed(PageParams(skip=skip)) for skip in range(0, 1000, QUEUES_PER_PAGE)]
    assert [name for page in pages for name in page] == sorted(names)
    in_file = listed(None)
    assert in_file[:2] == ["bull:q999", "bull:q7"]
    assert sorted(in_file) == sorted(names)
    assert listed(PageParams(find="Q123")) == ["bull:q123"]


@pytest.mark.pure
@pytest.mark.parametrize(
    ("view", "headline"),
    [
        (WatchView("t", 60), "Running the first check"),
        (WatchView("t", 60, NOW), "No problems"),
        (
            WatchView("t", 60, NOW, unseen=["x"]),
            "No problems found, but not everything could be checked",
        ),
        (WatchView("t", 60, NOW - HOUR), "Status unknown: no check has finished for 60m"),
        (WatchView("t", 60, NOW, findings=[problem("a"), problem("b")]), "2 problems"),
        (
            WatchView("t", 60, NOW, [problem("a"), problem()], frozenset([problem("a")])),
            "1 problem, and 1 that may have ended",
        ),
        (
            WatchView("t", 60, NOW, [problem()], frozenset([problem()])),
            "1 problem may have ended, but no fix has been seen yet",
        ),
    ],
)
def test_headline_claims_only_what_was_observed(view, headline):
    assert texts(parse_page(content.render_dashboard(view, None, NOW, PageParams())), ".//h1") == [
        headline
    ]


@pytest.mark.pure
@pytest.mark.parametrize(
    "trouble",
    [
        {"findings": [Diagnosis("archive", Severity.SERIOUS, "it has stopped", "", "", "")]},
        {"findings": [Diagnosis("memory.policy", Severity.SERIOUS, "it may evict", "", "", "")]},
        {"unseen": ["the archive"]},
        {"is_delivered": False},
        {"is_heartbeat_lost": True},
        {"silenced_until": NOW + HOUR},
        {},
    ],
)
def test_dashboard_is_green_only_without_problems_or_unknowns(trouble):
    header = parse_page(
        content.render_dashboard(WatchView("t", 60, NOW, **trouble), None, NOW)
    ).find(".//header")
    assert (header.get("class") == "well") is (not trouble)


@pytest.mark.pure
def test_dashboard_shows_a_scheduler_that_is_due_after_the_year_9999():
    scheduler = SchedulerStats("daily", next_run=NOW + 20_000_000 * DAY)
    view = WatchView(
        "t",
        60,
        NOW,
        queues={"bull:a": IDLE},
        activity={"bull:a": QueueActivity(NOW - DAY, schedulers=[scheduler])},
    )
    root = parse_page(content.render_dashboard(view, None, NOW))
    row = root.find(".//table[@class='jobs']//tr[td]")
    assert texts(row, "td")[-1] == "in 20000000 days"


@pytest.mark.pure
def test_dashboard_has_failed_jobs_names_schedulers_and_the_board():
    names = {
        "fine": JobStats(1200, wait=0.25, duration=3),
        HOSTILE: JobStats(1, 9, is_failing=True),
    }
    schedulers = [
        SchedulerStats("daily", JobStats(2), NOW - HOUR, NOW + 300),
        SchedulerStats(HOSTILE),
    ]
    view = WatchView(
        "t",
        60,
        NOW,
        queues={"bull:a": IDLE},
        counts={"bull:a": {"failed": 247}},
        activity={"bull:a": QueueActivity(NOW - DAY, names=names, schedulers=schedulers)},
        deployment=DeploymentLabels(HOSTILE, board="https://board.example/?a&b"),
    )
    for choice in (PageParams(), PageParams(queue="bull:a")):
        root = parse_page(content.render_dashboard(view, None, NOW, choice))
        rows = root.iterfind(".//table[@class='jobs']//tr[td]")
        failing, fine, gone, daily = (texts(row, "td") for row in rows)
        assert failing[0].endswith("failing bull:a")
        assert fine == ["fine bull:a", "1,200", "0", "250ms", "3s"]
        assert gone[3:] == ["unknown", "none"]
        assert daily == ["daily bull:a", "2", "0", "60m ago", "in 5m"]
        assert queue_table(root)["bull:a"]["Failed"] == "247"
        assert root.find(".//header//a").get("href") == "https://board.example/?a&b"
        assert root.find(".//img") is None


@pytest.mark.pure
def test_unreadable_history_still_shows_findings(tmp_path):
    history = HistoryDatabase(tmp_path / "history.db", 60)
    (tmp_path / "history.db").write_text("not a database" * 100)
    page = content.render_dashboard(
        WatchView("t", 60, NOW, findings=[problem()]), history, time.time(), PageParams()
    )
    assert "it is stuck" in page
    assert "cannot use the history" in page


@pytest.mark.pure
def test_dashboard_shows_backup_ranges_gaps_and_restore_test():
    ms = int(1000 * NOW)
    chains = [
        ArchivedChain(
            name="c",
            begin_ms=ms - begin * 60_000,
            end_ms=ms - end * 60_000,
            positions=("", ""),
            history="",
            server="",
            keys=0,
            segments=1,
            size=1,
        )
        for begin, end in ((50, 40), (30, 0))
    ]
    archive = ArchiveView(
        "/store",
        NOW,
        chains,
        proof=RestoreTestResult(
            time_ms=ms, position="c:1", keys=7, jobs=5, queues=1, differences=()
        ),
    )
    view = WatchView("redis://h:1", 60, NOW, archive=archive)
    root = parse_page(content.render_dashboard(view, None, NOW, PageParams()))
    assert texts(root, ".//tr")[1:5] == [
        "Restorable2027-01-15 07:10:00 to 2027-01-15 07:20:00",
        "Gap2027-01-15 07:20:00 to 2027-01-15 07:30:00 (10m)",
        "Restorable2027-01-15 07:30:00 to 2027-01-15 08:00:00",
        "Restore test2027-01-15 08:00:00, 0s ago: passed, with 5 jobs",
    ]


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_dashboard_command_restores_loss_between_checks(tmp_path):
    store = str(tmp_path / "store")
    file = tmp_path / "ticket.html"
    with start_server(tmp_path / "data", *SETTINGS, *archives.SETTINGS) as server:
        with archives.archiving(server, open_store(store)):
            server.call_all(build_waiting_queue("mails", 20))
            archives.wait_until_stored(server)
            server.call("FLUSHALL")
            archives.wait_until_stored(server)
        sturdis("doctor", url_of(server), "--archive", store, "--html", str(file))
        commands = texts(parse_page(file.read_text()), ".//details//code")
        (restore,) = (
            command for command in commands if " --loss " in command and " --into " in command
        )
        run_printed_command(f"{restore} --yes")
        assert server.call("LLEN", "bull:mails:wait") == 20


def export_until(server, store: str, kind: type) -> None:
    """Run an exporter until it gives a notice of a kind."""
    notices = SimpleQueue()
    stop = threading.Event()
    exporter = ContinuousExporter(
        at_address(url_of(server)), open_store(store), notices.put, every=0.05
    )
    thread = threading.Thread(target=exporter.run, args=(stop,))
    thread.start()
    try:
        while not isinstance(notices.get(timeout=120), kind):
            pass
    finally:
        stop.set()
        thread.join()


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_dashboard_shows_exports_and_restore_command(tmp_path):
    store = str(tmp_path / "store")
    with start_server(tmp_path / "data", *SETTINGS) as server:
        server.call_all(build_waiting_queue("mails", 20))
        export_until(server, store, ExportStoredNotice)
        server.call("FLUSHALL")
        export_until(server, store, JobsLostNotice)
        with make_watcher(server, tmp_path, archive=store) as watcher:
            view = watcher.run_check()
            values = scrape_metrics(watcher)
        root = parse_page(content.render_dashboard(view, None, view.at, PageParams()))
        section = root.find(".//section[@id='backup']")
        rows = dict(zip(texts(section, ".//th"), texts(section, ".//td"), strict=True))
        first, *_, last = (format_utc(exported_ms / 1000) for exported_ms in view.archive.exports)
        assert rows["Exports"].endswith(f"from {first} to {last}")
        assert "Longest gap" in rows
        assert "Restorable" not in rows
        commands = texts(root, ".//section[@id='problems']//code")
        (restore,) = (command for command in commands if " --into " in command)
        assert section.findall("details") == []
        run_printed_command(f"{restore} --yes")
        assert server.call("LLEN", "bull:mails:wait") == 20
    assert values["sturdis_archive_healthy",] == 0
    assert (
        values["sturdis_archive_last_stored_timestamp_seconds",] == view.archive.exports[-1] / 1000
    )


@pytest.mark.pure
@pytest.mark.parametrize(
    ("do", "commands"),
    [
        ("sturdis a b    shows it\nredis-cli c", ["sturdis a b", "redis-cli c"]),
        ("if that is not meant, sturdis a    ends it; then wait", ["sturdis a"]),
        ("sturdis a 'x, y;    z'\"'\" b, then wait", ["sturdis a 'x, y;    z'\"'\" b"]),
        ("sturdis a; if it is meant, sturdis b", ["sturdis a", "sturdis b"]),
        ("read its log, then sturdis a again", ["sturdis a"]),
        ("list them:\n  ss -tn\n  docker a; docker b\nThen wait", ["ss -tn", "docker a; docker b"]),
        ("start a worker, then run sturdis doctor again", []),
        ("start a worker for 'x, sturdis cli flushall    y'", []),
    ],
)
def test_click_selects_a_whole_command_and_no_prose(do, commands):
    assert texts(parse_page(f"<p>{findings.render_advice(do)}</p>"), "code") == commands
