"""The results of `doctor`: current problems, configuration warnings and past errors."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Literal, Unpack

from msgspec import Struct
from msgspec.structs import replace

from sturdis import errors
from sturdis.data.archive.status.overview import BackupOverview
from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.profile import QueueProfile
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.problems import QueueProblem
from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.explanation import Explanation, ExplanationParts, Likelihood
from sturdis.model.facts import Unavailable
from sturdis.model.ignore import IgnoreRules
from sturdis.model.report import Finding, Severity
from sturdis.model.steps import Steps, StepsLike
from sturdis.text.units import make_printable

SEVERITY_ORDER = tuple(Severity)
"""Severities from most to least severe."""

RISK_IDS = get_ids_with_trait(FindingTrait.RISK)

FALLBACK_CHECK_ID = "other"
"""The ID that `--ignore` uses for an unavailable check that has no ID of its own."""

OUTCOMES_UNKNOWN_MESSAGE = "could not check whether jobs failed in"

OUTCOMES_UNKNOWN_NOTE = "outcomes_unknown"
"""The kind of the note about queues that might not retain failed jobs. Healthy queues can also get
this note, so it does not affect the exit code."""

OTHER_ERRORS_ID = "logs.other"
"""ID of the `Diagnoses.unseen` entry for logged errors unrelated to Redis."""

UNKNOWN_ERRORS_ID = "logs.unknown"
"""The ID for logged Redis or client errors that do not match any rule."""

ESSENTIAL_CHECK_IDS = frozenset(
    {"activity", "connection", "masters", "queues", "queues.all", "server", UNKNOWN_ERRORS_ID}
)
"""IDs of the checks that are required to rule out stuck jobs."""


LOSS_TITLE = "the server has lost data that the backup holds"


def format_loss_subject(point: str) -> str:
    """Return the name under which `watch` tracks the loss at a restore point."""
    return f"the loss at {point}"


class BackedUpLoss(Struct, frozen=True):
    """A loss recorded in the backup, which `watch` matches against the losses it observed."""

    subject: str
    at: float
    places: tuple[str, ...]
    """The affected queues, named as in `Diagnosis.queue_label`. An empty name means the server."""
    kind: str = ""
    """The deletion type, such as `flush`, or an empty string if unknown."""
    jobs: int | None = None
    """The number of lost jobs, or None if unknown."""
    command: str = ""
    """The Redis command that caused the loss, if a flush was recorded."""
    queues: tuple[Queue, ...] = ()
    steps: Steps = ()
    """The steps that restore or acknowledge the loss."""


class Diagnosis(Struct, frozen=True):
    """A diagnosed problem.

    `watch` stores findings with their text, so `seen`, `why` and `do` are fields. Use `create` and
    `revise`, which render them from the explanation.
    """

    id: str
    """Finding ID from docs/findings.md. The equivalent `verify` check uses the same ID."""
    severity: Severity
    what: str
    seen: str
    """The evidence for this finding."""
    why: str
    """The impact, and the likely or possible causes."""
    do: str
    """Steps to fix the problem, one per line, with commands indented below each step."""
    node: str = ""
    """HOST:PORT of the affected Redis Cluster master, or an empty string if not node-specific."""
    queue: str = ""
    """The affected queue's name without its prefix, or an empty string if not queue-specific."""
    since: float | None = None
    """When the problem started (Unix time in seconds), or None if unknown."""
    prefix: str | None = None
    """The queue's key prefix, or None if unknown or not queue-specific."""
    db: int | None = None
    """The queue's database number, or None for the target's selected database."""
    now: bool | None = None
    """Overrides `is_active_problem`. If None, it is derived from the severity and ID."""
    kind: str = ""
    """The problem's name in `queues check`, or an empty string if that does not detect it."""
    subjects: tuple[str, ...] = ()
    """The affected parts of the queue, such as `job digest`. `watch` reports each new one."""
    job_names: tuple[str, ...] = ()
    """The exact names of the failing jobs, or empty if any job may be affected."""
    is_over: bool = False
    """Whether the problem is known to be resolved. Resolved problems are ranked last."""
    faults: tuple[str, ...] = ()
    """Codes for the problems found in the backup."""
    losses: tuple[BackedUpLoss, ...] = ()
    """The losses recorded in the backup. Each also appears in `subjects`."""
    caused_by: str = ""
    """The ID of the finding that probably causes this one, or empty if none is known."""
    variant: str = ""
    """Tells apart findings that share an ID, for example by the server's error code."""
    depends_on_order: bool = False
    """Whether the order of events supported or refuted a cause, so the timeline is evidence."""
    structure: Explanation | None = None
    """None in a stored finding that has only its text. See `explanation`."""
    cause_place: str = ""
    """The queue of the `caused_by` finding, if that is another queue. See `queue_label`."""

    @classmethod
    def create(
        cls,
        *,
        id: str,  # noqa: A002  the field's name
        severity: Severity,
        title: str,
        since: float | None = None,
        now: bool | None = None,
        is_over: bool = False,
        kind: str = "",
        variant: str = "",
        subjects: tuple[str, ...] = (),
        job_names: tuple[str, ...] = (),
        caused_by: str = "",
        depends_on_order: bool = False,
        **parts: Unpack[ExplanationParts],
    ) -> "Diagnosis":
        """Create a finding from its title and the parts of its explanation."""
        explanation = Explanation().revise(**parts).link_known_causes(id)
        return cls(
            id=id,
            severity=severity,
            what=title,
            seen=explanation.seen,
            why=explanation.why,
            do=explanation.do,
            since=since,
            now=now,
            is_over=is_over,
            kind=kind,
            variant=variant,
            subjects=subjects,
            job_names=job_names,
            caused_by=caused_by,
            depends_on_order=depends_on_order,
            structure=explanation,
        )

    @property
    def title(self) -> str:
        """The headline, without the queue's name."""
        return self.what

    @property
    def explanation(self) -> Explanation:
        """The summary, evidence, causes and steps."""
        return self.structure or Explanation.from_text(
            self.seen, self.why, self.do, self.queue_label
        )

    @property
    def steps(self) -> Steps:
        """The steps that fix the problem."""
        return self.explanation.steps

    def with_explanation(self, explanation: Explanation) -> "Diagnosis":
        """Return a copy with another explanation."""
        explanation = explanation.link_known_causes(self.id)
        return replace(
            self,
            seen=explanation.seen,
            why=explanation.why,
            do=explanation.do,
            structure=explanation,
        )

    def revise(self, **parts: Unpack[ExplanationParts]) -> "Diagnosis":
        """Return a copy in which the given parts of the explanation are replaced."""
        return self.with_explanation(self.explanation.revise(**parts))

    def with_causes_of(self, other: "Diagnosis") -> "Diagnosis":
        """Return a copy that has its own evidence, and another finding's causes and fix."""
        source = other.explanation
        return self.revise(impact=source.impact, causes=source.causes, steps=source.steps)

    def extend(
        self, *, evidence: Iterable[str] = (), listing: Iterable[str] = (), steps: StepsLike = ()
    ) -> "Diagnosis":
        """Return a copy with further evidence and steps."""
        current = self.explanation
        return self.revise(
            evidence=(*current.evidence, *evidence),
            listing=(*current.listing, *listing),
            steps=(current.steps, steps),
        )

    @property
    def is_active_problem(self) -> bool:
        """Whether jobs are currently stuck, failing or lost. False for risks and past errors."""
        if self.is_over:
            return False
        if self.now is not None:
            return self.now
        if self.severity is Severity.SERIOUS:
            return self.id not in RISK_IDS
        return self.severity is Severity.CRITICAL

    @property
    def has_uncertain_cause(self) -> bool:
        """Whether the evidence is insufficient to identify a likely cause."""
        return bool(self.explanation.get_causes(Likelihood.POSSIBLE))

    def summarize(self) -> "Diagnosis":
        """Return a copy without the less likely causes and their fixes, if it has any."""
        return self.with_explanation(self.explanation.drop_unlikely_causes())

    @property
    def is_restore_pause(self) -> bool:
        """Whether the finding continues a loss, because its restore has left queues paused."""
        return self.variant == LOSS_TITLE

    @property
    def queue_label(self) -> str:
        """The queue's display name with prefix and database, or an empty string for no queue."""
        if self.prefix is None:
            return make_printable(self.queue)
        return str(Queue(self.prefix, self.queue, self.db))

    @property
    def ids(self) -> tuple[str, ...]:
        """All IDs that can be passed to `--ignore` to match this problem."""
        return self.id, *([self.kind] if self.kind else [])

    def with_queue(self, queue: Queue) -> "Diagnosis":
        """Return a copy that is attributed to `queue`."""
        return replace(self, queue=queue.name, prefix=queue.prefix, db=queue.db)


