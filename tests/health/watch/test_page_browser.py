"""The dashboard in a real browser: its first screen, and its updates."""

import re
import time
from urllib.parse import urlsplit

import pytest
from msgspec.structs import replace

from sturdis.data.archive.status.overview import BackupOverview
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.history import HOUR, MemoryReading, RoundMetrics
from sturdis.health.watch.observe.backup import ArchiveView
from sturdis.health.watch.page import content
from sturdis.health.watch.page.server import DashboardServer
from sturdis.health.watch.run import Watcher
from sturdis.health.watch.settings import WatchSettings
from sturdis.health.watch.view import WatchView
from sturdis.model.report import Severity
from sturdis.model.target import TargetRequest
from tests.support import browser
from tests.support.archives import SETTINGS
from tests.support.buckets import BUCKET, SECRET, s3_server
from tests.support.faults import url_of
from tests.support.protecting import Instance
from tests.support.servers import LOOPBACK, start_server
from tests.support.watching import build_waiting_queue

pytestmark = [pytest.mark.slow, pytest.mark.tier("browser")]

COMMAND = "sturdis queues retry orders --target redis://redis.internal.example:6379"
IDS = ("workers.none", "jobs.failing", "queue.backlog", "jobs.rate_limited", "jobs.slow")
SERVER_PROBLEM = Diagnosis("clients", Severity.SERIOUS, "Redis is out of connections", "", "", "")


def make_problem(number: int) -> Diagnosis:
    return Diagnosis(
        id=IDS[number % len(IDS)],
        severity=Severity.CRITICAL,
        what=f"jobs have been waiting for much longer than usual, and {number} of them have failed",
        seen="9 jobs are waiting",
        why="Likely cause: the worker stopped.",
        do=f"Start the worker, then retry the jobs:\n  {COMMAND}",
        queue=f"orders-{number}",
        prefix="bull",
        since=time.time() - HOUR,
    )


def make_view(*findings: Diagnosis) -> WatchView:
    names = [f"bull:orders-{number}" for number in range(200)] + ["bull:" + "long" * 14]
    counts = {"active": 4, "delayed": 12, "failed": 1_200, "waiting-children": 0}
    return WatchView(
        "redis://redis.internal.example:6379",
        60,
        time.time(),
        findings,
        queues=dict.fromkeys(
            names,
            RoundMetrics(
                waiting=12_345, oldest=300, completed=500, failed=3, seconds=60, workers=2
            ),
        ),
        counts=dict.fromkeys(names, counts),
        memory=MemoryReading(151_500_000, 2**28),
        archive=ArchiveView(
            "/backup", time.time(), overview=BackupOverview(lag_bytes=0, auto_restore=True)
        ),
    )


@pytest.fixture(scope="module")
def chromium():
    with browser.launch() as launched:
        yield launched


@pytest.fixture
def watcher(tmp_path):
    """A watcher that never connects. Each test sets its view."""
    with Watcher(
        TargetRequest(f"redis://{LOOPBACK}:1"), None, WatchSettings(state=tmp_path)
    ) as idle:
        idle.view = make_view()
        idle.history.record(idle.view.at, idle.view.queues, idle.view.memory)
        yield idle


@pytest.fixture
def url(watcher):
    with DashboardServer(watcher, LOOPBACK, 0) as server:
        yield server.url


def update_until(tab: browser.Tab, status: str) -> None:
    """Trigger an update as returning to the tab does, and wait for a status line."""
    tab.page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    tab.page.locator("h1", has_text=status).wait_for()


