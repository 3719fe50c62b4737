"""Simple job data filters for the `--data` and `--contains` options."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal
from typing import NamedTuple

from msgspec import Struct

from sturdis.errors import UsageError
from sturdis.text.units import make_printable


class FilterEvaluationError(Exception):
    """Raised when a filter cannot be evaluated for a job."""


class JsonNumber(NamedTuple):
    """A JSON number kept as text, since no Python type represents every JSON number exactly."""

    written: str


def loads(
    name: str,
    stored: bytes,
    integer: Callable[[str], object] = JsonNumber,
    fraction: Callable[[str], object] = JsonNumber,
) -> object:
    """Parse the output of `JSON.stringify` or Python's `json`, including lone surrogates and NaN.

    Args:
        name: The field name, used in error messages.
        stored: The raw field value.
        integer: Parser for integer literals.
        fraction: Parser for all other numeric literals.

    Raises:
        FilterEvaluationError: The value is invalid JSON or is nested too deeply.
    """
    try:
        return json.loads(
            stored.decode(), parse_int=integer, parse_float=fraction, parse_constant=fraction
        )
    except ValueError as error:
        raise FilterEvaluationError(f"{name} is not valid JSON") from error
    except RecursionError as error:
        raise FilterEvaluationError(f"{name} is nested too deeply") from error


class DataFilter(Struct, frozen=True):
    """A filter that requires a given value at a path in a job's data."""

    path: tuple[str, ...]
    values: tuple[object, ...]
    """The accepted values: `42` matches both the number and the string."""

    def matches(self, data: object) -> bool:
        """Return whether the parsed job data has an accepted value at the path."""
        for step in self.path:
            if isinstance(data, dict) and step in data:
                data = data[step]
            elif (
                isinstance(data, list) and _INDEX_PATTERN.fullmatch(step) and int(step) < len(data)
            ):
                data = data[int(step)]
            else:
                return False
        return any(_equals(data, value) for value in self.values)


_INDEX_PATTERN = re.compile(r"0|[1-9][0-9]{0,9}")
_UNESCAPED_DOT_PATTERN = re.compile(r"(?<!\\)\.")


def parse_data_filter(typed: str) -> DataFilter:
    """Parse a `PATH=VALUE` filter.

    `42` matches both the number and the string, while `"42"` only matches the string.

    Raises:
        UsageError: `usage` if the filter is malformed.
    """
    path, equals, text = typed.partition("=")
    steps = tuple(step.replace("\\.", ".") for step in _UNESCAPED_DOT_PATTERN.split(path))
    if not (equals and all(steps) and text) or text.startswith("=") or path[-1] in "!<> ":
        raise UsageError(
            "usage",
            f"invalid --data filter: {make_printable(typed)}",
            why="expected PATH=VALUE, where PATH is one or more keys separated by dots",
            do="use a filter such as --data customer.id=42. To match an empty string, use "
            "--data 'note=\"\"'",
        )
    try:
        value = loads("the value", text.encode(errors="surrogatepass"))
    except FilterEvaluationError:
        return DataFilter(steps, (text,))
    if isinstance(value, str):
        return DataFilter(steps, (value,))
    return DataFilter(steps, (text, value) if text == text.strip() else (text,))


def _equals(left: object, right: object) -> bool:
    match left, right:
        case JsonNumber(), JsonNumber():
            try:
                return left == right or Decimal(left.written) == Decimal(right.written)
            except ArithmeticError:  # an exponent of more than 18 digits
                return False
        case list(), list():
            return len(left) == len(right) and all(map(_equals, left, right))
        case dict(), dict():
            return left.keys() == right.keys() and all(
                _equals(left[key], right[key]) for key in left
            )
    return left == right


def contains(stored: bytes, text: str) -> bool:
    """Return whether any key or value in the JSON data contains `text`, after unescaping.

    If `text` contains a double quote, it is also matched against the raw JSON, as in `"id":42`.

    Raises:
        FilterEvaluationError: The data is invalid JSON and the text was not found.
    """
    is_raw_match = text.encode(errors="surrogatepass") in stored
    if is_raw_match and '"' in text:
        return True
    try:
        return any(text in string for string in _iter_strings(loads("data", stored)))
    except FilterEvaluationError:
        if is_raw_match:
            return True
        raise


def is_in_result(stored: bytes, text: str) -> bool:
    """Like `contains`, but also match the JSON itself, as in `[]`. Bull may store no JSON."""
    with suppress(FilterEvaluationError):
        return text.encode(errors="surrogatepass") in stored or contains(stored, text)
    return False


def _iter_strings(data: object) -> Iterator[str]:
    pending = [data]
    while pending:
        match value := pending.pop():
            case str():
                yield value
            case JsonNumber():
                yield value.written
            case dict():
                pending += (*value, *value.values())
            case list():
                pending += value
            case _:
                yield json.dumps(value)
