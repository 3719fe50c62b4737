"""Recover the valid `expect` and `ignore` entries from an invalid config file."""

import re
from collections.abc import Iterator
from contextlib import suppress

import yaml

from sturdis.model import ignore
from sturdis.model.bullmq import expectations
from sturdis.model.spec import Spec

_KEY = re.compile(r"[\ufeff ]?(\w+) *:(?:\s+(.*))?")
_ITEM = re.compile(r"\s*-\s*(.+)")


def salvage(text: str) -> Spec:
    """Return a spec with only the valid `expect` and `ignore` entries from `text`."""
    expected = [entry for entry in _entries(text, "expect") if not expectations.objection(entry)]
    ignored = [entry for entry in _entries(text, "ignore") if not ignore.objection(entry)]
    return Spec(expect=tuple(dict.fromkeys(expected)), ignore=tuple(dict.fromkeys(ignored)))


def _entries(text: str, key: str) -> Iterator[str]:
    if isinstance(document := _parsed(text), dict):
        yield from _strings(document.get(key))
    # A wrong quote or indent breaks the whole document, or joins two entries.
    section = ""
    for line in text.splitlines():
        if heading := _KEY.fullmatch(line):
            section = heading[1]
        if section == key and (entry := heading or _ITEM.fullmatch(line)):
            yield from _strings(_parsed(entry.groups("")[-1]))


def _parsed(text: str) -> object:
    with suppress(yaml.YAMLError, RecursionError):
        return yaml.load(text, yaml.BaseLoader)  # noqa: S506  it builds only strings, lists and maps
    return None


def _strings(value: object) -> list[str]:
    values = value if isinstance(value, list) else [value]
    return [entry for entry in values if isinstance(entry, str) and " - " not in entry]
