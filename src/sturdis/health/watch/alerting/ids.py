"""Validates user-defined rules against the IDs that `--ignore` accepts.

IDs are checked against a static list, because a finding may not occur for months.
"""

from collections.abc import Collection, Iterable, Iterator

from sturdis.errors import closest
from sturdis.health.doctor.catalog import CATALOG
from sturdis.health.doctor.diagnosis import FORMER_IDS, OTHER, Diagnosis
from sturdis.health.verify.checks import CHECKS
from sturdis.health.watch.alerting import visibility
from sturdis.model import ignore
from sturdis.model.bullmq.problems import Kind
from sturdis.model.bullmq.queues import Queue
from sturdis.model.report import Severity
from sturdis.text.redaction import without_passwords
from sturdis.text.units import printable

UNSEEN_IDS = (
    *visibility.SUBJECTS, visibility.CHECKS, OTHER, "connection", "files", "queues.all",
    "queues.keys",
    "queues.memory", "server",
)  # fmt: skip

LOG_ID_PREFIX = "logs."
"""The ID prefix for `doctor --logs` findings, which the config file can also ignore."""


def known_ids() -> set[str]:
    """Return the IDs of all findings, events and "could not be checked" notes."""
    ids = {*CATALOG, *UNSEEN_IDS}
    ids.update(check.id for check in CHECKS)
    ids.update(kind.value for kind in Kind)
    ids.update(former for names in FORMER_IDS.values() for former in names)
    return ids | {f"{ignore.UNSEEN}{name}" for name in ids}


def misspelled_ids(rules: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each rule of `--ignore` whose id does not exist."""
    ids = known_ids()
    for rule in ignore.parse(rules).rules:
        if not (ignore.Rule(rule.id).matches(ids) or rule.id.startswith(LOG_ID_PREFIX)):
            yield f"--ignore {printable(str(rule))} matches no finding ID{_hint(rule.id, ids)}"


def misspelled_queues(rules: Iterable[str], queues: Collection[Queue]) -> Iterator[str]:
    """Yield a warning for each `--ignore` rule that refers to a nonexistent queue."""
    for rule in ignore.parse(rules).rules:
        on_queue = ignore.Rule("*", rule.queue)
        exists = any(on_queue.matches([rule.id], queue.name, queue.prefix) for queue in queues)
        if rule.queue and not exists:
            hint = _hint(rule.queue, {queue.name for queue in queues})
            yield f"--ignore {printable(str(rule))} matches no existing queue{hint}"


def diagnose_mistakes(*mistakes: str) -> list[Diagnosis]:
    """Report invalid rules as a finding, since a log warning would likely go unnoticed."""
    finding = Diagnosis(
        id="watch.spec",
        severity=Severity.SERIOUS,
        what="some alert rules are invalid",
        seen=without_passwords("\n".join(filter(None, mistakes))),
        why="Invalid entries in expect and ignore are skipped. The valid entries still apply.",
        do="correct the rules, and restart the watcher",
    )
    return [finding] if finding.seen else []


def _hint(word: str, names: Collection[str]) -> str:
    suggestion = closest(word, sorted(names))
    return f'; did you mean "{printable(suggestion)}"?' if suggestion else ""
