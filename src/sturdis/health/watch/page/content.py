"""Assembles the dashboard: status, totals, problems and queues first, then their history."""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple
from urllib.parse import urlencode

from msgspec.structs import replace

from sturdis import __version__
from sturdis.errors import OutputError
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.alerting.loss_endings import summarize_events
from sturdis.health.watch.alerting.outages import UNCHECKED_PERIOD_ID
from sturdis.health.watch.history import DAY, HOUR, WEEK, HistoryDatabase
from sturdis.health.watch.notices import Notice, format_group_title, get_group_key, get_urgency
from sturdis.health.watch.page import backup, findings, jobs, markup, queues, status
from sturdis.health.watch.page.charts import TimeAxis
from sturdis.health.watch.page.markup import render_section
from sturdis.health.watch.page.style import SCRIPT, STATIC_PAGE_CSP, STYLE
from sturdis.health.watch.page.trends import TrendCharts, build_mark
from sturdis.health.watch.run import DEFAULT_INTERVAL_SECONDS
from sturdis.health.watch.view import WatchView
from sturdis.text import pages
from sturdis.text.iso_times import format_utc
from sturdis.text.pages import escape_text
from sturdis.text.units import format_duration, truncate

SPANS = {"hour": HOUR, "day": DAY, "week": WEEK}

QUEUES_PER_PAGE = 20
"""Queues per page. The static HTML file lists further queues without charts."""

MIN_REFRESH_SECONDS = 3
MAX_REFRESH_SECONDS = 30

_FOOTER = (
    "<footer><small>Times are in UTC. In charts, gray means no data, a colored band is an "
    "incident, and a vertical line is an event. Click a command to select it.</small></footer>"
)


class PageParams(NamedTuple):
    """The page's query parameters."""

    span: str = ""
    """A key in `SPANS`. Defaults to one day, or one hour if there is little history."""
    queue: str = ""
    """The queue to filter by, or an empty string to show all queues."""
    find: str = ""
    skip: int = 0

    @classmethod
    def parse(cls, query: Mapping[str, str]) -> "PageParams":
        """Parse query string parameters, using defaults for invalid values."""
        span = query.get("span", "")
        skip = query.get("skip", "")[:9]
        queue = query.get("queue", "")
        find = query.get("find", "").strip()
        return cls(span if span in SPANS else "", queue, find, int(skip) if skip.isdecimal() else 0)

    def link(self, label: str, *, is_current: bool = False, fragment: str = "") -> str:
        """Return an HTML link to the page with these parameters."""
        query = urlencode(
            {key: value for key, value in self._asdict().items() if value}, errors="replace"
        )
        current = ' aria-current="true"' if is_current else ""
        return f'<a href="?{escape_text(query)}{fragment}"{current}>{escape_text(label)}</a>'


def render_dashboard(
    view: WatchView,
    history: HistoryDatabase | None,
    now: float,
    choice: PageParams | None = None,
    *,
    concerns: Mapping[str, str] | None = None,
) -> str:
    """Return the dashboard's HTML.

    If `choice` is omitted, the page is static and includes every queue but no links or scripts. See
    `status.HealthSummary` for `concerns`.
    """
    health = status.HealthSummary(view, now, concerns or {})
    try:
        return _DashboardRenderer(
            view=view, health=health, history=history, now=now, choice=choice
        ).render()
    except OutputError as error:  # the findings matter most when the disk is full
        return _DashboardRenderer(
            view=view, health=health, history=None, now=now, choice=choice
        ).render(f"{error.what}: {error.why}")