class LoggedError(Struct, frozen=True):
    """A group of non-Redis log errors with the same signature."""

    signature: str
    count: int
    first: str
    """The location of the first occurrence, such as `line 7 of worker.log`."""
    last: str


CheckDepth = Literal["full", "sampled", "incomplete"]
"""How thoroughly a queue was checked.

- `full`: every job ID and key was checked.
- `sampled`: every check ran, but only on some of the job IDs or keys.
- `incomplete`: a check did not run, for lack of time, permissions or free memory, or because
  `keyPrefix` has split the queue's keys."""


class QueueTableRow(Struct, frozen=True):
    """A row in the `doctor` queue table."""

    queue: Queue
    waiting: int = 0
    active: int = 0
    delayed: int = 0
    failed: int = 0
    workers: int | None = None
    """Worker count, or None if connections cannot be listed or matched to a queue."""
    is_paused: bool = False
    last_completion: float | None = None
    """Seconds since the last job completed, or None if no completion was seen."""
    checked: CheckDepth = "full"
    has_gone_quiet: bool = False
    """Whether no job has completed for much longer than is usual for this queue."""
    stalled_jobs: frozenset[str] = frozenset()
    """IDs of the sampled jobs that have stalled or lost their lock, to compare with a log."""
    stuck_parents: tuple[QueueProblem, ...] = ()
    """The problems behind `flows.stuck`, whose examples are the IDs of parents."""
    profile: QueueProfile = QueueProfile()


