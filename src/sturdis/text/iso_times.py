"""Format UTC times, and parse ISO 8601 except for the forms that users mean differently."""

import re
from datetime import UTC, datetime

_DOTTED_TIME_PATTERN = re.compile(r"(?:^|[T\s]|^\d{4}-\d\d-\d\d.)\d\d?(?::\d\d)?[.,]\d")
"""Matches times like `14.02`, which `datetime.fromisoformat` parses as 14:00:00.02."""

_DASHED_TIME_PATTERN = re.compile(r"\d{4}-?\d\d-?\d\d.\d\d-\d\d")
"""Matches a date with a time like `14-02`, which it parses as 14:00 at UTC-02:00."""


def parse(text: str) -> datetime:
    """Parse a date and time.

    Raises:
        ValueError: The text is invalid or ambiguous. The message is shown to the user.
    """
    if _DOTTED_TIME_PATTERN.search(text) or _DASHED_TIME_PATTERN.fullmatch(text):
        raise ValueError("hours, minutes and seconds must be separated by colons, as in 14:02:11")
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        raise ValueError("the format is not recognized, or the date does not exist") from None


def format_utc(seconds: float) -> str:
    """Format a Unix time for people, without the zone: 2026-03-01 14:02:11."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d %H:%M:%S}"


def format_iso(seconds: float) -> str:
    """Format a Unix time for programs and options: 2026-03-01T14:02:11Z."""
    return f"{datetime.fromtimestamp(seconds, UTC):%Y-%m-%dT%H:%M:%SZ}"
