"""The findings that a user has accepted: `--ignore ID[:QUEUE]`, and `ignore` in the spec."""

import re
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase

from msgspec import Struct

from sturdis.errors import UsageError

UNSEEN = "unseen."
"""Prefix of an id that accepts a check which could not run, but not one that fails."""

_ID = re.compile(r"[a-z*][a-z0-9_.*]*")


class Rule(Struct, frozen=True):
    """One accepted kind of finding. In both parts, `*` stands for any text."""

    id: str
    queue: str = ""
    """A name under any prefix, or PREFIX:NAME; empty: any queue, or none."""

    def __str__(self) -> str:
        return f"{self.id}:{self.queue}" if self.queue else self.id

    def matches(self, ids: Iterable[str], queue: str = "", prefix: str | None = None) -> bool:
        """Return whether it accepts a finding that is known by any of `ids`."""
        if not any(fnmatchcase(finding_id, self.id) for finding_id in ids):
            return False
        if not self.queue:
            return True
        names = (queue,) if prefix is None else (queue, f"{prefix}:{queue}")
        literal = self.queue.replace("[", "[[]").replace("?", "[?]")
        return bool(queue) and any(fnmatchcase(name, literal) for name in names)


class Rules(Struct, frozen=True):
    """All rules of `--ignore` and of the spec."""

    rules: Sequence[Rule] = ()

    def plus(self, texts: Iterable[str]) -> "Rules":
        """Return these rules and those parsed from `texts`. Raises as `parse` does."""
        return Rules((*self.rules, *parse(texts).rules))

    def accept(self, ids: Sequence[str], queue: str = "", prefix: str | None = None) -> bool:
        """Return whether any rule accepts a finding."""
        return any(rule.matches(ids, queue, prefix) for rule in self.rules)

    def accept_unseen(self, name: str) -> bool:
        """Return whether a rule accepts that the check `name` could not run."""
        return self.accept(unseen_ids(name))


def unseen_ids(name: str) -> tuple[str, str]:
    """Return the ids that accept that the check `name` could not run."""
    return f"{UNSEEN}{name}", name


def objection(text: str) -> str:
    """Return why a text is not a valid rule; empty if it is valid."""
    name, colon, queue = text.partition(":")
    if not _ID.fullmatch(name):
        return "the value must start with the ID of a finding, such as queue.paused"
    if queue.startswith("//"):
        return "the value looks like a server address"
    if colon and not queue:
        return "the queue name is empty"
    if not (name + queue).strip("*"):
        return "the value would ignore every finding"
    return ""


def parse(texts: Iterable[str]) -> Rules:
    """Return the rules that texts of the form `ID[:QUEUE]` state; a lone text is one rule.

    Raises:
        UsageError: `usage`: a text is no rule. It is not repeated, as it may be an address.
    """
    rules = []
    for text in dict.fromkeys([texts] if isinstance(texts, str) else texts):
        name, _colon, queue = text.partition(":")
        if why := objection(text):
            raise UsageError(
                "usage",
                "--ignore expects ID or ID:QUEUE",
                why=why,
                do="pass --ignore once for each finding, as in --ignore memory.maxmemory "
                "--ignore workers.none:dead-letters",
            )
        rules.append(Rule(name, queue))
    return Rules(tuple(rules))
