"""Decides when a finding is told, repeated, and told to be over."""

from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct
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
"""Rounds in a row with a finding before it is told, and without it before it is over."""

FLAPPING_HOLD, LONGEST_HOLD = 15, 480
"""Rounds without a finding before it is over if it has returned once; each return doubles them."""

REMEMBERED = 60
"""Rounds after its end within which a finding counts as having returned."""

FLAPS = "It comes and goes, so its end is told only after it has stayed away for {} rounds."

RECOVERED = "It last happened {} ago, and {} jobs or more have completed since then."

MAY_BE_OVER = "It may be over already. "

ALSO = "New since the last message: {}."

SUBJECTS_NAMED = 5

ANOTHER_IS_OPEN = "Over, but another problem is open"

BACKLOG = "queue.backlog"


class Tracked(Struct, frozen=True):
    """A finding over the rounds."""

    finding: Diagnosis
    """As it was last seen, with `since` set."""
    blind_spots: frozenset[str] = frozenset()
    """Those that do not keep it open, as a rule since the round that last saw it had them too."""
    held: int = 0
    """Rounds in a row that saw it equally urgent; 0: the last one did not see it."""
    absent: int = 0
    """Rounds that ruled it out since."""
    told: int = 0
    """The highest `urgency` with which it was told; 0: it was not, or its end was told too."""
    told_at: float = 0.0
    ends: int = 0
    """How often it has been told to be over."""
    seen_at: float = 0.0
    """The end of the round that last saw it."""
    is_deleted: bool = False
    """Whether jobs of its queue were lost since, which ends a finding without curing it."""
    is_cured: bool = False
    """Whether a round since has seen the queue work as it should."""
    toll: Toll | None = None
    """What has become of the jobs of its queue."""
    has_lapsed: bool = False
    """Whether it was given up for its age."""
    told_subjects: Mapping[str, int] = {}
    """The subjects that were told, each with the rounds in a row that have lacked it."""
    new_subjects: tuple[str, ...] = ()
    """Those that two rounds in a row have seen, and that are not told yet."""

    @property
    def is_open(self) -> bool:
        """Whether the last round saw it, or it was told and is not over."""
        return bool(self.held or self.told)

    @property
    def hold(self) -> int:
        """How many rounds must rule it out before it is over."""
        if self.ends:
            return min(LONGEST_HOLD, FLAPPING_HOLD << min(self.ends - 1, 10))
        # At once, so that the restart that ended it is in the same message.
        return 1 if self.finding.id == UNREACHABLE else HOLD


def advance(
    tracked: Mapping[str, Tracked],
    seen: Round,
    found: Iterable[Diagnosis],
    repeat_seconds: float,
    emptied: Collection[str] = (),
    *,
    commands: Commands = PLAIN,
) -> tuple[dict[str, Tracked], list[Notice]]:
    """Return the findings after a round, and what is to be told.

    Args:
        tracked: The findings before it.
        seen: The round.
        found: Its findings that are not accepted, the worst first.
        repeat_seconds: Time after which a critical finding is told again.
        emptied: The queues that have lost jobs since the round before.
        commands: For the advice of an end.
    """
    current = _current(tracked, seen, found)
    after, notices = {}, []
    for key in {**current, **tracked}:
        one: Tracked | None
        recovered = _recovered(tracked[key], seen) if key in current and key in tracked else None
        if key in current and not recovered:
            one = _seen_again(tracked.get(key), current[key], seen)
            if kind := _due(one, seen.at, repeat_seconds):
                note = _remark(one, seen)
                is_escalation = bool(one.told) and kind != "reminder"
                notices.append(
                    Notice(kind, seen.at, one.finding, note, is_escalation=is_escalation)
                )
                one = _as_told(one, seen.at)
        else:
            one = _missed(tracked[key], seen, is_reported=key in current)
            if one and one.finding.place in emptied:
                one = replace(one, is_deleted=True)
            if one and one.told and one.absent >= one.hold:
                notices.append(_end(one, seen, recovered, commands))
                one = replace(one, told=0, absent=0, ends=one.ends + 1, toll=None)
        if one:
            after[key] = one
    still_open = [other.finding for other in after.values() if other.told]
    return after, [_beside_open(notice, still_open) for notice in notices]


def _current(
    tracked: Mapping[str, Tracked], seen: Round, findings: Iterable[Diagnosis]
) -> dict[str, Diagnosis]:
    """Return a round's findings by key, with the backlogs whose wait is not normal yet."""
    current: dict[str, Diagnosis] = {}
    for finding in findings:
        key = key_of(finding)
        current[key] = _merged(current[key], finding) if key in current else finding
    for key, before in tracked.items():
        if key not in current and before.told and (backlog := _lasting_backlog(before, seen)):
            current[key] = backlog
    return current


def _beside_open(notice: Notice, still_open: Iterable[Diagnosis]) -> Notice:
    """Return an end that names the open problems with its id and place, lest it be an all-clear."""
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


def _as_told(tracked: Tracked, now: float) -> Tracked:
    return replace(
        tracked,
        told=max(tracked.told, urgency(tracked.finding)),
        told_at=now,
        told_subjects={**tracked.told_subjects, **dict.fromkeys(tracked.finding.subjects, 0)},
        new_subjects=(),
    )


def _lasting_backlog(tracked: Tracked, seen: Round) -> Diagnosis | None:
    """Return a backlog that no longer grows, while its jobs still wait longer than is normal."""
    finding = tracked.finding
    queue, activity = seen.queues.get(finding.place), seen.activity.get(finding.place)
    if finding.id != BACKLOG or not (queue and activity) or activity.is_wait_normal:
        return None
    evidence = (
        f"{finding.place}: it has stopped growing, but {jobs_are(queue.after.waiting)} still "
        f"waiting, the next one for {lasting(activity.wait)}"
    )
    return replace(finding, seen=evidence)