@pytest.mark.parametrize("viewport", [browser.LAPTOP, browser.PHONE], ids=["laptop", "phone"])
@pytest.mark.parametrize("problems", [0, 1, 9, 200])
def test_first_screen_has_status_totals_and_queues(chromium, watcher, url, viewport, problems):
    findings = [make_problem(number) for number in range(problems)]
    selectors = ["h1", "#totals", "#protection", "#queues tbody tr:nth-child(3) .tag"]
    if findings:
        findings[-1] = SERVER_PROBLEM
        selectors.append(f"#problems > details > summary:has-text('{SERVER_PROBLEM.what}')")
    watcher.view = replace(make_view(*findings), is_delivered=False)
    with browser.visit(chromium, url, viewport) as tab:
        for selector in selectors:
            box = tab.page.locator(selector).bounding_box()
            assert box["y"] + box["height"] <= viewport["height"], selector
            assert box["x"] + box["width"] <= viewport["width"], selector
        tab.page.evaluate("document.querySelectorAll('details').forEach(row => row.open = true)")
        assert tab.page.evaluate("document.documentElement.scrollWidth") <= viewport["width"]
        sections = tab.page.locator("section")
        assert sections.evaluate_all("all => all.every(s => s.scrollWidth <= s.clientWidth)")
        assert set(tab.requests) == {url}
        assert tab.errors == []


def test_timeline_labels_fit_on_a_phone(chromium, watcher, url):
    watcher.view = make_view(replace(make_problem(1), queue="long" * 14), make_problem(2))
    with browser.visit(chromium, url, browser.PHONE, color_scheme="dark") as tab:
        timeline = tab.page.locator("figure", has_text="Timeline")
        edge = timeline.evaluate("figure => figure.getBoundingClientRect().right")
        labels = timeline.locator(".name")
        ends = labels.evaluate_all("all => all.map(l => l.getBoundingClientRect().right)")
        assert max(ends) <= edge
        assert labels.evaluate_all("all => all.every(l => l.scrollWidth <= l.clientWidth)")
        assert labels.all_text_contents() == [
            f"{finding.queue_label}: {finding.what}" for finding in watcher.view.findings
        ]


def test_row_that_moves_stays_open_focused_and_selected(chromium, watcher, url):
    watcher.view = make_view(make_problem(7))
    with browser.visit(chromium, url, permissions=["clipboard-read"]) as tab:
        page = tab.page
        page.click("#problems summary")
        page.get_by_role("button", name="Copy").click()
        assert page.evaluate("navigator.clipboard.readText()") == COMMAND
        changed = replace(make_problem(7), what="<b>worse</b>").revise(
            summary="10 jobs are waiting"
        )
        watcher.view = make_view(*map(make_problem, range(5)), changed)
        update_until(tab, "6 problems")
        assert page.get_by_text("10 jobs are waiting").is_visible()
        assert page.evaluate("getSelection().toString()") == COMMAND
        assert page.evaluate("document.activeElement.className") == "copy"
        assert page.title() == "6 problems · Sturdis"
        patched = page.locator("#problems, #queues").all_text_contents()
        page.reload()
        assert page.locator("#problems, #queues").all_text_contents() == patched
        assert set(tab.requests) == {url}
        assert tab.errors == []


def test_update_keeps_the_scroll_position_and_typed_text(chromium, watcher, url):
    with browser.visit(chromium, url, browser.PHONE) as tab:
        page = tab.page
        page.get_by_role("searchbox").fill("ord")
        table = page.locator("#queues .scroll")
        table.evaluate("table => table.scrollLeft = 100")
        history = page.locator("#history")
        history.evaluate("section => section.scrollIntoView()")
        watcher.view = make_view(SERVER_PROBLEM)
        update_until(tab, "1 problem")
        assert history.bounding_box()["y"] == pytest.approx(0, abs=2)
        assert table.evaluate("table => table.scrollLeft") == 100
        assert page.evaluate("document.activeElement.value") == "ord"


def test_changing_the_period_keeps_a_chart_open_with_a_week_of_history(chromium, watcher, url):
    view = watcher.view
    queues = dict([*view.queues.items()][:3])
    watcher.view = replace(view, queues=queues)
    for hours in range(7 * 24, 0, -1):
        watcher.history.record(view.at - hours * HOUR, queues, view.memory)
    with browser.visit(chromium, url) as tab:
        chart = tab.page.locator("#history details").last
        chart.locator("summary").click()
        tab.page.get_by_role("link", name="Week").click()
        tab.page.locator("#history a[aria-current]", has_text="Week").wait_for()
        assert re.search("Mon|Thu", chart.text_content())
        assert chart.evaluate("row => row.open")
        assert tab.page.url.endswith("?span=week")
        assert tab.errors == []


