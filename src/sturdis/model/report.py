"""Reports: findings of checks, and the verdict over them."""

from collections import Counter
from collections.abc import Iterable, Sequence
from enum import Enum

from msgspec import Struct
from msgspec.structs import replace

from sturdis import errors
from sturdis.model.ignore import Rules, unseen_ids
from sturdis.text import units
from sturdis.text.logs import Logger

logger = Logger(__name__)


class Verdict(Enum):
    """The result of a check.

    `UNKNOWN`: it could not be determined, which is not a pass. `NOT_APPLICABLE`: there is nothing
    to check, or nothing that can be seen from here: docs/decisions/checks.md#not-applicable.
    """

    PASS = "pass"  # noqa: S105  not a password
    WARN = "warn"
    UNKNOWN = "unknown"
    FAIL = "fail"
    NOT_APPLICABLE = "n/a"


SEVERITY = (Verdict.NOT_APPLICABLE, Verdict.PASS, Verdict.WARN, Verdict.UNKNOWN, Verdict.FAIL)
"""Verdicts from the best to the worst."""


COUNTED = {
    Verdict.FAIL: "failed",
    Verdict.UNKNOWN: "unknown",
    Verdict.WARN: "with a warning",
    Verdict.NOT_APPLICABLE: "n/a",
}
"""How the summary names each verdict other than a pass, as in "2 failed"."""


def exit_status(verdicts: Iterable[Verdict]) -> int:
    """Return 1 if a check failed, else 3 if one is unknown, else 0."""
    distinct = frozenset(verdicts)
    if Verdict.FAIL in distinct:
        return errors.CHECK_FAILED
    return errors.UNDETERMINED if Verdict.UNKNOWN in distinct else errors.OK


def tally(verdicts: Iterable[Verdict]) -> str:
    """Return the number of each verdict: `8 pass, 1 fail`."""
    counts = Counter(verdicts)
    return ", ".join(f"{counts[verdict]} {verdict.value}" for verdict in Verdict if counts[verdict])


class Severity(Enum):
    """How bad a problem is.

    `CRITICAL`: jobs are refused, lost or not processed. `SERIOUS`: they would be after the next
    restart, or will be if this continues. `MINOR`: neither, but it should be fixed.
    """

    CRITICAL = "critical"
    SERIOUS = "serious"
    MINOR = "minor"


class Finding(Struct, frozen=True):
    """The result of one check."""

    check: str
    """The check's id in docs/checks.md."""
    promise: str
    """What should hold."""
    seen: str
    """The evidence."""
    verdict: Verdict
    why: str
    """Why the finding matters."""
    do: str
    """What to type next; empty: nothing."""
    problem: str = ""
    """The headline to show if the check does not pass."""
    queue: str = ""
    """The name of the queue that it is about; empty: no single one."""
    prefix: str | None = None
    db: int | None = None
    parts: tuple["Finding", ...] = ()
    """If the check judges queues one by one, a finding for each that does not pass."""
    accepted: bool = False
    """Whether the user has accepted it, so that its verdict sets no status."""
    cause: str = ""
    """The id of another check that explains this result; empty if there is none."""
    loses_jobs: bool = False
    """Whether it is a failure that shows that the server can lose jobs."""

    @property
    def ids(self) -> tuple[str, ...]:
        """The ids that `--ignore` can name to accept this finding."""
        return unseen_ids(self.check) if self.verdict is Verdict.UNKNOWN else (self.check,)


PARTS_SHOWN = 5
"""Queues whose evidence a finding repeats; further ones are counted."""


def accept(finding: Finding, rules: Rules) -> Finding:
    """Return a finding marked as accepted, or else without the evidence of accepted queues."""
    if finding.verdict in (Verdict.PASS, Verdict.NOT_APPLICABLE):
        return finding
    parts = tuple(accept(part, rules) for part in finding.parts)
    open_parts = [part for part in parts if not part.accepted]
    if rules.accept(finding.ids, finding.queue, finding.prefix) or (parts and not open_parts):
        place = finding.queue or "the server"
        logger.debug("%s on %s: not counted, because an ignore rule matches", finding.check, place)
        return replace(finding, parts=parts, accepted=True)
    if len(open_parts) == len(parts):
        return finding
    seen = units.joined((part.seen for part in open_parts), PARTS_SHOWN)
    return replace(finding, parts=parts, seen=seen, do=open_parts[0].do)


class Report(Struct, frozen=True):
    """All findings on one target."""

    target: str
    findings: Sequence[Finding]

    @property
    def verdict(self) -> Verdict:
        """The worst verdict: fail before unknown before warn before pass."""
        verdicts = (finding.verdict for finding in self.findings if not finding.accepted)
        return max(verdicts, key=SEVERITY.index, default=Verdict.PASS)

    @property
    def accepted(self) -> list[Finding]:
        """The accepted findings; of a check that is accepted only for some queues, those parts."""
        return [
            part
            for finding in self.findings
            for part in ((finding,) if finding.accepted else finding.parts)
            if part.accepted
        ]

    @property
    def exit_status(self) -> int:
        """1 if a check failed, else 3 if one is unknown, else 0."""
        return exit_status([self.verdict])

    @property
    def counts(self) -> str:
        """A summary: `27 checks passed, 1 failed, 1 n/a`."""
        counts = Counter(finding.verdict for finding in self.findings if not finding.accepted)
        passed = counts[Verdict.PASS]
        others = [f"{counts[verdict]} {COUNTED[verdict]}" for verdict in COUNTED if counts[verdict]]
        if accepted := len(self.accepted):
            others.append(f"{accepted} accepted")
        return ", ".join((f"{passed} check{'' if passed == 1 else 's'} passed", *others))
