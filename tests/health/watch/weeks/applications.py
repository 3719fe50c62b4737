"""Applications: for each queue, its concurrency and its lists of jobs."""

from tests.health.watch.weeks.traffic import (
    DAY,
    HOUR,
    WEEK,
    Limiter,
    evenings,
    office_hours,
    with_options,
)


def office(make):
    """Software for businesses."""
    hours = office_hours
    resyncs = make.arrivals(hours(1 / 1500))
    deliveries = make.steady("deliver", hours(4, 0.05), 0.3, 0.01)
    return {
        "big-tenant": (
            2,
            make.steady("sync", hours(4, 0.02), 0.5),
            make.batches("sync", resyncs, 650, 0.5, spread=0.8),
        ),
        "tenant": (
            2,
            make.retried(make.steady("sync", hours(2), 0.5), 3),
            make.steady("export", hours(0.1), 3),
        ),
        "small-tenant": (2, make.steady("sync", hours(0.2), 0.5)),
        "webhooks": (10, make.with_customer_outages(deliveries, 0.125, 2, 2 * HOUR)),
        "callbacks": (
            10,
            make.steady("deliver", hours(2, 0.05), 0.3),
            make.clumps("deliver", hours(1 / 200), 5, 0.001),
        ),
        "emails": (
            1,
            make.retried(make.steady("notify", hours(2, 0.03), 0.5, 0.01), 5),
            make.steady("password", hours(0.05, 0.03), 0.5, 0.01),
            make.batches("newsletter", make.every(WEEK, 9 * HOUR), 1500, 0.5, 0.01),
        ),
        "documents": (
            2,
            make.steady("render", hours(1, 0.02), 1.5),
            make.steady("preview", hours(0.2, 0.02), 1),
            make.batches("invoice", make.every(30 * DAY, 17 * DAY + 9 * HOUR), 1500, 1.5),
        ),
        "imports": (
            1,
            make.steady("import", hours(0.05), 10),
            make.clumps("import", hours(0.0025), 4, 40),
        ),
        **_timed_jobs(make),
    }


