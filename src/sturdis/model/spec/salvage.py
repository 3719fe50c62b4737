"""Recover the valid `expect` and `ignore` entries from an invalid config file."""

import re
from collections.abc import Iterator
from contextlib import suppress

import yaml

from sturdis.model import ignore
from sturdis.model.bullmq import expectations
from sturdis.model.spec import Spec

_KEY_PATTERN = re.compile(r"[\ufeff ]?(\w+) *:(?:\s+(.*))?")
_LIST_ITEM_PATTERN = re.compile(r"\s*-\s*(.+)")


def salvage_rules(text: str) -> Spec:
    """Return a spec with only the valid `expect` and `ignore` entries from `text`."""
    expected = [
        entry
        for entry in _iter_entries(text, "expect")
        if not expectations.get_validation_error(entry)
    ]
    ignored = [
        entry for entry in _iter_entries(text, "ignore") if not ignore.get_validation_error(entry)
    ]
    return Spec(expect=tuple(dict.fromkeys(expected)), ignore=tuple(dict.fromkeys(ignored)))


def _iter_entries(text: str, key: str) -> Iterator[str]:
    if isinstance(document := _try_parse_yaml(text), dict):
        yield from _extract_strings(document.get(key))
    # A wrong quote or indent breaks the whole document, or joins two entries.
    section = ""
    for line in text.splitlines():
        if heading := _KEY_PATTERN.fullmatch(line):
            section = heading[1]
        if section == key and (entry := heading or _LIST_ITEM_PATTERN.fullmatch(line)):
            yield from _extract_strings(_try_parse_yaml(entry.groups("")[-1]))


def _try_parse_yaml(text: str) -> object:
    with suppress(yaml.YAMLError, RecursionError):
        return yaml.load(text, yaml.BaseLoader)  # noqa: S506  it builds only strings, lists and maps
    return None


def _extract_strings(value: object) -> list[str]:
    values = value if isinstance(value, list) else [value]
    return [entry for entry in values if isinstance(entry, str) and " - " not in entry]
