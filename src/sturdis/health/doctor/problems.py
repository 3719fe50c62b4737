"""Groups findings that share a root cause into a single problem."""

from collections.abc import Iterator, Mapping, Sequence

from msgspec import Struct

from sturdis.health.doctor.catalog import QUEUE_DAMAGE_IDS, get_entry
from sturdis.health.doctor.diagnosis import Diagnosis

FINDINGS_BY_LOSS_KIND: Mapping[str, tuple[str, ...]] = {
    "flush": ("keys.flushed", *QUEUE_DAMAGE_IDS),
    "restart": ("server.emptied", "persistence.appendonly", "persistence.loaded"),
    "rollback": ("persistence.appendonly", *QUEUE_DAMAGE_IDS),
}
"""Related findings for each kind of data loss recorded in the backup."""

_DELETION_FINDINGS = ("keys.evicted", *QUEUE_DAMAGE_IDS)
"""Related findings for all other kinds of data loss. In the replication stream, an eviction looks
like a DEL."""

FindingGroup = Sequence[Diagnosis]
"""The same finding in one or more queues."""


class DiagnosedProblem(Struct, frozen=True):
    """A primary finding and the related findings that share its cause."""

    main: FindingGroup
    related: Sequence[FindingGroup] = ()

    @property
    def first(self) -> Diagnosis:
        """The finding used as the problem's headline."""
        return self.main[0]

    @property
    def findings(self) -> list[Diagnosis]:
        """The primary and related findings."""
        return [finding for group in (self.main, *self.related) for finding in group]

    @property
    def is_wrong_now(self) -> bool:
        """Whether the problem currently affects jobs, as opposed to being a warning."""
        return any(finding.is_active_problem for finding in self.findings)


def group_by_cause(findings: Sequence[Diagnosis]) -> list[DiagnosedProblem]:
    """Group ranked findings into problems, listing recoverable job losses first."""
    causes = _CauseResolver(findings)
    by_main: dict[object, tuple[list[Diagnosis], list[Diagnosis]]] = {}
    for finding in sorted(findings, key=lambda finding: not finding.losses):
        root = causes.find_root_cause(finding)
        main, related = by_main.setdefault(_grouping_key(root), ([], []))
        (main if root is finding else related).append(finding)
    return [
        DiagnosedProblem(main, group_by_headline(related)) for main, related in by_main.values()
    ]


def group_by_headline(findings: Sequence[Diagnosis]) -> list[FindingGroup]:
    """Group findings that share a headline, preserving their order."""
    groups: dict[object, list[Diagnosis]] = {}
    for finding in findings:
        groups.setdefault(_grouping_key(finding), []).append(finding)
    return list(groups.values())


def _grouping_key(finding: Diagnosis) -> object:
    return finding.id, finding.what, finding.severity, finding.is_active_problem, finding.node


class _CauseResolver:
    """Finds a finding's root cause among the other queue and server findings."""

    def __init__(self, findings: Sequence[Diagnosis]) -> None:
        self._by_queue: dict[str, list[Diagnosis]] = {}
        for finding in findings:
            self._by_queue.setdefault(finding.queue_label, []).append(finding)

    def find_root_cause(self, finding: Diagnosis) -> Diagnosis:
        """Return a finding's root cause, or the finding itself if the causes form a cycle."""
        chain = [finding]
        while cause := next(self._iter_causes(chain[-1]), None):
            if cause in chain:
                return finding
            chain.append(cause)
        return chain[-1]

    def _iter_causes(self, finding: Diagnosis) -> Iterator[Diagnosis]:
        for queue_name in dict.fromkeys(("", finding.cause_place or finding.queue_label)):
            for other in self._by_queue.get(queue_name, ()):
                is_same_node = other.node in ("", finding.node)
                if other is not finding and is_same_node and _is_cause_of(other, finding):
                    yield other


def _is_cause_of(cause: Diagnosis, effect: Diagnosis) -> bool:
    if effect.caused_by == cause.id:
        return effect.is_over or not cause.is_over
    if effect.is_over or not cause.is_active_problem:
        return False
    loss_related_ids = (
        name
        for loss in cause.losses
        for name in FINDINGS_BY_LOSS_KIND.get(loss.kind, _DELETION_FINDINGS)
    )
    return effect.id in (*get_entry(cause.id).related, *loss_related_ids)
