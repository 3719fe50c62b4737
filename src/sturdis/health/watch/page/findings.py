"""The parts of the page that are text: findings, events and the archive, with their commands."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.observe.backup import ArchiveView
from sturdis.health.watch.page.charts import when
from sturdis.model.commands import PLAIN
from sturdis.text import pages
from sturdis.text.pages import text
from sturdis.text.pasteable import COMMAND_INDENT, split_commands
from sturdis.text.units import lasting, listed, shortened

MAX_LISTED = 10
"""Maximum number of restorable ranges, and of losses, that the page lists."""


def advice(do: str) -> str:
    """Return advice as markup, in which one click selects a command."""
    return "\n".join(map(_advice_line, do.split("\n")))


def _advice_line(line: str) -> str:
    if line.startswith(COMMAND_INDENT):
        return f"<code>{text(line.removeprefix(COMMAND_INDENT))}</code>"
    parts: list[str] = []
    for prose, command in split_commands(line):
        is_alternative = bool(parts) and prose.startswith("; ")  # it gets a line of its own
        parts.append(_prose(f"\n{prose[2:]}" if is_alternative else prose))
        parts.append(f"<code>{text(command)}</code>" if command else "")
    return "".join(parts)


def _prose(words: str) -> str:
    return text(re.sub(" {3,}", " ", words))


def cards(
    findings: Iterable[Diagnosis], note: Callable[[Diagnosis], str], limit: int | None
) -> Iterator[str]:
    """Yield an HTML card per problem: its first queue in full, and up to `limit` collapsed."""
    groups: dict[tuple[object, ...], list[Diagnosis]] = {}
    for finding in findings:
        groups.setdefault((finding.id, finding.severity, finding.what), []).append(finding)
    for first, *others in groups.values():
        named = (finding.place or finding.node for finding in (first, *others))
        places = [shortened(place) for place in named if place]
        title = f"{first.what}: {listed(places, 3)}" if places else first.what
        rank = first.severity.value
        yield f'<article class="{rank}"><div class="bar"><h3>{text(title)}</h3><small>'
        yield text(" · ".join(filter(None, (note(first), first.id))))
        yield f' · <span class="tag">{rank}</span></small></div>{_explained(first)}'
        if others:
            yield f"<details><summary>{len(others):,} more</summary>"
            for finding in others[:limit]:
                place = text(finding.place or finding.node)
                yield f"<h3>{place} <small>{text(note(finding))}</small></h3>"
                yield _explained(finding)
            if limit and others[limit:]:
                yield '<p class="dim">For any other queue, open it in the list below.</p>'
            yield "</details>"
        yield "</article>"


def _explained(finding: Diagnosis) -> str:
    return (
        f"<dl><dt>Seen</dt><dd>{text(finding.seen)}</dd><dt>Why</dt><dd>{_prose(finding.why)}</dd>"
        f"<dt>Do</dt><dd>{advice(finding.do)}</dd></dl>"
    )


def events(notices: Sequence[Notice], limit: int | None) -> Iterator[str]:
    """Yield the HTML of restarts, failovers, flushes and losses. Older ones are collapsed."""
    rounds: dict[float, list[Diagnosis]] = {}
    for notice in reversed(notices):
        rounds.setdefault(notice.at, []).append(notice.finding)
    for number, (at, findings) in enumerate(list(rounds.items())[:limit]):
        if number == 1:
            yield "<details><summary>Earlier events</summary>"
        yield from cards(findings, dict.fromkeys(findings, when(at)).__getitem__, limit)
    if len(rounds) > 1:
        yield "</details>"


def archive(view: ArchiveView, now: float) -> Iterator[str]:
    """Yield the HTML of the restorable ranges, the last test restore, and recent losses."""
    yield pages.facts((("Store", view.address), *_ranges(view), *_checks(view, now)))
    missing = [accident for accident in view.accidents if accident.is_missing]
    others = [accident for accident in view.accidents if not accident.is_missing]
    for accident in (*missing, *others)[:MAX_LISTED]:
        yield f'<article class="{"critical" if accident.is_missing else "minor"}"><div class="bar">'
        yield f"<h3>{text(accident.what)}</h3><small>{when(accident.at)}</small></div>"
        yield f"<dl><dt>Do</dt><dd>{advice(accident.do)}</dd></dl></article>"
    hints = []
    if view.exports or view.chains[MAX_LISTED:]:
        hints.append(f"{PLAIN.sturdis('archive', 'list', view.address)}    lists all points")
    if view.accidents[MAX_LISTED:] or not view.is_searched:
        log = PLAIN.sturdis("archive", "log", view.address, "--accidents")
        hints.append(f"{log}    lists all accidents; not all are shown here")
    yield from (f"<p>{advice(hint)}</p>" for hint in hints)


def _ranges(view: ArchiveView) -> Iterator[tuple[str, str]]:
    if times := [time_ms / 1000 for time_ms in view.exports]:
        yield "Exports", f"{len(times):,}, from {when(times[0])} to {when(times[-1])}"
        if gap := max(pairwise(times), key=lambda pair: pair[1] - pair[0], default=None):
            yield "Longest gap", _gap(*gap)
    end = None
    for chain in view.chains[-MAX_LISTED:]:
        begin = chain.begin_ms / 1000
        if end is not None and begin > end:
            yield "Gap", _gap(end, begin)
        end = chain.end_ms / 1000
        name = "Damaged" if chain.problems else "Restorable"
        yield name, "; ".join((f"{when(begin)} to {when(end)}", *chain.problems))
    if not (view.exports or view.chains or view.error):
        yield "Restorable", "nothing"


def _gap(begin: float, end: float) -> str:
    return f"{when(begin)} to {when(end)} ({lasting(end - begin)})"


def _checks(view: ArchiveView, now: float) -> Iterator[tuple[str, str]]:
    if proof := view.proof:
        at = proof.time_ms / 1000
        passed = f"passed, with {proof.jobs:,} jobs"
        result = f"failed: {'; '.join(proof.differences)}" if proof.differences else passed
        yield "Last proof", f"{when(at)}, {lasting(now - at)} ago: {result}"
    elif not view.error:
        yield "Last proof", "none; no test restore is recorded"
    yield ("Not read", view.error) if view.error else ("Read at", when(view.at))
