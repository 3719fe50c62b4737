"""Validates user-defined rules against the IDs that `--ignore` accepts.

IDs are checked against a static list, because a finding may not occur for months.
"""

from collections.abc import Collection, Iterable, Iterator

from sturdis.errors import closest
from sturdis.health.doctor.catalog import CATALOG
from sturdis.health.doctor.diagnosis import FALLBACK_CHECK_ID, Diagnosis
from sturdis.health.verify.checks import CHECKS
from sturdis.health.watch.alerting import visibility
from sturdis.model import ignore
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.report import Severity
from sturdis.text.redaction import redact_passwords
from sturdis.text.units import make_printable

UNAVAILABLE_IDS = (
    *visibility.SUBJECT_DESCRIPTIONS,
    visibility.SERVER_CHECKS_ID,
    FALLBACK_CHECK_ID,
    "connection",
    "files",
    "queues.all",
    "queues.keys",
    "queues.memory",
    "queues.outcomes",
    "server",
)

LOG_ID_PREFIX = "logs."
"""The ID prefix for `doctor --logs` findings, which the config file can also ignore."""


def get_known_ids() -> set[str]:
    """Return the IDs of all findings, events and "could not be checked" notes."""
    ids = {*CATALOG, *UNAVAILABLE_IDS}
    ids.update(check.id for check in CHECKS)
    ids.update(kind.value for kind in ProblemKind)
    return ids | {f"{ignore.UNAVAILABLE_ID_PREFIX}{name}" for name in ids}


def check_rule_ids(rules: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each `--ignore` rule with an unknown ID."""
    ids = get_known_ids()
    for rule in ignore.parse(rules).rules:
        if not (ignore.IgnoreRule(rule.id).matches(ids) or rule.id.startswith(LOG_ID_PREFIX)):
            yield (
                f"--ignore {make_printable(str(rule))} matches no finding "
                f"ID{_suggest_spelling(rule.id, ids)}"
            )


def check_rule_queues(rules: Iterable[str], queues: Collection[Queue]) -> Iterator[str]:
    """Yield a warning for each `--ignore` rule that refers to a nonexistent queue."""
    for rule in ignore.parse(rules).rules:
        on_queue = ignore.IgnoreRule("*", rule.queue)
        exists = any(on_queue.matches([rule.id], queue.name, queue.prefix) for queue in queues)
        if rule.queue and not exists:
            hint = _suggest_spelling(rule.queue, {queue.name for queue in queues})
            yield f"--ignore {make_printable(str(rule))} matches no existing queue{hint}"


def diagnose_invalid_rules(*mistakes: str) -> list[Diagnosis]:
    """Report invalid rules as a finding, since a log warning would likely go unnoticed."""
    messages = [redact_passwords(mistake) for mistake in mistakes if mistake]
    if not messages:
        return []
    finding = Diagnosis.create(
        id="watch.spec",
        severity=Severity.SERIOUS,
        title="some alert rules are invalid",
        summary=messages[0],
        listing=messages[1:],
        impact="Invalid entries in expect and ignore are skipped. The valid entries still apply.",
        steps="correct the rules, and restart the watcher",
    )
    return [finding]


def _suggest_spelling(word: str, names: Collection[str]) -> str:
    suggestion = closest(word, sorted(names))
    return f'; did you mean "{make_printable(suggestion)}"?' if suggestion else ""
