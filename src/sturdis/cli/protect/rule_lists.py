"""Splits STURDIS_IGNORE and STURDIS_EXPECT into rules.

A queue name can contain commas and spaces. Within one shell word, they therefore separate rules
only where one rule ends and a well-formed one follows.
"""

import re
import shlex
from collections.abc import Callable

from sturdis.text import env_values

_SEPARATOR = re.compile(r"[\s,;]+")
_QUOTED_PART = re.compile(r"""(?:^|[\s,;:])(["']).*\1""")
_RULE_KEY = re.compile(r":\w+(?:\.[^=]+)?=")


def parse_ignore_rules(value: str) -> list[str]:
    """Return the `ID[:QUEUE]` rules in a list, or raise ValueError."""
    from sturdis.model import ignore

    return _parse_rules(value, _split_ignore_rule, ignore.get_validation_error)


def parse_queue_rules(value: str) -> list[str]:
    """Return the `QUEUE:KEY=VALUE` rules in a list, or raise ValueError."""
    from sturdis.model.bullmq import expectations

    return _parse_rules(value, _split_queue_rule, expectations.get_validation_error)


def _parse_rules(
    value: str, split_first: Callable[[str], tuple[str, str]], get_error: Callable[[str], str]
) -> list[str]:
    text = env_values.parse_text(value)
    # Outer quotes may belong to a single rule, unless the rules have quotes of their own.
    is_one_word = value.strip()[:1] in env_values.QUOTES and not _QUOTED_PART.search(text)
    try:
        words = [text] if is_one_word else shlex.split(text)
    except ValueError:
        raise ValueError("a quote is not closed") from None
    rules: list[str] = []
    for word in words:
        rest = re.sub(r"^[,;]+\s*|\s*[,;]+$", "", word)
        while rest:
            rule, rest = split_first(rest)
            if error := get_error(rule):
                raise ValueError(f"in rule {len(rules) + 1}, {error}")
            rules.append(rule)
    return rules


def _list_splits(text: str) -> list[tuple[str, str]]:
    return [(text[: match.start()], text[match.end() :]) for match in _SEPARATOR.finditer(text)]


def _split_ignore_rule(text: str) -> tuple[str, str]:
    from sturdis.health.watch.alerting.ids import check_rule_ids
    from sturdis.model import ignore

    for first, rest in _list_splits(text):
        next_id = re.split(r"[\s,;:]", rest)[0]
        is_id = "." in next_id and not ignore.get_validation_error(next_id)
        if ":" not in first or (is_id and not any(check_rule_ids([next_id]))):
            return first, rest
    return text, ""


def _split_queue_rule(text: str) -> tuple[str, str]:
    from sturdis.model.bullmq import expectations

    if len(_RULE_KEY.findall(text)) <= 1:
        return text, ""
    splits = [
        (first, rest)
        for first, rest in _list_splits(text)
        if len(_RULE_KEY.findall(first)) == 1 and not expectations.get_validation_error(first)
    ]
    # In `a:maxWait=1h 30m,b:…`, the comma shows that 30m is not part of the next queue's name.
    splits = [(first, rest) for first, rest in splits if text[len(first)] in ",;"] or splits
    if len(splits) != 1:
        raise ValueError(
            "it is unclear where a rule ends. Check each value, and write the rules like "
            "mails:maxWait=1h30m 'dead letters:workers=none'"
        )
    return splits[0]
