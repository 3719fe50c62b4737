"""Click parameter types for durations and timestamps."""

import math
import re
import time
from typing import TYPE_CHECKING, Any

import click

from sturdis.text.units import parse_duration

if TYPE_CHECKING:
    FloatParamType = click.ParamType[float]
else:  # ParamType is not generic before click 8.4.
    FloatParamType = click.ParamType


class Seconds(click.FloatRange):
    """A bounded duration, given in seconds or in any `units.parse_duration` format."""

    name = "duration"
    unit_seconds = 1.0
    """Seconds per unit. Applies to bare numbers, the range bounds and the result."""

    def convert(
        self, value: Any, parameter: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse a duration and check that it is within range."""
        try:
            number = float(value)
        except ValueError:
            try:
                number = parse_duration(value) / self.unit_seconds
            except ValueError as error:
                self.fail(f"{error}.", parameter, ctx)
        if not math.isfinite(number):
            self.fail(f"{value!r} is not a duration.", parameter, ctx)
        result: float = super().convert(number, parameter, ctx)
        return result


class Days(Seconds):
    """A bounded duration that uses days for bare numbers and for the result."""

    unit_seconds = 86_400.0


def parse_timestamp(text: str) -> float:
    """Convert an ISO 8601 time to Unix seconds, requiring a time zone to avoid ambiguity."""
    from sturdis.text import iso_times

    example = "such as 2026-03-01T14:30:00Z or 2026-03-01T15:30+01:00"
    try:
        parsed_time = iso_times.parse(text.strip().upper())
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a date and time, {example}.") from None
    if parsed_time.tzinfo is None:
        raise click.BadParameter(f"{text!r} needs a time zone, {example}.")
    return parsed_time.timestamp()


class TimeParamType(FloatParamType):
    """Parses a time, or optionally an age such as 7d, into Unix seconds."""

    name = "time"

    def __init__(self, *, allows_age: bool) -> None:
        self._allows_age = allows_age

    def convert(
        self, value: Any, parameter: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Convert the value."""
        if isinstance(value, float):
            return value
        if not self._allows_age or re.match(r"\s*\d{4}-\d", value):
            return parse_timestamp(value)
        try:
            return time.time() - parse_duration(value)
        except ValueError as error:
            self.fail(f"{error}.", parameter, ctx)


TIME = TimeParamType(allows_age=False)
TIME_OR_AGE = TimeParamType(allows_age=True)
