"""Convert JSON or CSV exports from log viewers to plain lines in chronological order.

Consoles store each line of a stack trace as an entry, and often list the newest first. The order
must be restored before an error can be matched with its stack trace or with later lines.
"""

import csv
import io
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, pairwise

from sturdis.health.doctor.logs import text
from sturdis.health.doctor.logs.lines import LogFile
from sturdis.health.doctor.logs.times import parse_timestamp

MAX_EXPORT_BYTES = 64 * 1024 * 1024
"""Size limit for converting an export in memory. Larger exports are searched as plain text."""

ORDER_SAMPLE_LINES = 200
"""Number of lines sampled to detect whether a log is in reverse chronological order."""

MESSAGE_KEYS = (
    "message", "msg", "textpayload", "log", "line", "content", "text", "body", "raw", "logs",
    "logmessage", "logentry", "resultdescription",
)  # fmt: skip
LEVEL_KEYS = ("level", "severity", "levelname", "loglevel", "severitytext")
_TIME_KEYS = (
    "timestamp", "timestampinms", "time", "ts", "date", "datetime", "dt", "timegenerated",
    "timegeneratedutc", "timeutc",
)  # fmt: skip
_ERROR_KEYS = (
    "err", "error", "exception", "reason", "failedreason", "errmessage", "errormessage", "stack",
    "stacktrace", "errstack", "errorstack",
)  # fmt: skip
_PROCESS_KEYS = ("service", "servicename", "container", "containername", "logstreamname", "pod")
_NESTED_KEYS = ("jsonpayload", "attributes", "source", "fields", "content")
"""Keys under which Google Cloud, Datadog and Elasticsearch nest application fields."""

_JSON_DOCUMENT = re.compile(
    rb'\s*(?:\[\s*[\[{\]]|\[\s*"|\{\s*\n|\{[^\n]{0,500}?"\s*:\s*\[\s*[\[{\]])'
)

_JSON_LINES = re.compile(rb'\s*\{.*\}\s*\n\{"')
_PASTED_MARKUP_PATTERN = re.compile(rb"^(?:```|//).*", re.MULTILINE)
"""Matches code fences and comments around JSON pasted from a ticket."""

LogEntries = list[tuple[int, str]]
"""A list of (file position, text) pairs."""


def normalize(name: str, content: Iterable[bytes]) -> tuple[LogFile, Iterable[bytes]]:
    """Return a log's metadata and its content as plain lines.

    Plain-text logs in chronological order are streamed without conversion.
    """
    chunks = text.clean_chunks(iter(content))
    head = next(chunks, b"")
    sample = head.decode(errors="replace").split("\n", ORDER_SAMPLE_LINES)[:ORDER_SAMPLE_LINES]
    is_json = _JSON_DOCUMENT.match(_PASTED_MARKUP_PATTERN.sub(b"", head)) and not _JSON_LINES.match(
        head
    )
    header = _find_csv_header(sample)
    if not (is_json or header or _is_newest_first(sample)):
        return LogFile(name), chain([head], chunks)
    parts = [head]
    size = len(head)
    for chunk in chunks:
        parts.append(chunk)
        size += len(chunk)
        if size > MAX_EXPORT_BYTES:
            return LogFile(name, is_unconverted=True), chain(parts, chunks)
    log_text = (
        _PASTED_MARKUP_PATTERN.sub(b"", b"".join(parts)) if is_json else b"".join(parts)
    ).decode(errors="replace")
    try:
        if is_json and (entries := _parse_json_entries(log_text)) is not None:
            return _order_chronologically(LogFile(name, unit="entry"), entries)
        return _order_chronologically(
            LogFile(name),
            _parse_csv_entries(log_text, *header) if header else _split_text_entries(log_text),
        )
    except (ValueError, RecursionError, csv.Error):
        return LogFile(name, is_unconverted=True), parts


def _order_chronologically(log: LogFile, entries: LogEntries) -> tuple[LogFile, list[bytes]]:
    step = len(entries) // ORDER_SAMPLE_LINES + 1
    if _is_newest_first([entry for _position, entry in entries[::step]]):
        entries.reverse()
    for position, entry in entries:
        for offset in range(entry.count("\n") + 1):
            log.positions.append(position + offset if log.unit == "line" else position)
    return log, [f"{entry}\n".encode(errors="replace") for _position, entry in entries]


def _is_newest_first(lines: Sequence[str]) -> bool:
    times = filter(
        None,
        (parse_timestamp(text.normalize_text(line.encode(errors="replace"))) for line in lines),
    )
    steps = [later.seconds_since(earlier) or 0 for earlier, later in pairwise(times)]
    # Lines of several processes are slightly out of order, so a clear majority is required.
    return sum(step < 0 for step in steps) > 4 * sum(step > 0 for step in steps)


def _split_text_entries(log_text: str) -> LogEntries:
    """Split plain text into entries. Lines without a timestamp continue the previous entry."""
    groups: list[tuple[int, list[str]]] = []
    for number, line in enumerate(log_text.removesuffix("\n").split("\n"), 1):
        if not groups or parse_timestamp(text.normalize_text(line.encode())):
            groups.append((number, []))
        groups[-1][1].append(line)
    return [(number, "\n".join(lines)) for number, lines in groups]


def _find_csv_header(lines: Sequence[str]) -> tuple[int, str] | None:
    """Return the header's line index and delimiter, or None if the text is not CSV."""
    for index, line in enumerate(lines[:10]):  # a title may come first
        for delimiter in ",;\t|":
            names = {_normalize_key(name) for name in line.split(delimiter)}
            if ":" not in line and names & {*MESSAGE_KEYS} and names & {*_TIME_KEYS}:
                return index, delimiter
    return None


