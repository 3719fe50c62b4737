"""Extracts metric selectors from the subset of PromQL that Sturdis uses."""

import re
from collections.abc import Iterable

_SELECTOR = re.compile(r"([a-z_]+)\{((?:[^\"{}]|\"(?:[^\"\\]|\\.)*\")*)\}")


def extract_selectors(query: str) -> list[tuple[str, str]]:
    """Return each metric in a query with its label matchers."""
    return _SELECTOR.findall(query)


def extract_metrics(*queries: str) -> set[str]:
    """Return the names of the metrics that the queries use."""
    return set(_names(queries))


def _names(queries: Iterable[str]) -> Iterable[str]:
    return (name for query in queries for name, _matchers in extract_selectors(query))
