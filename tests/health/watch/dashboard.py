"""Renders and parses the dashboard for tests."""

import xml.etree.ElementTree as ET

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.history import HOUR, HistoryDatabase, RoundMetrics
from sturdis.health.watch.page import content
from sturdis.health.watch.page.content import PageParams
from sturdis.health.watch.view import WatchView
from sturdis.model.report import Severity

NOW = 1_800_000_000.0
IDLE = RoundMetrics(0, 0, 0, 0, 60, 1)

QUEUE_ROWS = ".//section[@id='queues']//tbody/tr"


def parse_page(page: str) -> ET.Element:
    return ET.fromstring(page.removeprefix("<!DOCTYPE html>"))  # noqa: S314  our own


def texts(root: ET.Element, path: str) -> list[str]:
    return ["".join(element.itertext()).strip() for element in root.iterfind(path)]


def queue_table(root: ET.Element) -> dict[str, dict[str, str]]:
    """Return the cells of the queue table, by queue and column."""
    columns = texts(root, ".//section[@id='queues']//thead//th")
    rows = (texts(row, "*") for row in root.iterfind(QUEUE_ROWS))
    return {row[0]: dict(zip(columns, row, strict=True)) for row in rows}


def render_page(view: WatchView, history: HistoryDatabase | None = None) -> ET.Element:
    return parse_page(content.render_dashboard(view, history, NOW, PageParams()))


def problem(queue: str = "") -> Diagnosis:
    where = {"queue": queue, "prefix": "bull" if queue else None}
    return Diagnosis(
        id="a.b",
        severity=Severity.CRITICAL,
        what="it is stuck",
        seen="",
        why="",
        do="",
        since=NOW - HOUR,
        **where,
    )
