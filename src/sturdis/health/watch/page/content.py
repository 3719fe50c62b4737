"""The page: what is wrong now, what happened, and the queues, those in trouble first."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple
from urllib.parse import urlencode

from sturdis.errors import OutputError
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.activity import QueueActivity
from sturdis.health.watch.history import DAY, HOUR, WEEK, Figures, History
from sturdis.health.watch.notices import is_problem, urgency
from sturdis.health.watch.page import charts, findings, jobs
from sturdis.health.watch.page.charts import Axis, Mark, when
from sturdis.health.watch.page.style import POLICY, STYLE
from sturdis.health.watch.run import EVERY, View
from sturdis.text import pages
from sturdis.text.pages import text
from sturdis.text.units import counted, human_bytes, lasting, listed, shortened

SPANS = {"hour": HOUR, "day": DAY, "week": WEEK}

CHARTED = 20
"""Queues per page. The static HTML file lists further queues without charts."""

MAX_LANES = 8

LATE_SECONDS = 120
"""The page warns of stale data once the last round is two intervals plus this old."""

UNCONFIRMED, UNUSUAL = "not confirmed by the last round", "Unusual since the last digest"


def _number(value: float) -> str:
    return f"{value:.2g}" if 0 < value < 10 else f"{value:,.0f}"  # noqa: PLR2004  two digits


COLUMNS: Sequence[tuple[str, Callable[[Figures], float | None], Callable[[float], str]]] = (
    ("waiting", lambda figures: figures.waiting, _number),
    ("oldest", lambda figures: figures.oldest, lasting),
    ("done/min", lambda figures: figures.throughput, _number),
    ("failed/min", lambda figures: figures.failures, _number),
    ("workers", lambda figures: figures.workers, _number),
)
"""The charts of a queue: the label, the value's getter, and its formatter."""


class Choice(NamedTuple):
    """The page's query parameters."""

    span: str = ""
    """A key of `SPANS`. Empty means the day, or the hour if there is little history yet."""
    queue: str = ""
    """The only queue to show; empty shows all."""
    find: str = ""
    skip: int = 0

    @classmethod
    def parse(cls, query: Mapping[str, str]) -> "Choice":
        """Parse a query string's parameters. An invalid one keeps its default."""
        span, skip = query.get("span", ""), query.get("skip", "")[:9]
        queue, find = query.get("queue", ""), query.get("find", "").strip()
        return cls(span if span in SPANS else "", queue, find, int(skip) if skip.isdecimal() else 0)

    def link(self, label: str, *, is_current: bool = False) -> str:
        """Return an HTML link to the page with these parameters."""
        query = urlencode(
            {key: value for key, value in self._asdict().items() if value}, errors="replace"
        )
        current = ' aria-current="true"' if is_current else ""
        return f'<a href="?{text(query)}"{current}>{text(label)}</a>'


def page(view: View, history: History | None, now: float, choice: Choice | None = None) -> str:
    """Return the page's HTML. Without `choice` it is static, with every queue and no links."""
    try:
        return _Page(view, history, now, choice).html()
    except OutputError as error:  # the findings matter most when the disk is full
        return _Page(view, None, now, choice).html(f"{error.what}: {error.why}")


