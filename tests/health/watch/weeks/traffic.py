"""The kinds of healthy traffic. A rate is a function from a minute to the jobs expected in it."""

import math
from typing import NamedTuple

HOUR = 60
DAY = 1440
WEEK = 7 * 1440
START = 10 * HOUR
HOLIDAYS = (11, 14)

USUAL_ERRORS = ("the request timed out", "the record was not found", "the input is not valid")
CUSTOMERS = [f"{first}{second}corp" for first in ("ba", "de", "ki", "mo") for second in "lnrst"]


class Job(NamedTuple):
    due: float
    name: str
    seconds: float
    error: str = ""
    """What every attempt fails with."""
    attempts: int = 1
    is_flaky: bool = False
    """Whether its first attempt fails."""
    scheduler: str = ""
    period: int = 0
    delay: float = 0
    """Minutes between its being added and its first attempt."""
    backoff: float = 0.5
    """Minutes before the second attempt. It doubles with each further one."""
    pause: float = 0
    """Minutes for which its processor moves it to `delayed`, without an error."""
    lifo: bool = False
    priority: int = 0

    def rank(self, ready):
        """Return the job's place in the queue, if it became ready at this time."""
        return self.priority, -ready if self.lifo else ready


class Limiter(NamedTuple):
    jobs: int
    minutes: float


def with_options(jobs, **options):
    return [job._replace(**options) for job in jobs]


def is_workday(at):
    return at // DAY % 7 < 5 and at // DAY not in HOLIDAYS


def office_hours(peak, night=0.0):
    def rate(at):
        hour = at % DAY / HOUR
        level = min(1, (hour - 7) / 2, (19 - hour) / 3) * (0.6 if 12 <= hour < 13 else 1)
        return peak * max(night, level * is_workday(at))

    return rate


def evenings(peak):
    def rate(at):
        level = 0.6 + 0.4 * math.cos(2 * math.pi * (at - 20 * HOUR) / DAY)
        return peak * level * (1 if is_workday(at) else 1.4)

    return rate


class Traffic:
    """Makes lists of jobs for some weeks."""

    def __init__(self, random, weeks):
        self.random = random
        self.weeks = weeks
        self.end = START + weeks * WEEK

    def arrivals(self, rate):
        busyness = [self.random.lognormvariate(0, 0.2) for _day in range(self.end // DAY + 1)]
        times = []
        for minute in range(START, self.end):
            if jobs := rate(minute) * busyness[minute // DAY]:
                offset = self.random.expovariate(jobs)
                while offset < 1:
                    times.append(minute + offset)
                    offset += self.random.expovariate(jobs)
        return times

    def every(self, period, first=0):
        return [minute for minute in range(first, self.end, period) if minute > START]

    def moments(self, a_week):
        return [self.random.uniform(START, self.end) for _ in range(a_week * self.weeks)]

    def error(self):
        """Return one of the usual errors; one in ten is of a rarer kind."""
        if self.random.random() < 0.1:
            return f"cannot parse the field {self.random.choice(CUSTOMERS)}"
        return self.random.choice(USUAL_ERRORS)

    def job(self, at, name, seconds, failing):
        error = self.error() if self.random.random() < failing else ""
        return Job(at, name, seconds * self.random.lognormvariate(0, 0.4), error)

    def steady(self, name, rate, seconds, failing=0.0):
        return [self.job(minute, name, seconds, failing) for minute in self.arrivals(rate)]

    def batches(self, name, times, size, seconds, failing=0.0, *, spread=0.1):
        return [
            self.job(minute + number / 60_000, name, seconds, failing)
            for minute in times
            for number in range(round(size * self.random.lognormvariate(0, spread)))
        ]

    def clumps(self, name, rate, most, seconds_apart):
        """Jobs that fail together: a dead endpoint, or a user who tries a bad file again."""
        jobs = []
        for minute in self.arrivals(rate):
            error, size = self.error(), self.random.randint(1, most)
            jobs += (Job(minute + n * seconds_apart / 60, name, 0.5, error) for n in range(size))
        return jobs

    def with_customer_outages(self, jobs, share, a_week, minutes):
        """The endpoint of a customer who gets `share` of the jobs is down now and then."""
        hosts = CUSTOMERS[: round(1 / share)]
        outages = {minute: self.random.choice(hosts) for minute in self.moments(a_week)}
        changed = []
        for job in jobs:
            down = [host for minute, host in outages.items() if 0 < job.due - minute < minutes]
            is_hit = down and self.random.random() < share
            changed.append(
                job._replace(error=f"https://{down[0]}.example is down") if is_hit else job
            )
        return changed

    def retried(self, jobs, attempts, flaky=0.05):
        """First attempts fail at random, and in two hiccups a week all of them do."""
        hiccups = {minute: self.random.uniform(0.5, 3) for minute in self.moments(2)}
        return [
            job._replace(
                attempts=attempts,
                is_flaky=self.random.random() < flaky
                or any(0 < job.due - minute < minutes for minute, minutes in hiccups.items()),
            )
            for job in jobs
        ]

    def scheduler(self, name, period, first, seconds, failing=0.0):
        jobs = (self.job(minute, name, seconds, failing) for minute in self.every(period, first))
        return [job._replace(scheduler=name, period=period) for job in jobs]

    def customers_schedulers(self, name, count, seconds, failing=0.0):
        """Daily schedulers that customers create, and often delete again."""
        jobs = []
        for customer in CUSTOMERS[:count]:
            first = self.random.choice([0, self.random.randrange(self.end // DAY)])
            runs = self.scheduler(
                name, period=DAY, first=self.random.randrange(DAY), seconds=seconds, failing=failing
            )
            kept = runs[first : first + self.random.randint(2, 50)]
            jobs += (job._replace(scheduler=f"{name}-{customer}") for job in kept)
        return jobs
