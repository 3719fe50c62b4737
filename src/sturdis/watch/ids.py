"""Every id that `--ignore` can name.

A finding may not come for months, so `watch` cannot tell a misspelling by what it has found.
"""

from collections.abc import Collection, Iterable, Iterator

from sturdis import ignore
from sturdis.bullmq.problems import Kind
from sturdis.bullmq.queues import Queue
from sturdis.doctor.catalog import CATALOG
from sturdis.doctor.diagnosis import FORMER_IDS, OTHER
from sturdis.errors import closest
from sturdis.units import printable
from sturdis.verify.checks import CHECKS
from sturdis.watch import sight

OF_UNSEEN = (
    *sight.SUBJECTS, sight.CHECKS, OTHER, "connection", "files", "queues.all", "queues.keys",
    "queues.memory", "server",
)  # fmt: skip

OF_LOGS = "logs."
"""Begins the ids of `doctor --logs`, which a spec may accept too."""


def known_ids() -> set[str]:
    """Return the ids of all findings and events, and of all that can be unseen."""
    ids = {*CATALOG, *OF_UNSEEN}
    ids.update(check.id for check in CHECKS)
    ids.update(kind.value for kind in Kind)
    ids.update(former for names in FORMER_IDS.values() for former in names)
    return ids | {f"{ignore.UNSEEN}{name}" for name in ids}


def misspelled_ids(rules: Iterable[str]) -> Iterator[str]:
    """Yield a warning for each rule of `--ignore` whose id does not exist."""
    ids = known_ids()
    for rule in ignore.parse(rules).rules:
        if not (ignore.Rule(rule.id).matches(ids) or rule.id.startswith(OF_LOGS)):
            yield f"--ignore {printable(str(rule))} names no finding{_hint(rule.id, ids)}"


def misspelled_queues(rules: Iterable[str], queues: Collection[Queue]) -> Iterator[str]:
    """Yield a warning for each rule whose queue is none of those that a server has."""
    for rule in ignore.parse(rules).rules:
        on_queue = ignore.Rule("*", rule.queue)
        exists = any(on_queue.matches([rule.id], queue.name, queue.prefix) for queue in queues)
        if rule.queue and not exists:
            hint = _hint(rule.queue, {queue.name for queue in queues})
            yield f"--ignore {printable(str(rule))} names no queue that exists now{hint}"


def _hint(word: str, names: Collection[str]) -> str:
    close = closest(word, sorted(names))
    return f'; did you mean "{printable(close)}"?' if close else ""
