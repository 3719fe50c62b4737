"""Format job details for `sturdis queues show QUEUE ID`."""

import json
import math
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime

from sturdis.cli.shared import screen
from sturdis.model.bullmq.queues import DELAY_UNIT
from sturdis.model.bullmq.text import escaped, to_text
from sturdis.queues import undo_file
from sturdis.queues.data_filter import UnevaluableError, loads
from sturdis.queues.lookup import JobDetail
from sturdis.text.units import counted, printable

SHOWN = 20
"""Maximum number of log lines, children or stack trace lines printed in text mode."""

LONGEST = 4_000
"""Values are truncated to this many characters."""

LABEL = 10
"""Width of the label column. Job data is always indented, so it cannot pose as our output."""

TIMES = {"added": b"timestamp", "started": b"processedOn", "finished": b"finishedOn"}
VALUES = {"data": b"data", "options": b"opts", "progress": b"progress", "result": b"returnvalue"}


def text(found: JobDetail) -> str:
    """Return a job's details as text."""
    state = found.state or "not in any state"
    head = f"Job {escaped(to_text(found.job.id))} in {found.queue}: {state}"
    # Not `screen.fields`: wrapping would break JSON and stack traces that are copied.
    rows = (
        f"{label.capitalize():<{LABEL}}{_cut(escaped(value))}"
        for label, value in _rows(found)
        if value
    )
    return screen.sections(screen.headline(head), screen.lines(*rows))


def _cut(value: str) -> str:
    excess = len(value) - LONGEST
    if excess <= 0:
        return value
    return f"{value[:LONGEST]}… ({counted(excess, 'more character')}, use --json to see all)"


def _rows(detail: JobDetail) -> Iterator[tuple[str, str]]:
    fields = detail.job.fields
    yield "name", to_text(fields.get(b"name", b""))
    yield from ((label, _time(fields.get(name, b""))) for label, name in TIMES.items())
    if (due := _due_ms(detail)) is not None:
        yield "due", _time(b"%d" % due)
    options = _decoded(detail, b"opts")
    max_attempts = options.get("attempts") if isinstance(options, dict) else None
    yield "attempts", f"{_attempts(detail)} of {max_attempts or 1}"
    yield "starts", to_text(fields.get(b"ats", b""))
    yield "stalls", to_text(fields.get(b"stc") or fields.get(b"stalledCounter", b""))
    yield from ((label, to_text(fields.get(name, b""))) for label, name in VALUES.items())
    yield "error", to_text(fields.get(b"failedReason", b""))
    traces = _decoded(detail, b"stacktrace")
    if isinstance(traces, list) and traces:
        yield from _listed("stack", [line.strip() for line in str(traces[-1]).split("\n")])
    logs = [*map(to_text, detail.job.more.get("logs", ()))]
    hidden = f"({counted(len(logs) - SHOWN, 'earlier line')}, use --json to see all)"
    truncation_note = [hidden] if len(logs) > SHOWN else []
    yield from _listed("logs", truncation_note + logs[-SHOWN:], limit=SHOWN + 1)
    yield "parent", to_text(fields.get(b"parentKey", b""))
    if children := detail.children:
        counts = Counter(child.status for child in children)
        yield "children", ", ".join(f"{count:,} {status}" for status, count in counts.items())
        lines = (
            f"{child.status:<10}{to_text(child.key)}  {printable(to_text(child.result))}"
            for child in children
        )
        yield from _listed("", [line.rstrip() for line in lines])


def _listed(label: str, lines: list[str], limit: int = SHOWN) -> Iterator[tuple[str, str]]:
    for number, line in enumerate(lines[:limit]):
        yield "" if number else label, f"| {line}"
    if len(lines) > limit:
        yield "", f"({len(lines) - limit:,} more, use --json to see all)"


def _time(raw_value: bytes) -> str:
    try:
        return f"{datetime.fromtimestamp(int(raw_value) / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
    except (ValueError, OverflowError, OSError):
        return to_text(raw_value)


def _due_ms(detail: JobDetail) -> int | None:
    score = float(detail.job.place) if detail.state == "delayed" else math.inf
    return int(score) // DELAY_UNIT if math.isfinite(score) else None


def _attempts(detail: JobDetail) -> int:
    raw_value = detail.job.fields.get(b"atm") or detail.job.fields.get(b"attemptsMade", b"")
    return int(raw_value) if raw_value.isdigit() else 0


def _decoded(detail: JobDetail, name: bytes) -> object:
    """Decode a field as JSON, falling back to text if it is not strictly valid JSON."""
    raw_value = detail.job.fields.get(name) or b"null"
    try:
        value = loads(name.decode(), raw_value, int, float)
        json.dumps(value, allow_nan=False)
    except (UnevaluableError, ValueError, RecursionError):
        return to_text(raw_value)
    return value


def values(found: JobDetail) -> dict[str, object]:
    """Convert a job to the dict that `queues find` outputs, plus its decoded fields."""
    fields = found.job.fields
    texts = {"name": b"name", "error": b"failedReason", "parent": b"parentKey"}
    return {
        **undo_file.values(found.queue, found.state or "unknown", found.job),
        **{key: to_text(fields[name]) if name in fields else None for key, name in texts.items()},
        **{key: _decoded(found, name) for key, name in VALUES.items()},
        "attempts": _attempts(found),
        "due": _due_ms(found),
        "stacktrace": _decoded(found, b"stacktrace") or [],
        "logs": [*map(to_text, found.job.more.get("logs", ()))],
        "children": [
            {
                "key": to_text(child.key),
                "status": child.status,
                "result": to_text(child.result) or None,
            }
            for child in found.children
        ],
    }
