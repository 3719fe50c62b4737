"""Decides when to send a finding, a reminder of it, and its resolution.

A round is one periodic run of `doctor`. Its blind spots are what it could not read or only sampled.
"""

from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from sturdis.commands import PLAIN, Commands
from sturdis.doctor.diagnosis import Diagnosis
from sturdis.doctor.judge.advice import jobs_are
from sturdis.report import Severity
from sturdis.units import lasting, listed
from sturdis.watch import aftermath
from sturdis.watch.activity import QueueActivity
from sturdis.watch.aftermath import Remains, Toll
from sturdis.watch.notices import (
    DELETED,
    DOUBTFUL_ENDS,
    LAPSED,
    SETTLED,
    Kind,
    Notice,
    is_problem,
    key_of,
    urgency,
)
from sturdis.watch.recovery import DOUBTS, Recovery, recovery, shows_cure
from sturdis.watch.rounds import SAMPLED, UNREACHABLE, Round

HOLD = 2
"""Consecutive rounds with a finding before it is sent, and without it before it is resolved."""

FLAPPING_HOLD, LONGEST_HOLD = 15, 480
"""Clear rounds that resolve a finding which has come back, and the cap as that doubles."""

REMEMBERED = 60
"""A finding that reappears within this many rounds of its resolution counts as flapping."""

FLAPS = "It comes and goes, so its end is told only after it has stayed away for {} rounds."

RECOVERED = "It last happened {} ago, and {} jobs or more have completed since then."

MAY_BE_OVER = "It may be over already. "

ALSO = "New since the last message: {}."

SUBJECTS_NAMED = 5

ANOTHER_IS_OPEN = "Over, but another problem is open"

BACKLOG = "queue.backlog"


class Tracked(Struct, frozen=True):
    """A finding and its notification state across rounds.

    A field's `name` is its key in `state.json`, which must not change.
    """

    finding: Diagnosis
    """The finding as it was last detected, with `since` set."""
    blind_spots: frozenset[str] = frozenset()
    """Blind spots that do not prevent its resolution, since it was detected despite them."""
    consecutive_rounds: int = field(default=0, name="held")
    """Consecutive rounds that detected it with the same urgency; 0 if the last one did not."""
    absent: int = 0
    """Rounds that have confirmed the finding's absence since it was last detected."""
    notified_urgency: int = field(default=0, name="told")
    """The highest `urgency` that was notified; 0 before that, and after its resolution."""
    notified_at: float = field(default=0.0, name="told_at")
    ends: int = 0
    """How often it has been resolved, as a measure of flapping."""
    seen_at: float = 0.0
    """The end time of the last round that detected the finding."""
    is_deleted: bool = False
    """Whether its queue has lost jobs since, which ends a finding without fixing it."""
    is_cured: bool = False
    """Whether a later round has observed the queue working again."""
    toll: Toll | None = None
    """The outcomes of its queue's jobs while it has been open."""
    has_lapsed: bool = False
    """Whether it expired with age, without being fixed."""
    notified_subjects: Mapping[str, int] = field(default_factory=dict, name="told_subjects")
    """The job names and schedulers already notified, each with its consecutive absent rounds."""
    new_subjects: tuple[str, ...] = ()
    """The job names and schedulers that two rounds have confirmed, but no message has named."""

    @property
    def is_open(self) -> bool:
        """Whether the last round detected it, or it was notified and is not yet resolved."""
        return bool(self.consecutive_rounds or self.notified_urgency)

    @property
    def hold(self) -> int:
        """How many rounds must confirm the finding's absence before it counts as resolved."""
        if self.ends:
            return min(LONGEST_HOLD, FLAPPING_HOLD << min(self.ends - 1, 10))
        # An outage is resolved at once, so that the restart appears in the same message.
        return 1 if self.finding.id == UNREACHABLE else HOLD


def advance(
    tracked: Mapping[str, Tracked],
    round_: Round,
    findings: Iterable[Diagnosis],
    repeat_seconds: float,
    emptied: Collection[str] = (),
    *,
    commands: Commands = PLAIN,
) -> tuple[dict[str, Tracked], list[Notice]]:
    """Return the tracked findings after a round, and the notices to send.

    Args:
        tracked: The findings before it.
        round_: The round.
        findings: Its findings that are not accepted, the worst first.
        repeat_seconds: Time after which a critical finding is sent again.
        emptied: The queues that have lost jobs since the round before.
        commands: Builds the retry commands in resolutions.
    """
    current = _current(tracked, round_, findings)
    after, notices = {}, []
    for key in {**current, **tracked}:
        entry: Tracked | None
        recovered = _recovered(tracked[key], round_) if key in current and key in tracked else None
        if key in current and not recovered:
            entry = _after_detection(tracked.get(key), current[key], round_)
            if kind := _notice_due(entry, round_.at, repeat_seconds):
                note = _remark(entry, round_)
                is_escalation = bool(entry.notified_urgency) and kind != "reminder"
                notices.append(
                    Notice(kind, round_.at, entry.finding, note, is_escalation=is_escalation)
                )
                entry = _mark_notified(entry, round_.at)
        else:
            entry = _after_absence(tracked[key], round_, is_reported=key in current)
            if entry and entry.finding.place in emptied:
                entry = replace(entry, is_deleted=True)
            if entry and entry.notified_urgency and entry.absent >= entry.hold:
                notices.append(_resolution(entry, round_, recovered, commands))
                entry = replace(entry, notified_urgency=0, absent=0, ends=entry.ends + 1, toll=None)
        if entry:
            after[key] = entry
    still_open = [other.finding for other in after.values() if other.notified_urgency]
    return after, [_with_open_problems(notice, still_open) for notice in notices]


