"""A server that runs out of connections, recovers, and runs out again."""

from random import Random

from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.watch.alerting import counters, tracking
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.report import Severity
from tests.health.watch.weeks.traffic import DAY, HOUR, START, WEEK
from tests.health.watch.weeks.world import Incident

JOBS_A_MINUTE = 10


def outages(seed, weeks):
    """Yield two outages for each week, between 6 minutes and 5 hours apart."""
    random = Random(seed)  # noqa: S311  no secret
    for week in range(weeks):
        start = START + week * WEEK + random.randint(HOUR, 6 * DAY)
        for _outage in range(2):
            minutes = random.randint(3, 40)
            yield Incident("no connections", start, start + minutes, harmed=JOBS_A_MINUTE * minutes)
            start += minutes + round(6 * 50 ** random.random())


def _round(minute, rejected, *, is_full):
    """A stand-in for doctor, which gets no connection during an outage."""
    timestamp = 60.0 * minute
    if is_full:
        finding = Diagnosis(
            id="clients", severity=Severity.CRITICAL, what="no connections", seen="", why="", do=""
        )
        return CheckRound(timestamp, timestamp, Diagnoses("", [finding], ()))
    info = {"rejected_connections": str(rejected), "maxclients": "100", "connected_clients": "9"}
    finding = Diagnosis(
        id="clients",
        severity=Severity.MINOR,
        what="rejected earlier",
        seen="",
        why="",
        do="",
        is_over=True,
    )
    diagnoses = Diagnoses("", [finding] if rejected else [], ())
    return CheckRound(timestamp, timestamp, diagnoses, [ServerActivity(2.0, info, info)])


def watch_server(incidents):
    """Yield the notices around the outages, each with its minute."""
    tracked = {}
    rises = {}
    rejected = 0
    minutes = {
        minute
        for incident in incidents
        for minute in range(incident.start - HOUR, incident.end + 5 * HOUR)
    }
    for minute in sorted(minutes):
        is_full = any(incident.start <= minute < incident.end for incident in incidents)
        rejected += is_full
        round_ = counters.expire_counter_findings(_round(minute, rejected, is_full=is_full), rises)
        tracked, notices = tracking.update_tracked_findings(
            tracked, round_, round_.diagnoses.found, 4 * 3600
        )
        yield from ((minute, notice) for notice in notices)