class _Page:
    def __init__(
        self, view: View, history: History | None, now: float, choice: Choice | None
    ) -> None:
        self._view, self._history, self._choice = view, history, choice
        self._queue = choice.queue if choice else ""
        self._max_items = CHARTED if choice else None
        span = SPANS.get(choice.span) if choice else None
        if span is None:
            known = history.memory(WEEK, now) if history else []
            span = DAY if known and known[0][0] < now - 2 * HOUR else HOUR
        self._axis = Axis(now, span, view.every or EVERY)
        self._events = []
        marks = [_mark(finding, now) for finding in view.findings]
        for notice in history.each_notice(now - WEEK) if history else ():
            if notice.kind == "event" and self._shows(notice.finding):
                self._events.append(notice)
            if notice.kind in ("event", "resolved") and notice.at > now - span:
                marks.append(_mark(notice.finding, notice.at, is_event=notice.kind == "event"))
        self._marks = [mark for mark in marks if mark]
        self._findings_by_queue: dict[str, list[Diagnosis]] = {}
        # Findings that the last round confirmed come first.
        self._sorted_findings = sorted(
            view.findings, key=lambda finding: finding in view.unconfirmed
        )
        for finding in self._sorted_findings:
            self._findings_by_queue.setdefault(finding.place, []).append(finding)

    def _shows(self, finding: Diagnosis) -> bool:
        return not self._queue or finding.place in ("", self._queue)

    def html(self, *warnings: str) -> str:
        view, now = self._view, self._axis.now
        rank, headline = _verdict(view, now)
        name, board = view.deployment.name, view.deployment.board
        subject = " · ".join(filter(None, (name, view.target)))
        body = [f'<header class="{rank}"><div class="bar"><h1>{headline}</h1>']
        body.append(f'<a href="{text(board)}">Open bull-board</a>' if board else "")
        body.append(f'</div><p class="dim">{text(subject)}')
        if view.at:
            every = f" · checked every {lasting(view.every)}" if self._choice else ""
            body.append(f" · {when(view.at)} UTC{every}")
        body.append("</p></header>")
        cautions = (*warnings, *_delivery_troubles(view))
        body += [f'<p class="unknown">{text(caution)}</p>' for caution in cautions]
        body += self._findings()
        if self._events:
            body += _section(
                "Events of the last week", findings.events(self._events, self._max_items)
            )
        body += _section(shortened(self._queue) or "Server", self._server(), self._spans())
        if not self._queue:
            body += _section(
                f"Queues: {len(view.queues):,}" if view.queues else "Queues",
                self._queues(),
                self._search(),
            )
        body += self._jobs()
        if view.archive:
            body += _section("Archive", findings.archive(view.archive, now))
        body.append(
            "<footer><small>Times are in UTC. In charts, grey is a time without data, a tint is a "
            "finding, and a line is an event. One click selects a command.</small></footer>"
        )
        head = f'<meta http-equiv="Content-Security-Policy" content="{POLICY}"/>'
        if self._choice:
            head = f'<meta http-equiv="refresh" content="{60 if view.at else 3}"/>'
        return pages.document(f"{headline} · {name or 'Sturdis'}", STYLE, body, head)

    def _findings(self) -> Iterator[str]:
        shown = [finding for finding in self._sorted_findings if self._shows(finding)]
        yield from findings.cards(
            (finding for finding in shown if is_problem(finding)), self._age, self._max_items
        )
        risks = [finding for finding in shown if not is_problem(finding)]
        unusual = [finding for finding in self._view.unusual if self._shows(finding)]
        for label, group in ((counted(len(risks), "standing risk"), risks), (UNUSUAL, unusual)):
            if group:
                names = listed(list(dict.fromkeys(finding.what for finding in group)), 2)
                yield "<details>" if self._choice and not self._queue else '<details open="">'
                yield f"<summary>{label}: {text(names)}</summary>"
                yield from findings.cards(group, self._age, self._max_items)
                yield "</details>"
        for reason in self._view.unseen:
            yield f'<p class="dim">Not seen: {text(reason)}</p>'

    def _jobs(self) -> Iterator[str]:
        activity, max_rows = self._view.activity, self._max_items
        if self._queue:
            activity = {name: counts for name, counts in activity.items() if name == self._queue}
            max_rows = None
        since = min((counts.since for counts in activity.values()), default=0)
        period = f"<small>counted since {when(since)}</small>" if since else ""
        if table := jobs.names(activity, self._link, max_rows):
            yield from _section("Jobs by name", table, period)
        # Judge lateness as of the last round, since nothing newer is known.
        if table := jobs.schedulers(
            activity, self._link, max_rows, self._view.at or self._axis.now
        ):
            yield from _section("Schedulers", table)

    def _link(self, queue: str) -> str:
        choice = self._choice
        return Choice(choice.span, queue).link(shortened(queue)) if choice else text(queue)

    def _counts(self, queue: str) -> str:
        """Return the jobs that a queue holds in each state, as markup."""
        if (counts := self._view.counts.get(queue)) is None:
            return ""
        retrying = self._view.activity.get(queue, QueueActivity()).retrying
        states = [f"{counts.get(key, 0):,}\xa0{key}" for key in ("waiting", "active", "delayed")]
        states[-1] += f", {retrying:,} of them retrying" if retrying else ""
        failed = counts.get("failed", 0)
        kept = f'<p class="{"failed" if failed else "dim"}">{counted(failed, "failed job")}</p>'
        return f'<p class="dim">{" · ".join(states)}</p>{kept}'

    def _age(self, finding: Diagnosis) -> str:
        if finding in self._view.unconfirmed:
            return UNCONFIRMED
        return f"for {lasting(self._axis.now - finding.since)}" if finding.since else ""

    def _spans(self) -> str:
        if not (choice := self._choice):
            (name,) = (name for name, span in SPANS.items() if span == self._axis.span)
            return f"<small>the last {name}</small>" if self._history else ""
        links = [choice._replace(queue="").link("All queues")] if self._queue else []
        for name, span in SPANS.items():
            is_current = span == self._axis.span
            links.append(choice._replace(span=name).link(name.title(), is_current=is_current))
        return f"<nav>{''.join(links)}</nav>"

    def _search(self) -> str:
        if not (choice := self._choice) or not (len(self._view.queues) > CHARTED or choice.find):
            return ""
        return (
            f'<form><input type="hidden" name="span" value="{choice.span}"/><input type="search" '
            f'name="find" value="{text(choice.find)}" placeholder="Find a queue" '
            'aria-label="Find a queue"/></form>'
        )

    def _server(self) -> Iterator[str]:
        axis, memory = self._axis, self._view.memory
        marks = [mark for mark in self._marks if not self._queue or mark.place in ("", self._queue)]
        if lanes := self._lanes(marks):
            yield charts.timeline(axis, lanes)
            yield "" if self._history else charts.labels(axis)
        if self._queue:
            yield self._counts(self._queue)
            yield from self._figures(self._queue, 70)
        value, limit = "unknown", ""
        if memory:
            value, limit = human_bytes(memory.used), "no limit"
            if memory.limit:
                limit = f"{memory.used / memory.limit:.0%} of {human_bytes(memory.limit)}"
        yield f"<figure><figcaption><span><b>{value}</b> <small>memory</small></span>"
        yield f"<small>{limit}</small></figcaption>"
        if self._history:
            points = self._history.memory(axis.span, axis.now)
            used = [(at, point.used if point else None) for at, point in points]
            limits = [(at, point.limit or None if point else None) for at, point in points]
            server_wide = [mark for mark in marks if not mark.place]
            yield charts.chart(axis, used, server_wide, "Memory and its limit", 56, limit=limits)
        yield "</figure>"
        if self._history:
            yield charts.labels(axis)

    def _lanes(self, marks: Sequence[Mark]) -> dict[str, list[Mark]]:
        groups: dict[str, list[Mark]] = {}
        for mark in sorted(marks, key=lambda mark: -mark.end):
            is_named = mark.what in groups or len(groups) < MAX_LANES
            groups.setdefault(mark.what if is_named else "others", []).append(mark)
        lanes = {}
        for what, group in groups.items():
            first, *others = {mark.place for mark in group}
            places = f"{len(others) + 1:,} queues" if others else shortened(first, 40)
            lanes[f"{places}: {what}" if places else what] = group
        if archive := self._view.archive:
            ranges = [
                Mark("well", chain.begin_ms / 1000, chain.end_ms / 1000, "restorable")
                for chain in archive.chains
                if not chain.problems and chain.end_ms / 1000 > self._axis.now - self._axis.span
            ]
            age = lasting(self._axis.now - archive.at)
            lanes |= {f"restorable from the archive, as read {age} ago": ranges} if ranges else {}
        return lanes

    def _queues(self) -> Iterator[str]:
        view, choice = self._view, self._choice
        names = set(view.queues) | {place for place in self._findings_by_queue if place}
        if not view.queues and self._history:  # the server is out of reach: show what led to it
            names |= self._history.last_queues()
        ordered = sorted(names, key=self._sort_key)
        if choice:
            ordered = [name for name in ordered if choice.find.casefold() in name.casefold()]
        skip = choice.skip if choice and choice.skip < len(ordered) else 0
        for number, name in enumerate(ordered[skip:][: self._max_items]):
            # A phone folds a healthy queue to its counts; the link opens the rest.
            folded = " folded" if choice and name not in self._findings_by_queue else ""
            yield f'<div class="queue{folded}"><div><h3>{self._link(name)}</h3>'
            for finding in self._findings_by_queue.get(name, ())[:2]:
                what = (
                    f"{finding.what} ({UNCONFIRMED})"
                    if finding in view.unconfirmed
                    else finding.what
                )
                rank = "minor" if finding in view.unconfirmed else finding.severity.value
                yield f'<span class="tag {rank}">{text(what)}</span>'
            yield f"{self._counts(name)}</div>"
            yield from self._figures(name, 34 if number < CHARTED else 0)
            yield "</div>"
        if not ordered:
            yield '<p class="dim">No queue is known.</p>'
        if choice and len(ordered) > CHARTED:
            end = min(skip + CHARTED, len(ordered))
            yield f'<div class="bar"><span class="dim">{skip + 1:,} to {end:,} of {len(ordered):,}'
            yield "</span><nav>"
            yield choice._replace(skip=max(0, skip - CHARTED)).link("Previous") if skip else ""
            yield choice._replace(skip=end).link("Next") if end < len(ordered) else ""
            yield "</nav></div>"

    def _sort_key(self, name: str) -> tuple[int, int, float, str]:
        """Sort queues by their worst finding, then the busiest first."""
        worst = max(map(urgency, self._findings_by_queue.get(name, ())), default=0)
        figures = self._view.queues.get(name)
        return (
            -worst,
            -figures.waiting if figures else 0,
            -(figures.throughput or 0) if figures else 0,
            name,
        )

    def _figures(self, name: str, height: int) -> Iterator[str]:
        """Yield the figures of a queue; unless the height is 0, each with its chart."""
        axis, history, current = self._axis, self._history, self._view.queues.get(name)
        past = history.queue(name, axis.span, axis.now) if history and height else []
        marks = [mark for mark in self._marks if mark.place in ("", name)] if past else []
        for label, read, format_value in COLUMNS:
            value = read(current) if current else None
            shown = "<small>unknown</small>" if value is None else f"<b>{format_value(value)}</b>"
            yield f"<figure><figcaption><span>{shown} <small>{label}</small></span>"
            points = [(at, read(point) if point else None) for at, point in past]
            top = max((point or 0 for _at, point in points), default=0)
            if top > (value or 0) and (value is None or format_value(top) != format_value(value)):
                yield f"<small>max {format_value(top)}</small>"
            yield "</figcaption>"
            yield charts.chart(axis, points, marks, f"{name}: {label}", height) if past else ""
            yield "</figure>"


