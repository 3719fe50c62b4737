"""Parse log line timestamps."""

import re
from contextlib import suppress
from datetime import datetime
from functools import lru_cache

from msgspec import Struct

from sturdis.text.iso_times import format_utc

MAX_ZONE_OFFSET = 14 * 3600
"""Maximum time zone offset from UTC, in seconds."""

MAX_CLOCK_SKEW = 120
"""Maximum seconds that log timestamps can be in the future and still be trusted."""


class LogTimestamp(Struct, frozen=True):
    """A timestamp parsed from a log line."""

    text: str
    epoch: float | None = None
    """Unix time in whole seconds, or None if the line lacks a date or time zone."""
    readings: tuple[float, ...] = ()
    """Candidate Unix times, assuming UTC if there is no time zone. Empty without a full date. An
    ambiguous date such as 01/02/2026 has two candidates, most likely first."""

    def seconds_since(self, other: "LogTimestamp | None") -> float | None:
        """Return the seconds since `other`, or None if the timestamps are not comparable."""
        if not (other and self.readings and other.readings):
            return None
        if (self.epoch is None) != (other.epoch is None):
            return None
        return min((end - start for end in self.readings for start in other.readings), key=abs)

    def get_age_range(self, now: float) -> tuple[float, float] | None:
        """Return the minimum and maximum possible age in seconds, or None if unknown."""
        margin = MAX_ZONE_OFFSET if self.epoch is None else 0
        ages = [now - time for time in self.readings if time <= now + margin + MAX_CLOCK_SKEW]
        return (max(0, min(ages) - margin), max(ages) + margin) if ages else None


_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_MONTH = f"(?:{'|'.join(_MONTHS)})"
_DATE = (
    rf"\d{{4}}[-/]\d\d[-/]\d\d|\d\d?[-/.]\d\d?[-/.]\d{{4}}|\d\d?[ /-]{_MONTH}(?:[ /-]\d{{4}})?"
    rf"|{_MONTH} +\d\d?(?:,? \d{{4}})?"
)
TIMESTAMP_PATTERN = re.compile(
    rf"(?<![\w:])(?:(?P<date>{_DATE})(?:[t:]|,? +(?:@ )?))?(?P<clock>\d\d?:\d\d:\d\d)"
    r"(?P<fraction>[.,]\d+)?(?:\s?(?P<half>[ap]m)\b)?"
    r"(?: ?(?:(?:utc|gmt)?(?P<offset>[+-]\d\d:?\d\d)|(?P<utc>z|utc|gmt)\b(?![+-]\d)))?",
    re.IGNORECASE,
)
_JSON_TIME_PATTERN = re.compile(
    r'"(?:@?timestamp|time|ts|__realtime_timestamp)\\?" ?: ?\\?"?'
    r'(?:(?P<epoch>1\d{9})|(?P<text>[^"]+))'
)
_LEADING_EPOCH = re.compile(r"\[?(1\d{9})(?:\.?(\d{3})\d{0,6})?\b")


@lru_cache(maxsize=32)
def parse_timestamp(before: bytes, after: bytes = b"") -> LogTimestamp | None:
    """Parse the timestamp from the lowercase text around a message, or return None.

    After the message, only JSON fields are considered, since any other timestamp there is part of
    the error text.
    """
    head = before.decode(errors="replace")
    if epoch := _LEADING_EPOCH.match(head):
        return _from_epoch(float(f"{epoch[1]}.{epoch[2] or 0}"))
    field = _JSON_TIME_PATTERN.search(head)
    # Prefer the logger's timestamp before the JSON. A time inside it may be a job's `timestamp`.
    match = TIMESTAMP_PATTERN.search(head.partition("{")[0])
    if not match and "{" in head:
        field = field or _JSON_TIME_PATTERN.search(after.decode(errors="replace"))
        if field and field["epoch"]:
            return _from_epoch(float(field["epoch"]))
        match = (
            TIMESTAMP_PATTERN.search(field["text"]) if field else None
        ) or TIMESTAMP_PATTERN.search(head)
    return _parse_match(match) if match else None


def _parse_match(match: re.Match[str]) -> LogTimestamp:
    hour, minute, second = map(int, match["clock"].split(":"))
    if match["half"]:
        hour = hour % 12 + (12 if match["half"] == "pm" else 0)
    clock = f"{hour:02}:{minute:02}:{second:02}{match['fraction'] or ''}{match['offset'] or 'Z'}"
    candidates = []
    for year, month, day in _parse_date_candidates(match["date"] or ""):
        with suppress(ValueError):
            candidates.append(
                datetime.fromisoformat(f"{year}-{month:02}-{day:02} {clock}").timestamp()
            )
    if len(candidates) == 1 and (match["offset"] or match["utc"]):
        with suppress(ValueError, OverflowError):
            return _from_epoch(candidates[0])
    display_text = re.sub(
        r"(?<=\d)t", " ", match.string[match.start() : match.end("clock")]
    ).title()
    return LogTimestamp(
        f"{display_text} {(match['half'] or '').upper()}".strip(), None, tuple(candidates)
    )


def _parse_date_candidates(date: str) -> list[tuple[int, int, int]]:
    """Return every (year, month, day) interpretation of a date string."""
    if not re.search(r"\d{4}", date):
        return []
    numbers = [int(number) for number in re.findall(r"\d+", date)]
    if month := re.search(_MONTH, date):
        return [(numbers[1], _MONTHS.index(month[0]) + 1, numbers[0])]
    first, second, third = numbers
    if date[:4].isdecimal():
        return [(first, second, third)]
    if "." in date or first == second:
        return [(third, second, first)]
    return [(third, first, second), (third, second, first)]


def _from_epoch(epoch: float) -> LogTimestamp:
    return LogTimestamp(f"{format_utc(epoch)} UTC", epoch // 1, (epoch,))