def awaits_full_check(one: Tracked, seen: Round) -> bool:
    """Return whether a finding stays open only because rounds check a sample of the keys."""
    spots = seen.blind_spots(one.finding) - one.blind_spots
    return bool(one.told and not one.held and spots and spots <= SAMPLED)


def _recovered(one: Tracked, seen: Round) -> Recovery | None:
    """Return what shows that a finding is over, although doctor still reports its traces."""
    # What is not told yet gets told: in a busy queue, good jobs follow every bad one at once.
    found = None if one.held and not one.told else _recovery(one.finding, seen)
    return found if found and seen.at - found.seconds <= one.seen_at else None


def _recovery(finding: Diagnosis, seen: Round) -> Recovery | None:
    queue = seen.queues.get(finding.place)
    return recovery(finding.id, queue.history) if queue and queue.history else None


def _remark(one: Tracked, seen: Round) -> str:
    """Return the note on a finding that is told."""
    if one.ends and not one.told:
        return FLAPS.format(one.hold)
    if one.told and one.new_subjects:
        return ALSO.format(listed(one.new_subjects, SUBJECTS_NAMED))
    found = _recovery(one.finding, seen)
    return MAY_BE_OVER + RECOVERED.format(lasting(found.seconds), found.jobs) if found else ""


def _end(tracked: Tracked, seen: Round, recovered: Recovery | None, commands: Commands) -> Notice:
    """Return the notice of an end: how it came about, and what it leaves."""
    finding, left = tracked.finding, Remains()
    if tracked.toll and is_problem(finding):
        left = aftermath.remains(tracked.toll, finding, seen, commands)
    how = _how(tracked, recovered)
    outcome = DOUBTFUL_ENDS.get(how, left.outcome)
    note = " ".join(filter(None, (how, left.note)))
    return Notice("resolved", seen.at, finding, note, outcome=outcome, retry=left.retry)


def _how(tracked: Tracked, recovered: Recovery | None) -> str:
    if tracked.is_deleted:
        return DELETED
    if tracked.has_lapsed:
        return LAPSED
    if tracked.finding.id == "archive" and tracked.finding.now:
        return SETTLED
    if recovered:
        return RECOVERED.format(lasting(recovered.seconds), recovered.jobs)
    return "" if tracked.is_cured else DOUBTS.get(tracked.finding.id, "")


def _seen_again(before: Tracked | None, finding: Diagnosis, seen: Round) -> Tracked:
    before = before or Tracked(finding)
    since = before.finding.since if before.is_open else finding.since
    is_same = not before.told or urgency(before.finding) == urgency(finding)
    # A subject that comes and goes is news again only after it has stayed away for long.
    told_subjects = {
        subject: 0 if subject in finding.subjects else absent + 1
        for subject, absent in before.told_subjects.items()
        if before.told and absent < FLAPPING_HOLD
    }
    confirmed = set(before.finding.subjects if before.held else ()) - told_subjects.keys()
    return replace(
        before,
        finding=replace(finding, since=since or seen.at),
        blind_spots=seen.harmless_spots(finding),
        held=before.held + 1 if is_same else 1,
        absent=0,
        seen_at=seen.at,
        is_deleted=False,
        is_cured=False,
        toll=aftermath.with_round(before.toll if before.is_open else None, finding, seen),
        has_lapsed=False,
        told_subjects=told_subjects,
        new_subjects=tuple(subject for subject in finding.subjects if subject in confirmed),
    )


def _due(one: Tracked, now: float, repeat_seconds: float) -> Kind | None:
    found = one.finding
    if one.held < HOLD:
        return None
    if urgency(found) > one.told or one.new_subjects:
        return "problem" if is_problem(found) else "risk"
    is_critical = found.is_wrong_now and found.severity is Severity.CRITICAL
    return "reminder" if is_critical and now - one.told_at >= repeat_seconds else None


def _missed(one: Tracked, seen: Round, *, is_reported: bool) -> Tracked | None:
    """Return a finding after a round that lacks it, or has only its traces; None: forgotten."""
    if not one.told:
        # Old traces must not be told as news, also after rounds that could not see them.
        may_have_traces = is_reported or not seen.rules_out(one.finding, one.blind_spots)
        if may_have_traces and one.absent >= REMEMBERED:
            return replace(one, ends=0)
        is_remembered = one.ends and one.absent < REMEMBERED
        return replace(one, held=0, absent=one.absent + 1) if is_remembered else None
    is_ruled_out = is_reported or seen.rules_out(one.finding, one.blind_spots)
    if is_ruled_out and seen.has_all_keys:  # from now on samples are enough
        one = replace(one, blind_spots=one.blind_spots | SAMPLED)
    queue = seen.queues.get(one.finding.place)
    if queue and one.finding.id in DOUBTS and not one.is_cured:
        seconds = seen.at - one.seen_at + 1  # rounds differ in how long they go on after a sample
        activity = seen.activity.get(one.finding.place, QueueActivity())
        is_cured = shows_cure(one.finding.id, queue, activity, seen.workers_of(queue), seconds)
        one = replace(one, is_cured=is_reported or is_cured)
        # While there are jobs to run, what becomes of them will tell.
        has_work = queue.after.waiting or queue.after.held or queue.after.counts.get("active")
        is_ruled_out = is_ruled_out and (one.is_cured or not has_work)
    return replace(
        one,
        held=0,
        absent=one.absent + is_ruled_out,
        toll=aftermath.with_round(one.toll, one.finding, seen),
        has_lapsed=one.has_lapsed or (one.finding.id, one.finding.place) in seen.lapsed,
    )