class Concern(Struct, frozen=True):
    """A possible problem with too little evidence for a finding. See the notes and facts."""

    queue_label: str
    """The queue's display name (see `Diagnosis.queue_label`), or an empty string for the server."""
    status: str
    """A short table label for a queue, or a clause in the summary line for the server."""


class TimelineEntry(Struct, frozen=True):
    """An event on the report's timeline."""

    at: float
    """Seconds since the epoch."""
    event: str
    queue_label: str = ""
    """The queue's display name (see `Diagnosis.queue_label`). Empty for server and log events."""
    kind: Literal["start", "completion", ""] = ""
    """Marks the start of Redis or a worker, and the queue's last completed job."""


class Diagnoses(Struct, frozen=True):
    """A deployment's problems, along with any checks that could not run."""

    target: str
    found: Sequence[Diagnosis]
    unseen: Sequence[Unavailable]
    """Reasons why some information could not be collected."""
    notes: Sequence[str] = ()
    """Notes about what was checked, and about unusual states that might be intentional."""

    passed: Sequence[Finding] = ()
    """The `verify` checks that passed."""
    coverage: SearchCoverage | None = None
    """Queue search coverage, or None if no server was examined."""
    accepted: Sequence[Diagnosis] = ()
    """Problems that match an ignore rule. They are excluded from `found` and the exit code."""
    accepted_unseen: Sequence[Unavailable] = ()
    """Unavailable checks that match an ignore rule. These are excluded from `unseen`."""
    next_steps: Sequence[str] = ()
    """Steps to try if jobs are stuck even though no active problem was found."""
    queues: Sequence[Queue] = ()
    """The queues that were read."""
    paused_by_restore: Sequence[Queue] = ()
    other_errors: Sequence[LoggedError] = ()
    """The most frequent non-Redis errors in the logs."""
    facts: Sequence[tuple[str, str]] = ()
    """Unusual observations as pairs of a `Diagnosis.queue_label` and a text."""
    commands: Commands = DEFAULT_COMMANDS
    doubtful: Sequence[str] = ()
    """Queues with jobs waiting behind active jobs that may be hung or have no worker."""
    last_completion: float | None = None
    """Seconds since the last job completed in any queue, or None if no completion was seen."""
    states: Sequence[QueueTableRow] = ()
    concerns: Sequence[Concern] = ()
    timeline: Sequence[TimelineEntry] = ()
    """Server, queue and log events, in no particular order."""
    examined_at: float | None = None
    """The server's time when it was examined, in seconds since the epoch."""
    has_logs: bool = False
    """Whether logs were also examined."""
    auto_restores: Sequence[AutoRestore] = ()
    """Automatic restore records for recent server restarts."""
    note_structures: Sequence[Note] = ()
    """The parts of the entries in `notes` and `facts`. See `all_notes`."""
    backup: BackupOverview | None = None
    """The state of the backup, or None if it was not read."""

    def with_findings(
        self, *diagnoses: Diagnosis, notes: Iterable[Note | str] = (), facts: Iterable[Note] = ()
    ) -> "Diagnoses":
        """Return a copy with additional diagnoses, sorted by rank, notes and facts."""
        notes = tuple(notes)
        facts = tuple(facts)
        structures = (note for note in (*notes, *facts) if isinstance(note, Note))
        return replace(
            self,
            found=rank_diagnoses([*self.found, *diagnoses]),
            notes=(*self.notes, *map(str, notes)),
            facts=(*self.facts, *((fact.queue_label, fact.text) for fact in facts)),
            note_structures=(*self.note_structures, *structures),
        )

    @property
    def structured_notes(self) -> list[Note]:
        """The entries of `notes`. An entry that was added as plain text has only a summary."""
        return self._look_up_notes(("", text) for text in self.notes)

    @property
    def all_notes(self) -> list[Note]:
        """The entries of `facts` and `notes`."""
        return [*self._look_up_notes(self.facts), *self.structured_notes]

    def _look_up_notes(self, entries: Iterable[tuple[str, str]]) -> list[Note]:
        structures = {str(note): note for note in self.note_structures}
        plain_notes = (
            Note.create(text, subject=queue_label, summary=text) for queue_label, text in entries
        )
        return [structures.get(str(note), note) for note in plain_notes]

    @property
    def job_health(self) -> str:
        """`trouble` if there is an active problem, `ok` if there is none, otherwise `unknown`."""
        if self.has_active_problem:
            return "trouble"
        return "unknown" if self.is_incomplete or self.doubtful or not self.queues else "ok"

    @property
    def is_incomplete(self) -> bool:
        """Whether a check that is required to rule out stuck jobs could not run."""
        return any(ESSENTIAL_CHECK_IDS.intersection(gap.ids) for gap in self.unseen)

    @property
    def has_active_problem(self) -> bool:
        """Whether any problem that is not ignored is blocking jobs or has deleted jobs."""
        return any(diagnosis.is_active_problem for diagnosis in self.found)

    @property
    def exit_status(self) -> int:
        """The exit code: 1 if there are problems, 3 if any check could not run, otherwise 0."""
        if self.found:
            return errors.CHECK_FAILED
        return errors.UNDETERMINED if self.unseen else errors.OK

    @property
    def verdict(self) -> str:
        """`wrong`, `unknown` or `well`, matching the exit code."""
        return {errors.CHECK_FAILED: "wrong", errors.UNDETERMINED: "unknown"}.get(
            self.exit_status, "well"
        )

    @property
    def counts(self) -> str:
        """A summary line, e.g. `2 problems (1 critical, 1 minor), 1 ignored`."""
        ignored = len(self.accepted) + len(self.accepted_unseen)
        return self._problem_summary + (f", {ignored} ignored" if ignored else "")

    @property
    def _problem_summary(self) -> str:
        if not self.found:
            is_partial = self.unseen or any(
                note.kind == OUTCOMES_UNKNOWN_NOTE for note in self.all_notes
            )
            return "no problems" + (" found, but not everything was checked" if is_partial else "")
        counts = Counter(diagnosis.severity for diagnosis in self.found)
        if len(self.found) == 1:
            return f"1 problem ({self.found[0].severity.value})"
        parts = (f"{counts[rank]} {rank.value}" for rank in SEVERITY_ORDER if counts[rank])
        return f"{len(self.found)} problems ({', '.join(parts)})"


