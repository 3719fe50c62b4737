"""Check results and the report that summarizes them."""

from collections import Counter
from collections.abc import Iterable, Sequence
from enum import Enum

from msgspec import Struct
from msgspec.structs import replace

from sturdis import errors
from sturdis.model.explanation import Explained
from sturdis.model.ignore import IgnoreRules, get_unavailable_ids
from sturdis.text import units
from sturdis.text.logs import Logger

logger = Logger(__name__)


class Verdict(Enum):
    """The result of a check.

    `UNKNOWN` means the result could not be determined, and does not count as a pass.
    `NOT_APPLICABLE` means there is nothing to check, or it cannot be observed from here. See
    docs/decisions/checks.md#not-applicable.
    """

    PASS = "pass"  # noqa: S105  not a password
    WARN = "warn"
    UNKNOWN = "unknown"
    FAIL = "fail"
    NOT_APPLICABLE = "n/a"


VERDICT_ORDER = (Verdict.NOT_APPLICABLE, Verdict.PASS, Verdict.WARN, Verdict.UNKNOWN, Verdict.FAIL)
"""Verdicts ordered from best to worst."""


SUMMARY_LABELS = {
    Verdict.FAIL: "failed",
    Verdict.UNKNOWN: "unknown",
    Verdict.WARN: "with a warning",
    Verdict.NOT_APPLICABLE: "n/a",
}
"""Summary labels for non-passing verdicts, as in "2 failed"."""


def exit_status(verdicts: Iterable[Verdict]) -> int:
    """Return the exit code: 1 if any check failed, 3 if any is unknown, otherwise 0."""
    distinct = frozenset(verdicts)
    if Verdict.FAIL in distinct:
        return errors.CHECK_FAILED
    return errors.UNDETERMINED if Verdict.UNKNOWN in distinct else errors.OK


def format_verdict_counts(verdicts: Iterable[Verdict]) -> str:
    """Format verdict counts, such as `8 pass, 1 fail`."""
    counts = Counter(verdicts)
    return ", ".join(f"{counts[verdict]} {verdict.value}" for verdict in Verdict if counts[verdict])


class Severity(Enum):
    """The severity of a problem.

    `CRITICAL` means that jobs are being rejected, lost or left unprocessed. `SERIOUS` means that
    this will happen after the next restart or if the problem continues. `MINOR` covers anything
    else that should be fixed.
    """

    CRITICAL = "critical"
    SERIOUS = "serious"
    MINOR = "minor"


class Finding(Explained, frozen=True):
    """The result of one check."""

    check: str
    """The check ID, as listed in docs/checks.md."""
    promise: str
    """The condition that the check expects to be true."""
    verdict: Verdict
    problem: str = ""
    """The headline to show if the check does not pass."""
    queue: str = ""
    """The affected queue, or empty if the finding is not specific to one queue."""
    prefix: str | None = None
    db: int | None = None
    parts: tuple["Finding", ...] = ()
    """For per-queue checks, a finding for each queue that did not pass."""
    accepted: bool = False
    """Whether the user has ignored this finding, so that it does not affect the exit code."""
    cause: str = ""
    """ID of another check that explains this result, if any."""
    loses_jobs: bool = False
    """Whether this failure means that the server can lose jobs."""
    variant: str = ""
    """Tells apart results of one check, for example by the server's error code."""

    @property
    def title(self) -> str:
        """The headline for this verdict."""
        return {
            Verdict.PASS: self.promise,
            Verdict.UNKNOWN: f"could not check whether {self.promise}",
            Verdict.NOT_APPLICABLE: f"did not check whether {self.promise}",
        }.get(self.verdict, self.problem)

    @property
    def ids(self) -> tuple[str, ...]:
        """The IDs that can be passed to `--ignore` to ignore this finding."""
        return get_unavailable_ids(self.check) if self.verdict is Verdict.UNKNOWN else (self.check,)


MAX_QUEUES_SHOWN = 5
"""Maximum number of queues described in a finding. The rest are only counted."""


def apply_ignore_rules(finding: Finding, rules: IgnoreRules) -> Finding:
    """Mark a finding as ignored if the rules match, or drop the evidence for ignored queues."""
    if finding.verdict in (Verdict.PASS, Verdict.NOT_APPLICABLE):
        return finding
    parts = tuple(apply_ignore_rules(part, rules) for part in finding.parts)
    active_parts = [part for part in parts if not part.accepted]
    if rules.should_ignore(finding.ids, finding.queue, finding.prefix) or (
        parts and not active_parts
    ):
        subject = finding.queue or "the server"
        logger.debug(
            "%s on %s: not counted, because an ignore rule matches", finding.check, subject
        )
        return replace(finding, parts=parts, accepted=True)
    if len(active_parts) == len(parts):
        return finding
    explanations = [part.explanation for part in active_parts]
    return replace(finding, parts=parts).revise(
        summary=units.join_with_semicolons(
            (part.summary for part in explanations), MAX_QUEUES_SHOWN
        ),
        evidence=dict.fromkeys(fact for part in explanations for fact in part.evidence),
        listing=dict.fromkeys(line for part in explanations for line in part.listing),
        steps=explanations[0].steps,
    )


class Report(Struct, frozen=True):
    """All findings for one server."""

    target: str
    findings: Sequence[Finding]

    @property
    def verdict(self) -> Verdict:
        """The worst verdict, in the order fail, unknown, warn, pass."""
        verdicts = (finding.verdict for finding in self.findings if not finding.accepted)
        return max(verdicts, key=VERDICT_ORDER.index, default=Verdict.PASS)

    @property
    def accepted(self) -> list[Finding]:
        """The ignored findings, including the ignored queues of partly ignored checks."""
        return [
            part
            for finding in self.findings
            for part in ((finding,) if finding.accepted else finding.parts)
            if part.accepted
        ]

    @property
    def exit_status(self) -> int:
        """The exit code: 1 if any check failed, 3 if any is unknown, otherwise 0."""
        return exit_status([self.verdict])

    @property
    def counts(self) -> str:
        """A summary line, such as `27 checks passed, 1 failed, 1 n/a`."""
        counts = Counter(finding.verdict for finding in self.findings if not finding.accepted)
        passed = counts[Verdict.PASS]
        others = [
            f"{counts[verdict]} {SUMMARY_LABELS[verdict]}"
            for verdict in SUMMARY_LABELS
            if counts[verdict]
        ]
        if accepted := len(self.accepted):
            others.append(f"{accepted} accepted")
        return ", ".join((f"{passed} check{'' if passed == 1 else 's'} passed", *others))
