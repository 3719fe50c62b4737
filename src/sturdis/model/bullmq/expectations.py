"""Per-queue rules, from `--expect QUEUE:KEY=VALUE` or `expect` in the config file."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from sturdis.errors import UsageError, closest
from sturdis.model.bullmq.queues import Queue
from sturdis.model.ignore import IgnoreRule
from sturdis.text.units import make_printable, parse_duration

RULE_KEYS = ("maxWait", "workers", "failures", "runsEvery", "drained", "polling", "failedResult")

RULE_CHOICES = {
    "workers": ("none", "on-demand"),
    "failures": ("none",),
    "drained": ("on-purpose",),
    "polling": ("on-purpose",),
}
"""The allowed values for rules that do not take a duration."""

ON_DEMAND_STARTUP_SECONDS = 900
"""Startup time allowed for on-demand workers, unless overridden by `maxWait`."""

DRAIN_OPERATIONS = ("drain", "obliterate")
"""The bulk deletions that `drained=on-purpose` allows."""

ANY_NAME = ""

_JOB_RULE_PATTERN = re.compile(r"(?P<queue>.+?):(?P<key>runsEvery)\.(?P<name>.+)=(?P<value>[^=]+)")
_RULE_PATTERN = re.compile(r"(?P<queue>.+):(?P<key>[^:=]+)(?P<name>)=(?P<value>[^=]+)")


class QueueExpectation(Struct, frozen=True):
    """The combined rules for a queue. Durations are in seconds."""

    max_wait: float | None = None
    workers: Literal["always", "on-demand", "none"] = "always"
    tells_any_failure: bool = False
    runs_every: Mapping[str, float] = {}
    """Maximum interval between job completions, keyed by job name or `ANY_NAME`."""
    is_drained_on_purpose: bool = False
    is_polling_on_purpose: bool = False
    failed_results: Sequence[str] = ()
    """A completed job counts as failed if its result contains one of these texts."""

    @property
    def allowed_wait(self) -> float | None:
        """Maximum acceptable wait in seconds, or None if no limit is configured."""
        if self.max_wait is not None or self.workers == "always":
            return self.max_wait
        return ON_DEMAND_STARTUP_SECONDS if self.workers == "on-demand" else float("inf")


class QueueRule(Struct, frozen=True):
    """A single `QUEUE:KEY=VALUE` rule."""

    queue: str
    """Queue pattern in `--ignore` syntax: NAME (any prefix) or PREFIX:NAME, with `*` as a wildcard.
    """
    key: str
    value: str
    job_name: str = ANY_NAME

    def matches_queue(self, queue: Queue) -> bool:
        """Return whether the rule's pattern matches this queue."""
        return IgnoreRule("*", self.queue).matches([self.key], queue.name, queue.prefix)

    def apply_to(self, expected: QueueExpectation) -> QueueExpectation:
        """Return `expected` with this rule applied. Unknown keys are ignored."""
        match self.key:
            case "maxWait":
                return replace(expected, max_wait=parse_duration(self.value))
            case "workers":
                return replace(expected, workers=self.value)
            case "failures":
                return replace(expected, tells_any_failure=True)
            case "runsEvery":
                spans = {**expected.runs_every, self.job_name: parse_duration(self.value)}
                return replace(expected, runs_every=spans)
            case "drained":
                return replace(expected, is_drained_on_purpose=True)
            case "polling":
                return replace(expected, is_polling_on_purpose=True)
            case "failedResult":
                return replace(expected, failed_results=(*expected.failed_results, self.value))
        return expected


class Expectations(Struct, frozen=True):
    """A list of per-queue rules. Later rules override earlier ones for the same queue and key."""

    statements: Sequence[QueueRule] = ()

    def for_queue(self, queue: Queue) -> QueueExpectation:
        """Return the combined rules for a queue."""
        expected = QueueExpectation()
        for rule in self.statements:
            if rule.matches_queue(queue):
                expected = rule.apply_to(expected)
        return expected

    def allows_deletion(self, accident: str, queue: Queue) -> bool:
        """Return whether a kind of bulk deletion, such as `drain`, is allowed for a queue."""
        return accident in DRAIN_OPERATIONS and self.for_queue(queue).is_drained_on_purpose

    def check_unknown_keys(self) -> Iterator[str]:
        """Yield a warning for each unknown key."""
        for key in dict.fromkeys(rule.key for rule in self.statements):
            if key not in RULE_KEYS:
                hint = _did_you_mean(key, RULE_KEYS) or f". Valid keys: {', '.join(RULE_KEYS)}"
                yield f'ignoring the unknown per-queue rule "{make_printable(key)}"{hint}'

    def check_unknown_queues(self, queues: Collection[Queue]) -> Iterator[str]:
        """Yield a warning for each queue pattern that matches none of `queues`."""
        names = sorted({name for queue in queues for name in (queue.name, queue.base)})
        by_queue = {rule.queue: rule for rule in self.statements}
        for name, rule in by_queue.items():
            if not any(map(rule.matches_queue, queues)):
                hint = _did_you_mean(name, names)
                yield (
                    f'a per-queue rule refers to the queue "{make_printable(name)}", '
                    "which does not "
                    f"exist{hint}"
                )


def _did_you_mean(word: str, words: Collection[str]) -> str:
    suggestion = closest(word, words)
    return f'. Did you mean "{make_printable(suggestion)}"?' if suggestion else ""


def _parse_rule(text: str) -> QueueRule:
    """Parse a `QUEUE:KEY=VALUE` rule, raising `ValueError` if it is invalid."""
    parts = _JOB_RULE_PATTERN.fullmatch(text) or _RULE_PATTERN.fullmatch(text)
    if parts is None or "://" in text:
        raise ValueError("expected QUEUE:KEY=VALUE, such as mails:maxWait=10m")
    key = parts["key"]
    value = parts["value"]
    if key in RULE_CHOICES:
        if value not in RULE_CHOICES[key]:
            raise ValueError(f"{key} must be {' or '.join(RULE_CHOICES[key])}")
    elif key in ("maxWait", "runsEvery") and not parse_duration(value):
        raise ValueError(f"{key} must be greater than 0")
    return QueueRule(parts["queue"], key, value, parts["name"])


def filter_drain_rules(texts: Iterable[str]) -> tuple[str, ...]:
    """Return only the `drained` rules, which affect the backup. All rules must be valid."""
    return tuple(text for text in texts if _parse_rule(text).key == "drained")


def get_validation_error(text: str) -> str:
    """Return the error for an invalid `QUEUE:KEY=VALUE` rule, or an empty string if valid."""
    try:
        _parse_rule(text)
    except ValueError as error:
        return str(error)
    return ""


def parse(texts: Iterable[str]) -> Expectations:
    """Parse `QUEUE:KEY=VALUE` strings. A single string is accepted in place of a list.

    Raises:
        UsageError: A rule is invalid (`usage`). The message omits the value, which
            could be a URL containing a password.
    """
    try:
        return Expectations(tuple(map(_parse_rule, [texts] if isinstance(texts, str) else texts)))
    except ValueError as error:
        raise UsageError(
            "usage",
            "invalid value for --expect",
            why=str(error),
            do="pass one --expect for each rule, for example --expect mails:maxWait=10m "
            "--expect dead-letters:workers=none",
        ) from error
