"""Scores the alarms of generated weeks.

`python -m tests.health.watch.weeks.score APPLICATION SEED...`
"""

# ruff: noqa: T201  it prints its scores

import sys
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from statistics import fmean, median
from typing import NamedTuple

from sturdis.health.watch.notices import FAILING_SYMPTOM, get_symptom
from tests.health.watch.weeks import connections
from tests.health.watch.weeks.traffic import HOUR, START, WEEK
from tests.health.watch.weeks.watching import watch
from tests.health.watch.weeks.world import GRADUAL, OF_ONE_NAME, Incident, generate

WEEKS = 4

MANY_JOBS = 20
"""Incidents affecting this many jobs must alert. An idle producer goes in the digest."""

TOTAL = ("all fail", "workers gone")


class IncidentOutcome(NamedTuple):
    incident: Incident
    delay: float | None
    """Minutes until its first alarm; None if none came by 15 minutes after its end."""
    alarms: list[str]
    queue: str
    ends_early: bool = False
    """Whether an alert on one job name was resolved while that name was still broken."""

    @property
    def is_large(self):
        return self.incident.harmed >= MANY_JOBS and self.incident.kind != "producer gone"


class Score(NamedTuple):
    false_alarms: list[tuple[int, str]]
    """Each with its week, from 0."""
    incidents: list[IncidentOutcome]
    digest_entries: int


def filter_alerts(notices):
    return [
        (minute, notice.finding)
        for minute, notice in notices
        if notice.kind in ("problem", "event")
    ]


def trial(application, seed, weeks=WEEKS):
    false_alarms = []
    incidents = []
    entries = 0
    end = START + weeks * WEEK
    for queue, healthy, troubled, absences in generate(application, seed, weeks):
        notices, _next_digest = watch(healthy, absences, end)
        entries += sum(notice.kind == "digest" for _at, notice in notices)
        false = filter_alerts(notices)
        false_alarms += (
            ((minute - START) // WEEK, f"{queue}: {alarm.what}: {alarm.seen}")
            for minute, alarm in false
        )
        # An alarm that the healthy weeks also have tells no incident.
        anyway = {(minute, alarm.id) for minute, alarm in false}
        notices, _next_digest = watch(troubled, absences, end)
        alarms = filter_alerts(notices)
        ends = [
            minute
            for minute, notice in notices
            if notice.kind == "resolved" and get_symptom(notice.finding) == FAILING_SYMPTOM
        ]
        for incident in (incident for incident in troubled.incidents if incident.harmed):
            own = [
                (minute, alarm)
                for minute, alarm in alarms
                if incident.start <= minute < incident.end + 12 * HOUR
                and (minute, alarm.id) not in anyway
                and incident.symptom in ("", get_symptom(alarm))
            ]
            delay = own[0][0] - incident.start if own and own[0][0] < incident.end + 15 else None
            texts = [
                f"{minute - incident.start:.0f}m: {alarm.what}: {alarm.seen}"
                for minute, alarm in own
            ]
            has_ended = bool(own) and any(own[0][0] < minute < incident.end for minute in ends)
            ends_early = has_ended and incident.kind in OF_ONE_NAME
            incidents.append(
                IncidentOutcome(
                    incident=incident, delay=delay, alarms=texts, queue=queue, ends_early=ends_early
                )
            )
    incidents += server_trial(f"{application} {seed}", weeks)
    return Score(false_alarms, incidents, entries)


def server_trial(seed, weeks):
    outages = [*connections.outages(seed, weeks)]
    alarms = filter_alerts(connections.watch_server(outages))
    for outage in outages:
        delays = [
            minute - outage.start
            for minute, _alarm in alarms
            if outage.start <= minute < outage.end
        ]
        yield IncidentOutcome(
            outage, min(delays, default=None), [f"{delay}m" for delay in delays], ""
        )


def reported_by_kind(scores):
    """Return for each kind of incident how many large ones were reported, and how many occurred."""
    large = [outcome for score in scores for outcome in score.incidents if outcome.is_large]
    occurred = Counter(outcome.incident.kind for outcome in large)
    reported = Counter(outcome.incident.kind for outcome in large if outcome.delay is not None)
    return {kind: (reported[kind], occurred[kind]) for kind in sorted(occurred)}


class Figures(NamedTuple):
    first_week: float
    later_weeks: float
    reported_percent: float
    total_delay: float
    other_delay: float
    alarms_each: float
    digest_entries_a_day: float


def figures(scores, weeks=WEEKS):
    by_week = Counter(week for score in scores for week, _text in score.false_alarms)
    outcome = [
        outcome for score in scores for outcome in score.incidents if outcome.delay is not None
    ]
    large = [outcome for score in scores for outcome in score.incidents if outcome.is_large]
    delays = {True: [], False: []}
    for entry in large:
        # A gradual incident does no harm at first, so the time since its start says little.
        if entry.delay is not None and entry.queue and entry.incident.kind not in GRADUAL:
            delays[entry.incident.kind in TOTAL].append(entry.delay)
    return Figures(
        first_week=by_week[0] / len(scores),
        later_weeks=(by_week.total() - by_week[0]) / len(scores) / max(1, weeks - 1),
        reported_percent=100 * fmean(entry.delay is not None for entry in large),
        total_delay=median(delays[True] or [0]),
        other_delay=median(delays[False] or [0]),
        alarms_each=fmean(len(entry.alarms) for entry in outcome),
        digest_entries_a_day=fmean(score.digest_entries for score in scores) / weeks / 7,
    )


def trials(application, seeds):
    with ProcessPoolExecutor() as pool:
        return list(pool.map(partial(trial, application), seeds))


def explain(scores):
    """Print each false alarm, each incident that was missed or sent twice, and a row by kind."""
    by_kind = defaultdict(list)
    for score in scores:
        for week, text in score.false_alarms:
            print(f"false, in week {week + 1}: {text}")
        for outcome in score.incidents:
            by_kind[outcome.incident.kind, outcome.is_large].append(outcome.delay)
            if (
                outcome.alarms[1:]
                or outcome.ends_early
                or (outcome.is_large and outcome.delay is None)
            ):
                print(
                    outcome.queue + " (ended early)" * outcome.ends_early,
                    outcome.incident,
                    *outcome.alarms,
                    sep="\n    ",
                )
    for (kind, is_large), all_delays in sorted(by_kind.items()):
        delays = sorted(round(delay) for delay in all_delays if delay is not None)
        print(
            f"{kind:16} {'large' if is_large else 'small'} {len(delays)} of {len(all_delays)}",
            delays,
        )
    print(figures(scores))


if __name__ == "__main__":
    explain(trials(sys.argv[1], map(int, sys.argv[2:])))