def _current(
    tracked: Mapping[str, Tracked], round_: Round, findings: Iterable[Diagnosis]
) -> dict[str, Diagnosis]:
    """Return a round's findings by key. A notified backlog stays until waits are normal."""
    current: dict[str, Diagnosis] = {}
    for finding in findings:
        key = key_of(finding)
        current[key] = _merged(current[key], finding) if key in current else finding
    for key, before in tracked.items():
        if (
            key not in current
            and before.notified_urgency
            and (backlog := _lasting_backlog(before, round_))
        ):
            current[key] = backlog
    return current


def _with_open_problems(notice: Notice, still_open: Iterable[Diagnosis]) -> Notice:
    """Add related open problems to a resolution, so that it is not read as an all-clear."""
    if notice.kind != "resolved":
        return notice
    ended = notice.finding
    others = [
        finding.what
        for finding in still_open
        if (finding.id, finding.place, finding.node) == (ended.id, ended.place, ended.node)
        and is_problem(finding)
    ]
    if not others:
        return notice
    note = f"Still open: {'; '.join(others)}. {notice.note}".rstrip()
    outcome = notice.ending if notice.needs_attention else ANOTHER_IS_OPEN
    return replace(notice, note=note, outcome=outcome)


def _merged(first: Diagnosis, other: Diagnosis) -> Diagnosis:
    """Return one finding for two with the same key: the first, with the subjects of both."""
    if set(other.subjects) <= set(first.subjects):
        return first
    advice = dict.fromkeys(f"{first.do}\n{other.do}".split("\n"))
    return replace(
        first,
        seen=f"{first.seen}; {other.seen.removeprefix(f'{other.place}: ')}",
        do="\n".join(advice),
        subjects=(*first.subjects, *other.subjects),
    )


def _mark_notified(tracked: Tracked, now: float) -> Tracked:
    return replace(
        tracked,
        notified_urgency=max(tracked.notified_urgency, urgency(tracked.finding)),
        notified_at=now,
        notified_subjects={
            **tracked.notified_subjects,
            **dict.fromkeys(tracked.finding.subjects, 0),
        },
        new_subjects=(),
    )


def _lasting_backlog(tracked: Tracked, round_: Round) -> Diagnosis | None:
    """Return an updated backlog finding if growth has stopped but waits are still too long."""
    finding = tracked.finding
    queue, activity = round_.queues.get(finding.place), round_.activity.get(finding.place)
    if finding.id != BACKLOG or not (queue and activity) or activity.is_wait_normal:
        return None
    evidence = (
        f"{finding.place}: it has stopped growing, but {jobs_are(queue.after.waiting)} still "
        f"waiting, the next one for {lasting(activity.wait)}"
    )
    return replace(finding, seen=evidence)


def awaits_full_check(tracked: Tracked, round_: Round) -> bool:
    """Return whether a finding stays open only because rounds check a sample of the keys."""
    spots = round_.blind_spots(tracked.finding) - tracked.blind_spots
    return bool(
        tracked.notified_urgency and not tracked.consecutive_rounds and spots and spots <= SAMPLED
    )


def _recovered(tracked: Tracked, round_: Round) -> Recovery | None:
    """Return the evidence that a finding is over although doctor still reports it, or None."""
    # A new finding is always sent first: in a busy queue, successes follow every failure at once.
    recovered = (
        None
        if tracked.consecutive_rounds and not tracked.notified_urgency
        else _recovery(tracked.finding, round_)
    )
    return recovered if recovered and round_.at - recovered.seconds <= tracked.seen_at else None


def _recovery(finding: Diagnosis, round_: Round) -> Recovery | None:
    queue = round_.queues.get(finding.place)
    return recovery(finding.id, queue.history) if queue and queue.history else None


def _remark(tracked: Tracked, round_: Round) -> str:
    """Return the note to send with a finding: it flaps, has spread, or may be over already."""
    if tracked.ends and not tracked.notified_urgency:
        return FLAPS.format(tracked.hold)
    if tracked.notified_urgency and tracked.new_subjects:
        return ALSO.format(listed(tracked.new_subjects, SUBJECTS_NAMED))
    recovered = _recovery(tracked.finding, round_)
    return (
        MAY_BE_OVER + RECOVERED.format(lasting(recovered.seconds), recovered.jobs)
        if recovered
        else ""
    )