def test_page_asks_for_a_new_login_after_a_password_change(chromium, url):
    with browser.visit(chromium, url) as tab:
        tab.page.route(url, lambda route: route.fulfill(status=401))
        update_until(tab, "the password has changed. Reload the page")
        tab.page.goto(f"{url}jobs")
        assert tab.page.get_by_role("link", name="dashboard").get_attribute("href") == "/"


def test_status_is_unknown_while_checks_or_updates_have_stopped(chromium, watcher):
    with browser.visit(chromium, "about:blank") as tab:
        with DashboardServer(watcher, LOOPBACK, 0) as server:
            tab.page.goto(server.url)
            watcher.view = replace(make_view(), at=time.time() - HOUR)
            update_until(tab, "Status unknown: no check has finished")
            watcher.view = make_view()
            update_until(tab, "No problems")
        tab.page.evaluate("scrollTo(0, 600)")
        update_until(tab, "Status unknown: the watcher is not responding")
        assert tab.page.locator("h1").bounding_box()["y"] >= 0
        assert tab.page.title().startswith("Status unknown")
        with DashboardServer(watcher, LOOPBACK, urlsplit(server.url).port):
            update_until(tab, "No problems")
            assert tab.page.get_attribute("header", "class") == "well"


def test_updates_are_automatic_and_work_with_a_password(chromium, watcher):
    watcher.view = WatchView("t", 60)
    with (
        DashboardServer(watcher, LOOPBACK, 0, "s3cret") as server,
        browser.visit(chromium, server.url.replace("//", "//me:s3cret@")) as tab,
    ):
        watcher.view = make_view()
        tab.page.locator("h1", has_text="No problems").wait_for()


@pytest.mark.tier("embedded")
@pytest.mark.tier("s3")
def test_open_page_keeps_its_history_when_a_new_instance_loads_the_state_from_s3(
    chromium, tmp_path
):
    with (
        start_server(tmp_path / "redis", *SETTINGS) as server,
        s3_server(tmp_path / "s3") as bucket,
        browser.visit(chromium, "about:blank") as tab,
    ):
        server.call_all(build_waiting_queue("mails", 30))
        variables = bucket.environ(REDIS_URL=url_of(server), STURDIS_BACKUP=f"s3://{BUCKET}/shop")
        page = tab.page
        ended = page.locator("#ended details", has_text="memory.maxmemory")
        with Instance(tmp_path, variables) as first:
            first.wait_for_checks(3)
            page.goto(f"http://{LOOPBACK}:{first.port}/")
            page.locator("#warnings", has_text="memory.maxmemory").wait_for()
            server.call("CONFIG", "SET", "maxmemory", "200mb")
            resolution = ended.text_content()
            assert "bull:mails" in page.text_content("#problems")
            assert tab.errors == []
            first.stop()
        update_until(tab, "Status unknown: the watcher is not responding")
        server.call_all(build_waiting_queue("reports", 5))
        # The new instance has an empty disk.
        with Instance(tmp_path, variables | {"STURDIS_LISTEN": f"{LOOPBACK}:{first.port}"}):
            page.locator("#queues th", has_text="bull:reports").wait_for()
            assert ended.text_content() == resolution
            assert f"s3://{BUCKET}/shop" in page.text_content("#backup")
            assert SECRET not in page.content()


def test_dashboard_and_file_work_without_javascript(chromium, watcher, url, tmp_path):
    watcher.view = make_view(make_problem(1))
    file = tmp_path / "ticket.html"
    file.write_text(content.render_dashboard(watcher.view, None, time.time()))
    for address in (url, file.as_uri()):
        with browser.visit(chromium, address, java_script_enabled=False) as tab:
            tab.page.click("#problems summary")
            assert tab.page.get_by_text(COMMAND).is_visible()
            assert not tab.page.locator(".copy").is_visible()
            assert tab.errors == []
