"""Format job details for `sturdis queues show QUEUE ID`."""

import json
import math
from collections import Counter
from collections.abc import Iterator

from msgspec.structs import replace

from sturdis.access.bullmq.reader import RawJob
from sturdis.cli.shared import screen
from sturdis.model.bullmq.queues import DELAY_SCORE_MULTIPLIER
from sturdis.model.bullmq.text import escape_unprintable, to_text
from sturdis.queues import undo_file
from sturdis.queues.data_filter import FilterEvaluationError, loads
from sturdis.queues.lookup import JobDetail
from sturdis.queues.reason_filter import MAX_VALUE_LENGTH
from sturdis.text.iso_times import format_utc
from sturdis.text.redaction import redact_stored_value
from sturdis.text.units import make_printable, pluralize

MAX_LINES_SHOWN = 20
"""Maximum number of log lines, children or stack trace lines printed in text mode."""


LABEL_WIDTH = 10
"""Label column width. Job data is always indented so it cannot spoof our own output."""

ERROR_FIELDS = (b"failedReason", b"stacktrace", b"defa")
TIMESTAMP_FIELDS = {"added": b"timestamp", "started": b"processedOn", "finished": b"finishedOn"}
JSON_FIELDS = {
    "data": b"data",
    "options": b"opts",
    "progress": b"progress",
    "result": b"returnvalue",
}


def redact_errors(job: RawJob) -> RawJob:
    """Mask the logins of URLs in a job's errors, stack traces and logs."""
    fields = {
        name: redact_stored_value(value) if name in ERROR_FIELDS else value
        for name, value in job.fields.items()
    }
    more = {
        name: [*map(redact_stored_value, values)] if name in {"logs", "failed"} else values
        for name, values in job.more.items()
    }
    return replace(job, fields=fields, more=more)


def format_job(found: JobDetail) -> str:
    """Return a job's details as text."""
    detail = replace(found, job=redact_errors(found.job))
    state = detail.state or "not in any state"
    head = f"Job {escape_unprintable(to_text(detail.job.id))} in {detail.queue}: {state}"
    # Avoid `screen.format_fields`, since wrapping would break copied JSON and stack traces.
    rows = (
        f"{label.capitalize():<{LABEL_WIDTH}}{_truncate_value(escape_unprintable(value))}"
        for label, value in _iter_rows(detail)
        if value
    )
    return screen.join_sections(screen.format_headline(head), screen.join_lines(*rows))


def _truncate_value(value: str) -> str:
    excess = len(value) - MAX_VALUE_LENGTH
    if excess <= 0:
        return value
    return (
        f"{value[:MAX_VALUE_LENGTH]}… ({pluralize(excess, 'more character')}, "
        "use --json to see all)"
    )


def _iter_rows(detail: JobDetail) -> Iterator[tuple[str, str]]:
    fields = detail.job.fields
    yield "name", to_text(fields.get(b"name", b""))
    yield from (
        (label, _format_timestamp(fields.get(name, b"")))
        for label, name in TIMESTAMP_FIELDS.items()
    )
    if (due := _get_due_time_ms(detail)) is not None:
        yield "due", _format_timestamp(b"%d" % due)
    options = _decode_field(detail, b"opts")
    max_attempts = options.get("attempts") if isinstance(options, dict) else None
    yield "attempts", f"{_get_attempts_made(detail)} of {max_attempts or 1}"
    yield "starts", to_text(fields.get(b"ats", b""))
    yield "stalls", to_text(fields.get(b"stc") or fields.get(b"stalledCounter", b""))
    yield from ((label, to_text(fields.get(name, b""))) for label, name in JSON_FIELDS.items())
    yield "error", to_text(fields.get(b"failedReason", b""))
    traces = _decode_field(detail, b"stacktrace")
    if isinstance(traces, list) and traces:
        yield from _format_multiline_field(
            "stack", [line.strip() for line in str(traces[-1]).split("\n")]
        )
    logs = [*map(to_text, detail.job.more.get("logs", ()))]
    hidden = f"({pluralize(len(logs) - MAX_LINES_SHOWN, 'earlier line')}, use --json to see all)"
    truncation_note = [hidden] if len(logs) > MAX_LINES_SHOWN else []
    yield from _format_multiline_field(
        "logs", truncation_note + logs[-MAX_LINES_SHOWN:], limit=MAX_LINES_SHOWN + 1
    )
    yield "parent", to_text(fields.get(b"parentKey", b""))
    if children := detail.children:
        counts = Counter(child.status for child in children)
        yield "children", ", ".join(f"{count:,} {status}" for status, count in counts.items())
        lines = (
            f"{child.status:<10}{to_text(child.key)}  {make_printable(to_text(child.result))}"
            for child in children
        )
        yield from _format_multiline_field("", [line.rstrip() for line in lines])


def _format_multiline_field(
    label: str, lines: list[str], limit: int = MAX_LINES_SHOWN
) -> Iterator[tuple[str, str]]:
    for number, line in enumerate(lines[:limit]):
        yield "" if number else label, f"| {line}"
    if len(lines) > limit:
        yield "", f"({len(lines) - limit:,} more, use --json to see all)"


def _format_timestamp(raw_value: bytes) -> str:
    try:
        return f"{format_utc(int(raw_value) / 1000)} UTC"
    except (ValueError, OverflowError, OSError):
        return to_text(raw_value)


def _get_due_time_ms(detail: JobDetail) -> int | None:
    score = float(detail.job.place) if detail.state == "delayed" else math.inf
    return int(score) // DELAY_SCORE_MULTIPLIER if math.isfinite(score) else None


def _get_attempts_made(detail: JobDetail) -> int:
    raw_value = detail.job.fields.get(b"atm") or detail.job.fields.get(b"attemptsMade", b"")
    return int(raw_value) if raw_value.isdigit() else 0


def _decode_field(detail: JobDetail, name: bytes) -> object:
    """Decode a field as JSON, falling back to text if it is not strictly valid JSON."""
    raw_value = detail.job.fields.get(name) or b"null"
    try:
        value = loads(name.decode(), raw_value, int, float)
        json.dumps(value, allow_nan=False)
    except (FilterEvaluationError, ValueError, RecursionError):
        return to_text(raw_value)
    return value


def job_to_dict(found: JobDetail) -> dict[str, object]:
    """Convert a job to the dict that `queues find` outputs, plus its decoded fields."""
    detail = replace(found, job=redact_errors(found.job))
    fields = detail.job.fields
    texts = {"name": b"name", "error": b"failedReason", "parent": b"parentKey"}
    return {
        **undo_file.serialize_job(detail.queue, detail.state or "unknown", detail.job),
        **{key: to_text(fields[name]) if name in fields else None for key, name in texts.items()},
        **{key: _decode_field(detail, name) for key, name in JSON_FIELDS.items()},
        "attempts": _get_attempts_made(detail),
        "due": _get_due_time_ms(detail),
        "stacktrace": _decode_field(detail, b"stacktrace") or [],
        "logs": [*map(to_text, detail.job.more.get("logs", ()))],
        "children": [
            {
                "key": to_text(child.key),
                "status": child.status,
                "result": to_text(child.result) or None,
            }
            for child in detail.children
        ],
    }