def _resolution(
    tracked: Tracked, round_: Round, recovered: Recovery | None, commands: Commands
) -> Notice:
    """Return the notice that a finding has ended, with how it ended and what is left to do."""
    finding, remains = tracked.finding, Remains()
    if tracked.toll and is_problem(finding):
        remains = aftermath.remains(tracked.toll, finding, round_, commands)
    how = _resolution_note(tracked, recovered)
    outcome = DOUBTFUL_ENDS.get(how, remains.outcome)
    note = " ".join(filter(None, (how, remains.note)))
    return Notice("resolved", round_.at, finding, note, outcome=outcome, retry=remains.retry)


def _resolution_note(tracked: Tracked, recovered: Recovery | None) -> str:
    if tracked.is_deleted:
        return DELETED
    if tracked.has_lapsed:
        return LAPSED
    if tracked.finding.id == "archive" and tracked.finding.now:
        return SETTLED
    if recovered:
        return RECOVERED.format(lasting(recovered.seconds), recovered.jobs)
    return "" if tracked.is_cured else DOUBTS.get(tracked.finding.id, "")


def _after_detection(before: Tracked | None, finding: Diagnosis, round_: Round) -> Tracked:
    before = before or Tracked(finding)
    since = before.finding.since if before.is_open else finding.since
    is_same = not before.notified_urgency or urgency(before.finding) == urgency(finding)
    # A flapping subject is notified again only after a long absence.
    notified_subjects = {
        subject: 0 if subject in finding.subjects else absent + 1
        for subject, absent in before.notified_subjects.items()
        if before.notified_urgency and absent < FLAPPING_HOLD
    }
    confirmed = (
        set(before.finding.subjects if before.consecutive_rounds else ()) - notified_subjects.keys()
    )
    return replace(
        before,
        finding=replace(finding, since=since or round_.at),
        blind_spots=round_.harmless_spots(finding),
        consecutive_rounds=before.consecutive_rounds + 1 if is_same else 1,
        absent=0,
        seen_at=round_.at,
        is_deleted=False,
        is_cured=False,
        toll=aftermath.with_round(before.toll if before.is_open else None, finding, round_),
        has_lapsed=False,
        notified_subjects=notified_subjects,
        new_subjects=tuple(subject for subject in finding.subjects if subject in confirmed),
    )


def _notice_due(tracked: Tracked, now: float, repeat_seconds: float) -> Kind | None:
    finding = tracked.finding
    if tracked.consecutive_rounds < HOLD:
        return None
    if urgency(finding) > tracked.notified_urgency or tracked.new_subjects:
        return "problem" if is_problem(finding) else "risk"
    is_critical = finding.is_wrong_now and finding.severity is Severity.CRITICAL
    return "reminder" if is_critical and now - tracked.notified_at >= repeat_seconds else None


def _after_absence(tracked: Tracked, round_: Round, *, is_reported: bool) -> Tracked | None:
    """Update a finding that this round did not detect. Return None to forget it.

    `is_reported` means that doctor still reports it, but only from old jobs.
    """
    if not tracked.notified_urgency:
        # Remember it while old jobs may still show it, or they would be sent as a new problem.
        may_have_traces = is_reported or not round_.rules_out(tracked.finding, tracked.blind_spots)
        if may_have_traces and tracked.absent >= REMEMBERED:
            return replace(tracked, ends=0)
        is_remembered = tracked.ends and tracked.absent < REMEMBERED
        return (
            replace(tracked, consecutive_rounds=0, absent=tracked.absent + 1)
            if is_remembered
            else None
        )
    is_ruled_out = is_reported or round_.rules_out(tracked.finding, tracked.blind_spots)
    # after a full check, sampling rounds may confirm the end
    if is_ruled_out and round_.has_all_keys:
        tracked = replace(tracked, blind_spots=tracked.blind_spots | SAMPLED)
    queue = round_.queues.get(tracked.finding.place)
    if queue and tracked.finding.id in DOUBTS and not tracked.is_cured:
        seconds = round_.at - tracked.seen_at + 1  # 1 s of slack, as rounds vary in length
        activity = round_.activity.get(tracked.finding.place, QueueActivity())
        is_cured = shows_cure(
            tracked.finding.id, queue, activity, round_.workers_of(queue), seconds
        )
        tracked = replace(tracked, is_cured=is_reported or is_cured)
        # While there are jobs to run, wait for their outcome before resolving it.
        has_work = queue.after.waiting or queue.after.held or queue.after.counts.get("active")
        is_ruled_out = is_ruled_out and (tracked.is_cured or not has_work)
    return replace(
        tracked,
        consecutive_rounds=0,
        absent=tracked.absent + is_ruled_out,
        toll=aftermath.with_round(tracked.toll, tracked.finding, round_),
        has_lapsed=tracked.has_lapsed
        or (tracked.finding.id, tracked.finding.place) in round_.lapsed,
    )
