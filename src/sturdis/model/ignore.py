"""Rules for ignoring findings, from `--ignore ID[:QUEUE]` or `ignore` in the config file."""

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase

from msgspec import Struct

from sturdis.errors import UsageError

UNAVAILABLE_ID_PREFIX = "unseen."
"""The ID prefix that ignores a check when it cannot run, but not when it fails."""

_FINDING_ID_PATTERN = re.compile(r"[a-z*][a-z0-9_.*]*")


class IgnoreRule(Struct, frozen=True):
    """A rule that ignores one kind of finding. Both fields support the `*` wildcard."""

    id: str
    queue: str = ""
    """A queue name under any prefix, or PREFIX:NAME. If empty, the queue is not checked."""

    def __str__(self) -> str:
        return f"{self.id}:{self.queue}" if self.queue else self.id

    def matches(self, ids: Iterable[str], queue: str = "", prefix: str | None = None) -> bool:
        """Return whether the rule matches a finding with any of these IDs."""
        if not any(fnmatchcase(finding_id, self.id) for finding_id in ids):
            return False
        if not self.queue:
            return True
        names = (queue,) if prefix is None else (queue, f"{prefix}:{queue}")
        literal = self.queue.replace("[", "[[]").replace("?", "[?]")
        return bool(queue) and any(fnmatchcase(name, literal) for name in names)


class IgnoreRules(Struct, frozen=True):
    """The combined rules from `--ignore` and the config file."""

    rules: Sequence[IgnoreRule] = ()

    def with_rules(self, texts: Iterable[str]) -> "IgnoreRules":
        """Return a copy with the rules in `texts` added. Raises the same errors as `parse`."""
        return IgnoreRules((*self.rules, *parse(texts).rules))

    def should_ignore(self, ids: Sequence[str], queue: str = "", prefix: str | None = None) -> bool:
        """Return whether any rule matches a finding."""
        return any(rule.matches(ids, queue, prefix) for rule in self.rules)

    def should_ignore_unavailable(self, name: str) -> bool:
        """Return whether a failure to run the named check is ignored."""
        return self.should_ignore(get_unavailable_ids(name))


def get_unavailable_ids(name: str) -> tuple[str, str]:
    """Return the rule IDs that match a failure to run the named check."""
    return f"{UNAVAILABLE_ID_PREFIX}{name}", name


def get_validation_error(text: str) -> str:
    """Return the validation error for a rule, or an empty string if it is valid."""
    name, colon, queue = text.partition(":")
    if not _FINDING_ID_PATTERN.fullmatch(name):
        return "the value must start with the ID of a finding, such as queue.paused"
    if queue.startswith("//"):
        return "the value looks like a server address"
    if colon and not queue:
        return "the queue name is empty"
    if not (name + queue).strip("*"):
        return "the value would ignore every finding"
    return ""


def parse(texts: Iterable[str]) -> IgnoreRules:
    """Parse `ID[:QUEUE]` strings into rules. A single string is also accepted.

    Raises:
        UsageError: A rule is invalid (`usage`). The message omits the value, which
            could be a server address.
    """
    rules = []
    for text in dict.fromkeys([texts] if isinstance(texts, str) else texts):
        name, _colon, queue = text.partition(":")
        if why := get_validation_error(text):
            raise UsageError(
                "usage",
                "--ignore expects ID or ID:QUEUE",
                why=why,
                do="pass --ignore once for each finding, as in --ignore memory.maxmemory "
                "--ignore workers.none:dead-letters",
            )
        rules.append(IgnoreRule(name, queue))
    return IgnoreRules(tuple(rules))