def _timed_jobs(make):
    weekdays = [minute for minute in make.every(5) if minute // DAY % 7 < 5]
    return {
        "nightly": (4, make.batches("rollup", make.every(DAY, 2 * HOUR), 500, 5)),
        "poller": (1, make.batches("poll", make.every(1), 1, 1, spread=0)),
        "weekday-poller": (1, make.batches("poll", weekdays, 1, 1, spread=0)),
        "reports": (1, make.customers_schedulers("report", 8, 20, 0.01)),
        "schedules": (
            2,
            make.scheduler("refresh", HOUR, 0, 5, 0.02),
            make.scheduler("cleanup", DAY, 3 * HOUR, 60),
            make.scheduler("report", WEEK, 4 * DAY + 6 * HOUR, 120),
            make.scheduler("billing", 30 * DAY, 17 * DAY + 5 * HOUR, 300),
        ),
    }


def shop(make):
    """A marketplace that never closes."""
    random = make.random
    every = make.every
    sales = make.moments(1)
    campaigns = [minute for minute in every(DAY, 17 * HOUR) if random.random() < 0.25]
    uploads = make.arrivals(evenings(1 / 2000))

    def with_sales(peak):
        usual = evenings(peak)
        return lambda minute: (
            usual(minute) * (6 if any(0 < minute - sale < HOUR for sale in sales) else 1)
        )

    return {
        "orders": (
            2,
            make.retried(make.steady("confirm", with_sales(2), 8, 0.002), 3),
            make.steady("refund", evenings(0.05), 2, 0.002),
        ),
        "payments": (  # cards are declined, above all at renewals
            4,
            make.steady("charge", with_sales(1), 2, 0.06),
            make.batches("charge", every(WEEK, 2 * DAY + 4 * HOUR), 300, 2, 0.15),
        ),
        "push": (  # a campaign takes about two hours
            1,
            make.steady("notify", evenings(0.5), 1, 0.03),
            make.batches("campaign", campaigns, 2000, 3.5, 0.08, spread=0.3),
        ),
        "videos": (2, make.steady("transcode", evenings(0.08), 480, 0.04)),
        "images": (
            2,
            make.steady("resize", evenings(1), 3, 0.005),
            make.steady("moderate", evenings(0.2), 2),
            make.batches("resize", uploads, 300, 3, spread=1),
            make.clumps("resize", evenings(1 / 2000), 40, 2),
        ),
        **_outside_work(make),
    }


def _outside_work(make):
    every = make.every
    blocked = [make.random.uniform(0.1, 0.4) for _day in range(make.end // DAY + 1)]
    return {
        "prices": (
            3,
            [
                make.job(minute, "scrape", 6, blocked[minute // DAY])
                for minute in every(30)
                for _ in range(20)
            ],
        ),
        "partners": (
            5,
            make.with_customer_outages(make.steady("notify", evenings(1), 1, 0.01), 0.3, 1, 45),
        ),
        "schedules": (
            1,
            make.scheduler("stock", 10, 0, 20, 0.03),
            make.scheduler("sitemap", DAY, 4 * HOUR, 900, 0.03),
            make.scheduler("payouts", WEEK, 3 * DAY + 8 * HOUR, 600),
        ),
    }


def assistant(make):
    """A product that calls a language model, and syncs its customers' data."""
    hours = office_hours
    random = make.random
    onboardings = make.arrivals(hours(1 / 900))
    answers = make.steady("answer", hours(3, 0.1), 20, 0.02)
    return {
        "chat": (4, make.retried(make.with_customer_outages(answers, 0.1, 1, 30), 3, flaky=0.1)),
        "embeddings": (
            2,
            make.steady("embed", hours(1.5, 0.05), 2, 0.005),
            make.batches("embed", onboardings, 1200, 2, 0.02, spread=0.7),
        ),
        "transcripts": (
            3,
            make.steady("transcribe", hours(0.3), 150, 0.05),
            make.clumps("transcribe", hours(1 / 400), 6, 90),
        ),
        "crm-sync": (
            2,
            make.batches("contacts", make.every(15), 12, 4, 0.08),
            make.batches("deals", make.every(HOUR), 8, 6, 0.01),
            make.clumps("contacts", evenings(1 / 3000), 25, 1),
        ),
        "mail": (
            1,
            make.retried(make.steady("invite", hours(0.1, 0.05), 1, 0.02), 4),
            make.batches("summary", make.every(DAY, 7 * HOUR), 400, 1, 0.01),
        ),
        "briefings": (2, make.customers_schedulers("briefing", 15, 45, 0.03)),
        "cron": (
            1,
            make.scheduler("usage", 5, 0, 3, 0.01),
            make.scheduler("retention", DAY, 2 * HOUR, 1500, 0.01),
            make.scheduler("invoices", 30 * DAY, random.randint(2, 25) * DAY, 400),
        ),
    }


def bookings(make):
    """A booking service whose healthy queues use delays, long backoffs and rate limits."""
    hours = office_hours
    hooks = make.with_customer_outages(make.steady("hook", hours(1.5, 0.05), 1), 0.125, 1, HOUR)
    offers = make.batches("offer", make.every(WEEK, DAY + 16 * HOUR), 400, 0.5)
    return {
        "reminders": (2, with_options(make.steady("remind", hours(1), 1, 0.01), delay=3 * HOUR)),
        "messages": (
            2,
            make.steady("confirm", hours(1, 0.05), 1, 0.01),
            with_options(offers, delay=17 * HOUR),
        ),
        "hooks": (
            4,
            with_options(make.retried(hooks, 4, flaky=0.03), backoff=30),
            make.steady("ping", hours(0.3), 0.2),
        ),
        "exports": (
            2,
            make.steady("preview", hours(1), 2),
            with_options(make.batches("export", make.every(4 * HOUR), 30, 2), pause=20),
        ),
        "calendars": (2, make.batches("sync", make.every(2 * HOUR), 60, 1, 0.02)),
        "geocoding": (
            1,
            make.steady("locate", hours(0.3), 1),
            make.batches("refresh", make.every(DAY, HOUR), 250, 1),
        ),
    }


def dispatch(make):
    """A delivery service whose urgent jobs jump the queue."""
    rollups = make.batches("rollup", make.every(DAY, 2 * HOUR), 400, 3)
    return {
        "routes": (
            2,
            make.steady("plan", evenings(2), 4, 0.01),
            with_options(make.steady("replan", evenings(1), 2), lifo=True),
        ),
        "positions": (1, with_options(make.steady("track", evenings(2), 3), lifo=True)),
        "texts": (
            1,
            with_options(make.steady("code", evenings(1), 1, 0.01), priority=1),
            with_options(make.steady("status", evenings(1), 2), priority=5),
            with_options(rollups, priority=10),
        ),
        "labels": (
            2,
            make.steady("print", evenings(3), 3, 0.005),
            make.steady("customs", evenings(0.5), 2),
        ),
    }


OVERLAPPING = ("labels",)
"""The queues that slow down or stop while one of their job names is failing."""

LIMITERS = {"calendars": Limiter(5, 1), "geocoding": Limiter(100, HOUR)}

APPLICATIONS = {
    "office": office,
    "shop": shop,
    "assistant": assistant,
    "bookings": bookings,
    "dispatch": dispatch,
}
"""The rules were tuned on seeds below 100 of these."""
