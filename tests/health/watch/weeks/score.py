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

from tests.health.watch.weeks.traffic import HOUR, START, WEEK
from tests.health.watch.weeks.watching import watch
from tests.health.watch.weeks.world import Incident, generate

WEEKS = 4

MANY_JOBS = 20
"""An incident that harms this many jobs must be told. A quiet producer belongs into the digest."""

TOTAL = ("all fail", "workers gone")


class Told(NamedTuple):
    incident: Incident
    delay: float | None
    """Minutes until its first alarm; None if none came by 15 minutes after its end."""
    alarms: list[str]
    queue: str

    @property
    def is_large(self):
        return self.incident.harmed >= MANY_JOBS and self.incident.kind != "producer gone"


class Score(NamedTuple):
    false_alarms: list[tuple[int, str]]
    """Each with its week, from 0."""
    incidents: list[Told]
    digest_entries: int


def alarms_among(notices):
    return [(at, notice.finding) for at, notice in notices if notice.kind in ("problem", "event")]


def trial(application, seed, weeks=WEEKS):
    false_alarms, incidents, entries, end = [], [], 0, START + weeks * WEEK
    for queue, healthy, troubled, absences in generate(application, seed, weeks):
        notices, _next_digest = watch(healthy, absences, end)
        entries += sum(notice.kind == "digest" for _at, notice in notices)
        false = alarms_among(notices)
        false_alarms += (
            ((at - START) // WEEK, f"{queue}: {alarm.what}: {alarm.seen}") for at, alarm in false
        )
        # An alarm that the healthy weeks also have tells no incident.
        anyway = {(at, alarm.id) for at, alarm in false}
        alarms = alarms_among(watch(troubled, absences, end)[0])
        for incident in (incident for incident in troubled.incidents if incident.harmed):
            own = [
                (at, alarm)
                for at, alarm in alarms
                if incident.start <= at < incident.end + 12 * HOUR and (at, alarm.id) not in anyway
            ]
            delay = own[0][0] - incident.start if own and own[0][0] < incident.end + 15 else None
            texts = [f"{at - incident.start:.0f}m: {alarm.what}: {alarm.seen}" for at, alarm in own]
            incidents.append(Told(incident, delay, texts, queue))
    return Score(false_alarms, incidents, entries)


class Figures(NamedTuple):
    first_week: float
    later_weeks: float
    told_percent: float
    total_delay: float
    other_delay: float
    alarms_each: float
    digest_entries_a_day: float


def figures(scores, weeks=WEEKS):
    by_week = Counter(week for score in scores for week, _text in score.false_alarms)
    told = [told for score in scores for told in score.incidents if told.delay is not None]
    large = [told for score in scores for told in score.incidents if told.is_large]
    delays = {True: [], False: []}
    for each in large:
        delays[each.incident.kind in TOTAL] += [] if each.delay is None else [each.delay]
    return Figures(
        by_week[0] / len(scores),
        (by_week.total() - by_week[0]) / len(scores) / max(1, weeks - 1),
        100 * fmean(each.delay is not None for each in large),
        median(delays[True] or [0]),
        median(delays[False] or [0]),
        fmean(len(each.alarms) for each in told),
        fmean(score.digest_entries for score in scores) / weeks / 7,
    )


def trials(application, seeds):
    with ProcessPoolExecutor() as pool:
        return list(pool.map(partial(trial, application), seeds))


def explain(scores):
    """Print each false alarm, each incident that was missed or told twice, and a row by kind."""
    by_kind = defaultdict(list)
    for score in scores:
        for week, text in score.false_alarms:
            print(f"false, in week {week + 1}: {text}")
        for told in score.incidents:
            by_kind[told.incident.kind, told.is_large].append(told.delay)
            if told.alarms[1:] or (told.is_large and told.delay is None):
                print(told.queue, told.incident, *told.alarms, sep="\n    ")
    for (kind, is_large), all_delays in sorted(by_kind.items()):
        delays = sorted(round(delay) for delay in all_delays if delay is not None)
        print(
            f"{kind:16} {'large' if is_large else 'small'} {len(delays)} of {len(all_delays)}",
            delays,
        )
    print(figures(scores))


if __name__ == "__main__":
    explain(trials(sys.argv[1], map(int, sys.argv[2:])))