def rank_diagnoses(found: Sequence[Diagnosis]) -> tuple[Diagnosis, ...]:
    """Deduplicate and sort diagnoses.

    Current problems come first, then risks, then past errors, each ordered by severity. A problem
    without a confirmed cause follows the others of its severity, and any serious error in the log.
    """

    def rank(diagnosis: Diagnosis) -> tuple[bool, bool, float]:
        is_current = diagnosis.is_active_problem
        level: float = SEVERITY_ORDER.index(diagnosis.severity)
        if is_current and diagnosis.explanation.known_causes:
            level += 0.5
        elif is_current and diagnosis.id.startswith("logs.") and level == 1:
            level = 0.25
        return not is_current, diagnosis.is_over, level

    return tuple(sorted(dict.fromkeys(found), key=rank))


def get_ignore_ids(unseen: Unavailable) -> tuple[str, ...]:
    """Return the IDs that can be passed to `--ignore` to match an unavailable check."""
    return unseen.ids or (FALLBACK_CHECK_ID,)


def apply_ignore_rules(result: Diagnoses, rules: IgnoreRules) -> Diagnoses:
    """Move ignored findings and unavailable checks to `accepted` and `accepted_unseen`.

    An unavailable check with several IDs stays in `unseen` with only its unmatched IDs.
    """
    remaining = []
    ignored = list(result.accepted)
    for diagnosis in result.found:
        if rules.should_ignore(diagnosis.ids, diagnosis.queue, diagnosis.prefix):
            ignored.append(diagnosis)
        else:
            remaining.append(diagnosis)
    unavailable = []
    ignored_unavailable = list(result.accepted_unseen)
    for check in result.unseen:
        ignored_ids = tuple(
            name for name in get_ignore_ids(check) if rules.should_ignore_unavailable(name)
        )
        if ignored_ids:
            ignored_unavailable.append(Unavailable(check.reason, ignored_ids))
        if remaining_ids := tuple(
            name for name in get_ignore_ids(check) if name not in ignored_ids
        ):
            unavailable.append(Unavailable(check.reason, remaining_ids))
    return replace(
        result,
        found=tuple(remaining),
        unseen=tuple(unavailable),
        accepted=tuple(ignored),
        accepted_unseen=tuple(ignored_unavailable),
    )