def _parse_csv_entries(log_text: str, header_index: int, delimiter: str) -> LogEntries:
    file = io.StringIO(log_text, newline=None)
    entries = [(index + 1, file.readline().rstrip("\n")) for index in range(header_index)]
    reader = csv.reader(file, delimiter=delimiter, skipinitialspace=True)
    names = next(reader)
    lines_read = reader.line_num
    for row in reader:
        entry = (
            _format_entry(dict(zip(names, row, strict=True))) if len(row) == len(names) else None
        )
        entries.append((header_index + lines_read + 1, entry or " ".join(row)))
        lines_read = reader.line_num
    return entries


def _parse_json_entries(log_text: str) -> LogEntries | None:
    """Parse JSON documents into log entries, or return None if the text is not JSON."""
    decoder = json.JSONDecoder(strict=False)
    space = re.compile(r"\S")
    entries: list[str] = []
    position = 0
    while start := space.search(log_text, position):
        try:
            document, position = decoder.raw_decode(log_text, start.start())
        except ValueError:
            if not position and re.match(r'[\s\[{]+"', log_text):  # a truncated export
                raise
            return None
        entries += _walk_entries(document)
    return list(enumerate(entries, 1))


def _walk_entries(value: object) -> Iterator[str]:
    """Recursively yield the log entries in a JSON value."""
    match value:
        case [{"field": _, "value": _}, *_]:  # CloudWatch Logs Insights
            cells = [cell for cell in value if isinstance(cell, dict)]
            yield from _walk_entries({str(cell.get("field")): cell.get("value") for cell in cells})
        case [str(time), str(line), *_] if time.isdecimal():  # Loki
            yield f"{time} {line}"
        case list():
            for item in value:
                yield from _walk_entries(item)
        case dict():
            if entry := _format_entry(value):
                yield entry
            elif _is_wrapper(value):
                yield from _walk_entries(
                    [item for item in value.values() if isinstance(item, list | dict)]
                )
            else:
                yield json.dumps(value, ensure_ascii=False)
        case _:
            yield str(value)


def _is_wrapper(value: object) -> bool:
    """Return whether a value is a container of entries rather than a single entry."""
    if isinstance(value, dict):
        is_entry = get_first_value(extract_fields(value), (*_TIME_KEYS, *LEVEL_KEYS))
        return not is_entry and any(map(_is_wrapper, value.values()))
    return isinstance(value, list) and all(isinstance(item, list | dict) for item in value)


def _format_entry(record: Mapping[str, object]) -> str | None:
    """Format an entry like a Compose log line, or return None if it has no message field."""
    fields = extract_fields(record)
    message = extract_message(fields)
    if not message:
        return None
    process = re.sub(r"[^\w.-]", "-", get_first_value(fields, _PROCESS_KEYS))[-60:]
    times = [get_first_value(fields, [key]) for key in _TIME_KEYS]
    times.insert(
        0, f"{get_first_value(fields, ['date'])} {get_first_value(fields, ['time'])}".strip()
    )
    prefix = f"{process} | " if process else ""
    prefix += _choose_timestamp(filter(None, times))
    if is_error_level(get_first_value(fields, (*LEVEL_KEYS, "status"))) and re.match(
        r"(?!at )\w", message
    ):
        message = f"ERROR {message}"
    return "\n".join(f"{prefix} {line}" for line in message.split("\n"))


def _choose_timestamp(candidates: Iterable[str]) -> str:
    """Return the first valid timestamp, preferring those with a time zone, or "" if none."""
    local = ""
    for candidate in candidates:
        time = parse_timestamp(candidate.lower().encode(errors="replace"))
        if time and time.epoch:
            return candidate
        if time:
            local = local or candidate
    return local


def extract_fields(record: Mapping[str, object]) -> dict[str, object]:
    """Return the fields of a structured entry, with keys reduced to lower-case letters."""
    fields = {_normalize_key(key): value for key, value in record.items()}
    for key in _NESTED_KEYS:
        if isinstance(nested := fields.get(key), dict):
            fields = extract_fields(nested) | fields
    return fields


def extract_message(fields: Mapping[str, object]) -> str:
    """Return an entry's message, followed by its error and stack trace if those are separate."""
    message = get_first_value(fields, MESSAGE_KEYS).rstrip()
    for key in _ERROR_KEYS:
        error = fields.get(key)
        if isinstance(error, dict):
            error = get_first_value(error, ("stack", "message", "code"))
        if isinstance(error, list):  # NestJS
            error = "\n".join(part for part in error if isinstance(part, str))
        if isinstance(error, str) and error not in message:
            message = error if message in error else f"{message}: {error}"
    return message


def get_first_value(fields: Mapping[str, object], keys: Iterable[str]) -> str:
    """Return the first string or number found under any of the keys, or an empty string."""
    values = (fields.get(key) for key in keys)
    return next(
        (str(value) for value in values if value and isinstance(value, str | int | float)), ""
    )


def is_error_level(level: str) -> bool:
    """Return whether a log level is an error or worse. pino and Bunyan write 50 and 60."""
    return level.strip().lower() in {"error", "err", "fatal", "critical", "crit", "50", "60"}


def _normalize_key(name: str) -> str:
    return re.sub(r"^jsonpayload\.|[^a-z]", "", name.lower())