def _section(title: str, body: Iterable[str], beside: str = "") -> list[str]:
    return [f'<section><div class="bar"><h2>{text(title)}</h2>{beside}</div>', *body, "</section>"]


def is_stale(view: View, now: float) -> bool:
    """Return whether the rounds have stopped."""
    return view.at is not None and now - view.at > 2 * view.every + LATE_SECONDS


def _verdict(view: View, now: float) -> tuple[str, str]:
    """Return the CSS class and the text of the headline."""
    if view.at is None:
        return "minor", "The first round is running"
    if is_stale(view, now):
        return "serious", f"No round has ended for {lasting(now - view.at)}"
    if problems := [finding for finding in view.findings if is_problem(finding)]:
        rank = max(problems, key=urgency).severity.value
        unconfirmed = sum(problem in view.unconfirmed for problem in problems)
        if unconfirmed == len(problems):
            return rank, f"{counted(unconfirmed, 'problem')}, {UNCONFIRMED}"
        more = f", and {unconfirmed:,} {UNCONFIRMED}" if unconfirmed else ""
        return rank, f"{counted(len(problems) - unconfirmed, 'problem')} now{more}"
    if reservation := _reservation(view):
        return "minor", f"No problem now, but {reservation}"
    return "well", "No problem now"


def _reservation(view: View) -> str:
    """Return why the headline is not green although there is no problem; empty if it is."""
    if view.unseen:
        return "not everything was visible"
    if any(_delivery_troubles(view)):
        return "you may not be told of one"
    return counted(len(view.findings), "standing risk") if view.findings else ""


def _delivery_troubles(view: View) -> Iterator[str]:
    if view.silenced_until:
        yield f"Messages are silenced until {when(view.silenced_until)} UTC."
    if not view.is_delivered:
        yield "A message could not be delivered. The output of watch says why."
    if view.is_heartbeat_lost:
        yield "The last heartbeat failed. The output of watch says why."


def _mark(finding: Diagnosis, end: float, *, is_event: bool = False) -> Mark | None:
    """Return the chart mark of an event or a problem; None for a standing risk."""
    if is_event:
        return Mark(f"{finding.severity.value} event", end, end, finding.what, finding.place)
    if is_problem(finding) and finding.since:
        return Mark(finding.severity.value, finding.since, end, finding.what, finding.place)
    return None
