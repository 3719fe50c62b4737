"""Parse user-supplied times, and format timestamps in UTC and the local time zone."""

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from sturdis.data.archive.layout import format_time_ms
from sturdis.text import iso_times
from sturdis.text.units import parse_duration

_AGE_PATTERN = re.compile(r"-?\s*(?P<duration>(?:[0-9.]+\s*[a-z]+\s*)+?)(?:\s+ago)?")

_TIME_PATTERN = re.compile(
    r"""(?:(?P<day>\d{4}-\d\d-\d\d|today|yesterday)(?:T|\s+))?
    (?P<hour>\d\d?)(?::(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?
    \s*(?P<half>[ap]m\b)?
    \s*(?P<zone>[a-z][a-z0-9_/+:-]*|[+-][\d:]+)?""",
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)

_UTC_OFFSET_PATTERN = re.compile(
    r"(?:UTC|GMT)?(?P<sign>[+-])(?P<hours>\d\d?)(?::?(?P<minutes>\d\d))?"
)

_EPOCH_PATTERN = re.compile(r"(?:(?P<seconds>[0-9]{10})|[0-9]{13})(?:[.,][0-9]+)?")

_HHMM_PATTERN = re.compile(r"([01]?[0-9]|2[0-3])([0-5][0-9])")

_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH_PATTERN = f"(?P<month>{'|'.join(_MONTHS)})"
_TEXT_DATE_PATTERNS = tuple(
    re.compile(rf"(?:(?:mon|tue|wed|thu|fri|sat|sun),? )?{day} {rest}", re.IGNORECASE | re.ASCII)
    for day in (rf"{_MONTH_PATTERN} (?P<day>\d\d?),?", rf"(?P<day>\d\d?) {_MONTH_PATTERN}")
    for rest in (r"(?P<year>\d{4}),? (?P<time>.+?)(?: \(.*\))?", r"(?P<time>.+) (?P<year>\d{4})")
)
"""Date formats with a month name: `date`, JavaScript's `Date`, HTTP, and the Redis log."""


def expand_compact_time(text: str) -> str:
    """Convert `1402` to `14:02`. Return an empty string unless `text` is HHMM or HMM."""
    match = _HHMM_PATTERN.fullmatch(text.strip())
    return ":".join(match.groups()) if match else ""


def parse(text: str, now_ms: int | None) -> int:
    """Parse an absolute or relative time into Unix time in milliseconds.

    A time of day without a date resolves to the occurrence nearest to `now_ms`.

    Raises:
        ValueError: The text cannot be parsed. The message is shown to the user.
    """
    try:
        return _parse_normalized(_normalize_date(" ".join(text.split())), now_ms)
    except OverflowError:
        raise ValueError("it is out of range") from None


def _parse_normalized(text: str, now_ms: int | None) -> int:
    if epoch := _EPOCH_PATTERN.fullmatch(text):
        return int(Decimal(text.replace(",", ".")) * (1000 if epoch["seconds"] else 1))
    match = _TIME_PATTERN.fullmatch(text)
    if match and (match["minute"] or match["half"]):
        return _to_ms(_resolve_datetime(match, now_ms))
    if now_ms is not None and text.lower() == "now":
        return now_ms
    if now_ms is not None and (age := _AGE_PATTERN.fullmatch(text)):
        return now_ms - round(parse_duration(age["duration"]) * 1000)
    return _to_ms(iso_times.parse(text))


def _normalize_date(text: str) -> str:
    for pattern in _TEXT_DATE_PATTERNS:
        if match := pattern.fullmatch(text):
            month = _MONTHS.index(match["month"].lower()) + 1
            return f"{match['year']}-{month:02}-{int(match['day']):02} {match['time']}"
    return text


def _resolve_datetime(match: re.Match[str], now_ms: int | None) -> datetime:
    hour = int(match["hour"])
    day = (match["day"] or "").lower()
    if match["half"]:
        if hour not in range(1, 13):
            raise ValueError("with am or pm, the hour must be between 1 and 12")
        hour = hour % 12 + (12 if match["half"].lower() == "pm" else 0)
    microsecond = int((match["fraction"] or "")[:6].ljust(6, "0"))
    clock = time(hour, int(match["minute"] or 0), int(match["second"] or 0), microsecond)
    if day[:1].isdigit():
        return _convert_to_utc(datetime.combine(date.fromisoformat(day), clock), match["zone"])
    if now_ms is None:
        raise ValueError("the date is missing")
    now = datetime.fromtimestamp(now_ms / 1000, _parse_timezone(match["zone"] or ""))
    shifts = {"today": (0,), "yesterday": (-1,), "": (-1, 0, 1)}[day]
    candidates = (datetime.combine(now.date() + timedelta(days), clock) for days in shifts)
    nearest = min(candidates, key=lambda candidate: abs(candidate - now.replace(tzinfo=None)))
    return _convert_to_utc(nearest, match["zone"])


def _convert_to_utc(wall: datetime, name: str | None) -> datetime:
    """Convert a wall-clock time in the named zone to UTC.

    An abbreviation is only accepted if it matches the local time zone.
    """
    zone = _parse_timezone(name or "")
    candidates = {wall.replace(tzinfo=zone, fold=fold).astimezone(UTC) for fold in (0, 1)}
    if name and zone is None:
        candidates = {
            candidate for candidate in candidates if candidate.astimezone().tzname() == name.upper()
        }
        if not candidates:
            raise ValueError(
                f"{name} is not the local time zone. Use UTC, an offset such as +01:00, or a name "
                "such as Europe/Berlin"
            )
    if len(candidates) > 1:
        raise ValueError("the clocks changed at that time. Add the UTC offset, such as +01:00")
    return candidates.pop()


def _parse_timezone(name: str) -> tzinfo | None:
    """Parse a time zone name or offset. None stands for the local time zone."""
    if name.upper() in ("Z", "UTC", "GMT"):
        return UTC
    if offset := _UTC_OFFSET_PATTERN.fullmatch(name.upper()):
        shift = timedelta(hours=int(offset["hours"]), minutes=int(offset["minutes"] or 0))
        return timezone(-shift if offset["sign"] == "-" else shift)
    try:
        return ZoneInfo(name) if "/" in name else None
    except (ZoneInfoNotFoundError, OSError):  # a region, such as America/Indiana, is a directory
        raise ValueError(f"the time zone {name} is unknown") from None


def _to_ms(point: datetime) -> int:
    return round(point.astimezone(UTC).timestamp() * 1000)


def format_utc_and_local(time_ms: int) -> str:
    """Format a timestamp in UTC, followed by the local time if it differs."""
    local = datetime.fromtimestamp(time_ms // 1000, UTC).astimezone()
    if not local.utcoffset():
        return format_time_ms(time_ms)
    return f"{format_time_ms(time_ms)} ({local:%Y-%m-%d %H:%M:%S %Z})"