class _DashboardRenderer:
    def __init__(
        self,
        view: WatchView,
        health: status.HealthSummary,
        history: HistoryDatabase | None,
        now: float,
        choice: PageParams | None,
    ) -> None:
        self._view = view
        self._health = health
        self._history = history
        self._params = choice
        self._queue = choice.queue if choice else ""
        self._max_items = QUEUES_PER_PAGE if choice else None
        span = SPANS.get(choice.span) if choice else None
        if span is None:
            memory_samples = history.get_memory_series(WEEK, now) if history else []
            span = DAY if memory_samples and memory_samples[0][0] < now - 2 * HOUR else HOUR
        self._axis = TimeAxis(now, span, view.every or DEFAULT_INTERVAL_SECONDS)
        events_and_endings = []
        self._resolutions: deque[Notice] = deque(maxlen=QUEUES_PER_PAGE)
        ends = dict.fromkeys(health.problems, view.at or now) | health.ended
        marks = [
            build_mark(finding, end) for finding, end in ends.items() if self._should_show(finding)
        ]
        for notice in history.iter_notices(now - WEEK) if history else ():
            if notice.kind not in ("event", "resolved") or not self._should_show(notice.finding):
                continue
            if notice.kind == "event" or notice.finding.losses:
                events_and_endings.append(notice)
            if notice.kind == "resolved":
                self._resolutions.append(notice)
                if notice.at > now - span:
                    marks.append(build_mark(notice.finding, notice.end))
        events = summarize_events(events_and_endings)
        # An open loss is listed once, as a problem.
        open_losses = {loss.subject for loss in health.open_losses}
        self._events = [
            event
            for event in events
            if open_losses.isdisjoint(loss.subject for loss in event.finding.losses)
        ]
        marks += (
            build_mark(event.finding, event.at, is_event=True)
            for event in events
            if event.at > now - span
        )
        self._trends = TrendCharts(view, self._axis, [mark for mark in marks if mark])

    def _should_show(self, finding: Diagnosis) -> bool:
        return not self._queue or finding.queue_label in ("", self._queue)

    def render(self, *warnings: str) -> str:
        view = self._view
        overall = self._health.get_overall_status()
        title = f"{overall.label} · {view.deployment.name or 'Sturdis'}"
        content = "".join(
            (*self._render_header(overall, warnings), *self._render_sections(), _FOOTER)
        )
        if not self._params:
            head = f'<meta http-equiv="Content-Security-Policy" content="{STATIC_PAGE_CSP}"/>'
            return pages.render_page(title, STYLE, ["<main>", content, "</main>"], head)
        refresh = reload = MIN_REFRESH_SECONDS
        if view.at:
            refresh = min(max(round(view.every / 2), MIN_REFRESH_SECONDS), MAX_REFRESH_SECONDS)
            reload = 60  # a full reload closes the open rows, so it is less frequent
        head = f'<noscript><meta http-equiv="refresh" content="{reload}"/></noscript>'
        main = f'<main data-refresh="{refresh}" data-version="{__version__}">{content}</main>'
        return pages.render_page(title, STYLE, [main, f"<script>{SCRIPT}</script>"], head)

    def _render_header(
        self, overall: status.DashboardStatus, warnings: Sequence[str]
    ) -> Iterator[str]:
        view = self._view
        yield f'<header class="{overall.rank}"><div class="bar">'
        yield f'<h1 aria-live="polite">{overall.label}</h1>'
        if board := view.deployment.board:
            yield f'<a href="{escape_text(board)}">Open bull-board</a>'
        subject = " · ".join(filter(None, (view.deployment.name, view.target)))
        yield f'</div><p class="dim"><span>{escape_text(subject)}</span> '
        if view.at:
            interval_text = f", every {format_duration(view.every)}" if self._params else ""
            yield f"<span>Checked {format_utc(view.at)} UTC{interval_text}</span>"
        yield "</p>"
        for warning in (
            *warnings,
            *status.iter_delivery_warnings(view),
            *self._describe_ended_problems(),
            *self._describe_recent_event(),
        ):
            yield f'<p class="unknown">{escape_text(warning)}</p>'
        yield "</header>"

    def _describe_ended_problems(self) -> Iterator[str]:
        if ended := self._health.ended:
            latest = max(ended, key=ended.__getitem__)
            group = [other for other in ended if get_group_key(other) == get_group_key(latest)]
            yield (
                f"Ended {format_duration(self._axis.now - ended[latest])} ago: "
                f"{format_group_title(group)}. The alert stays open in case the problem returns."
            )

    def _describe_recent_event(self) -> Iterator[str]:
        """Highlight the worst event of the past day so a long table cannot hide data loss."""
        now = self._axis.now
        incidents = (event for event in self._events if event.finding.id != UNCHECKED_PERIOD_ID)
        if recent := [event for event in incidents if event.at > now - DAY]:
            worst = max(recent, key=lambda event: (get_urgency(event.finding), event.at))
            key = worst.at, get_group_key(worst.finding)
            group = [
                item.finding for item in recent if (item.at, get_group_key(item.finding)) == key
            ]
            yield (
                f"{format_duration(now - worst.at)} ago: {format_group_title(group)}. "
                "See the events below."
            )

    def _render_sections(self) -> Iterator[str]:
        view = self._view
        if self._queue:
            names = [self._queue]
            yield self._render_queue_summary()
            yield render_section("problems", "", self._render_problems())
        else:
            matching = self._find_matching_queues()
            skip = self._params.skip if self._params and self._params.skip < len(matching) else 0
            names = matching[skip:][: self._max_items]
            yield render_section("totals", "", queues.render_totals(view))
            yield render_section("protection", "", backup.render_summary(view, self._axis.now))
            yield render_section("problems", "", self._render_problems())
            title = f"Queues ({len(view.queues):,})" if view.queues else "Queues"
            table = (
                *self._render_queue_table(names),
                *self._render_pagination(skip, len(matching)),
            )
            yield render_section("queues", title, table, self._render_search_form())
        events = findings.render_events(self._events, self._max_items, view.every)
        yield render_section("events", "Events in the last week", events)
        yield from self._render_minor_findings()
        yield render_section(
            "history",
            "History",
            self._render_charts(names[:QUEUES_PER_PAGE]),
            self._render_span_selector(),
        )
        yield render_section(
            "ended", "Recently ended", findings.render_resolutions(self._resolutions)
        )
        yield from self._render_job_tables()
        if view.archive and view.archive.address:
            archive = view.archive
            if self._health.open_losses:
                others = [loss for loss in archive.accidents if not loss.is_missing]
                archive = replace(archive, accidents=others)
            yield render_section(
                "backup", "Backup", findings.render_backup(archive, self._axis.now)
            )

    def _render_problems(self) -> Iterator[str]:
        visible = [problem for problem in self._health.problems if self._should_show(problem)]
        if self._queue:
            return findings.render_finding_rows(
                visible,
                self._health.note,
                self._max_items,
                evidence=self._health.format_evidence,
                is_open=True,
            )
        return findings.render_problems(visible, self._health, self._max_items)

    def _render_minor_findings(self) -> Iterator[str]:
        for name, title, group in (
            ("warnings", "Configuration warnings", self._health.warnings),
            ("unusual", "Unusual since the last digest", self._view.unusual),
        ):
            visible = filter(self._should_show, group)
            rows = findings.render_finding_rows(
                visible, self._health.note, self._max_items, scope=name
            )
            yield render_section(name, title, findings.render_collapsed_list(name, list(rows)))
        reasons = (f'<p class="dim">{escape_text(reason)}</p>' for reason in self._view.unseen)
        yield render_section("unchecked", "Could not be checked", reasons)

    def _render_queue_summary(self) -> str:
        body = [*self._render_queue_table([self._queue])]
        if counts := self._view.counts.get(self._queue):
            states = " · ".join(f"{count:,}\xa0{state}" for state, count in counts.items())
            body.append(f"<p><small>Jobs by BullMQ state: {states}</small></p>")
        back_link = (self._params or PageParams())._replace(queue="").link("All queues")
        return render_section("queues", self._queue, body, back_link)

    def _render_queue_table(self, names: Sequence[str]) -> Iterator[str]:
        if names:
            yield from queues.render_table(self._view, names, self._health, self._render_queue_link)
        elif self._params and self._params.find:
            yield '<p class="dim">No queue matches your search.</p>'
        else:
            yield '<p class="dim">No queues found so far.</p>'

    def _find_matching_queues(self) -> list[str]:
        names = {*self._view.queues, *self._health.by_queue}
        if not self._view.queues and self._history:  # Redis is unreachable: show what led to it
            names |= self._history.get_recent_queue_names()
        search_text = self._params.find.casefold() if self._params else ""
        matching = (name for name in names if search_text in name.casefold())
        # On the live page, any other order would move the rows at each update.
        return sorted(matching, key=None if self._params else self._sort_key)

    def _sort_key(self, name: str) -> tuple[int, int, float, str]:
        """Sort queues by their worst finding, then the busiest first."""
        worst = max(map(get_urgency, self._health.by_queue.get(name, ())), default=0)
        stats = self._view.queues.get(name)
        return (
            -worst,
            -stats.waiting if stats else 0,
            -(stats.throughput or 0) if stats else 0,
            name,
        )

    def _render_pagination(self, skip: int, total: int) -> Iterator[str]:
        if not self._params or total <= QUEUES_PER_PAGE:
            return
        end = min(skip + QUEUES_PER_PAGE, total)
        yield f'<div class="bar"><span class="dim">{skip + 1:,} to {end:,} of {total:,}</span><nav>'
        if skip:
            yield self._params._replace(skip=max(0, skip - QUEUES_PER_PAGE)).link("Previous")
        if end < total:
            yield self._params._replace(skip=end).link("Next")
        yield "</nav></div>"

    def _render_charts(self, names: Sequence[str]) -> Iterator[str]:
        memory = self._trends.render_memory(self._history) if self._history else ""
        if server := self._trends.render_timeline() + memory:
            yield f'<div class="charts">{server}</div>'
        if not self._history:
            return
        worst = min(names, key=self._sort_key, default=None)
        for name in names:
            summary = f'<b class="title">{escape_text(name)}</b>'
            charts = self._trends.queue(self._history, name)
            yield markup.render_expandable(
                f"charts {name}", "queue", summary, charts, is_open=name == worst
            )

    def _render_job_tables(self) -> Iterator[str]:
        activity = self._view.activity
        max_rows = self._max_items
        if self._queue:
            activity = {name: counts for name, counts in activity.items() if name == self._queue}
            max_rows = None
        since = min((counts.since for counts in activity.values()), default=0)
        period = f"<small>counted since {format_utc(since)}</small>" if since else ""
        if table := jobs.render_job_names(activity, self._render_queue_link, max_rows):
            yield render_section("jobs", "Jobs by name", table, period)
        # Measure lateness at the time of the last check, since there is no newer data.
        if table := jobs.render_schedulers(
            activity, self._render_queue_link, max_rows, self._view.at or self._axis.now
        ):
            yield render_section("schedulers", "Schedulers", table)

    def _render_queue_link(self, queue: str) -> str:
        choice = self._params
        return (
            PageParams(choice.span, queue).link(truncate(queue)) if choice else escape_text(queue)
        )

    def _render_span_selector(self) -> str:
        if not (choice := self._params):
            (name,) = (name for name, span in SPANS.items() if span == self._axis.span)
            return f"<small>the last {name}</small>" if self._history else ""
        links = []
        for name, span in SPANS.items():
            is_current = span == self._axis.span
            links.append(
                choice._replace(span=name).link(
                    name.title(), is_current=is_current, fragment="#history"
                )
            )
        return f"<nav>{''.join(links)}</nav>"

    def _render_search_form(self) -> str:
        if not (choice := self._params) or not (
            len(self._view.queues) > QUEUES_PER_PAGE or choice.find
        ):
            return ""
        return (
            f'<form><input type="hidden" name="span" value="{choice.span}"/><input type="search" '
            f'name="find" value="{escape_text(choice.find)}" placeholder="Find a queue" '
            'aria-label="Find a queue"/></form>'
        )
